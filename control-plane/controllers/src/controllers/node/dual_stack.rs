//! A Node's Pod CIDRs in a cluster that has IPv6.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::dual_stack::Ranges;

use crate::reconcile::Now;

/// How long after its creation a Node may take to declare the capability, which needs an answer from its netd.
const CAPABILITY_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a Node without CIDRs gets none yet.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wait {
    FirstReport,
    Until(Instant),
}

fn is_capable(node: &Node) -> bool {
    Capabilities::of_node(node).contains(Capability::Ipv6)
}

/// Pods start as soon as their node has an IPv4 CIDR, and keep their addresses. So a new Node gets both CIDRs in one
/// write, and the IPv4 one alone only once it is known to lack the capability.
pub(super) fn wait(node: &Node, now: &Now) -> Option<Wait> {
    if is_capable(node) {
        return None;
    }
    if node.status.as_ref().is_none_or(|status| status.node_info.is_none()) {
        return Some(Wait::FirstReport);
    }
    let created = node.metadata.creation_timestamp.as_ref()?.0;
    let age = Duration::try_from(now.wall.duration_since(created)).unwrap_or_default();
    (age < CAPABILITY_TIMEOUT).then(|| Wait::Until(now.mono + (CAPABILITY_TIMEOUT - age)))
}

/// The node's IPv4 CIDR, which may have just been `allocated`, and the matching IPv6 one while the node supports IPv6.
/// Other nodes route IPv6 only to a node that has it, so an older netd gets no traffic that it would not filter.
pub(super) fn cidrs(node: &Node, allocated: &[String], ranges: Ranges) -> Option<Vec<String>> {
    let ipv4 = allocated.first().or_else(|| node.spec.as_ref()?.pod_cidrs.as_ref()?.first())?;
    let ipv6 = ranges.pod_range(ipv4.parse().ok()?);
    let mut cidrs = vec![ipv4.clone()];
    if is_capable(node) {
        cidrs.push(ipv6.to_string());
    }
    Some(cidrs)
}
