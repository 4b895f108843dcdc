//! IPv6 beside IPv4: the cluster's IPv6 ranges, and the addresses that Pods and Nodes have in each family.
//!
//! A Pod's IPv6 address is the cluster's /96 followed by its whole IPv4 address, so it needs no allocation of its own.
//!
//! ```
//! use trellis_model::dual_stack::Ranges;
//!
//! let ranges: Ranges = "fd42::/96,fd43::/112".parse()?;
//! assert_eq!(ranges.pod_address("10.244.1.7".parse()?).to_string(), "fd42::af4:107");
//! assert_eq!(ranges.pod_range("10.244.1.0/24".parse()?).to_string(), "fd42::af4:100/120");
//! # Ok::<_, Box<dyn std::error::Error>>(())
//! ```

mod ranges;

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use ipnetwork::Ipv6Network;
use k8s_openapi::api::core::v1::{Node, PodStatus};
pub use ranges::{ANNOTATION, POD_PREFIX, RangeError, Ranges, Requested};

/// An entry of a Service's `ipFamilies`, or an EndpointSlice's `addressType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum IpFamily {
    /// The cluster's primary family.
    V4,
    /// Only in a cluster that has [`Ranges`].
    V6,
}

impl IpFamily {
    /// Both, the primary one first.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// The family of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// `IPv4` or `IPv6`, as in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    /// The inverse of [`Self::name`].
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|family| family.name() == name)
    }

    /// The family that this one is not.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::V4 => Self::V6,
            Self::V6 => Self::V4,
        }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A Node's IPv6 range for Pods. The node is dual stack exactly when it has one.
pub fn node_pod_range(node: &Node) -> Option<Ipv6Network> {
    node.spec.as_ref()?.pod_cidrs.as_ref()?.get(1)?.parse().ok()
}

/// The node's own IPv6 address: its first `InternalIP` of that family. A dual-stack node need not have one.
pub fn node_address(node: &Node) -> Option<Ipv6Addr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let mut internal = addresses.iter().filter(|address| address.type_ == "InternalIP");
    internal.find_map(|address| address.address.parse().ok())
}

/// A Pod's address in one family, from `podIP` and `podIPs`.
pub fn pod_ip(status: &PodStatus, family: IpFamily) -> Option<IpAddr> {
    let listed = status.pod_ips.iter().flatten().map(|entry| entry.ip.as_str());
    let mut addresses = status.pod_ip.as_deref().into_iter().chain(listed).filter_map(|text| text.parse().ok());
    addresses.find(|address| IpFamily::of(*address) == family)
}
