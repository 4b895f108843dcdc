//! The scale benchmark's simulated node, compared with a real agent in a member's audit log.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trellis_lab_core::cluster::{contexts, workload::web};

use crate::{
    cluster::Cluster,
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("a_simulated_node_makes_the_calls_of_an_agent", compare).long()];

fn compare(_: &mut Cluster) -> Outcome {
    let lab = OwnLab::up_with("sim", &["--control-planes", "1", "--workers", "0"]);
    lab.import_web_image();
    let policy = json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"],
        "rules": [{"level": "Request", "namespaces": ["default"]}]});
    lab.on_node("n1", &format!("umask 022; echo '{policy}' >/etc/trellis/audit-policy.yaml"));
    lab.lab_command(&["daemon", "restart", "n1", "control-plane"]).ok();
    lab.wait_all_nodes_ready();
    let (runtime, context) =
        (tokio::runtime::Runtime::new().unwrap(), contexts::read(&lab.lab.layout().contexts()).unwrap());
    runtime.block_on(trellis_lab_bench::scale::simulate_node(context)).unwrap();

    for node in ["n1", "sim0"] {
        let container =
            json!({"name": "c", "image": web::IMAGE, "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": node},
            "spec": {"nodeSelector": {"kubernetes.io/hostname": node}, "containers": [container]}});
        lab.api.apply(&pod).unwrap();
    }
    let expected = [
        "create events Created",
        "create events Pulled",
        "create events Started",
        "create serviceaccounts token",
        "update pods status",
    ];
    let [real, simulated] = ["n1", "sim0"].map(|node| {
        until(&format!("the calls of {node}"), || {
            let calls = calls(&lab.on_node("n1", "cat /var/lib/trellis/control-plane/audit/audit.log"), node);
            let names: Vec<&str> = calls.iter().map(|(name, _)| name.as_str()).collect();
            if names == expected { Ok(calls) } else { Err(names.join(", ")) }
        })
    });
    for ((name, real), (_, simulated)) in real.iter().zip(&simulated) {
        let different: Vec<_> = real.symmetric_difference(simulated).collect();
        assert!(different.is_empty(), "{name}: only one of the nodes sends {different:?}");
        assert_eq!(real.contains(".status.podIP"), name == "update pods status");
    }
    Outcome::Passed
}

/// A node's successful calls, sorted, each with the fields of its body.
fn calls(log: &str, node: &str) -> Vec<(String, BTreeSet<String>)> {
    let mut calls = Vec::new();
    for entry in log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let (object, body) = (&entry["objectRef"], &entry["requestObject"]);
        let is_own = entry["user"]["username"].as_str().is_some_and(|user| user.ends_with(&format!(":{node}")));
        // An agent reports Pending only if the start is slow.
        let is_incidental = body["status"]["phase"] == "Pending" || body["involvedObject"]["kind"] == "Node";
        if is_own && !is_incidental && entry["responseStatus"]["code"].as_u64() < Some(300) {
            let words = [&entry["verb"], &object["resource"], &object["subresource"], &body["reason"]];
            let words: Vec<&str> = words.into_iter().filter_map(Value::as_str).collect();
            calls.push((words.join(" "), fields(body, "")));
        }
    }
    calls.sort();
    calls
}

fn fields(value: &Value, path: &str) -> BTreeSet<String> {
    match value {
        Value::Object(map) => map.iter().flat_map(|(name, value)| fields(value, &format!("{path}.{name}"))).collect(),
        Value::Array(list) => {
            list.iter().zip(0..).flat_map(|(value, i)| fields(value, &format!("{path}[{i}]"))).collect()
        }
        _ => [path.to_owned()].into(),
    }
}
