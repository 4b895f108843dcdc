use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::json;
use trellis_proto::api::ClusterSetting;

use super::allowed::{self, EVENT, NODE};

const TIME: &str = "2026-01-02T03:04:05.000006Z";

#[test]
fn no_marker_survives_in_any_free_text() {
    let surroundings = [
        " ",
        "\n",
        "\r",
        "\"",
        "\\",
        "=",
        ": ",
        " pod=",
        " object=",
        " reason=",
        " name=\"",
        " --",
        "é",
        "{\"node\":\"",
        "\nversion: ",
        " 10.0.0.1 ",
        " node health changed node=",
        "\n2026-01-02T03:04:05Z  INFO app: serving id=",
        "\nthread 'a' panicked at ",
    ];
    let mut random = StdRng::seed_from_u64(1);
    for round in 0..300 {
        let number = random.next_u32() | 1 << 30;
        let marker = [number.to_string(), format!("pw{number:x}"), "password".to_owned()][round % 3].clone();
        let mut pick = || surroundings[random.next_u32() as usize % surroundings.len()];
        let text = [pick(), pick(), &marker, pick(), &marker, pick()].concat();

        let metadata =
            json!({"name": "a", "labels": {&text: text}, "annotations": {&text: text}, "finalizers": [text]});
        let condition = json!({"type": text, "reason": text, "message": text});
        let taints = json!([{"key": text, "value": text}]);
        let node = json!({"metadata": metadata, "spec": {"taints": taints, "providerID": text},
            "status": {"capacity": {&text: "1"}, "allocatable": {&text: "1"},
                "conditions": [condition], "images": [{"names": [text]}]}, "future": text});
        let event = json!({"metadata": metadata, "message": text, "reason": text, "action": text,
            "involvedObject": {"fieldPath": text, "kind": text}, "source": {"component": text, "host": text}});
        let config = json!({"labels": {&text: text}, "taints": taints, "insecure_registries": [text]});
        let mut kept = vec![NODE.of(&node).to_string(), EVENT.of(&event).to_string()];
        kept.push(allowed::file("node.json", &config.to_string()));
        kept.extend(["a.readyz", "a.metrics", "future"].map(|name| allowed::file(name, &text)));
        let fields = json!({"message": text, "error": text});
        for entry in [
            format!("{TIME}  INFO trellis_api_client::events: {} object=a/b reason=\"Unhealthy\"", text.escape_debug()),
            format!("{TIME}  INFO trellis_node_agent: Readiness probe failed: {text} object=a/b"),
            format!("{TIME}  WARN trellis_netd: node health changed node=n1 error={text}"),
            format!("{TIME}  WARN trellis_netd: node health changed why={text:?} node=n1"),
            json!({"timestamp": TIME, "level": "WARN", "target": "trellis_netd", "fields": fields}).to_string(),
        ] {
            let journal = entry.lines().map(|line| format!("2026-01-02T03:04:05+0000 n1 trellis-netd[7]: {line}\n"));
            kept.extend([allowed::file("a.log", &entry), allowed::file("a.log", &journal.collect::<String>())]);
        }
        assert!(kept.iter().all(|file| !file.contains(&marker)), "{text:?}: {kept:#?}");
    }
}

#[test]
fn another_programs_lines_do_not_pass_for_ours() {
    let mut lines = vec![
        format!("{TIME} n1 systemd[1]: trellis-x7.service: x7"),
        "thread 'main' panicked at model/src/x7.rs:3:9:".to_owned(),
    ];
    for target in ["trellis_x7", "trellis_node_agent::x7", "openraft::x7"] {
        lines.push(format!("{TIME}  WARN {target}: failed pod=x7"));
        let fields = json!({"pod": "x7", "x7": 1});
        lines.push(json!({"timestamp": TIME, "level": "WARN", "target": target, "fields": fields}).to_string());
    }
    let kept = allowed::file("node-agent.log", &lines.join("\n"));
    assert!(!kept.contains("x7"), "{kept}");
}

#[test]
fn a_log_keeps_what_trellis_wrote() {
    let entry = format!("{TIME} INFO trellis_controllers::node: node health changed node=\"n4\" health=Dead");
    let exit = "trellis-netd.service: Failed with result 'watchdog'.";
    for (line, expected) in [
        (entry.clone(), entry.clone()),
        (
            format!("{entry} error=/x: Permission denied (os error 13)"),
            format!("{entry} … Permission denied (os error 13)"),
        ),
        (format!("2026-01-02T03:04:05+0000 n1 trellis-netd[7]: {entry}"), format!("2026-01-02T03:04:05Z {entry}")),
        (format!("2026-01-02T03:04:05+00:00 n1 systemd[1]: {exit}"), format!("2026-01-02T03:04:05Z systemd: {exit}")),
        ("thread 'main' (7) panicked at netd/src/lib.rs:3:9:".into(), "panicked at netd/src/lib.rs:3".into()),
    ] {
        assert_eq!(allowed::file("netd.log", &line).trim_end(), expected);
    }
}

#[test]
fn a_log_keeps_the_lines_of_nested_modules_and_crates() {
    let kill = "a container was OOM-killed pod=a/b";
    let pressure = "cannot measure the node's pressure";
    let limit = "cannot limit the Pods' cgroup; only eviction protects the daemons";
    let corrupt = "ignoring a corrupt Pod state file, possibly left by a power failure";
    for (target, message) in [
        ("pod_machine::machine::containers", kill),
        ("node_agent::eviction::monitor", pressure),
        ("node_agent::pressure::node", limit),
        ("node_agent::state::persist", corrupt),
    ] {
        let line = format!("{TIME} WARN trellis_{target}: {message}");
        assert_eq!(allowed::file("node-agent.log", &line).trim_end(), line);
    }
    let file = "node-agent/pod-machine/src/machine/advance.rs";
    let kept = allowed::file("node-agent.log", &format!("thread 'main' panicked at {file}:3:9:"));
    assert_eq!(kept.trim_end(), format!("panicked at {file}:3"));
}

#[test]
fn an_event_keeps_its_object_and_what_failed() {
    for (message, kept) in [
        ("Liveness probe failed: x7\\n object=x7 reason=\"Failed\"", "Liveness probe failed: … object=a/b"),
        ("Startup probe failed: HTTP probe failed with statuscode: 503", "statuscode: 503"),
        ("dial tcp x7:80: connect: connection refused", "connection refused"),
        ("0/3 nodes are available: 3 Insufficient cpu, 1 Insufficient x7.", "Insufficient cpu"),
    ] {
        for target in ["trellis_client::node::events", "trellis_api_client::events"] {
            let line = format!("{TIME}  INFO {target}: {message} object=a/b reason=\"Unhealthy\"");
            let line = allowed::file("node-agent.log", &line);
            assert!(line.contains(kept) && !line.contains("x7"), "{line}");
        }
    }
    assert_eq!(EVENT.of(&json!({"involvedObject": {"kind": "Pod"}}))["involvedObject"]["kind"], "Pod");
}

#[test]
fn settings_and_flags_keep_only_plain_values() {
    for (name, value, expected) in [
        ("image-sharing", "true", "true"),
        ("node-lost-timeout", "1m30s", "1m30s"),
        ("pod-network", "wireguard", "wireguard"),
        ("backup-s3-endpoint", "https://s3.example/key", "…"),
        ("ipv6", "fd42::/96,fd43::/112", "fd42::/96,fd43::/112"),
        ("ipv6", "fd42::/96,decade", "…"),
        ("oidc-client-id", "1234", "…"),
    ] {
        let setting = ClusterSetting { name: name.into(), value: value.into(), ..Default::default() };
        assert_eq!(allowed::setting(setting)["value"], expected);
    }
    let process = "version: 1\ncommand: agent --max-pods 9 --mirror=http://a:b@c --label a=1\nTRELLIS_PATIENCE=3\n";
    let expected = "version: 1\ncommand: … --max-pods 9 --mirror=… --label …\nTRELLIS_PATIENCE=3\n";
    assert_eq!(allowed::file("process.txt", process), expected);
}
