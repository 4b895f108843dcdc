//! What the engine is told, and what it answers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use ipnetwork::Ipv4Network;
use thiserror::Error;
use tokio::sync::{oneshot, watch};
use trellis_gossip::View;

use crate::cluster::{Incoming, Kind};
use crate::ipam::IpamError;
use crate::kernel::KernelError;
use crate::store::StoreError;

/// Why a request about a Pod cannot be carried out.
#[derive(Debug, Error)]
pub enum EngineError {
    /// No descriptors were handed over.
    #[error("pod {0}: its network namespace was not handed over; send it on handoff.sock first")]
    NotHandedOver(String),
    /// The API does not show the Pod to netd.
    #[error("pod {0}: netd has not received it from the control plane yet; try again")]
    UnknownPod(String),
    /// The node has no pod CIDR.
    #[error("pod {0}: the node has no pod CIDR yet; try again")]
    NoPodCidr(String),
    /// The node was given another pod CIDR, but has Pods in the old one.
    #[error(
        "pod {0}: the node has a new pod CIDR, which takes effect when its Pods with addresses of the old one are \
         gone; drain the node, or wait"
    )]
    PodCidrChanged(String),
    /// No address is free.
    #[error(transparent)]
    Address(#[from] IpamError),
    /// The allocation cannot be stored.
    #[error(transparent)]
    Store(#[from] Arc<StoreError>),
    /// The kernel refused.
    #[error("pod {0}: {1}")]
    Kernel(String, Arc<KernelError>),
}

/// What an attached Pod is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attachment {
    /// Its address.
    pub address: Ipv4Addr,
    /// Its gateway.
    pub gateway: Ipv4Addr,
    /// Bytes.
    pub mtu: u32,
    /// The revision whose policy is in force.
    pub revision: u64,
    /// Nodes whose ingress policies admit this Pod, and that must learn its address before it starts.
    pub notify: Vec<Ipv4Addr>,
}

/// One attached Pod, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedPod {
    /// The Pod.
    pub uid: String,
    /// Its address.
    pub address: Ipv4Addr,
    /// The node's side of its veth pair.
    pub interface: String,
    /// Is its namespace's socket held?
    pub netns_held: bool,
}

/// The engine's state, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Attached Pods.
    pub attached: Vec<AttachedPod>,
    /// The node's pod CIDR.
    pub pod_cidr: Option<Ipv4Network>,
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
    pub virtual_ips: watch::Receiver<crate::virtual_ips::Candidacies>,
    /// What each `healthCheckNodePort` answers.
    pub health_checks: watch::Receiver<crate::services::HealthChecks>,
    /// The host ports to relay from loopback addresses.
    pub loopback_ports: watch::Receiver<crate::services::LoopbackPorts>,
    /// What the DNS server answers from.
    pub zone: crate::dns::SharedZone,
    /// The recent connections and DNS lookups of the node's Pods.
    pub flows: crate::flows::Recorder,
}

/// Who this node is.
#[derive(Clone, Debug)]
pub struct Config {
    /// Its Node's name.
    pub node_name: String,
    /// Its underlay address.
    pub advertise: Ipv4Addr,
    /// Packets of established connections may take the fast path.
    pub short_path: bool,
    /// Count allowed and denied connections.
    pub record_flows: bool,
}
