//! Why a Pod runs nowhere, in Kubernetes' words: reasons counted, and sorted as text.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use trellis_model::capabilities::Capability;

use super::filter::{self, Reason};
use super::node::NodeInfo;
use super::pod::PodInfo;
use super::topology::Placement;

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::Unschedulable => f.write_str("node(s) were unschedulable"),
            Reason::Taint => f.write_str("node(s) had untolerated taint(s)"),
            Reason::Selector => f.write_str("node(s) didn't match Pod's node affinity/selector"),
            Reason::Lacks(Capability::UserNamespaces) => {
                f.write_str("node(s) didn't support user namespaces (hostUsers: false)")
            }
            Reason::Lacks(capability) => {
                write!(f, "node(s) must be upgraded to support {}", capability.names().join(", "))
            }
            Reason::Outdated => f.write_str("node(s) must be upgraded"),
            Reason::Ports => f.write_str("node(s) didn't have free ports for the requested pod ports"),
            Reason::Volume(why) => f.write_str(why),
            Reason::SpreadLabel => {
                f.write_str("node(s) didn't match pod topology spread constraints (missing required label)")
            }
            Reason::Spread => f.write_str("node(s) didn't match pod topology spread constraints"),
            Reason::Affinity => f.write_str("node(s) didn't match pod affinity rules"),
            Reason::AntiAffinity => f.write_str("node(s) didn't match pod anti-affinity rules"),
            Reason::ExistingAntiAffinity => f.write_str("node(s) didn't satisfy existing pods anti-affinity rules"),
            Reason::Original => f.write_str("node(s) still have the Pod that this one replaces"),
            Reason::TooManyPods => f.write_str("Too many pods"),
            Reason::Insufficient(resource) => write!(f, "Insufficient {resource}"),
        }
    }
}

/// `0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu.`
/// O(nodes · filters).
pub fn explain<'a>(pod: &PodInfo, placement: &Placement, nodes: impl Iterator<Item = Cow<'a, NodeInfo>>) -> String {
    let mut total = 0_usize;
    let mut counts: BTreeMap<Reason, usize> = BTreeMap::new();
    for node in nodes.filter(|n| n.offer.is_some()) {
        total += 1;
        let mut reasons = Vec::new();
        filter::check(pod, &node, |reason| reasons.push(reason));
        if reasons.is_empty() {
            reasons.extend(node.offer.as_ref().and_then(|offer| placement.refusal(&offer.labels)));
        }
        reasons.into_iter().for_each(|reason| *counts.entry(reason).or_default() += 1);
    }
    if total == 0 {
        return "no nodes available to schedule pods".to_owned();
    }
    let mut parts: Vec<String> = counts.into_iter().map(|(reason, n)| format!("{n} {reason}")).collect();
    parts.sort();
    format!("0/{total} nodes are available: {}.", parts.join(", "))
}
