//! Images that reach all nodes at once: the pull cache, the lab's registry, and imports of several files.

use std::{fs, net::TcpListener, process::Command};

use serde_json::{Value, json};
use trellis_lab_core::base::{process::Process, wait};

use super::private_registry::{HTPASSWD, PASSWORD, USER, pull_secret};
use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::{Outcome, Scenario},
    images::Builder,
    internet::{HUB, Internet, find_program},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("shared_images_are_downloaded_once_and_private_ones_stay_private", pull_cache).long().faults(),
    Scenario::new("shared_images_are_pushed_to_the_labs_registry", registry),
    Scenario::new("shared_images_are_imported_from_several_files", import),
];

fn pod(name: &str, node: &str, image: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": image, "command": ["sleep", "1000"]}]}})
}

fn apply(internet: &Internet, objects: &[Value]) {
    internet.write("objects.json", &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
    internet.sh("trellis apply -f $DIR/objects.json").ok();
}

#[track_caller]
fn run_pods(internet: &Internet, pods: &[Value]) {
    apply(internet, pods);
    for name in pods.iter().map(|pod| pod["metadata"]["name"].as_str().unwrap()) {
        internet.sh(&format!("trellis wait --for=condition=Ready pod/{name} --timeout=100s")).ok();
    }
}

/// Waits for a registry's access log to show one download each of a manifest, a configuration and a layer.
#[track_caller]
fn assert_one_download(internet: &Internet, log: &str) {
    let count = format!(r#"echo "=$(grep -c '"GET /v2/library/busybox/[^"]*" 200' $DIR/{log})=""#);
    internet.eventually(&count, "=3=");
}

fn pull_cache(_: &mut Cluster) -> Outcome {
    let mut internet = match Internet::start() {
        Ok(internet) => internet,
        Err(why) => return Outcome::Skipped(why),
    };
    // The same images, behind a password.
    internet.write("htpasswd", HTPASSWD);
    internet.spawn(
        "env REGISTRY_HTTP_ADDR=:5443 REGISTRY_AUTH=htpasswd REGISTRY_AUTH_HTPASSWD_REALM=test \
         REGISTRY_AUTH_HTPASSWD_PATH=$DIR/htpasswd docker-registry serve $DIR/registry.yml >$DIR/private.log",
    );
    let host = format!("{HUB}:5443");
    internet.eventually(&format!("curl -sS --cacert $DIR/ca.crt https://{host}/v2/"), "UNAUTHORIZED");
    let private = |name: &str, node: &str, secrets: Value| {
        let mut pod = pod(name, node, &format!("{host}/library/busybox:1.37"));
        pod["spec"]["imagePullSecrets"] = secrets;
        pod
    };
    let secrets = [pull_secret("right", &host, USER, PASSWORD), pull_secret("wrong", &host, USER, "guess")];

    internet.sh("trellis-lab up --control-planes 1 --workers 2").ok();
    apply(&internet, &secrets);
    run_pods(&internet, &[private("first", "n1", json!([{"name": "right"}]))]);
    run_pods(&internet, &["n1", "n2", "n3"].map(|node| pod(node, node, "busybox:1.37")));
    assert_one_download(&internet, "registry.log");

    internet.sh("trellis-lab down && trellis-lab up --control-planes 1 --workers 0").ok();
    apply(&internet, &secrets);
    apply(&internet, &[private("anonymous", "n1", json!([])), private("guess", "n1", json!([{"name": "wrong"}]))]);
    for (name, cause) in [("anonymous", "asks for credentials"), ("guess", "refused user")] {
        let message = "{.status.containerStatuses[0].state.waiting.message}";
        internet.eventually(&format!("trellis get pod {name} -o 'jsonpath={message}'"), cause);
    }
    run_pods(&internet, &[private("second", "n1", json!([{"name": "right"}]))]);
    run_pods(&internet, &[pod("public", "n1", "busybox:1.37")]);
    assert_one_download(&internet, "private.log");
    assert_one_download(&internet, "registry.log");
    Outcome::Passed
}

fn registry(cluster: &mut Cluster) -> Outcome {
    if let Some(tool) = ["docker-registry", "skopeo"].iter().find(|tool| find_program(tool).is_none()) {
        return Outcome::Skipped(format!("{tool} is not installed (make test installs it where it may)"));
    }
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let busy = cluster.lab_command(&["registry", "--port", &taken.local_addr().unwrap().port().to_string()]);
    assert!(busy.code == 1 && busy.stderr.contains("choose another port"), "{busy:?}");

    let printed = cluster.lab_command(&["registry", "--port", "0"]).ok();
    assert_eq!(cluster.lab_command(&["registry"]).ok(), printed, "repeating it changes nothing");
    let host = printed.trim();
    let hosting = || cluster.api.get("ConfigMap", "kube-public", "local-registry-hosting").unwrap();
    let service = host.replace("localhost", "lab-registry.kube-public.svc.cluster.local");
    let expected = format!("host: \"{host}\"\nhostFromClusterNetwork: \"{service}\"\n");
    assert_eq!(hosting().unwrap()["data"]["localRegistryHosting.v1"], expected);

    let image = format!("{host}/pushed:1");
    let archive = Builder::new("pushed:1").file("/origin", "the host").write(cluster.folder());
    let mut push = Command::new("skopeo");
    push.args(["copy", "--insecure-policy", "--dest-tls-verify=false"]);
    run(push.arg(format!("oci-archive:{}", archive.display())).arg(format!("docker://{image}")), LIMIT).ok();
    let pulls = |name: &str, node: &str| {
        cluster.api.apply(&pod(name, node, &image)).unwrap();
        cluster.wait_ready("default", &format!("app={name}"), 1);
        assert_eq!(cluster.trellis(&["exec", name, "--", "cat", "/origin"]).ok(), "the host");
        let uploads = format!("http://{service}/v2/built/blobs/uploads/");
        let started = wait::until("an upload from the Pod", LIMIT, || {
            let ran = cluster.trellis(&["exec", name, "--", "timeout", "10", "wget", "-SO-", "--post-data=", &uploads]);
            if ran.stderr.contains(&format!("Location: {uploads}")) { Ok(()) } else { Err(ran.stderr) }
        });
        started.unwrap();
    };
    pulls("pushed", "n4");

    // As after a reboot of the host.
    Process::load(&cluster.lab.layout().root.join("registry.pid")).unwrap().kill_and_wait().unwrap();
    cluster.lab_command(&["up", "--if-missing"]).ok();
    pulls("restarted", "n5");

    cluster.lab_command(&["registry", "--stop"]).ok();
    assert_eq!(hosting(), None);
    // A tag that no node has, or n3 would copy it.
    cluster.api.apply(&pod("stopped", "n3", &format!("{host}/pushed:2"))).unwrap();
    let refused = |pod: &Value| pod["status"].to_string().contains("Connection refused");
    cluster.wait_pod("stopped", "to ask its own node", refused);
    Outcome::Passed
}

fn import(cluster: &mut Cluster) -> Outcome {
    let archive = |name: &str| {
        let path = Builder::scratch(name).file("/name", name).write(cluster.folder());
        path.to_str().unwrap().to_owned()
    };
    let (first, second) = (archive("several:1"), archive("several:2"));
    let listed = || {
        let names = wait::until("the images of n2", LIMIT, || {
            let ran = cluster.trellis(&["image", "list", "--node", "n2", "-o", "name"]);
            if ran.code == 0 { Ok(ran.stdout) } else { Err(ran.stderr) }
        });
        names.unwrap().matches("several:").count()
    };
    let missing = cluster.trellis(&["image", "import", &first, "absent.tar", "--node", "n2"]);
    assert!(missing.code == 1 && missing.stderr.contains("absent.tar"), "{missing:?}");
    assert_eq!(listed(), 0, "all files are checked first");

    let broken = cluster.folder().join("broken.tar.gz");
    fs::write(&broken, [0x1f, 0x8b, 8, 0]).unwrap();
    let ran = cluster.trellis(&["image", "import", &first, broken.to_str().unwrap(), &second, "--node", "n2"]);
    assert!(ran.code != 0 && ran.stderr.contains("broken.tar.gz on node n2"), "{ran:?}");
    assert_eq!(listed(), 2);
    Outcome::Passed
}
