//! The preference for nodes that have a Pod's images, and the choice of nodes for spare copies.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use trellis_model::images::{DECLINED_IMAGES, SPARE_IMAGES};
use trellis_model::{Typed as _, node_loss};

use super::images::unbound;
use super::{Decision, Scheduler};
use crate::reconcile::Item;

const APP: &str = "docker.io/library/app:1";

fn node(name: &str, has_image: bool) -> Value {
    let images = if has_image { json!([{"names": [APP]}]) } else { json!([]) };
    json!({"metadata": {"name": name, "labels": {"name": name}, "annotations": {}},
        "status": {"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"cpu": "4", "memory": "4Gi"},
            "declaredFeatures": ["ImageSharing", "HostPort"], "images": images}})
}

fn pod(name: &str, owner: &str, node: Option<&str>) -> Value {
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner, "controller": true});
    json!({"metadata": {"name": name, "namespace": "default", "uid": name, "ownerReferences": [owner]},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "app:1"}]},
        "status": {"phase": if node.is_some() { "Running" } else { "Pending" }}})
}

fn put_node(scheduler: &mut Scheduler, node: &Value) {
    let object = Node::from_json(node.to_string().as_bytes()).unwrap();
    scheduler.node_changed(&node["metadata"]["name"].as_str().unwrap().into(), Some(&object), Instant::now());
}

fn put_pod(scheduler: &mut Scheduler, pod: &Value) {
    let object = Pod::from_json(pod.to_string().as_bytes()).unwrap();
    let key = ("default".into(), pod["metadata"]["name"].as_str().unwrap().into());
    scheduler.pod_changed(&key, Some(&Arc::new(Item { revision: 1, object })), Instant::now());
}

fn cluster(nodes: &[Value], pods: &[Value]) -> Scheduler {
    let mut scheduler = Scheduler::new();
    nodes.iter().for_each(|node| put_node(&mut scheduler, node));
    pods.iter().for_each(|pod| put_pod(&mut scheduler, pod));
    scheduler
}

fn bound(scheduler: &mut Scheduler, max: usize) -> Vec<String> {
    let node = |decision| match decision {
        Decision::Bind { node, .. } => node.to_string(),
        other => panic!("{other:?}"),
    };
    scheduler.schedule(max, Instant::now()).into_iter().map(node).collect()
}

fn spares(nodes: &[Value], pods: &[Value]) -> Vec<String> {
    cluster(nodes, pods).plan_spares(unbound).keys().map(ToString::to_string).collect()
}

#[test]
fn images_break_ties_and_come_first_for_a_replacement() {
    let nodes = [node("a", false), node("b", true), node("c", false)];
    assert_eq!(bound(&mut cluster(&nodes, &[pod("new", "web", None)]), 9), ["b"]);
    let busy = pod("other", "web", Some("b"));
    assert_ne!(bound(&mut cluster(&nodes, &[busy.clone(), pod("new", "web", None)]), 9), ["b"]);
    let mut replacement = pod("new", "web", None);
    replacement["metadata"]["annotations"] = json!({node_loss::REPLACES: "old"});
    assert_eq!(bound(&mut cluster(&nodes, &[busy, replacement]), 9), ["b"]);
}

#[test]
fn a_large_cluster_finds_the_node_with_the_image() {
    let nodes: Vec<_> = (0..300).map(|index| node(&format!("n{index}"), index == 290)).collect();
    let mut replacement = pod("new", "web", None);
    replacement["metadata"]["annotations"] = json!({node_loss::REPLACES: "old"});
    assert_eq!(bound(&mut cluster(&nodes, &[replacement]), 9), ["n290"], "not only a sample is searched");

    let mut scheduler = cluster(&nodes, &["p", "q", "r"].map(|name| pod(name, "web", None)));
    assert_eq!(bound(&mut scheduler, 1), ["n290"]);
    put_node(&mut scheduler, &node("n200", true));
    assert_eq!(bound(&mut scheduler, 1), ["n200"], "the ranking sees a new image");
}

#[test]
fn a_spare_copy_goes_to_a_node_that_could_run_the_workload() {
    let nodes = [node("a", true), node("b", false), node("c", false)];
    let web = [pod("web-1", "web", Some("a"))];
    assert_eq!(spares(&nodes, &web), ["b"]);

    let mut selective = web.clone();
    let term = json!({"matchExpressions": [{"key": "name", "operator": "NotIn", "values": ["b"]}]});
    selective[0]["spec"]["affinity"] =
        json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
    assert_eq!(spares(&nodes, &selective), ["c"]);

    let changes: [fn(&mut [Value; 3]); 5] = [
        |nodes| nodes[1]["metadata"]["annotations"][DECLINED_IMAGES] = APP.into(),
        |nodes| nodes[1]["metadata"]["labels"]["kubernetes.io/arch"] = "arm64".into(),
        |nodes| nodes[1]["status"]["declaredFeatures"] = json!([]),
        |nodes| nodes[1]["spec"] = json!({"unschedulable": true}),
        |nodes| nodes[2]["metadata"]["annotations"][SPARE_IMAGES] = APP.into(),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut nodes = nodes.clone();
        change(&mut nodes);
        assert_eq!(spares(&nodes, &web), ["c"], "case {case}");
    }
}

#[test]
fn no_spare_copy_is_made_without_need() {
    let nodes = [node("a", true), node("b", true), node("c", false)];
    let mut replicas = [pod("web-1", "web", Some("a")), pod("web-2", "web", Some("b"))];
    assert!(spares(&nodes, &replicas[..1]).is_empty(), "another node has the image");
    assert!(spares(&nodes, &replicas).is_empty(), "each node can take the other's replica");
    for replica in &mut replicas {
        replica["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]);
    }
    assert_eq!(spares(&nodes, &replicas), ["c"], "these replicas cannot share a node");

    let nodes = [node("a", true), node("b", false)];
    let (mut daemon, mut bare) = (pod("daemon", "set", Some("a")), pod("bare", "none", Some("a")));
    daemon["metadata"]["ownerReferences"][0]["kind"] = "DaemonSet".into();
    bare["metadata"]["ownerReferences"] = json!([]);
    assert!(spares(&nodes, &[daemon, bare]).is_empty());
}

#[test]
fn a_node_with_another_image_under_the_tag_is_assigned_the_spare_copy() {
    let mut nodes = [node("a", true), node("b", false), node("c", true)];
    let web = [pod("web-1", "web", Some("a"))];
    nodes[0]["status"]["images"][0]["names"] = json!([APP, "sha256:new"]);
    nodes[2]["status"]["images"][0]["names"] = json!([APP, "sha256:old"]);
    assert_eq!(spares(&nodes, &web), ["c"]);
    nodes[2]["status"]["images"][0]["names"] = json!([APP, "sha256:new"]);
    assert!(spares(&nodes, &web).is_empty());
}

#[test]
fn a_spare_copy_stays_assigned_until_its_pods_are_gone_or_another_node_has_it() {
    let mut nodes = [node("a", true), node("b", true), node("c", false)];
    nodes[1]["metadata"]["annotations"][SPARE_IMAGES] = APP.into();
    let running = [pod("db-0", "db", Some("a"))];
    let mut evicted = running.clone();
    evicted[0]["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    assert_eq!(spares(&nodes, &evicted), ["b"]);
    assert_eq!(spares(&nodes, &[pod("db-0", "db", None)]), ["b"], "the replacement is pending");
    assert!(spares(&nodes, &[]).is_empty());

    nodes[1]["spec"] = json!({"unschedulable": true});
    assert_eq!(spares(&nodes, &running), ["b", "c"]);
    nodes[2] = node("c", true);
    nodes[2]["metadata"]["annotations"][SPARE_IMAGES] = APP.into();
    assert_eq!(spares(&nodes, &running), ["c"]);
}
