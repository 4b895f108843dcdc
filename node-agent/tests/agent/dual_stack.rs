//! IPv6 that is turned on under running Pods, and a prefix that changes.

use crate::common::{Node, container, control_plane::key, running};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use trellis_proto::netd::DualStackReply;

fn ips(pod: &Value, field: &str) -> Vec<String> {
    let listed = pod["status"][field].as_array().into_iter().flatten();
    listed.map(|entry| entry["ip"].as_str().unwrap().to_owned()).collect()
}

fn condition<'a>(status: &'a Value, kind: &str) -> &'a Value {
    let mut all = status["conditions"].as_array().into_iter().flatten();
    all.find(|condition| condition["type"] == kind).unwrap_or(&Value::Null)
}

fn declares_ipv6(status: &Value) -> bool {
    status["declaredFeatures"].as_array().is_some_and(|names| names.contains(&json!("IPv6")))
}

async fn node_status(node: &Node, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let status = node.api.get(&key("Node", "n1")).unwrap_or_default()["status"].take();
        if wanted(&status) {
            return status;
        }
        assert!(Instant::now() < deadline, "the Node never was {what}: {status:#}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_capability_and_the_problem_follow_netd_and_outlast_restarts() {
    let Some(mut node) = Node::start("ipv6-capability").await else { return };
    let is_ready = |status: &Value| condition(status, "Ready")["status"] == "True";
    assert!(!declares_ipv6(&node_status(&node, "ready", is_ready).await), "netd is of an older release");

    let reply = |problem: &str| DualStackReply { pod_cidr: "fd00::af4:100/120".into(), problem: problem.into() };
    node.netd.is_down.store(true, Ordering::Relaxed);
    node_status(&node, "unready", |status| !is_ready(status)).await;
    *node.netd.ipv6.lock().unwrap() = Some(reply("the MTU is too small"));
    node.netd.is_down.store(false, Ordering::Relaxed);
    let upgraded = node_status(&node, "ready again", is_ready).await;
    assert!(declares_ipv6(&upgraded), "the capability comes no later than Ready");
    assert_eq!(condition(&upgraded, "IPv6Unavailable")["message"], "the MTU is too small");

    node.kill_agent();
    node.netd.is_down.store(true, Ordering::Relaxed);
    node.start_agent();
    let restarted = node_status(&node, "without netd", |status| !is_ready(status)).await;
    assert!(declares_ipv6(&restarted));
    assert_eq!(condition(&restarted, "IPv6Unavailable")["status"], "True");

    *node.netd.ipv6.lock().unwrap() = Some(reply(""));
    node.netd.is_down.store(false, Ordering::Relaxed);
    let repaired = node_status(&node, "repaired", is_ready).await;
    assert!(declares_ipv6(&repaired) && condition(&repaired, "IPv6Unavailable").is_null(), "{repaired:#}");

    *node.netd.ipv6.lock().unwrap() = None;
    node_status(&node, "rolled back", |status| !declares_ipv6(status)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_report_both_families_and_never_restart_for_it() {
    let Some(mut node) = Node::start("dual-stack").await else { return };
    node.import_busybox().await;
    node.add_address("2001:db8:1::11/64");
    let idle = container("a", "exec sleep 600");
    node.api.bind("old", json!({"containers": [idle]}));
    node.api.bind("host", json!({"containers": [idle], "hostNetwork": true}));
    let old = node.api.until("old", "running", running).await;
    let host = node.api.until("host", "running", running).await;
    assert_eq!(ips(&host, "podIPs"), ["127.0.0.1"], "the machine's address is not used while IPv6 is off");

    node.api
        .change(&key("Node", "n1"), |node| node["spec"]["podCIDRs"] = json!(["10.244.1.0/24", "fd00::af4:100/120"]));
    let both = ["127.0.0.1", "2001:db8:1::11"];
    node.api.until("host", "dual stack", |pod| ips(pod, "podIPs") == both).await;
    node.api.until("old", "on a dual-stack node", |pod| ips(pod, "hostIPs") == both).await;

    let mut prints = container("a", r#"echo "$POD|$HOST|$FIRST"; cat /etc/hosts; echo end; exec sleep 600"#);
    let variable = |name, path| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    prints["env"] = json!([
        variable("POD", "status.podIPs"),
        variable("HOST", "status.hostIPs"),
        variable("FIRST", "status.hostIP")
    ]);
    let uid = node.api.bind("dual", json!({"containers": [prints]}));
    let log = || std::fs::read_to_string(node.data().join("pods").join(&uid).join("logs/a/0.log")).unwrap_or_default();
    let dual = node.api.until("dual", "done printing", |pod| running(pod) && log().contains("end")).await;
    for wanted in ["10.244.1.7,fd00::af4:107|127.0.0.1,2001:db8:1::11|127.0.0.1\n", "fd00::af4:107\tdual"] {
        assert!(log().contains(wanted), "{wanted:?} not in {}", log());
    }
    assert_eq!(ips(&dual, "podIPs"), ["10.244.1.7", "fd00::af4:107"]);

    // The next agent has another network namespace, which stands for a new prefix.
    node.kill_agent();
    node.start_agent();
    node.add_address("2001:db8:2::11/64");
    let both = ["127.0.0.1", "2001:db8:2::11"];
    for (name, before) in [("old", old), ("host", host), ("dual", dual)] {
        let after = node.api.until(name, "on the new prefix", |pod| ips(pod, "hostIPs") == both).await;
        let wanted = if name == "host" { both.map(str::to_owned).to_vec() } else { ips(&before, "podIPs") };
        assert_eq!(ips(&after, "podIPs"), wanted, "{name}");
        assert_eq!(after["status"]["containerStatuses"], before["status"]["containerStatuses"], "{name}");
    }
    let published = || node.api.get(&key("Node", "n1")).unwrap()["status"]["addresses"].clone();
    let wanted = json!([
        {"type": "InternalIP", "address": both[0]},
        {"type": "InternalIP", "address": both[1]},
        {"type": "Hostname", "address": "n1"},
    ]);
    node.api.until("host", "on a Node with the new address", |_| published() == wanted).await;
}
