//! What the engine is told, and what it answers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use ipnetwork::{Ipv4Network, Ipv6Network};
use tokio::sync::{oneshot, watch};
use trellis_gossip::View;

use crate::state::cluster::{Incoming, Kind};
use crate::subsystems::pods::{AttachedPod, Attachment, EngineError, ReuseEvent};

/// The engine's state, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Attached Pods.
    pub attached: Vec<AttachedPod>,
    /// The node's pod CIDR.
    pub pod_cidr: Option<Ipv4Network>,
    /// Its IPv6 range, on a dual-stack node.
    pub ipv6_cidr: Option<Ipv6Network>,
    /// Why new Pods get no IPv6 address although the Node has a range.
    pub ipv6_problem: Option<String>,
    /// Every change up to here is in the kernel.
    pub applied_revision: u64,
    /// Repairs of drift since start.
    pub repairs: u64,
    /// The address on which this node serves DNS.
    pub cluster_dns: Option<Ipv4Addr>,
}

/// What the engine is told.
#[derive(Debug)]
pub enum Event {
    /// Everything there is of some kinds, of all of them as a rule. What comes later, of whatever
    /// kind, comes in the order of revisions.
    Listed {
        /// The lists' revision.
        revision: u64,
        /// All objects of each kind that is in it.
        objects: BTreeMap<Kind, Vec<Incoming>>,
    },
    /// An object is new or changed.
    Changed {
        /// Which kind.
        kind: Kind,
        /// Its revision.
        revision: u64,
        /// The object.
        object: Incoming,
    },
    /// An object is gone.
    Removed {
        /// Which kind.
        kind: Kind,
        /// The revision of its removal.
        revision: u64,
        /// Its last state.
        object: Incoming,
    },
    /// Nothing else happened up to `revision`.
    Bookmark {
        /// The revision.
        revision: u64,
    },
    /// The control plane answered; every live netd has acted on this revision.
    MinApplied(u64),
    /// Who is alive.
    View(Arc<View>),
    /// A Pod's namespace and an rtnetlink socket opened in it.
    Handoff {
        /// The Pod.
        uid: String,
        /// Its network namespace.
        netns: OwnedFd,
        /// The socket.
        socket: OwnedFd,
        /// Told when both are held.
        reply: oneshot::Sender<()>,
    },
    /// Connect a Pod.
    Attach {
        /// The Pod.
        uid: String,
        /// The answer.
        reply: oneshot::Sender<Result<Attachment, EngineError>>,
    },
    /// CNI plugins have run for a Pod that has not started. An `Attach` follows.
    PluginsRan {
        /// The Pod.
        uid: String,
    },
    /// Disconnect a Pod.
    Detach {
        /// The Pod.
        uid: String,
        /// The answer.
        reply: oneshot::Sender<Result<(), EngineError>>,
    },
    /// Another node announced the address of a Pod that is about to start there.
    PodAnnounced {
        /// The Pod.
        uid: String,
        /// Its address.
        address: Ipv4Addr,
        /// The underlay address that the announcement came from.
        node: Ipv4Addr,
        /// Completed when the policy table has the address; dropped if the announcement is not accepted.
        applied: oneshot::Sender<()>,
    },
    /// About reusing freed addresses early.
    Reuse(ReuseEvent),
    /// Tell how it stands.
    Status {
        /// The answer.
        reply: oneshot::Sender<Status>,
    },
    /// Something in the kernel changed, perhaps by us.
    KernelChanged,
    /// Only nftables changed, possibly through netd's own transactions.
    NftablesChanged,
    /// Time passes.
    Tick,
    /// Keep what is known, and end.
    Stop,
}

/// What others of this process follow.
#[derive(Clone, Debug)]
pub struct Outputs {
    /// The node's pod CIDR, for gossip.
    pub pod_cidr: watch::Receiver<Option<Ipv4Network>>,
    /// Underlay addresses of all known Nodes, as gossip's seeds.
    pub nodes: watch::Receiver<Vec<IpAddr>>,
    /// Whether the cluster has another Node, according to the API or the saved state.
    pub has_other_nodes: watch::Receiver<bool>,
    /// Whether this node has had a Pod that binds the gossip port.
    pub gossip_port_claimed: watch::Receiver<bool>,
    /// Changes when nftables was changed by anything but the engine.
    pub nftables_drift: watch::Receiver<()>,
    /// Every change up to here is in the kernel.
    pub applied: watch::Receiver<u64>,
    /// Which nodes' Pods cannot be reached from here.
    pub unrouted: watch::Receiver<super::Unrouted>,
    /// What the Node should say about its tunnel, for as long as it says something else.
    pub tunnel: watch::Receiver<Option<trellis_model::tunnel::NodeTunnel>>,
    /// The virtual IPs, and how well this node would serve each.
    pub virtual_ips: watch::Receiver<crate::subsystems::virtual_ips::Candidacies>,
    /// What each `healthCheckNodePort` answers.
    pub health_checks: watch::Receiver<crate::subsystems::services::HealthChecks>,
    /// The same for IPv6 clients.
    pub ipv6_health_checks: watch::Receiver<crate::subsystems::services::HealthChecks>,
    /// The host ports to relay from loopback addresses.
    pub loopback_ports: watch::Receiver<crate::subsystems::services::LoopbackPorts>,
    /// The same for `::1`.
    pub ipv6_loopback_ports: watch::Receiver<crate::subsystems::services::LoopbackPorts>,
    /// What the DNS server answers from.
    pub zone: crate::subsystems::dns::SharedZone,
    /// The recent connections and DNS lookups of the node's Pods.
    pub flows: crate::subsystems::flows::Recorder,
}
