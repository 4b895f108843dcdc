//! A support bundle has every node's logs and no credential, with and without a quorum.

use std::{collections::BTreeMap, fs, process::Command};

use serde_json::json;
use trellis_lab_core::{
    backend::Backend,
    cluster::{up, workload::web},
};

use crate::{
    cluster::{Cluster, LIMIT, run},
    harness::{Outcome, Scenario},
    own_lab::until,
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("a_support_bundle_has_no_credentials_and_needs_no_quorum", bundle)];

const PASSWORD: &str = "correct-horse-battery";

fn trellis(cluster: &Cluster, line: &str) -> String {
    cluster.trellis(&Vec::from_iter(line.split(' '))).ok()
}

fn on_node(cluster: &Cluster, node: &str, script: &str, argument: &str) -> String {
    let output = cluster.lab.run(node, &["sh", "-ec", script, "sh", argument], &BTreeMap::new()).unwrap();
    assert_eq!(output.code, 0, "{script}: {}", output.stderr);
    output.stdout
}

/// Leaks credentials into a daemon's log and an Event. Returns their parts, and those of the keys on a member's disk.
fn plant(cluster: &Cluster) -> Vec<String> {
    trellis(cluster, &format!("create secret generic planted --from-literal=password={PASSWORD}"));
    let join_token = trellis(cluster, "cluster token create --ttl 1m");
    let account_token = trellis(cluster, "create token default");
    let key = on_node(cluster, "n4", "cat /etc/trellis/pki/agent.key", "");
    let leak = format!("{PASSWORD}\n{join_token}{key}{account_token}");
    on_node(cluster, "n4", r#"echo "planted $1" >>/var/log/trellis/netd.log"#, &leak);
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "planted"},
        "involvedObject": {"kind": "Secret", "namespace": "default", "name": "planted"},
        "type": "Normal", "reason": "Planted", "message": format!("planted {leak}")});
    cluster.apply("planted", &event.to_string());

    let keys = on_node(cluster, "n1", "cat /etc/trellis/pki/*.key /etc/trellis/keys/gossip", "");
    // The last part of a join token is the CA's public fingerprint.
    let all = format!("{PASSWORD} {} {account_token} {key} {keys}", join_token.rsplit_once('.').unwrap().0);
    all.split([' ', '\n', '.']).filter(|part| part.len() > 20).map(str::to_owned).collect()
}

/// Returns a marker that is in no Secret, but in every free-text field and output of Pods that fail in many ways.
fn start_failing_workload(cluster: &Cluster) -> String {
    let marker = format!("marker{}", std::process::id());
    let path = format!("/{marker}");
    let script = format!("echo {marker}; echo pod=$(A) | tee /dev/termination-log >&2; exit 1");
    let fails = json!({"command": ["sh", "-c", script]});
    let request = json!({"port": 1, "path": path, "httpHeaders": [{"name": marker, "value": marker}]});
    let containers = [
        fails.clone(),
        json!({"command": [marker], "args": [marker], "workingDir": path}),
        json!({"image": format!("trellis.local/{marker}:{marker}"), "imagePullPolicy": "Never"}),
        json!({"envFrom": [{"prefix": marker, "configMapRef": {"name": marker}}]}),
        json!({"lifecycle": {"postStart": {"exec": fails}, "preStop": {"exec": fails}}}),
        json!({"readinessProbe": {"exec": fails}, "livenessProbe": {"httpGet": request}}),
        json!({"startupProbe": {"exec": {"command": ["sh", "-c", "sleep 9 # $(A)"]}, "periodSeconds": 1}}),
    ];
    cluster.import_web_image();
    for (index, mut container) in containers.into_iter().enumerate() {
        container["name"] = "c".into();
        container["env"] = json!([{"name": "A", "value": marker}, {"name": marker}]);
        container.as_object_mut().unwrap().entry("image").or_insert(web::IMAGE.into());
        let pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": format!("marked-{index}"), "labels": {&marker: marker}, "annotations": {&marker: marker}},
            "spec": {"containers": [container], "hostname": marker, "terminationGracePeriodSeconds": 1}});
        cluster.api.apply(&pod).unwrap();
    }
    trellis(cluster, &format!("annotate node n4 planted={marker}"));
    until("Events that quote the marker", || {
        let events = trellis(cluster, "events");
        let expected = ["FailedPostStartHook", "Readiness probe", "Startup probe", "ErrImageNeverPull", &marker];
        if expected.iter().all(|words| events.contains(words)) { Ok(()) } else { Err(events) }
    });
    marker
}

/// Writes and checks a bundle, and returns its `missing.txt`.
fn check(cluster: &Cluster, credentials: &[String], quorum: bool) -> String {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("bundle.tar.gz");
    cluster.trellis(&["cluster", "support-bundle", file.to_str().unwrap()]).ok();
    run(Command::new("tar").arg("-xzf").arg(&file).current_dir(&folder), LIMIT).ok();
    let read = |path: &str| fs::read_to_string(folder.path().join("trellis-support").join(path)).expect(path);
    let everything = run(Command::new("tar").arg("-xzOf").arg(&file), LIMIT).ok();
    for credential in credentials {
        assert!(!everything.contains(credential), "the bundle contains {credential}");
    }
    for (path, expected) in [
        ("summary.json", format!("\"quorum\": {quorum}").as_str()),
        ("summary.json", if quorum { "problems" } else { "did not answer" }),
        ("settings.json", "node-lost-timeout"),
        ("events.json", "FailedPostStartHook"),
        ("events.json", "Container started"),
        ("nodes.json", "kernelVersion"),
        ("nodes/n4/netd.log", "liveness=Alive"),
        ("nodes/n2/control-plane.log", "INFO"),
        ("members/n1/control-plane.log", "INFO"),
        ("members/n1/process.txt", env!("CARGO_PKG_VERSION")),
    ] {
        assert!(read(path).contains(expected), "{path} lacks {expected}");
    }
    assert_eq!(read("nodes/n1/control-plane.readyz") == "ok\n", quorum);
    for node in &cluster.lab.topology().nodes {
        assert!(read(&format!("nodes/{}/node-agent.log", node.name)).contains("INFO"));
        assert!(read(&format!("nodes/{}/netd.metrics", node.name)).contains("build_info"));
    }
    read("missing.txt")
}

fn bundle(cluster: &mut Cluster) -> Outcome {
    cluster.wait_all_nodes_ready();
    let mut credentials = plant(cluster);
    credentials.push(start_failing_workload(cluster));
    assert_eq!(check(cluster, &credentials, true), "");

    let [context, file] = ["visitor.json", "refused.tar.gz"].map(|name| cluster.folder().join(name));
    let context = context.to_str().unwrap();
    cluster.trellis(&["auth", "create-user", "visitor", "--context-out", context]).ok();
    let refused = cluster.trellis(&["--config", context, "cluster", "support-bundle", file.to_str().unwrap()]);
    assert!(refused.code == 1 && refused.stderr.contains("Support/Collect") && !file.exists(), "{refused:?}");

    for member in ["n2", "n3"] {
        cluster.lab.stop_daemon(member, "control-plane").unwrap();
    }
    until("the loss of the quorum", || {
        let ran = cluster.trellis(&["cluster", "members"]);
        if ran.stderr.contains("no leader") { Ok(()) } else { Err(ran.stdout) }
    });
    let missing = check(cluster, &credentials, false);
    assert_eq!(missing.matches("the member at ").count(), 2, "{missing}");
    assert!(missing.contains("members/n2: ") && missing.contains("members/n3: "), "{missing}");
    assert!(missing.contains("nodes/n3/control-plane.readyz: cannot connect"), "{missing}");

    for member in ["n2", "n3"] {
        up::start_daemons(&cluster.lab, cluster.lab.topology().node(member).unwrap()).unwrap();
    }
    cluster.wait_all_nodes_ready();
    trellis(cluster, "annotate node n4 planted-");
    trellis(cluster, "delete secret/planted event/planted");
    Outcome::Passed
}
