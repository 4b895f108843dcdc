//! The answers to the agent's requests about Pods.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use thiserror::Error;

use crate::kernel::KernelError;
use crate::state::ipam::IpamError;
use crate::state::store::StoreError;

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
    /// Its second address, if it is dual stack.
    pub ipv6: Option<Ipv6Addr>,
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
    /// The Pod has taken that address off its interfaces.
    pub has_removed_ipv4: bool,
    /// Its second address, if it is dual stack and has not removed it.
    pub ipv6: Option<Ipv6Addr>,
    /// The node's side of its veth pair.
    pub interface: String,
    /// Is its namespace's socket held?
    pub netns_held: bool,
}
