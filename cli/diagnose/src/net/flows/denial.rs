//! Explains a denied flow with the current policies.

use std::fmt;

use serde_json::Value;
use trellis_model::policy::{PodView, Protocol};

use super::rule::{DNS_PORTS, RulePeer, rule};
use super::{Address, End, Flow, Peer, transport};
use crate::net::policies::{Decision, Direction, Policies, Remote};

/// One end's policies have no rule for a flow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// Egress is the source's side, and ingress the destination's.
    pub direction: Direction,
    /// All that isolate the Pod, as `NAMESPACE/NAME`. Policies only allow, so none of them alone is the cause.
    pub policies: Vec<String>,
    /// The entry of `spec.ingress` or `spec.egress` that would admit the flow. `None` if the port or the other Pod is
    /// not known.
    pub rule: Option<Value>,
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = if self.direction == Direction::Egress { "source" } else { "destination" };
        write!(f, "the {end} is isolated for {} by NetworkPolicy {}", self.direction, self.policies.join(", "))
    }
}

/// Empty if `policies` allow the flow. Both ends are judged, although a packet is dropped only at the first.
pub fn denials(flow: &Flow<impl Address>, policies: &Policies) -> Vec<Denial> {
    // Only a rule without ports admits a protocol that has none.
    let target = (transport(flow.protocol.into()).unwrap_or(Protocol::Sctp), flow.port);
    let judge = |(direction, own, other): (Direction, &End<_>, &End<_>)| {
        let (pod, peer) = (own.pod().and(view(own))?, view(other));
        let remote = Remote { address: other.ip(), pod: peer.as_ref() };
        let Decision::Denied { policies, .. } = policies.decide(&pod, direction, remote, target) else { return None };
        Some(Denial { direction, policies, rule: admitting_rule(flow, direction, &pod.namespace, other) })
    };
    sides(flow).into_iter().filter_map(judge).collect()
}

/// Each direction, with the end whose policies apply and the other end.
pub(super) fn sides<A>(flow: &Flow<A>) -> [(Direction, &End<A>, &End<A>); 2] {
    [(Direction::Egress, &flow.source, &flow.destination), (Direction::Ingress, &flow.destination, &flow.source)]
}

fn view(end: &End<impl Address>) -> Option<PodView> {
    match &end.peer {
        Peer::Pod(pod) => Some(PodView { addresses: vec![end.ip()], ..pod.view.clone() }),
        Peer::ClusterDns => Some(PodView::dns_server(end.ip())),
        Peer::UnknownPod | Peer::Node(_) | Peer::External => None,
    }
}

fn admitting_rule<A: Address>(flow: &Flow<A>, direction: Direction, home: &str, other: &End<A>) -> Option<Value> {
    let by_address = RulePeer::Address(other.ip());
    let peer = match &other.peer {
        Peer::Pod(pod) => RulePeer::pods(&pod.view.namespace, &pod.selector).unwrap_or(by_address),
        Peer::ClusterDns => RulePeer::cluster_dns(),
        Peer::Node(_) | Peer::External => by_address,
        Peer::UnknownPod => return None,
    };
    let ports = match flow.target() {
        Some(target) if matches!(other.peer, Peer::ClusterDns) && DNS_PORTS.contains(&target) => DNS_PORTS.to_vec(),
        Some(target) => vec![target],
        None if transport(flow.protocol.into()).is_none() => Vec::new(),
        None => return None,
    };
    Some(rule(direction, home, &[peer], &ports))
}
