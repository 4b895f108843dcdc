//! What a person does to a single Pod: tries it, patches it, carries files in and out, talks to it.

use std::fs;

use trellis_lab_core::cluster::{api::condition, workload::web};

use crate::{cluster::Cluster, harness::Outcome};

pub fn all(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    let image = format!("--image={}", web::IMAGE);
    assert_eq!(cluster.trellis(&["run", "hand", &image]).ok(), "pod/hand created\n");
    cluster.wait_pod("hand", "is Ready", |pod| condition(pod, "Ready") == Some("True"));

    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    // Larger than what any pipe on the way holds.
    let content = "0123456789abcdef".repeat(100_000);
    fs::create_dir(at("in")).unwrap();
    fs::write(at("in/a"), &content).unwrap();
    cluster.trellis(&["cp", &at("in"), "hand:/tmp"]).ok();
    cluster.trellis(&["cp", "default/hand:/tmp/in", &at("back")]).ok();
    assert_eq!(fs::read_to_string(at("back/a")).unwrap(), content);
    cluster.trellis(&["cp", &at("in/a"), "hand:/tmp/b"]).ok();
    cluster.trellis(&["cp", "hand:/tmp/b", &at("back")]).ok();
    assert_eq!(fs::read_to_string(at("back/b")).unwrap(), content);
    let missing = cluster.trellis(&["cp", "hand:/none", &at("none")]);
    assert!(missing.code == 1 && missing.stderr.contains("none"), "{}", missing.stderr);

    let patch = |change: &str| cluster.trellis(&["patch", "pod/hand", "-p", change]).ok();
    assert_eq!(patch("metadata: {labels: {colour: green}}"), "pod/hand patched\n");
    assert_eq!(patch(r#"{"metadata":{"labels":{"colour":"green"}}}"#), "pod/hand patched (no change)\n");

    let manifest = |colour: &str| {
        let text =
            format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: settings}}\ndata: {{colour: {colour}}}\n");
        fs::write(at("settings.yaml"), text).unwrap();
        at("settings.yaml")
    };
    cluster.trellis(&["apply", "-f", &manifest("red")]).ok();
    assert_eq!(cluster.trellis(&["diff", "-f", &manifest("red")]).ok(), "");
    let differs = cluster.trellis(&["diff", "-f", &manifest("blue")]);
    assert!(differs.code == 1 && differs.stdout.contains("\n-  colour: red\n+  colour: blue\n"), "{}", differs.stdout);

    let said =
        cluster.trellis(&["run", "-i", "--rm", "talk", &image, "--command", "--", "sh", "-c", "echo hello; exit 3"]);
    assert_eq!((said.code, said.stdout.as_str()), (3, "hello\n"), "{}", said.stderr);
    cluster.trellis(&["wait", "--for=delete", "pod/talk"]).ok();
    Outcome::Passed
}
