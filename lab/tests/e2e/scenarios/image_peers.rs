//! Images that nodes copy from each other, in a lab without a route to any registry.

use std::{fs, path::PathBuf, process::Command};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use trellis_lab_core::backend::Backend;

use super::private_registry::{PASSWORD, USER, pull_secret};
use crate::{
    cluster::{Cluster, LIMIT, REGISTRY, run},
    harness::{Outcome, Scenario},
    images::Builder,
    own_lab::{OwnLab, until},
    web_server::{Answer, Request, WebServer},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("nodes_copy_images_from_each_other_and_private_ones_stay_private", copies).long().faults(),
    Scenario::new("rebooted_pods_start_without_their_registry_unless_it_refused", power_cuts),
];

const REPLACES: &str = "trellis.dev/replaces";
const UNREACHABLE: &str = "Connection refused";
const IMPORTED: &str = "trellis.local/imported:1";

fn copies(_: &mut Cluster) -> Outcome {
    let lab = OwnLab::up("peers", &format!("control_planes = 1\nworkers = 2\ninsecure_registries = [{REGISTRY:?}]\n"));
    lab.restore_settings().unwrap();
    // Early, because a plan that the scheduler has already queued still uses the old value.
    lab.api.set_setting("spare-images", Some("false")).unwrap();
    imports(&lab);
    private_image(&lab);
    Outcome::Passed
}

fn power_cuts(_: &mut Cluster) -> Outcome {
    let lab = OwnLab::up("cuts", &format!("control_planes = 1\nworkers = 1\ninsecure_registries = [{REGISTRY:?}]\n"));
    let server = registry(&lab, None);
    lab.api.apply(&pull_secret("login", REGISTRY, USER, PASSWORD)).unwrap();
    let spec_of = |name: &str| spec(&format!("{REGISTRY}/{name}:latest"), "Always", Some("login"));
    for name in ["valid", "revoked"] {
        let mut spec = spec_of(name);
        spec["containers"][0]["command"] = json!(["sh", "-c", "until test -e /crash; do sleep 0.1; done"]);
        start_pod(&lab, "default", name, "n2", spec);
        lab.in_pod(name, "true");
    }
    let power_cut = || {
        lab.lab.kill("n2").unwrap();
        lab.start("n2");
        assert_eq!(lab.in_pod("valid", "cat /secret"), "genuine");
    };
    let wait_failed =
        |pod: &str, error| wait_for(&lab, &format!("get pod {pod} -o jsonpath={{..state.waiting}}"), error);
    drop(server);
    let server = registry(&lab, Some("revoked"));
    power_cut();
    wait_failed("revoked", "refused user");

    drop(server);
    start_pod(&lab, "default", "new", "n2", spec_of("valid"));
    lab.trellis(&["exec", "valid", "--", "sh", "-c", ": >/crash"]);
    wait_failed("valid", UNREACHABLE);
    power_cut();
    wait_for(&lab, "events --for=pod/valid", "RegistrySkipped");
    for pod in ["revoked", "new"] {
        wait_failed(pod, UNREACHABLE);
        assert_ne!(lab.trellis(&["exec", pod, "--", "cat", "/secret"]).code, 0);
    }
    Outcome::Passed
}

pub(super) fn spec(image: &str, policy: &str, secret: Option<&str>) -> Value {
    json!({"terminationGracePeriodSeconds": 0, "imagePullSecrets": secret.map(|name| [json!({"name": name})]),
        "containers": [{"name": "c", "image": image, "imagePullPolicy": policy, "command": ["sleep", "1000"]}]})
}

pub(super) fn start_pod(lab: &OwnLab, namespace: &str, name: &str, node: &str, mut spec: Value) {
    spec["nodeName"] = node.into();
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": namespace}, "spec": spec});
    lab.apply("pod.json", &pod.to_string());
}

/// A Deployment that runs on n2, and can otherwise run only on n3.
pub(super) fn deploy(lab: &OwnLab, name: &str, mut spec: Value) {
    let hosts = |names: &[&str]| json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": names}]});
    spec["affinity"] = json!({"nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [hosts(&["n2", "n3"])]},
        "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": hosts(&["n2"])}]}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": spec}}});
    lab.apply("deployment.json", &deployment.to_string());
    assert_eq!(lab.wait_ready("default", &format!("app={name}"), 1)[0].node, "n2");
}

/// Waits for the Deployment's Pod on n3, and returns its name.
pub(super) fn replacement(lab: &OwnLab, name: &str) -> String {
    let selector = format!("app={name}");
    until("a replacement", || {
        let pod = lab.ready_pods("default", &selector).into_iter().find(|pod| pod.node == "n3");
        pod.map(|pod| pod.name).ok_or_else(|| lab.describe("default", &selector))
    })
}

#[track_caller]
pub(super) fn wait_for(lab: &OwnLab, command: &str, expected: &str) -> String {
    until(&format!("{expected:?} from `trellis {command}`"), || {
        let output = lab.trellis(&command.split(' ').collect::<Vec<_>>()).stdout;
        if output.contains(expected) { Ok(output) } else { Err(output) }
    })
}

fn store(lab: &OwnLab, node: &str) -> PathBuf {
    lab.lab.layout().node(node).path("data").join("node-agent/images")
}

fn imports(lab: &OwnLab) {
    let import = |version: &str| {
        let archive = Builder::new(IMPORTED).file("version", version).write(lab.folder());
        lab.trellis(&["image", "import", archive.to_str().unwrap()]).ok()
    };
    assert!(!import("one").contains("later"));
    lab.lab.kill("n3").unwrap();
    assert!(import("two").contains("node n3 cannot be reached, and will get"));
    lab.start("n3");
    lab.wait_all_nodes_ready();
    start_pod(lab, "default", "was-off", "n3", spec(IMPORTED, "IfNotPresent", None));
    assert_eq!(lab.in_pod("was-off", "cat /version"), "two");
    lab.trellis(&["delete", "pod", "was-off"]).ok();

    // As empty as a machine that has just joined. `trellis-lab add` would copy the images itself.
    lab.lab.kill("n3").unwrap();
    fs::remove_dir_all(store(lab, "n3")).unwrap();
    lab.start("n3");
    wait_for(lab, "image list --node n3", IMPORTED);
    start_pod(lab, "default", "new", "n3", spec(IMPORTED, "Never", None));
    assert_eq!(lab.in_pod("new", "cat /version"), "two");

    let pruned = lab.trellis(&["image", "prune", "--imported"]).ok();
    assert!(pruned.contains("removed from node n1") && !pruned.contains(IMPORTED), "only the first version: {pruned}");
    lab.trellis(&["delete", "pod", "new"]).ok();
    assert_eq!(lab.trellis(&["image", "prune"]).ok(), "");
    wait_for(lab, "image prune --imported --dry-run", "node n3 (dry run)");
    assert_eq!(lab.trellis(&["image", "prune", "--imported"]).ok().matches(IMPORTED).count(), 3);
}

/// Serves one image under every name except `revoked`, to one user.
fn registry(lab: &OwnLab, revoked: Option<&'static str>) -> WebServer {
    let archive = Builder::new("private:1").file("secret", "genuine").write(lab.folder());
    let layout = lab.folder().join("layout");
    fs::create_dir_all(&layout).unwrap();
    run(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&layout), LIMIT).ok();
    let index: Value = serde_json::from_slice(&fs::read(layout.join("index.json")).unwrap()).unwrap();
    let manifest = index["manifests"][0]["digest"].as_str().unwrap().to_owned();
    let login = format!("Basic {}", STANDARD.encode(format!("{USER}:{PASSWORD}")));
    WebServer::start(lab, "n1", REGISTRY, move |request: &Request| {
        if request.authorization != login || revoked.is_some_and(|name| request.path.contains(name)) {
            let mut refusal = Answer::new(401, "application/json", "{}");
            refusal.headers.push(("WWW-Authenticate", "Basic realm=\"test\"".to_owned()));
            return refusal;
        }
        let digest = request.path.split_once("/blobs/").map_or(manifest.as_str(), |(_, digest)| digest);
        let blob = fs::read(layout.join("blobs").join(digest.replace(':', "/"))).unwrap();
        Answer::new(200, "application/vnd.oci.image.manifest.v1+json", blob)
    })
}

fn private_image(lab: &OwnLab) {
    let (registry, image) = (registry(lab, None), format!("{REGISTRY}/private:1"));
    lab.apply("secret.json", &pull_secret("login", REGISTRY, USER, PASSWORD).to_string());
    for (name, policy) in [("pinned", "IfNotPresent"), ("always", "Always")] {
        deploy(lab, name, spec(&image, policy, Some("login")));
    }
    wait_for(lab, "why deployment/pinned", &format!("Warning: only node n2 has the image {image}"));
    drop(registry);
    lab.api.set_setting("spare-images", None).unwrap();
    wait_for(lab, "get node n3 -o jsonpath={.status.images}", &image);
    let listed: Value =
        serde_json::from_str(&lab.trellis(&["image", "list", "--by-image", "-o", "json"]).ok()).unwrap();
    let location = &listed["images"][0];
    assert_eq!((&location["nodes"], &location["spareNodes"]), (&json!(["n2", "n3"]), &json!(["n3"])), "{listed}");
    assert!(!lab.trellis(&["why", "deployment/pinned"]).ok().contains("Warning"));

    other_namespace(lab, &image, location["id"].as_str().unwrap());
    corrupt_peer(lab, &image);
    false_replacements(lab);

    lab.apply("secret.json", &pull_secret("login", REGISTRY, USER, "rotated").to_string());
    lab.lab.kill("n2").unwrap();
    for name in ["pinned", "always"] {
        let pod = replacement(lab, name);
        assert_eq!(lab.in_pod(&pod, "cat /secret"), "genuine");
        wait_for(lab, &format!("events --for=pod/{pod}"), "RegistrySkipped");
    }
}

/// n1 lacks the image, n2 has pulled it, and n3 has a spare copy.
fn other_namespace(lab: &OwnLab, image: &str, id: &str) {
    lab.trellis(&["create", "namespace", "other"]).ok();
    let mut guess = pull_secret("login", REGISTRY, USER, "a guess");
    guess["metadata"]["namespace"] = "other".into();
    lab.apply("secret.json", &guess.to_string());
    let attempts = [
        ("n1", spec(image, "IfNotPresent", None)),
        ("n1", spec(image, "IfNotPresent", Some("login"))),
        ("n2", spec(image, "IfNotPresent", None)),
        ("n3", spec(image, "IfNotPresent", Some("login"))),
        ("n3", spec(image, "Never", None)),
        ("n3", spec(id, "Never", None)),
    ];
    for (number, (node, spec)) in attempts.iter().enumerate() {
        start_pod(lab, "other", &format!("p{number}"), node, spec.clone());
    }
    for number in 0..attempts.len() {
        let reason = "jsonpath={.status.containerStatuses[0].state.waiting.reason}";
        wait_for(lab, &format!("-n other get pod p{number} -o {reason}"), "Image");
    }
    assert!(!lab.trellis(&["image", "list", "--node", "n1"]).ok().contains(image));
}

fn false_replacements(lab: &OwnLab) {
    let metadata = json!({"name": "false", "labels": {"app": "false"}, "annotations": {REPLACES: "lost"}});
    let mut spec = spec(IMPORTED, "Never", None);
    spec["nodeSelector"] = json!({"no": "node"});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    lab.apply("pod.json", &pod.to_string());
    lab.trellis(&["annotate", "pod", "false", &format!("{REPLACES}=other"), "--overwrite"]).ok();
    for kind in ["Deployment", "StatefulSet"] {
        let workload = json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "false"}, "spec": {
            "selector": {"matchLabels": {"app": "false"}}, "template": {"metadata": metadata, "spec": spec}}});
        lab.apply("workload.json", &workload.to_string());
    }
    let pods = until("three Pods", || {
        let pods = lab.api.list("Pod", "default", "app=false").unwrap();
        if pods.len() == 3 { Ok(pods) } else { Err(format!("{} Pods", pods.len())) }
    });
    assert!(pods.iter().all(|pod| pod["metadata"]["annotations"][REPLACES].is_null()), "{pods:?}");
}

/// Peers are tried in random order, so at first one is silent and the other corrupt.
fn corrupt_peer(lab: &OwnLab, image: &str) {
    let write = |node: &str, text: &str| {
        let layers = fs::read_dir(store(lab, node).join("layers")).unwrap();
        let path = layers.map(|layer| layer.unwrap().path().join("secret")).find(|path| path.exists()).unwrap();
        let modified = fs::metadata(&path).unwrap().modified().unwrap();
        fs::write(&path, text).unwrap();
        fs::File::open(path).unwrap().set_modified(modified).unwrap();
    };
    write("n2", "altered");
    write("n3", "altered");
    let silence = "add table ip silent; add chain ip silent in { type filter hook input priority 0; }; \
                   add rule ip silent in tcp dport 10250 drop";
    lab.on_node("n2", &format!("nft '{silence}'"));
    start_pod(lab, "default", "refuses", "n1", spec(image, "IfNotPresent", Some("login")));
    let events = wait_for(lab, "events --for=pod/refuses", "ImageCopyFailed");
    assert!(events.contains("node n2: ") && events.contains("node n3: ") && events.contains("digest"), "{events}");
    lab.on_node("n2", "nft delete table ip silent");
    lab.trellis(&["delete", "pod", "refuses"]).ok();
    write("n3", "genuine");
    start_pod(lab, "default", "copies", "n1", spec(image, "IfNotPresent", Some("login")));
    assert_eq!(lab.in_pod("copies", "cat /secret"), "genuine");
    wait_for(lab, "events --for=pod/copies", "from node n3");
}
