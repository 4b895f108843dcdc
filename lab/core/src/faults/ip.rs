//! Where IPv4 and IPv6 have the fields that faults match on.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IpVersion {
    V4,
    V6,
}

impl IpVersion {
    pub const BOTH: [Self; 2] = [Self::V4, Self::V6];

    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    pub(crate) fn ether_type(self) -> [u8; 2] {
        self.choose(0x0800_u16, 0x86dd).to_be_bytes()
    }

    /// Without options or extension headers.
    pub fn header_bytes(self) -> u32 {
        self.choose(20, 40)
    }

    pub(crate) fn protocol_offset(self) -> u32 {
        self.choose(9, 6)
    }

    pub(crate) fn source_offset(self) -> u32 {
        self.choose(12, 8)
    }

    pub(crate) fn destination_offset(self) -> u32 {
        self.choose(16, 24)
    }

    pub(crate) fn unspecified(self) -> IpAddr {
        self.choose(Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into())
    }

    pub fn loopback(self) -> IpAddr {
        self.choose(Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into())
    }

    pub fn choose<T>(self, for_ipv4: T, for_ipv6: T) -> T {
        match self {
            Self::V4 => for_ipv4,
            Self::V6 => for_ipv6,
        }
    }
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}
