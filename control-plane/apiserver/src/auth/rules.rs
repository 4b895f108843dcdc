//! The table of role, verb and kind.
//!
//! | role | may |
//! |---|---|
//! | admin, member, this process | everything |
//! | agent of n | read Pods bound to n, and the ConfigMaps, Secrets, claims and volumes they refer to; read and update the status of volumes provisioned on n; read, create and update Node n; update the status of Pods bound to n; remove them once they terminate; read Services; create Events and update its own, create TokenReviews and SubjectAccessReviews; keep CSINode n, read CSIDrivers and the VolumeAttachments of n, and report the expansion of its Pods' claims |
//! | netd of n | read Nodes, Namespaces, NetworkPolicies, Services, EndpointSlices; read Pods in the network projection |
//! | nobody | nothing |
//!
//! Beside objects, every role may ask for the cluster's status (the members' addresses) and renew
//! its own certificate; agents renew their node's lease and netds report for theirs
//! ([`speaks_for`]). All else is for administrators and members. The agent and netd of a machine whose name another
//! one has joined with since are nobody (`api/cluster/replaced.rs`).

use std::fmt;

use trellis_model::Resource;
use trellis_proto::identity::Identity;

use super::Caller;

/// What is to be done with objects of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verb {
    /// Read one.
    Get,
    /// Read many.
    List,
    /// Follow changes.
    Watch,
    /// Make one.
    Create,
    /// Change one: Update, Patch, or Apply of an existing one.
    Update,
    /// Change the status of one.
    UpdateStatus,
    /// Remove one.
    Delete,
}

impl Verb {
    /// All of them.
    pub const ALL: [Verb; 7] =
        [Verb::Get, Verb::List, Verb::Watch, Verb::Create, Verb::Update, Verb::UpdateStatus, Verb::Delete];

    /// Only reads.
    pub fn is_read(self) -> bool {
        matches!(self, Self::Get | Self::List | Self::Watch)
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create => "create",
            Self::Update => "update",
            Self::UpdateStatus => "update the status of",
            Self::Delete => "delete",
        })
    }
}

/// What is granted, where something is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rule {
    /// Any object of the kind.
    Any,
    /// Only the Pods bound to this node, or the volumes provisioned on it.
    BoundTo(String),
    /// Only terminating Pods bound to this node, with a grace period of 0.
    TerminatingOn(String),
    /// Only the object of this name, and nothing of it that the leader decides.
    Named(String),
    /// Only one object at a time, which a Pod bound to this node refers to.
    ReferencedOn(String),
    /// Only the Events whose source is this node.
    ReportedBy(String),
    /// Any Pod, in the network projection.
    NetworkProjection,
}

/// The rule for a caller's verb on a kind; `None`: forbidden. Users are not in this table: RBAC decides for them.
pub fn resources(caller: &Caller, verb: Verb, kind: Resource) -> Option<Rule> {
    let identity = match caller {
        Caller::System(_) => return Some(Rule::Any),
        Caller::Peer(identity) => identity,
        Caller::User(_) => return None,
    };
    match identity {
        Identity::Admin(_) | Identity::Member(_) => Some(Rule::Any),
        Identity::Agent(node) => agent(node, verb, kind),
        Identity::Netd(_) => match kind {
            Resource::Node
            | Resource::Namespace
            | Resource::NetworkPolicy
            | Resource::Service
            | Resource::EndpointSlice
                if verb.is_read() =>
            {
                Some(Rule::Any)
            }
            Resource::Pod if verb.is_read() => Some(Rule::NetworkProjection),
            _ => None,
        },
    }
}

fn agent(node: &str, verb: Verb, kind: Resource) -> Option<Rule> {
    let node = node.to_owned();
    match (kind, verb) {
        (Resource::Pod, Verb::Get | Verb::List | Verb::Watch | Verb::UpdateStatus) => Some(Rule::BoundTo(node)),
        (Resource::Pod, Verb::Delete) => Some(Rule::TerminatingOn(node)),
        (Resource::Node, Verb::Delete) => None,
        (Resource::Node, _) => Some(Rule::Named(node)),
        // No List: it would tell the names of what no Pod here refers to.
        (Resource::ConfigMap | Resource::Secret, Verb::Get | Verb::Watch) => Some(Rule::ReferencedOn(node)),
        (Resource::PersistentVolumeClaim | Resource::PersistentVolume, Verb::Get) => Some(Rule::ReferencedOn(node)),
        (Resource::PersistentVolume, Verb::List | Verb::Watch | Verb::UpdateStatus) => Some(Rule::BoundTo(node)),
        (Resource::PersistentVolumeClaim, Verb::Watch | Verb::UpdateStatus) => Some(Rule::ReferencedOn(node)),
        (Resource::CSIDriver, Verb::Get) => Some(Rule::Any),
        (Resource::CSINode, Verb::Get | Verb::Create | Verb::Update) => Some(Rule::Named(node)),
        (Resource::VolumeAttachment, Verb::Get) => Some(Rule::BoundTo(node)),
        (Resource::Event, Verb::Create) => Some(Rule::Any),
        (Resource::Event, Verb::Update) => Some(Rule::ReportedBy(node)),
        (Resource::RuntimeClass, Verb::Get) => Some(Rule::Any),
        (Resource::Service, Verb::Get | Verb::List | Verb::Watch) => Some(Rule::Any),
        _ => None,
    }
}

/// May the caller renew the lease of, or report for, this node? Agents renew, netds report,
/// each for its own node alone.
pub fn speaks_for(caller: &Caller, role: NodeRole, node: &str) -> bool {
    match (caller, role) {
        (Caller::Peer(Identity::Agent(own)), NodeRole::Agent) | (Caller::Peer(Identity::Netd(own)), NodeRole::Netd) => {
            own == node
        }
        _ => false,
    }
}

/// Which daemon of a node a call is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeRole {
    /// The node agent.
    Agent,
    /// The network daemon.
    Netd,
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
