//! Images that release 0.4.0 misread.
use serde_json::{Value, json};

use super::*;

/// Rewrites a store's records without the fields that 0.4.0 did not have.
pub fn as_old_release(store: &Path, change: impl Fn(&mut Value)) {
    for entry in fs::read_dir(store.join("images")).unwrap() {
        let path = entry.unwrap().path();
        let mut record: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        for field in ["complete_layers", "repo_digests"] {
            record.as_object_mut().unwrap().remove(field).unwrap();
        }
        change(&mut record);
        fs::write(&path, record.to_string()).unwrap();
    }
}

#[test]
fn a_stored_user_in_lower_case_takes_effect() {
    let dir = tempfile::tempdir().unwrap();
    let open = || ImageStore::open(&dir.path().join("s"), Options::default()).unwrap();
    open().import(&write(dir.path(), &oci("web:1", &layers(), false))).unwrap();
    as_old_release(&dir.path().join("s"), |record| record["config"]["config"]["user"] = json!("1000"));
    let image = open().get("web:1").unwrap().unwrap();
    assert_eq!(image.config.config().as_ref().unwrap().user().as_deref(), Some("1000"));
}

fn layer_with_a_hard_link() -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, content) in [("first", &[1_u8; 1000][..]), ("second", b""), ("greeting", b"hello")] {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        if content.is_empty() {
            header.set_entry_type(tar::EntryType::Link);
            header.set_link_name("first").unwrap();
        }
        builder.append_data(&mut header, path, content).unwrap();
    }
    builder.into_inner().unwrap()
}

#[tokio::test]
async fn a_layer_that_lost_files_gets_a_warning_until_an_import_replaces_it() {
    let dir = tempfile::tempdir().unwrap();
    let at = dir.path().join("s");
    let open = || ImageStore::open(&at, Options::default()).unwrap();
    let archive = write(dir.path(), &oci("web:1", &[tar(&[("a", b"a")]), layer_with_a_hard_link()], false));
    let image = open().import(&archive).unwrap().remove(0);
    as_old_release(&at, |_| {});
    assert_eq!(open().unpack_warning(&image).await, None, "nothing is missing");

    let greeting = image.layers[1].join("greeting");
    fs::remove_file(&greeting).unwrap();
    as_old_release(&at, |_| {});
    let store = open();
    let warning = store.unpack_warning(&image).await.unwrap();
    assert!(warning.contains("web:1") && warning.ends_with("import it again"), "{warning}");

    let mounted = fs::File::open(&image.layers[1]).unwrap();
    store.import(&archive).unwrap();
    assert_eq!(fs::read(&greeting).unwrap(), b"hello");
    assert_eq!(open().unpack_warning(&image).await, None);
    rustix::fs::statat(&mounted, "first", rustix::fs::AtFlags::empty()).expect("running containers keep their files");
    assert_eq!(entries(&at.join("layers")), 3, "only the doubtful layer was unpacked again");
}
