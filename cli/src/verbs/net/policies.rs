//! Asks the policy compiler that netd uses about one connection, and finds the rule that decides it.

use std::fmt;
use std::net::IpAddr;

use serde_json::Value;
use trellis_model::k8s_openapi::api::core::v1::Namespace;
use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;
use trellis_model::policy::{NamespaceView, Namespaces, Peers, PodPolicy, PodView, Policy, Protocol, Rules, compile};
use trellis_model::resource::Strategy;
use trellis_model::{ObjectError, Typed};

use super::ports::Ports;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, Session, identity};

/// Seen from the Pod that a policy selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Ingress,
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
    /// `rule` is an index into the policy's list for this direction.
    Allowed { policy: String, direction: Direction, rule: usize },
    /// These policies select the Pod, and none has a matching rule.
    Denied { policies: Vec<String>, direction: Direction },
}

impl Decision {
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
    pub address: IpAddr,
    pub pod: Option<&'a PodView>,
}

/// All policies, with the Namespaces that they select by.
#[derive(Clone, Debug, Default)]
pub struct Policies {
    pub list: Vec<Policy>,
    pub namespaces: Namespaces,
}

impl Policies {
    pub async fn of_cluster(session: &Session) -> Result<Self, CliError> {
        let everywhere = Query::default();
        let (policies, namespaces) = tokio::try_join!(
            session.list(Kind::NETWORK_POLICY, &everywhere),
            session.list(Kind::NAMESPACE, &everywhere)
        )?;
        let mut all = Self::default();
        policies.0.iter().try_for_each(|policy| all.add_policy(policy))?;
        namespaces.0.iter().try_for_each(|namespace| all.add_namespace(namespace))?;
        Ok(all)
    }

    pub fn add_policy(&mut self, object: &Value) -> Result<(), CliError> {
        self.list.push(Policy::from_k8s(&with_defaults(object)?).map_err(CliError::local)?);
        Ok(())
    }

    pub fn add_namespace(&mut self, object: &Value) -> Result<(), CliError> {
        let labels = NamespaceView::from_namespace(&typed::<Namespace>(object)?).labels;
        self.namespace(identity(object).1).labels.extend(labels);
        Ok(())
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

/// A policy as the API would store it.
fn with_defaults(object: &Value) -> Result<NetworkPolicy, CliError> {
    let mut policy: NetworkPolicy = typed(object)?;
    Strategy::set_defaults(&mut policy);
    Ok(policy)
}

/// One warning for each field for which the API would reject a policy.
pub fn validation_warnings(object: &Value) -> Result<Vec<String>, CliError> {
    let (namespace, name) = identity(object);
    let mut errors = Vec::new();
    Strategy::validate(&with_defaults(object)?, &mut errors);
    Ok(errors.iter().map(|error| format!("the API would reject NetworkPolicy {namespace}/{name}: {error}")).collect())
}

/// The ports that compiled rules allow with the peers that `matches` accepts.
pub fn allowed_ports(rules: &Rules, matches: impl Fn(&Peers) -> bool) -> Ports {
    let allows: Vec<_> = rules.allow.iter().filter(|allow| matches(&allow.peers)).collect();
    if !rules.isolated || allows.iter().any(|allow| allow.ports.is_empty()) {
        return Ports::all();
    }
    Ports::of(allows.iter().flat_map(|allow| allow.ports.iter().copied()))
}

/// An object as its Rust type.
pub fn typed<T: Typed>(object: &Value) -> Result<T, CliError> {
    T::from_manifest(object).map_err(|error| {
        let why = match error {
            ObjectError::Field { field, message, .. } => format!("{field}: {message}"),
            other => other.to_string(),
        };
        let kind = object["kind"].as_str().unwrap_or("object");
        CliError::Local(format!("{kind} {:?} is invalid: {why}", identity(object).1))
    })
}
