//! Network policy: each refusal beside the same packet allowed. In a dual-stack lab, in both families.

use std::net::SocketAddr;

use serde_json::{Value, json};
use trellis_lab_core::{base::wait, cluster::workload::web};

use crate::{
    cluster::{Cluster, LIMIT, Pod},
    harness::Outcome,
};

fn client(name: &str, role: &str) -> String {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"role": role}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [
            {"name": "c", "image": web::IMAGE, "command": ["sleep", "100000"]}]}})
    .to_string()
}

fn policy(name: &str, ingress: Value) -> String {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name},
        "spec": {"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"], "ingress": ingress}})
    .to_string()
}

/// One for each of the Pod's addresses.
fn urls(cluster: &Cluster, target: &Pod) -> Vec<String> {
    let addresses = cluster.addresses("default", &target.name).into_iter();
    addresses.map(|address| format!("http://{}/", SocketAddr::new(address, web::PORT))).collect()
}

/// Waits until asking from the Pod ends as expected for every target.
#[track_caller]
fn expect(cluster: &Cluster, from: &str, targets: &[Pod], admitted: bool, why: &str) {
    for url in targets.iter().flat_map(|target| urls(cluster, target)) {
        let waited = wait::until(why, LIMIT, || {
            let ran = cluster.ask_from_pod("default", from, &url);
            if (ran.code == 0) == admitted { Ok(()) } else { Err(format!("{from} to {url}: {ran:?}")) }
        });
        waited.unwrap_or_else(|e| panic!("{e}"));
    }
}

pub fn ingress(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.apply("web.json", &web::deployment("web", 3).to_string());
    cluster.apply("friend.json", &client("friend", "friend"));
    cluster.apply("stranger.json", &client("stranger", "stranger"));
    let targets = cluster.wait_ready("default", "app=web", 3);
    cluster.wait_ready("default", "role=friend", 1);
    cluster.wait_ready("default", "role=stranger", 1);
    for from in ["friend", "stranger"] {
        expect(cluster, from, &targets, true, "everybody is admitted without a policy");
    }
    cluster.apply("deny.json", &policy("deny", json!([])));
    for from in ["friend", "stranger"] {
        expect(cluster, from, &targets, false, "nobody is admitted by an empty policy");
    }
    let rule = json!([{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}],
        "ports": [{"protocol": "TCP", "port": "http"}]}]);
    cluster.apply("allow.json", &policy("allow", rule));
    expect(cluster, "friend", &targets, true, "the friend is admitted by its label");
    expect(cluster, "stranger", &targets, false, "the stranger is not");
    // The stranger itself is well: it is the policy that keeps it out.
    cluster.trellis(&["label", "pod", "stranger", "role=friend", "--overwrite"]).ok();
    expect(cluster, "stranger", &targets, true, "with the friend's label it is admitted");
    let rule = json!([{"from": [{"namespaceSelector": {"matchLabels": {"team": "web"}}}]}]);
    cluster.apply("allow.json", &policy("allow", rule));
    expect(cluster, "friend", &targets[..1], false, "its Namespace has not the label");
    cluster.trellis(&["label", "namespace", "default", "team=web"]).ok();
    expect(cluster, "friend", &targets, true, "it is admitted by its Namespace's label");
    cluster.trellis(&["label", "namespace", "default", "team-"]).ok();
    cluster.trellis(&["delete", "networkpolicy", "allow", "deny"]).ok();
    cluster.trellis(&["label", "pod", "stranger", "role=stranger", "--overwrite"]).ok();
    expect(cluster, "stranger", &targets, true, "without policies everybody is admitted again");
    Outcome::Passed
}

/// A Pod that asks once, as soon as its process runs, and says how it went.
fn asks_once(name: &str, url: &str) -> Value {
    let ask = format!("timeout 2 wget -q -O - '{url}' >/dev/null && echo reached || echo refused");
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"asks": name}},
        "spec": {"restartPolicy": "Never", "containers": [
            {"name": "c", "image": web::IMAGE, "command": ["sh", "-c", ask]}]}})
}

/// The shell may add what became of its child.
#[track_caller]
fn its_word(cluster: &Cluster, pod: &str) -> String {
    let said = wait::until(&format!("the word of {pod}"), LIMIT, || {
        let ran = cluster.trellis(&["logs", pod]);
        let word = ran.stdout.lines().find(|line| ["reached", "refused"].contains(line));
        word.map(str::to_owned).ok_or_else(|| format!("{ran:?}"))
    });
    said.unwrap_or_else(|e| panic!("{e}"))
}

/// Policy and Pod come in one file, the policy first: no packet of the Pod passes, ever.
pub fn from_the_first_packet(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.apply("web.json", &web::deployment("web", 1).to_string());
    let target = cluster.wait_ready("default", "app=web", 1).remove(0);
    for (round, url) in urls(cluster, &target).iter().cycle().take(4).enumerate() {
        let (held, free) = (format!("held-{round}"), format!("free-{round}"));
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": held},
            "spec": {"podSelector": {"matchLabels": {"asks": held}}, "policyTypes": ["Egress"]}});
        let objects = [policy, asks_once(&held, url), asks_once(&free, url)];
        cluster.apply("first.yaml", &objects.map(|o| o.to_string()).join("\n---\n"));
        assert_eq!(its_word(cluster, &held), "refused", "round {round}, {url}");
        assert_eq!(its_word(cluster, &free), "reached", "round {round}, {url}: the control, without a policy");
    }
    Outcome::Passed
}

/// The peer's node knows a new Pod's address before the Pod starts, so its first SYN is not dropped.
pub fn first_syn_is_admitted(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    cluster.apply("web.json", &web::deployment("web", 1).to_string());
    let target = cluster.wait_ready("default", "app=web", 1).remove(0);
    let rule = json!([{"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}]}]);
    cluster.apply("allow.json", &policy("allow", rule));
    let node = cluster.other_node(&[&target.node]);
    for (round, url) in urls(cluster, &target).iter().cycle().take(5).enumerate() {
        let script = format!("wget -q -O /dev/null '{url}' && cat /proc/net/netstat");
        let name = format!("friend-{round}");
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"role": "friend"}},
            "spec": {"nodeName": node, "restartPolicy": "Never", "containers": [
                {"name": "c", "image": web::IMAGE, "command": ["sh", "-c", script]}]}});
        cluster.apply("friend.json", &pod.to_string());
        cluster.wait_pod(&name, "Succeeded", |pod| pod["status"]["phase"] == "Succeeded");
        let counters = cluster.trellis(&["logs", &name]).ok();
        let mut lines = counters.lines().filter(|line| line.starts_with("TcpExt:")).map(str::split_whitespace);
        let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
        let retransmitted = names.zip(values).find(|(name, _)| *name == "TCPSynRetrans").map(|(_, value)| value);
        assert_eq!(retransmitted, Some("0"), "SYN retransmissions of {name} to {url}");
    }
    for address in cluster.addresses("default", &target.name) {
        let from_node = cluster.ask(&node, &address.to_string(), web::PORT);
        assert!(from_node.is_err(), "the control: the policy is in force for {address}");
    }
    Outcome::Passed
}
