//! Warns of a healthy workload that would take a node's failure badly.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::{AnyObject, images, node_affinity, taints};

use super::{node, pod_info};
use crate::context::Context;
use crate::object::{Named, Parts, items, template, text};

/// Warns if all replicas of a Deployment are on one node, although another could run them.
pub(super) fn stacked(cx: Context<'_>, workload: &AnyObject, pods: &[&Pod]) -> Option<String> {
    let spec = template(workload).filter(|_| matches!(workload, AnyObject::Deployment(_)))?.spec.as_ref()?;
    let replicas: Vec<_> = pods.iter().filter(|pod| pod_info::is_ready(pod)).collect();
    let [first, _, ..] = replicas[..] else { return None };
    let host = text(&first.spec().node_name);
    let is_tied = spec.node_name.is_some()
        || spec.affinity.as_ref().is_some_and(|affinity| affinity.pod_affinity.is_some())
        || trellis_model::storage::claims_of(first).next().is_some()
        || trellis_model::host_data::volumes(spec).next().is_some();
    if is_tied || cx.is_dependency || replicas.iter().any(|pod| text(&pod.spec().node_name) != host) {
        return None;
    }
    let could_run = |other: &&Node| {
        let is_tolerated = |taint| items(&spec.tolerations).any(|toleration| taints::tolerates(toleration, taint));
        other.name() != host
            && node::is_ready(other)
            && items(&other.spec().taints).all(is_tolerated)
            && node_affinity::matches(spec, other.name(), &other.metadata.labels.clone().unwrap_or_default())
    };
    cx.everywhere::<Node>().unwrap_or_default().iter().any(could_run).then(|| {
        let command = cx.command(&format!("rollout restart deployment/{}", workload.name()));
        format!(
            "all {} replicas are on node {host}, and would fail together; to spread them, run {command}",
            replicas.len()
        )
    })
}

/// One warning for each image of the Ready Pods that no second node has.
pub(super) fn warnings(cx: Context<'_>, pods: &[&Pod]) -> Vec<String> {
    let ready = || pods.iter().filter(|pod| pod_info::is_ready(pod));
    // A Pod with a claim is usually tied to its node.
    let movable = ready().filter(|pod| trellis_model::storage::claims_of(pod).next().is_none());
    let names: BTreeSet<String> = movable.flat_map(|pod| images::of_pod(pod.spec())).collect();
    let hosts: BTreeSet<&str> = ready().map(|pod| text(&pod.spec().node_name)).collect();
    if names.is_empty() || hosts.len() > 1 || cx.is_dependency {
        return Vec::new();
    }
    let nodes = cx.everywhere::<Node>().unwrap_or_default();
    if nodes.len() < 2 {
        return Vec::new();
    }
    names.iter().filter_map(|name| warning(name, &nodes, &hosts)).collect()
}

fn warning(name: &str, nodes: &[&Node], hosts: &BTreeSet<&str>) -> Option<String> {
    let mut holders = nodes.iter().filter(|node| images::names_on(node).any(|other| other == name));
    let only = holders.next().filter(|node| hosts.contains(node.name()) && holders.next().is_none())?;
    let listing = |annotation| nodes.iter().find(|node| images::listed(node, annotation).contains(name));
    let advice = match (listing(images::SPARE_IMAGES), listing(images::DECLINED_IMAGES)) {
        (Some(node), _) => format!("node {} is to get a spare copy", node.name()),
        (None, Some(node)) => format!("node {} has no room for a spare copy", node.name()),
        (None, None) => "check the setting spare-images, and that another node can run the Pod".to_owned(),
    };
    Some(format!("only node {} has the image {name}, so a replacement would need a registry; {advice}", only.name()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trellis_model::Typed as _;

    use super::*;

    #[test]
    fn an_image_on_one_node_gets_a_warning() {
        let node = |name: &str, has: &str, spare: &str| {
            let metadata = json!({"name": name, "annotations": {images::SPARE_IMAGES: spare}});
            Node::from_json(
                json!({"metadata": metadata, "status": {"images": [{"names": [has]}]}}).to_string().as_bytes(),
            )
            .expect("a Node")
        };
        let (host, hosts) = (node("n1", "app", ""), BTreeSet::from(["n1"]));
        let with = |other: Node| warning("app", &[&host, &other], &hosts).unwrap_or_default();
        assert!(with(node("n2", "db", "")).starts_with("only node n1 has the image app"));
        assert!(with(node("n2", "db", "app")).ends_with("node n2 is to get a spare copy"));
        assert_eq!(with(node("n2", "app", "")), "");
        assert_eq!(warning("db", &[&host], &hosts), None, "nodes of older releases list no images");
    }
}
