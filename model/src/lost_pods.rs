//! Which Pods of a dead node the cluster has given up. The control plane writes it on the Node, and every netd resets
//! the connections to those Pods.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// The annotation of a dead Node that holds its [`LostPods`] as JSON.
pub const ANNOTATION: &str = "node.trellis.dev/lost-pods";

/// Names the Pods that are still awaited, because a Pod that was given up may no longer be listed anywhere.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct LostPods {
    /// The Pods that may return with their connections. The rest of the node's Pod CIDR is given up.
    pub awaited: BTreeSet<Ipv4Addr>,
    /// The TCP ports on the node's own address that were served by Pods.
    pub host_ports: BTreeSet<u16>,
    /// Those of `host_ports` that are not given up.
    pub awaited_host_ports: BTreeSet<u16>,
}

impl LostPods {
    /// `None` if the Node has no valid annotation.
    pub fn of(node: &ObjectMeta) -> Option<Self> {
        serde_json::from_str(node.annotations.as_ref()?.get(ANNOTATION)?).ok()
    }

    /// Writes the annotation, or removes it.
    pub fn set(node: &mut ObjectMeta, lost: Option<&Self>) {
        let annotations = node.annotations.get_or_insert_default();
        match lost.and_then(|lost| serde_json::to_string(lost).ok()) {
            Some(json) => annotations.insert(ANNOTATION.to_owned(), json),
            None => annotations.remove(ANNOTATION),
        };
        node.annotations.take_if(|annotations| annotations.is_empty());
    }
}
