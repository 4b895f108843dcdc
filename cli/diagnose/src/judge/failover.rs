//! Warns of a healthy workload whose replacement Pods would have to wait for a registry.

use std::collections::BTreeSet;

use trellis_model::images;
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};

use super::pod_info;
use crate::context::Context;
use crate::object::{Named, Parts, text};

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
