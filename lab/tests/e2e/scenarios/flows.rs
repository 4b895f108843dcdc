//! `trellis net flows` against real packets.

use serde_json::{Value, json};
use trellis_lab_core::cluster::workload::web;

use crate::{
    cluster::{Cluster, Ran},
    harness::{Outcome, Scenario},
    images::{self, Builder},
    own_lab::until,
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("flows_overflow_in_a_port_scan_and_nothing_gets_through", port_scan).no_faults(),
    Scenario::new("flows_are_counted_explained_and_limited_to_the_users_namespaces", explained).long(),
    Scenario::new("flows_suggest_policies_for_the_guestbook", super::guestbook::under_suggested_policies).long(),
];

const BASH: &str = "/bin/bash";
const BASH_IMAGE: &str = "trellis.local/test/bash:1";
/// More than the kernel's set holds.
const SCANNED_PORTS: u64 = 6000;

fn trellis(cluster: &Cluster, line: &str) -> Ran {
    cluster.trellis(&line.split(' ').collect::<Vec<_>>())
}

fn listed(cluster: &Cluster, flags: &str) -> Value {
    serde_json::from_str(&trellis(cluster, &format!("net flows -o json {flags}")).ok()).unwrap()
}

fn flows<'a>(listed: &'a Value, verdict: &'a str) -> impl Iterator<Item = &'a Value> {
    listed["flows"].as_array().unwrap().iter().filter(move |flow| flow["verdict"] == verdict)
}

/// Starts a Pod that listens on 8080, and returns its address.
pub(super) fn start(cluster: &Cluster, namespace: &str, name: &str, node: &str, image: &str) -> String {
    let container = json!({"name": "c", "image": image, "command": ["httpd", "-f", "-p", "8080", "-h", "/etc"],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}});
    let metadata = json!({"name": name, "namespace": namespace, "labels": {"app": name}});
    let spec = json!({"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container]});
    cluster.api.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})).unwrap();
    cluster.wait_ready(namespace, &format!("app={name}"), 1).remove(0).address
}

fn admit_only(cluster: &Cluster, namespace: &str, rules: &Value) {
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "isolate", "namespace": namespace}, "spec": {"podSelector": {}, "ingress": rules}});
    cluster.api.apply(&policy).unwrap();
}

fn port_scan(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[BASH]) {
        return Outcome::Skipped(why);
    }
    images::import(cluster, &[Builder::new(BASH_IMAGE).program(BASH)]);
    trellis(cluster, "create namespace scan").ok();
    admit_only(cluster, "scan", &json!([{"ports": [{"port": 9000, "protocol": "UDP"}]}]));
    let target = start(cluster, "scan", "target", "n4", BASH_IMAGE);
    start(cluster, "scan", "scanner", "n5", BASH_IMAGE);
    let bash = |pod: &str, script: &str| cluster.trellis(&["exec", "-n", "scan", pod, "--", BASH, "-c", script]).ok();

    // The listening port, and then the allowed one, are tried while the table is full.
    let scan = format!(
        "for ((port = 1; port <= {SCANNED_PORTS}; port++)); do echo >/dev/udp/{target}/$port; done
         nc -w 1 {target} 8080 </dev/null && echo connected; echo >/dev/udp/{target}/9000"
    );
    assert_eq!(bash("scanner", &scan), "");
    let arrived = until("the allowed datagram", || {
        let to_closed_ports = bash("target", "awk '/^Udp: [0-9]/ { print $3 }' /proc/net/snmp");
        if to_closed_ports.trim() == "0" { Err(to_closed_ports) } else { Ok(to_closed_ports) }
    });
    assert_eq!(arrived.trim(), "1");

    let listed = listed(cluster, "-n scan");
    assert!(listed["warnings"].to_string().contains("denied flows overflowed on node n4"), "{listed}");
    let denied: Vec<&Value> = flows(&listed, "denied").filter(|flow| flow["protocol"] == "UDP").collect();
    assert!(denied.iter().all(|flow| flow["source"]["name"] == "scanner"), "{listed}");
    let packets: u64 = denied.iter().map(|flow| flow["count"].as_u64().unwrap()).sum();
    assert_eq!((denied.len(), packets), (65, SCANNED_PORTS), "64 ports, and the sum of the others");
    assert_eq!(flows(&listed, "allowed").map(|flow| &flow["port"]).collect::<Vec<_>>(), [&json!(9000)]);
    cluster.api.delete("Namespace", "", "scan", None).unwrap();
    Outcome::Passed
}

fn explained(cluster: &mut Cluster) -> Outcome {
    cluster.import_web_image();
    for namespace in ["callers", "servers"] {
        trellis(cluster, &format!("create namespace {namespace}")).ok();
    }
    admit_only(cluster, "servers", &json!([]));
    // Not the nodes of the port scan, whose tables may still be full.
    let server = start(cluster, "servers", "server", "n2", web::IMAGE);
    start(cluster, "callers", "caller", "n3", web::IMAGE);
    let sh = |script: &str| cluster.trellis(&["exec", "-n", "callers", "caller", "--", "sh", "-c", script]);
    let connect = format!("nc -w 1 {server} 8080 </dev/null");
    assert_ne!(sh(&format!("nslookup no-such-service; nc -w 1 kubernetes.default 1; {connect}")).code, 0);

    let before = listed(cluster, "-n callers --denied");
    let failed: Vec<&Value> =
        before["dnsFailures"].as_array().unwrap().iter().map(|failure| &failure["name"]).collect();
    assert_eq!(failed, ["no-such-service"]);
    let denial = &before["flows"][0]["deniedBy"][0];
    assert_eq!(denial["policies"], json!(["servers/isolate"]), "{before}");
    admit_only(cluster, "servers", &json!([denial["rule"]]));
    until("the suggested rule to admit the caller", || {
        Some(sh(&connect)).filter(|ran| ran.code != 0).map_or(Ok(()), |ran| Err(ran.stderr))
    });

    let count = || {
        let listed = listed(cluster, "-n servers");
        let [flow] = flows(&listed, "allowed").collect::<Vec<_>>()[..] else { panic!("{listed}") };
        assert_eq!([&flow["source"]["name"], &flow["destination"]["name"]], ["caller", "server"]);
        flow["count"].as_u64().unwrap()
    };
    let earlier = count();
    sh(&format!("for n in 1 2 3; do wget -q -O /dev/null http://{server}:8080/hosts; done")).ok();
    trellis(cluster, "delete pod caller -n callers").ok();
    assert_eq!(count(), earlier + 3, "both nodes saw each connection, and the caller is gone");

    trellis(cluster, "auth create-user flows --context-name=flows --overwrite").ok();
    trellis(cluster, "create rolebinding flows -n servers --clusterrole=view --user=flows").ok();
    let limited = listed(cluster, "--context=flows -n servers").to_string();
    assert!(limited.contains("servers/isolate") && !limited.contains("caller"), "{limited}");
    for scope in ["-A", "-n callers"] {
        let refused = trellis(cluster, &format!("net flows --context=flows {scope}"));
        assert!(refused.stderr.contains("Forbidden") && refused.stdout.is_empty(), "{refused:?}");
    }
    let as_user = |line: &str| trellis(cluster, &format!("--context=flows -n servers net {line}"));
    trellis(cluster, "expose pod server -n servers --port=8080").ok();
    let by_name = until("the Service's endpoint", || {
        let ran = as_user("can-reach server service/server");
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    assert!(by_name.contains(", if its name resolves") && by_name.contains("not checked: DNS"), "{by_name}");
    let unknown = as_user("can-reach server 192.0.2.1:443");
    assert!(unknown.stdout.is_empty() && unknown.stderr.contains("cannot tell who has"), "{unknown:?}");
    let graph = as_user("connectivity");
    assert!(graph.stdout.contains("servers/server") && graph.stderr.contains("outside servers"), "{graph:?}");

    cluster.lab_command(&["daemon", "stop", "n2", "node-agent"]).ok();
    let partial = listed(cluster, "-n callers");
    cluster.lab_command(&["daemon", "start", "n2", "node-agent"]).ok();
    assert!(partial["warnings"].to_string().contains("no flows from node n2"), "{partial}");
    assert!(flows(&partial, "unconfirmed").any(|flow| flow["destination"]["name"] == "server"), "{partial}");

    admit_only(cluster, "servers", &json!([{}]));
    start(cluster, "servers", "neighbour", "n3", web::IMAGE);
    until("the neighbour to connect", || {
        let ran = cluster.trellis(&["exec", "-n", "servers", "neighbour", "--", "sh", "-c", &connect]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
    admit_only(cluster, "servers", &json!([]));
    until("a user of one Namespace to get no rule for what is now forbidden", || {
        let ran = as_user("suggest");
        if ran.stderr.contains("the current policies forbid it") { Ok(()) } else { Err(format!("{ran:?}")) }
    });
    for namespace in ["callers", "servers"] {
        cluster.api.delete("Namespace", "", namespace, None).unwrap();
    }
    Outcome::Passed
}
