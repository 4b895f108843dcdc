//! Chained CNI plugins: the reference plugins, plugins that fail or hang, and crashes.

use std::collections::BTreeMap;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, cluster::workload::web, node::control::DaemonSpec};

use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    images,
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("cni_plugins_are_chained_and_leak_nothing", chained).long()];

const DNSMASQ: &str = "/usr/sbin/dnsmasq";
const NODE: &str = "n2";

/// Does what Multus does for a Pod with its annotation: requires that eth0 is absent, and calls `trellis` for eth0
/// and macvlan for net1.
const MULTUS: &str = r#"
request=$(cat)
on_add() { [ "$CNI_COMMAND" != ADD ] || nsenter --net="$CNI_NETNS" sh -c "$1" >&2; }
on_add '! ip link show eth0'
echo "$request" | jq '{cniVersion, name, type: "trellis"}' | /opt/cni/bin/trellis
on_add 'ip route | grep "default.*eth0"'
case "$CNI_ARGS" in *"K8S_POD_NAME=lan;"*)
    echo "$request" | jq '{cniVersion, name: "lan", type: "macvlan", master: "eth0", ipam: {type: "dhcp"}}' |
        CNI_IFNAME=net1 /usr/lib/cni/macvlan >&2
esac
"#;

/// Holds a file for each attachment. Its `ADD` then fails or hangs if /var/lib/moody/mood says so.
const MOODY: &str = r#"
if [ "$CNI_COMMAND" = DEL ]; then rm -f "/var/lib/moody/held/$CNI_CONTAINERID"; exit; fi
touch "/var/lib/moody/held/$CNI_CONTAINERID"
case $(cat /var/lib/moody/mood) in
    fail) echo '{"code": 11, "msg": "the mesh is not ready"}'; exit 1 ;;
    hang) echo $$ >/var/lib/moody/pid; sleep 600 ;;
esac
jq .prevResult
"#;

fn start_daemon(lab: &OwnLab, node: &str, name: &str, command: &str) {
    let argv = command.split(' ').map(str::to_owned).collect();
    lab.lab.start_daemon(node, DaemonSpec { name: name.to_owned(), argv, env: BTreeMap::new(), user: None }).unwrap();
}

/// n1 is the DHCP server of the nodes' subnet.
fn install(lab: &OwnLab) {
    let [a, b, c, _] = lab.lab.topology().node("n1").unwrap().address.octets();
    let server = format!(
        "{DNSMASQ} -k --conf-file=/dev/null --pid-file= --user=root --port=0 --no-ping --interface=eth0 \
         --dhcp-range={a}.{b}.{c}.200,{a}.{b}.{c}.210 --dhcp-option=3 --dhcp-leasefile=/tmp/leases"
    );
    start_daemon(lab, "n1", "dnsmasq", &server);
    start_daemon(lab, NODE, "dhcp", "/usr/lib/cni/dhcp daemon");
    for (name, script) in [("multus", MULTUS), ("moody", MOODY)] {
        let path = format!("/opt/cni/bin/{name}");
        lab.on_node(NODE, &format!("cat >{path} <<'END'\n#!/bin/sh -e{script}END\nchmod +x {path}"));
    }
    let list = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [
        {"type": "multus"},
        {"type": "tuning", "sysctl": {"net.core.somaxconn": "500"}},
        {"type": "bandwidth", "capabilities": {"bandwidth": true}},
        {"type": "moody"},
    ]});
    lab.on_node(NODE, &format!("mkdir -p /var/lib/moody/held; echo '{list}' >/etc/cni/net.d/90-pods.conflist"));
    set_mood(lab, "fine");
}

fn set_mood(lab: &OwnLab, mood: &str) {
    lab.on_node(NODE, &format!("rm -f /var/lib/moody/pid; echo {mood} >/var/lib/moody/mood; sync -f /var/lib/moody"));
}

fn create(lab: &OwnLab, name: &str, node: &str, annotations: &Value) {
    let probe = json!({"tcpSocket": {"port": web::PORT}, "periodSeconds": 1});
    let pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}, "annotations": annotations},
        "spec": {"nodeName": node, "terminationGracePeriodSeconds": 1,
            "containers": [{"name": "c", "image": web::IMAGE, "readinessProbe": probe}]}});
    lab.api.apply(&pod).unwrap();
}

fn wait_ready(lab: &OwnLab, name: &str) {
    lab.wait_ready("default", &format!("app={name}"), 1);
}

#[track_caller]
fn wait_why(lab: &OwnLab, pod: &str, expected: &str) {
    until(expected, || {
        let answer = lab.trellis(&["why", &format!("pod/{pod}")]).stdout;
        if answer.contains(expected) { Ok(()) } else { Err(answer) }
    });
}

#[track_caller]
fn wait_output(lab: &OwnLab, node: &str, script: &str, expected: &str) {
    until(script, || Some(lab.on_node(node, script)).filter(|seen| seen.trim() != expected).map_or(Ok(()), Err));
}

/// Waits until the plugins, the mount table and the agent each know this many attachments.
#[track_caller]
fn wait_attachments(lab: &OwnLab, count: usize) {
    let script = "echo $(ls /var/lib/moody/held | wc -l) $(ls /run/netns | wc -l) \
                  $(find /var/lib/trellis/node-agent/pods -maxdepth 2 -name cni.json | wc -l)";
    wait_output(lab, NODE, script, &format!("{count} {count} {count}"));
}

fn reference_plugins_work(lab: &OwnLab) {
    let annotations = json!({"k8s.v1.cni.cncf.io/networks": "lan", "kubernetes.io/ingress-bandwidth": "8M",
        "kubernetes.io/egress-bandwidth": "8M"});
    create(lab, "lan", NODE, &annotations);
    create(lab, "plain", "n1", &annotations);
    // Its probe needs the route to the node.
    wait_ready(lab, "lan");
    let address = lab.on_node("n1", "cut -d' ' -f3 /tmp/leases");
    lab.ask("n1", address.trim(), web::PORT).unwrap();
    assert_eq!(lab.in_pod("lan", "cat /proc/sys/net/core/somaxconn").trim(), "500");
    assert_eq!(lab.on_node(NODE, "tc qdisc | grep -c 'tbf.*rate 8Mbit'").trim(), "2");

    wait_ready(lab, "plain");
    wait_why(lab, "plain", "needs the CNI plugin multus");
    let answer = lab.trellis(&["net", "can-reach", "plain", &format!("lan:{}", web::PORT), "--probe"]).ok();
    assert!(answer.contains("pod default/lan asks for more interfaces (lan)"), "{answer}");
}

fn failures_keep_a_pod_waiting(lab: &OwnLab) {
    set_mood(lab, "fail");
    create(lab, "waiting", NODE, &json!({}));
    wait_why(lab, "waiting", "failed on ADD: the mesh is not ready");
    set_mood(lab, "hang");
    wait_why(lab, "waiting", "did not finish within 8 s");
    lab.wait_pod("waiting", "still waits", |pod| pod["status"]["phase"] == "Pending");
    set_mood(lab, "fine");
    lab.trellis(&["delete", "pod", "waiting"]).ok();
    wait_attachments(lab, 1);
}

fn an_agent_is_killed_during_add(lab: &OwnLab) {
    let held = lab.on_node(NODE, "ls /var/lib/moody/held");
    set_mood(lab, "hang");
    create(lab, "interrupted", NODE, &json!({}));
    wait_output(lab, NODE, "cat /var/lib/moody/pid | wc -l", "1");
    lab.on_node(NODE, "echo fine >/var/lib/moody/mood");
    lab.lab.signal_daemon(NODE, "node-agent", Signal::SIGKILL as i32).unwrap();
    wait_ready(lab, "interrupted");
    wait_attachments(lab, 2);
    lab.on_node(NODE, "test ! -e /proc/$(cat /var/lib/moody/pid)");
    // The running Pod was not added again.
    lab.on_node(NODE, &format!("test -e /var/lib/moody/held/{held}"));

    lab.trellis(&["delete", "pod", "lan"]).ok();
    wait_attachments(lab, 1);
    wait_output(lab, "n1", "cat /tmp/leases", "");
    assert_eq!(lab.on_node(NODE, "ip -o link | grep -c bwp || true").trim(), "0");
}

fn a_node_loses_power(lab: &OwnLab) {
    create(lab, "orphan", NODE, &json!({}));
    wait_ready(lab, "orphan");
    let held = lab.on_node(NODE, "sync -f /var/lib/moody; ls /var/lib/moody/held");
    lab.lab.kill(NODE).unwrap();
    lab.trellis(&["delete", "pod", "orphan", "--force", "--grace-period", "0"]).ok();
    lab.start(NODE);
    for id in held.lines() {
        wait_output(lab, NODE, &format!("find /var/lib/moody/held -name {id}"), "");
    }
    lab.trellis(&["delete", "pod", "--all"]).ok();
    wait_attachments(lab, 0);
}

fn chained(_: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[DNSMASQ, "/usr/lib/cni/macvlan", "/usr/bin/jq"]) {
        return Outcome::Skipped(why);
    }
    let settings = [("TRELLIS_CNI_PLUGINS", "on"), ("TRELLIS_CNI_TIMEOUT", "8")];
    let lab = OwnLab::up_with_env("cni", &["--control-planes", "1", "--workers", "1"], &settings);
    lab.import_web_image();
    install(&lab);
    reference_plugins_work(&lab);
    failures_keep_a_pod_waiting(&lab);
    an_agent_is_killed_during_add(&lab);
    a_node_loses_power(&lab);
    Outcome::Passed
}
