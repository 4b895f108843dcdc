//! `trellis net`: its answers against real packets.

use std::{net::IpAddr, thread};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};
use trellis_lab_core::{backend::Backend, base::wait, cluster::workload::web};

use crate::{
    cluster::{Cluster, LIMIT, Ran},
    harness::Outcome,
};

/// Namespace, name, label and node.
const PODS: [(&str, &str, &str, &str); 3] =
    [("default", "a", "red", "n4"), ("default", "b", "blue", "n5"), ("reach", "c", "red", "n4")];

/// Starts the Pods, each listening on 8080 (named http) and 9090, and returns their addresses.
fn start_pods(cluster: &Cluster) -> Vec<IpAddr> {
    cluster.import_web_image();
    cluster.api.apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "reach"}})).unwrap();
    for (namespace, name, color, node) in PODS {
        let container = json!({"name": "c", "image": web::IMAGE, "ports": [{"name": "http", "containerPort": 8080}],
            "command": ["sh", "-c", "httpd -p 9090; exec httpd -f -p 8080"],
            "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}});
        let metadata = json!({"name": name, "namespace": namespace, "labels": {"color": color, "name": name}});
        let spec = json!({"nodeName": node, "containers": [container]});
        cluster.api.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})).unwrap();
    }
    let mut addresses = Vec::new();
    for (namespace, name, ..) in PODS {
        cluster.wait_ready(namespace, &format!("name={name}"), 1);
        addresses.extend(cluster.addresses(namespace, name));
    }
    addresses
}

fn policy(namespace: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": namespace}, "spec": spec})
}

/// The other Pods' addresses of the same family.
fn block_without(address: IpAddr) -> Value {
    match address {
        IpAddr::V4(_) => json!({"cidr": "10.0.0.0/8", "except": [format!("{address}/32")]}),
        IpAddr::V6(_) => json!({"cidr": "fd00::/8", "except": [format!("{address}/128")]}),
    }
}

fn random_spec(rng: &mut StdRng, addresses: &[IpAddr]) -> Value {
    let selectors = [json!({}), json!({"matchLabels": {"color": "red"}}), json!({"matchLabels": {"color": "blue"}})];
    let ports = [
        json!([]),
        json!([{"port": "http"}]),
        json!([{"port": 9000, "endPort": 9100}]),
        json!([{"port": 8080, "protocol": "UDP"}]),
    ];
    let mut rules = |field: &str| -> Vec<Value> {
        let rules = (0..rng.random_range(0..4)).map(|_| {
            let pods = selectors.choose(rng).unwrap();
            let block = block_without(*addresses.choose(rng).unwrap());
            let peers = [
                json!([]),
                json!([{"podSelector": pods}]),
                json!([{"podSelector": pods, "namespaceSelector": {}}]),
                json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "reach"}}}]),
                json!([{"ipBlock": block}]),
            ];
            json!({field: peers.choose(rng), "ports": ports.choose(rng)})
        });
        rules.collect()
    };
    let (ingress, egress) = (rules("from"), rules("to"));
    let types = [json!(["Ingress"]), json!(["Egress"]), json!(["Ingress", "Egress"])];
    json!({"podSelector": selectors.choose(rng), "policyTypes": types.choose(rng), "ingress": ingress, "egress": egress})
}

/// Whether the policies allow each connection, if every probe says the same.
fn compare(cluster: &Cluster) -> Result<Vec<bool>, String> {
    let names = PODS.map(|(namespace, name, ..)| format!("{namespace}/pod/{name}"));
    let families: &[&str] = if cluster.lab.topology().dual_stack { &["ipv4", "ipv6"] } else { &["ipv4"] };
    let mut commands = Vec::new();
    for from in &names {
        for to in names.iter().filter(|to| *to != from) {
            for port in [8080, 9090] {
                let to = format!("{to}:{port}");
                for family in families {
                    let args = ["net", "can-reach", from, &to, "--family", family, "--probe", "--timeout=1s"];
                    commands.push(cluster.trellis_command(&args));
                }
            }
        }
    }
    let results: Vec<Ran> = thread::scope(|scope| {
        let running: Vec<_> =
            commands.iter_mut().map(|command| scope.spawn(|| crate::cluster::run(command, LIMIT))).collect();
        running.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let verdicts = results.iter().map(|ran| {
        let allowed = !ran.stdout.contains("denied by");
        let packet = if allowed { ": answered" } else { ": timed out" };
        (ran.stdout.contains(packet) && ran.code == i32::from(!allowed)).then_some(allowed).ok_or(format!("{ran:?}"))
    });
    verdicts.collect()
}

pub fn random_policies(cluster: &mut Cluster) -> Outcome {
    let addresses = start_pods(cluster);
    let mut verdicts = Vec::new();
    for seed in 0..6 {
        let mut rng = StdRng::seed_from_u64(seed);
        for (namespace, name) in [("default", "one"), ("default", "two"), ("reach", "three")] {
            cluster.api.apply(&policy(namespace, name, &random_spec(&mut rng, &addresses))).unwrap();
        }
        let agreed = wait::until(&format!("agreement for seed {seed}"), LIMIT, || compare(cluster));
        verdicts.extend(agreed.unwrap_or_else(|e| panic!("{e}")));
    }
    let allowed = verdicts.iter().filter(|allowed| **allowed).count();
    assert!(allowed >= 10 && verdicts.len() - allowed >= 10, "{allowed} of {} allowed", verdicts.len());
    cluster.api.delete("Namespace", "", "reach", None).unwrap();
    Outcome::Passed
}

pub fn services(cluster: &mut Cluster) -> Outcome {
    let gone = || cluster.api.get("Namespace", "", "reach").unwrap().map_or(Ok(()), |_| Err("terminating".to_owned()));
    wait::until("the earlier Namespace's removal", LIMIT, gone).unwrap();
    start_pods(cluster);
    cluster.trellis(&["expose", "pod/b", "--name=blue", "--port=80", "--target-port=http"]).ok();
    let open = wait::until("the Service answers", LIMIT, || {
        let ran = cluster.trellis(&["net", "can-reach", "a", "blue:80", "--probe"]);
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("{ran:?}")) }
    });
    assert!(open.unwrap().contains("1 of 1 ready endpoints are allowed"));

    let only_blue = json!({"podSelector": {"matchLabels": {"name": "a"}}, "policyTypes": ["Egress"],
        "egress": [{"to": [{"podSelector": {"matchLabels": {"color": "blue"}}}], "ports": [{"port": "http"}]}]});
    let file = cluster.folder().join("policy.json");
    std::fs::write(&file, policy("default", "only-blue", &only_blue).to_string()).unwrap();
    let diff = cluster.trellis(&["net", "diff", "-f", file.to_str().unwrap()]);
    let closes = |row: &str| row.split_whitespace().eq("closes default/a[Pod] reach/c[Pod] all ports".split(' '));
    assert!(diff.code == 1 && diff.stdout.lines().any(closes) && !diff.stdout.contains("opens"), "{diff:?}");

    cluster.trellis(&["apply", "-f", file.to_str().unwrap()]).ok();
    assert_eq!(cluster.trellis(&["net", "diff", "-f", file.to_str().unwrap()]).code, 0);
    let blocked = cluster.trellis(&["net", "can-reach", "a", "svc/blue"]);
    assert_eq!(blocked.code, 1, "{blocked:?}");
    for line in [
        "DNS: denied by NetworkPolicy default/only-blue",
        "allowed by NetworkPolicy default/only-blue, rule spec.egress[0]",
    ] {
        assert!(blocked.stdout.contains(line), "{blocked:?}");
    }
    let all: Vec<Value> = serde_json::from_str(&cluster.trellis(&["net", "connectivity", "-o", "json"]).ok()).unwrap();
    let from_a: Vec<&Value> = all.iter().filter(|entry| entry["src"] == "default/a[Pod]").collect();
    assert_eq!(
        from_a,
        [&json!({"src": "default/a[Pod]", "dst": "default/b[Pod]", "protocol": "TCP", "ports": ["8080"]})]
    );
    cluster.api.delete("Service", "default", "blue", None).unwrap();
    cluster.api.delete("Namespace", "", "reach", None).unwrap();
    Outcome::Passed
}
