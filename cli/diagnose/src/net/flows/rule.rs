//! Writes the rules of a NetworkPolicy.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::IpNetwork;
use serde_json::{Value, json};
use trellis_model::policy::{PodView, Protocol};

use crate::net::policies::Direction;
use crate::net::ports::protocol_name;

/// A resolver switches to TCP for a long answer.
pub(super) const DNS_PORTS: [(Protocol, u16); 2] = [(Protocol::Udp, 53), (Protocol::Tcp, 53)];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RulePeer {
    Pods { namespace: String, labels: BTreeMap<String, String> },
    Address(IpAddr),
    AnyAddressExcept(IpNetwork),
}

impl RulePeer {
    /// `None` without labels, because an empty selector would admit the whole Namespace.
    pub(super) fn pods(namespace: &str, labels: &BTreeMap<String, String>) -> Option<Self> {
        (!labels.is_empty()).then(|| Self::Pods { namespace: namespace.to_owned(), labels: labels.clone() })
    }

    pub(super) fn cluster_dns() -> Self {
        let PodView { namespace, labels, .. } = PodView::dns_server(Ipv4Addr::UNSPECIFIED.into());
        Self::Pods { namespace, labels }
    }

    fn to_json(&self, home: &str) -> Value {
        match self {
            Self::Pods { namespace, labels } if namespace == home => json!({"podSelector": {"matchLabels": labels}}),
            Self::Pods { namespace, labels } => json!({
                "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
                "podSelector": {"matchLabels": labels},
            }),
            Self::Address(address) => json!({"ipBlock": {"cidr": IpNetwork::from(*address).to_string()}}),
            Self::AnyAddressExcept(pods) => {
                let all = if pods.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
                json!({"ipBlock": {"cidr": all, "except": [pods.to_string()]}})
            }
        }
    }
}

/// An entry of `spec.ingress` or `spec.egress`, for a policy in the Namespace `home`.
pub(crate) fn rule(direction: Direction, home: &str, peers: &[RulePeer], ports: &[(Protocol, u16)]) -> Value {
    let field = if direction == Direction::Ingress { "from" } else { "to" };
    let mut rule = json!({field: peers.iter().map(|peer| peer.to_json(home)).collect::<Value>()});
    if !ports.is_empty() {
        rule["ports"] =
            ports.iter().map(|(protocol, port)| json!({"port": port, "protocol": protocol_name(*protocol)})).collect();
    }
    rule
}
