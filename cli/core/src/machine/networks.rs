//! Comparisons of address ranges of either family. Ranges of different families have nothing in common.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use trellis_model::dual_stack::IpFamily;

/// `0.0.0.0/0` or `::/0`.
pub(super) fn anyone(family: IpFamily) -> IpNetwork {
    let address: IpAddr = match family {
        IpFamily::V4 => Ipv4Addr::UNSPECIFIED.into(),
        IpFamily::V6 => Ipv6Addr::UNSPECIFIED.into(),
    };
    IpNetwork::new(address, 0).unwrap_or_else(|_| address.into())
}

pub(super) trait Network: Copy {
    fn family(self) -> IpFamily;
    fn is_anyone(self) -> bool;
    fn is_subnet_of(self, other: Self) -> bool;
    fn overlaps(self, other: Self) -> bool {
        self.is_subnet_of(other) || other.is_subnet_of(self)
    }
}

impl Network for IpNetwork {
    fn family(self) -> IpFamily {
        IpFamily::of(self.ip())
    }

    fn is_anyone(self) -> bool {
        self.prefix() == 0
    }

    fn is_subnet_of(self, other: Self) -> bool {
        other.contains(self.ip()) && other.prefix() <= self.prefix()
    }
}
