#![allow(clippy::unwrap_used)]
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use serde_json::json;
use trellis_proto::client::ClusterContext;

use super::*;

const THEIRS: &str = "# my clusters
apiVersion: v1
kind: Config
current-context: work  # careful
clusters:
  - name: work
    cluster: &shared {server: 'https://work.example', certificate-authority: ca.pem}

# people
users:
- name: work
  user:
    password: '0123' # rotate it
    unknown: |
      - text
contexts:
- {name: work, context: {cluster: work, user: work}}
extensions: [{name: x, extension: *shared}]
";

struct Home(tempfile::TempDir);

impl Home {
    fn with(text: &str) -> Self {
        let home = Self(tempfile::tempdir().unwrap());
        fs::write(home.path("kube"), text).unwrap();
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn merge(&self, name: &str, keys: &str) -> Result<String, CliError> {
        let context = ClusterContext {
            endpoints: Vec::new(),
            ca: keys.into(),
            certificate: keys.into(),
            key: keys.into(),
            namespace: "default".into(),
        };
        let generated = crate::kubeconfig::document(&self.path("config"), name, &context, "https://lab.example")?;
        let files = ["missing", "kube", "second"].map(|name| self.path(name));
        Ok(Merges::open(&self.path("config"))?.add(&files, &generated, None)?.name)
    }

    fn remove(&self, name: &str) -> Option<String> {
        Merges::open(&self.path("config")).unwrap().remove(name, &self.path("kube")).unwrap()
    }

    fn text(&self) -> String {
        fs::read_to_string(self.path("kube")).unwrap()
    }

    fn value(&self) -> Value {
        Kubeconfig::read(&self.path("kube")).unwrap().value
    }

    fn edit(&self, change: impl FnOnce(&mut Value)) {
        let mut value = self.value();
        change(&mut value);
        fs::write(self.path("kube"), crate::yaml::write(&value)).unwrap();
    }
}

#[test]
fn merges_and_removals_restore_every_byte() {
    let json = format!("{:#}\n", Home::with(THEIRS).value());
    for original in [THEIRS.to_owned(), THEIRS.replace('\n', "\r\n"), format!("---\n{THEIRS}...\n"), json] {
        let home = Home::with(&original);
        for (name, keys) in [("a", "1"), ("a", "1"), ("a", "renewed"), ("b", "2")] {
            assert_eq!(home.merge(name, keys).unwrap(), name);
            assert_eq!(home.value()[CURRENT], name);
        }
        assert_eq!(LISTS.map(|(list, _)| entries::all(&home.value(), list).len()), [3; 3]);
        assert_eq!([home.remove("a").unwrap(), home.remove("b").unwrap()], ["a", "b"]);
        assert_eq!(home.text(), original);
        assert!(!home.path("config.kubeconfigs").exists());
    }
}

#[test]
fn a_file_that_windows_saved_keeps_its_text_and_becomes_utf8() {
    let json = format!("{:#}\n", Home::with(THEIRS).value());
    for original in [THEIRS.replace('\n', "\r\n"), json] {
        let marked = format!("\u{feff}{original}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.into_bytes(), utf16] {
            let home = Home::with("");
            fs::write(home.path("kube"), bytes).unwrap();
            assert_eq!(home.merge("a", "1").unwrap(), "a");
            assert_eq!(home.remove("a").unwrap(), "a");
            assert_eq!(home.text(), original);
        }
    }
}

#[test]
fn a_foreign_entry_is_never_replaced_shadowed_or_removed() {
    let home = Home::with(THEIRS);
    fs::write(home.path("second"), "users: [{name: work-2, user: {token: t}}]").unwrap();
    assert_eq!(home.merge("work", "1").unwrap(), "work-3");
    assert_eq!(home.merge("work", "2").unwrap(), "work-3");
    home.remove("work");
    assert_eq!(home.text(), THEIRS);

    home.merge("a", "1").unwrap();
    home.edit(|config| config["users"][1]["user"] = json!({"token": "theirs"}));
    let edited = home.text();
    assert_eq!((home.remove("a"), home.text()), (None, edited));
}

#[test]
fn the_users_additions_stay() {
    let home = Home::with("");
    home.merge("a", "1").unwrap();
    let viewer = json!({"name": "viewer", "context": {"cluster": "a", "user": "viewer"}});
    home.edit(|config| {
        config["contexts"][0]["context"]["namespace"] = json!("shop");
        config["clusters"][0]["cluster"]["disable-compression"] = json!(true);
        config["contexts"].as_array_mut().unwrap().push(viewer.clone());
    });
    home.merge("a", "2").unwrap();
    assert_eq!(home.value()["contexts"][0]["context"]["namespace"], "shop");
    home.remove("a");
    let left = home.value();
    assert_eq!((&left["contexts"], &left["users"], &left[CURRENT]), (&json!([viewer]), &json!([]), &json!("")));
    assert_eq!(left["clusters"][0]["cluster"]["disable-compression"], true);
    assert_eq!(home.merge("a", "3").unwrap(), "a");
}

#[test]
fn a_file_that_is_not_understood_is_left_alone() {
    for text in ["a: [", "text", "kind: Pod", "users: {a: b}", "users: []\nusers: []", "a: b\n---\nc: d"] {
        let home = Home::with(text);
        assert!(home.merge("a", "1").is_err(), "{text}");
        assert_eq!(home.text(), text);
        assert!(!home.path("kube.lock").exists());
    }
}

#[test]
fn a_file_that_must_be_reformatted_is_saved_first() {
    let original = "users: [{name: work, user: {token: t}}] # note\n";
    let home = Home::with(original);
    home.merge("a", "1").unwrap();
    assert_eq!(home.value()["users"][0]["user"]["token"], "t");
    let mut paths = fs::read_dir(home.0.path()).unwrap().map(|entry| entry.unwrap().path());
    let backup = paths.find(|path| path.extension().is_some_and(|extension| extension == "bak"));
    assert_eq!(fs::read_to_string(backup.unwrap()).unwrap(), original);
}

#[test]
fn concurrent_merges_through_a_link_all_arrive() {
    let home = &Home::with(THEIRS);
    fs::rename(home.path("kube"), home.path("real")).unwrap();
    symlink("real", home.path("kube")).unwrap();
    std::thread::scope(|scope| {
        for name in ["a", "b", "c", "d"] {
            scope.spawn(move || home.merge(name, name).unwrap());
        }
    });
    assert_eq!(entries::all(&home.value(), "contexts").len(), 5);
    assert!(home.path("kube").is_symlink());
    assert_eq!(fs::metadata(home.path("real")).unwrap().mode() & 0o007, 0);
}

#[test]
fn only_the_owner_can_read_a_merged_key() {
    for mode in [0o640, 0o660, 0o644] {
        let home = Home::with(THEIRS);
        fs::set_permissions(home.path("kube"), fs::Permissions::from_mode(mode)).unwrap();
        home.merge("a", "1").unwrap();
        assert_eq!(fs::metadata(home.path("kube")).unwrap().mode() & 0o777, 0o600);
    }
}
