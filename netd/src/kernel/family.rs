//! The two address families. Code that is generic over [`Address`] is written once, and instantiated for `Ipv4Addr`
//! and for `Ipv6Addr`.
//!
//! The standard types keep their `Debug` text this way, from which rule tags and chain names are hashed.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::str::FromStr;

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// What addresses, networks and socket addresses have in common.
pub trait Plain:
    Copy + Ord + Hash + Debug + Display + FromStr + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

impl<T> Plain for T where
    T: Copy + Ord + Hash + Debug + Display + FromStr + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

/// An address, which also stands for its family.
pub trait Address: Plain + Into<IpAddr> {
    /// An address with a prefix length.
    type Network: Network<Address = Self> + From<Self>;
    /// An address with a port.
    type Socket: Socket<Address = Self>;

    /// The length of an address.
    const BYTES: usize;
    /// The prefix length of a single address.
    const BITS: u8 = Self::BYTES as u8 * 8;
    /// For the few places where the families differ.
    const IS_IPV6: bool = Self::BYTES == 16;
    /// `AF_*`, which is also the family's `NFPROTO_*`.
    const FAMILY: u8 = if Self::IS_IPV6 { nix::libc::AF_INET6 } else { nix::libc::AF_INET } as u8;
    /// As Kubernetes spells it.
    const NAME: &'static str = if Self::IS_IPV6 { "IPv6" } else { "IPv4" };
    /// The lowest address.
    const UNSPECIFIED: Self;
    /// The highest address.
    const MAX: Self;
    /// The network of all addresses.
    const ANY: Self::Network;

    /// `None` for the other family.
    fn from_ip(ip: IpAddr) -> Option<Self>;
    /// Ignores the bits that do not fit.
    fn from_number(number: u128) -> Self;
    /// The address as an integer.
    fn number(self) -> u128;
    /// The socket address with this port.
    fn with_port(self, port: u16) -> Self::Socket;
    /// `None` if the prefix is longer than the address.
    fn with_prefix(self, prefix: u8) -> Option<Self::Network>;

    /// In network byte order.
    fn bytes(self) -> Vec<u8> {
        self.number().to_be_bytes()[16 - Self::BYTES..].to_vec()
    }

    /// `None` unless there are exactly [`Self::BYTES`].
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if bytes.len() != Self::BYTES {
            return None;
        }
        Some(Self::from_number(bytes.iter().fold(0, |number, byte| number << 8 | u128::from(*byte))))
    }

    /// How a route names the node with this IPv4 address. In IPv6 that is `fe80::` followed by it, so nodes need no IPv6
    /// addresses of their own.
    fn next_hop(node: Ipv4Addr) -> Self {
        Self::from_number(0xfe80 << 112 | node.number())
    }

    /// Whether it is in `127.0.0.0/8`, or `::1`.
    fn is_loopback(self) -> bool {
        Into::<IpAddr>::into(self).is_loopback()
    }

    /// The network of this address alone.
    fn host(self) -> Self::Network {
        Self::Network::from(self)
    }

    /// `None` after the highest address.
    fn successor(self) -> Option<Self> {
        (self != Self::MAX).then(|| Self::from_number(self.number() + 1))
    }

    /// `None` before the lowest address.
    fn predecessor(self) -> Option<Self> {
        self.number().checked_sub(1).map(Self::from_number)
    }
}

/// The methods that `Ipv4Network` and `Ipv6Network` both have.
pub trait Network: Plain + Into<IpNetwork> {
    /// Its family.
    type Address: Address<Network = Self>;

    /// `None` for the other family.
    fn from_network(network: IpNetwork) -> Option<Self>;
    /// The address as it was given, with its host bits.
    fn ip(&self) -> Self::Address;
    /// The prefix length.
    fn prefix(&self) -> u8;
    /// The prefix length as a bit mask.
    fn mask(&self) -> Self::Address;
    /// The first address.
    fn network(&self) -> Self::Address;
    /// The last address.
    fn broadcast(&self) -> Self::Address;
    /// Whether the address has this network's prefix.
    fn contains(&self, address: Self::Address) -> bool;

    /// Whether one contains the other.
    fn overlaps(&self, other: Self) -> bool {
        self.contains(other.network()) || other.contains(self.network())
    }
}

/// The methods that `SocketAddrV4` and `SocketAddrV6` both have.
pub trait Socket: Plain + Into<SocketAddr> {
    /// Its family.
    type Address: Address<Socket = Self>;

    /// The address without the port.
    fn ip(&self) -> &Self::Address;
    /// The port without the address.
    fn port(&self) -> u16;
}

/// Turns the IPv4 address of any Pod in the cluster into its address in the family `A`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mapping<A> {
    /// The bits in front of the IPv4 address: none for IPv4, and the cluster's /96 for IPv6.
    prefix: A,
}

impl<A: Address> Mapping<A> {
    /// From any Pod's address.
    pub(crate) fn of(address: A) -> Self {
        Self { prefix: A::from_number(address.number() & !u128::from(u32::MAX)) }
    }

    pub(crate) fn address(self, address: Ipv4Addr) -> A {
        A::from_number(self.prefix.number() | address.number())
    }

    pub(crate) fn network(self, network: Ipv4Network) -> A::Network {
        let address = self.address(network.ip());
        address.with_prefix(A::BITS - 32 + network.prefix()).unwrap_or(address.host())
    }

    /// The inverse of [`Self::address`]. `None` for an IPv6 address outside the cluster's /96.
    pub(crate) fn ipv4(self, address: A) -> Option<Ipv4Addr> {
        (Self::of(address) == self).then(|| Ipv4Addr::from_number(address.number()))
    }

    /// The cluster's /96. `None` for IPv4, whose Pod ranges have no common prefix.
    pub(crate) fn all_pods(self) -> Option<A::Network> {
        A::IS_IPV6.then(|| self.network(Ipv4Addr::ANY))
    }
}

macro_rules! family {
    ($variant:ident, $address:ident, $network:ident, $socket:ident($($zero:literal),*), $bits:ident) => {
        impl Address for $address {
            type Network = $network;
            type Socket = $socket;

            const BYTES: usize = size_of::<$bits>();
            const UNSPECIFIED: Self = $address::from_bits(0);
            const MAX: Self = $address::from_bits($bits::MAX);
            const ANY: $network = $network::new_checked($address::UNSPECIFIED, 0).expect("0 is a valid prefix length");

            fn from_ip(ip: IpAddr) -> Option<Self> {
                if let IpAddr::$variant(address) = ip { Some(address) } else { None }
            }

            fn from_number(number: u128) -> Self {
                Self::from_bits(number as $bits)
            }

            fn number(self) -> u128 {
                self.to_bits().into()
            }

            fn with_port(self, port: u16) -> $socket {
                $socket::new(self, port $(, $zero)*)
            }

            fn with_prefix(self, prefix: u8) -> Option<$network> {
                $network::new_checked(self, prefix)
            }
        }

        impl Network for $network {
            type Address = $address;

            fn from_network(network: IpNetwork) -> Option<Self> {
                if let IpNetwork::$variant(network) = network { Some(network) } else { None }
            }

            fn ip(&self) -> $address {
                (*self).ip()
            }

            fn prefix(&self) -> u8 {
                (*self).prefix()
            }

            fn mask(&self) -> $address {
                $network::mask(self)
            }

            fn network(&self) -> $address {
                $network::network(self)
            }

            fn broadcast(&self) -> $address {
                $network::broadcast(self)
            }

            fn contains(&self, address: $address) -> bool {
                $network::contains(self, address)
            }
        }

        impl Socket for $socket {
            type Address = $address;

            fn ip(&self) -> &$address {
                $socket::ip(self)
            }

            fn port(&self) -> u16 {
                $socket::port(self)
            }
        }
    };
}

family!(V4, Ipv4Addr, Ipv4Network, SocketAddrV4(), u32);
family!(V6, Ipv6Addr, Ipv6Network, SocketAddrV6(0, 0), u128);

/// `#[derive(Default)]` for a struct that is generic over [`Address`]. That would require a default address.
macro_rules! derive_default {
    ($name:ident { $($field:ident),* $(,)? }) => {
        impl<A: $crate::kernel::family::Address> Default for $name<A> {
            fn default() -> Self {
                Self { $($field: Default::default()),* }
            }
        }
    };
}

pub(crate) use derive_default;
