//! Spare copies: which image a replacement starts when tags move, and how much of the disk they take.

use std::{
    collections::HashMap,
    fs,
    process::Command,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use serde_json::Value;
use trellis_lab_core::backend::Backend;

use super::image_peers::{deploy, replacement, spec, start_pod, wait_for};
use crate::{
    cluster::{Cluster, LIMIT, REGISTRY, run},
    harness::{Outcome, Scenario},
    images::Builder,
    own_lab::{OwnLab, until},
    web_server::{Answer, Request, WebServer},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("spare_images_follow_their_tags_and_leave_room", spares).long()];

const ON_N3: &str = "get node n3 -o jsonpath={.status.images}";
/// Longer than a replacement waits for the registry's answer.
const SLOW: Duration = Duration::from_secs(3);

struct Registry<'a> {
    lab: &'a OwnLab,
    /// By tag or digest, what is sent after which delay.
    content: Arc<Mutex<HashMap<String, Content>>>,
    _server: WebServer,
}

type Content = (Vec<u8>, Duration);

struct Pushed {
    id: String,
    manifest: Vec<u8>,
}

impl<'a> Registry<'a> {
    fn start(lab: &'a OwnLab) -> Self {
        let content: Arc<Mutex<HashMap<String, Content>>> = Arc::default();
        let served = Arc::clone(&content);
        let _server = WebServer::start(lab, "n1", REGISTRY, move |request: &Request| {
            let found = served.lock().unwrap().get(request.path.rsplit('/').next().unwrap()).cloned();
            let Some((body, delay)) = found else { return Answer::new(404, "application/json", "{}") };
            thread::sleep(delay);
            Answer::new(200, "application/vnd.oci.image.manifest.v1+json", body)
        });
        Self { lab, content, _server }
    }

    /// An image with its `version` in /version, and so many more files of one byte.
    fn push(&self, version: &str, files: usize, delay: Duration) -> Pushed {
        let image = Builder::new("app:1").file("version", version);
        let archive = (0..files).fold(image, |image, n| image.file(&format!("many/{n}"), "x")).write(self.lab.folder());
        let layout = self.lab.folder().join(format!("layout-{version}"));
        fs::create_dir(&layout).unwrap();
        run(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&layout), LIMIT).ok();
        let mut content = self.content.lock().unwrap();
        for blob in fs::read_dir(layout.join("blobs/sha256")).unwrap().map(Result::unwrap) {
            content.insert(format!("sha256:{}", blob.file_name().display()), (fs::read(blob.path()).unwrap(), delay));
        }
        let index: Value = serde_json::from_slice(&fs::read(layout.join("index.json")).unwrap()).unwrap();
        let manifest = content[index["manifests"][0]["digest"].as_str().unwrap()].0.clone();
        let id = serde_json::from_slice::<Value>(&manifest).unwrap()["config"]["digest"].as_str().unwrap().to_owned();
        Pushed { id, manifest }
    }

    fn tag(&self, tag: &str, image: &Pushed) {
        self.content.lock().unwrap().insert(tag.to_owned(), (image.manifest.clone(), Duration::ZERO));
    }

    fn silence(&self, tag: &str) {
        self.content.lock().unwrap().get_mut(tag).unwrap().1 = LIMIT * 10;
    }
}

fn name(tag: &str) -> String {
    format!("{REGISTRY}/app:{tag}")
}

/// Starts a Pod, and returns its image's version.
fn version_on(lab: &OwnLab, node: &str, pod: &str, tag: &str, policy: &str) -> String {
    start_pod(lab, "default", pod, node, spec(&name(tag), policy, None));
    lab.in_pod(pod, "cat /version")
}

fn wait_until_removed(lab: &OwnLab, image: &Pushed) {
    until("the spare copy to go", || {
        let listed = wait_for(lab, ON_N3, "");
        if listed.contains(&image.id) { Err(listed) } else { Ok(()) }
    });
}

fn spares(_: &mut Cluster) -> Outcome {
    let arguments = ["--control-planes", "1", "--workers", "2", "--disk-size", "1"];
    let lab = OwnLab::up_with_env("spares", &arguments, &[("TRELLIS_PATIENCE", "4")]);
    lab.restore_settings().unwrap();
    for node in ["n1", "n2", "n3"] {
        let config = serde_json::json!({"registries": {REGISTRY: {"insecure": true}}});
        lab.on_node(node, &format!("echo '{config}' >/etc/trellis/registries.json"));
    }
    let registry = Registry::start(&lab);
    two_tags(&lab, &registry);
    imported_again(&lab);
    disk(&lab, &registry);
    moved_tags(&lab, &registry);
    Outcome::Passed
}

fn two_tags(lab: &OwnLab, registry: &Registry<'_>) {
    let image = registry.push("twice", 0, Duration::ZERO);
    for tag in ["candidate", "stable"] {
        registry.tag(tag, &image);
        version_on(lab, "n1", tag, tag, "IfNotPresent");
        wait_for(lab, "get node n1 -o jsonpath={.status.images}", &name(tag));
    }
    let remove = format!("image remove {} --all-nodes", name("candidate"));
    let refused = lab.trellis(&remove.split(' ').collect::<Vec<_>>());
    assert!(refused.stderr.contains("a Pod of node n1 uses image"), "{refused:?}");
    lab.trellis(&["delete", "pod", "candidate", "stable"]).ok();
    assert_eq!(wait_for(lab, &remove, "removed"), format!("{} removed from node n1\n", name("candidate")));
    registry.silence("stable");
    assert_eq!(version_on(lab, "n2", "copied", "stable", "IfNotPresent"), "twice");
}

fn imported_again(lab: &OwnLab) {
    let import = |version| {
        let archive = Builder::new(&name("imported")).file("version", version).write(lab.folder());
        lab.trellis(&["image", "import", archive.to_str().unwrap(), "--node", "n2"]).ok();
    };
    import("first");
    deploy(lab, "imported", spec(&name("imported"), "IfNotPresent", None));
    wait_for(lab, ON_N3, &name("imported"));
    import("second");
    assert_eq!(version_on(lab, "n3", "at-once", "imported", "IfNotPresent"), "second");
    lab.trellis(&["delete", "deployment/imported", "pod/at-once"]).ok();
}

fn disk(lab: &OwnLab, registry: &Registry<'_>) {
    let fill = |left: &str| {
        let measure = "cd /var/lib/trellis; rm -f ballast; set -- $(stat -f -c '%b %a %S' .); size=$(($1 * $3))";
        lab.on_node("n3", &format!("{measure}; fallocate -l $(($2 * $3 - ({left}))) ballast"));
    };
    let deploy_new = |tag: &str, files| {
        let image = registry.push(tag, files, Duration::ZERO);
        registry.tag(tag, &image);
        deploy(lab, tag, spec(&name(tag), "IfNotPresent", None));
        image
    };
    fill("size / 5 + 25000000");
    // 12 MB as an archive, and 43 MB in blocks.
    deploy_new("many", 10_000);
    wait_for(lab, r"get node n3 -o jsonpath={.metadata.annotations.trellis\.dev/declined-images}", &name("many"));
    lab.trellis(&["delete", "deployment", "many"]).ok();

    let (deleted, squeezed) = (deploy_new("deleted", 0), deploy_new("squeezed", 0));
    wait_for(lab, ON_N3, &deleted.id);
    wait_for(lab, ON_N3, &squeezed.id);
    lab.trellis(&["delete", "deployment", "deleted"]).ok();
    wait_until_removed(lab, &deleted);
    wait_for(lab, ON_N3, &squeezed.id);
    fill("size * 12 / 100");
    wait_until_removed(lab, &squeezed);
    lab.on_node("n3", "rm /var/lib/trellis/ballast");
    lab.trellis(&["delete", "deployment", "squeezed"]).ok();
}

fn moved_tags(lab: &OwnLab, registry: &Registry<'_>) {
    let [old, good, bad] = ["old", "good", "bad"].map(|version| registry.push(version, 0, Duration::ZERO));
    for (tag, image, policy) in
        [("always", &old, "Always"), ("cached", &old, "IfNotPresent"), ("back", &good, "Always")]
    {
        registry.tag(tag, image);
        deploy(lab, tag, spec(&name(tag), policy, None));
        wait_for(lab, ON_N3, &name(tag));
    }
    registry.tag("back", &bad);
    assert_eq!(version_on(lab, "n1", "canary", "back", "Always"), "bad");
    wait_for(lab, ON_N3, &bad.id);
    registry.tag("back", &good);
    assert_eq!(version_on(lab, "n2", "again", "back", "Always"), "good");
    wait_until_removed(lab, &bad);

    let new = registry.push("new", 0, SLOW);
    registry.tag("always", &new);
    registry.tag("cached", &new);
    registry.silence("back");
    lab.lab.kill("n2").unwrap();
    for (tag, version) in [("always", "new"), ("cached", "new"), ("back", "good")] {
        let pod = replacement(lab, tag);
        let events = wait_for(lab, &format!("events --for=pod/{pod}"), "Started");
        assert_eq!(lab.in_pod(&pod, "cat /version"), version, "{events}");
        assert_eq!(events.contains("RegistrySkipped"), tag == "back", "{events}");
    }
}
