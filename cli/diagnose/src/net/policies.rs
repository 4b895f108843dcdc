//! Asks the policy compiler that netd uses about one connection, and finds the rule that decides it.

use std::fmt;
use std::net::IpAddr;

use trellis_model::k8s_openapi::api::core::v1::Namespace;
use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;
use trellis_model::policy::{
    NamespaceView, Namespaces, Peers, PodPolicy, PodView, Policy, PolicyError, Protocol, Rules, compile,
};

use super::ports::Ports;

/// Seen from the Pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Connections to the Pod.
    Ingress,
    /// Connections that the Pod opens.
    Egress,
}

impl Direction {
    fn of(self, compiled: PodPolicy) -> Rules {
        match self {
            Self::Ingress => compiled.ingress,
            Self::Egress => compiled.egress,
        }
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Ingress { "ingress" } else { "egress" })
    }
}

/// What the policies of one Pod say about one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// No policy selects the Pod for this direction.
    Open,
    /// A rule matches.
    Allowed {
        /// `NAMESPACE/NAME`
        policy: String,
        /// The list that has the rule.
        direction: Direction,
        /// The index of the rule in that list.
        rule: usize,
    },
    /// These policies select the Pod, and none has a matching rule.
    Denied {
        /// Each as `NAMESPACE/NAME`.
        policies: Vec<String>,
        /// The list that lacks a rule.
        direction: Direction,
    },
}

impl Decision {
    /// Whether the connection gets through.
    pub fn allows(&self) -> bool {
        !matches!(self, Self::Denied { .. })
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Open => f.write_str("allowed, because no NetworkPolicy restricts it"),
            Self::Allowed { policy, direction, rule } => {
                write!(f, "allowed by NetworkPolicy {policy}, rule spec.{direction}[{rule}]")
            }
            Self::Denied { policies, direction } => {
                write!(f, "denied by NetworkPolicy {}: no {direction} rule matches", policies.join(", "))
            }
        }
    }
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Remote<'a> {
    /// What an `ipBlock` is matched against.
    pub address: IpAddr,
    /// `None` if no Pod has the address.
    pub pod: Option<&'a PodView>,
}

/// All policies, with the Namespaces that they select by.
#[derive(Clone, Debug, Default)]
pub struct Policies {
    /// Policies only add, so the order has no meaning.
    pub list: Vec<Policy>,
    /// The labels of each Namespace.
    pub namespaces: Namespaces,
}

impl Policies {
    /// Adds a policy that has its defaults.
    pub fn add_policy(&mut self, policy: &NetworkPolicy) -> Result<(), PolicyError> {
        self.list.push(Policy::from_k8s(policy)?);
        Ok(())
    }

    /// Makes the Namespace's labels known to `namespaceSelector`.
    pub fn add_namespace(&mut self, namespace: &Namespace) {
        let labels = NamespaceView::from_namespace(namespace).labels;
        self.namespace(namespace.metadata.name.as_deref().unwrap_or_default()).labels.extend(labels);
    }

    /// A Namespace that no manifest defines still has the label with its name.
    pub fn namespace(&mut self, name: &str) -> &mut NamespaceView {
        let labels = [("kubernetes.io/metadata.name".to_owned(), name.to_owned())].into();
        self.namespaces.entry(name.to_owned()).or_insert(NamespaceView { labels })
    }

    fn rules(&self, policies: &[Policy], pod: &PodView, direction: Direction, remote: Remote<'_>) -> Rules {
        direction.of(compile(pod, policies, remote.pod, &self.namespaces))
    }

    /// The ports on which `pod` may connect to, or be connected to by, `remote`.
    pub fn ports(&self, pod: &PodView, direction: Direction, remote: Remote<'_>) -> Ports {
        allowed_ports(&self.rules(&self.list, pod, direction, remote), |peers| peers.contains(remote.address))
    }

    /// Decides one connection to a protocol and port, for one of its ends.
    pub fn decide(&self, pod: &PodView, direction: Direction, remote: Remote<'_>, to: (Protocol, u16)) -> Decision {
        let mut policies = Vec::new();
        for policy in self.list.iter().filter(|policy| policy.selects(pod)) {
            let rules = if direction == Direction::Ingress { &policy.ingress } else { &policy.egress };
            let Some(rules) = rules else { continue };
            let name = format!("{}/{}", policy.namespace, policy.name);
            // Policies only add, so each rule can be compiled alone.
            let rule = rules.iter().position(|rule| {
                let only = Some(vec![rule.clone()]);
                let alone = Policy { ingress: only.clone(), egress: only, ..policy.clone() };
                self.rules(&[alone], pod, direction, remote).allows(remote.address, to.0, to.1)
            });
            match rule {
                Some(rule) => return Decision::Allowed { policy: name, direction, rule },
                None => policies.push(name),
            }
        }
        if policies.is_empty() { Decision::Open } else { Decision::Denied { policies, direction } }
    }
}

/// The ports that compiled rules allow with the peers that `matches` accepts.
pub(crate) fn allowed_ports(rules: &Rules, matches: impl Fn(&Peers) -> bool) -> Ports {
    let allows: Vec<_> = rules.allow.iter().filter(|allow| matches(&allow.peers)).collect();
    if !rules.isolated || allows.iter().any(|allow| allow.ports.is_empty()) {
        return Ports::all();
    }
    Ports::of(allows.iter().flat_map(|allow| allow.ports.iter().copied()))
}
