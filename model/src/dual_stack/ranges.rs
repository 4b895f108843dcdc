//! The cluster's two IPv6 ranges, and the value of the setting that holds them.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnetwork::{Ipv4Network, Ipv6Network};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// Holds the [`Ranges`] on [`crate::tunnel::MODE_NAMESPACE`]. The control plane copies them there from the settings.
pub const ANNOTATION: &str = "trellis.dev/ipv6";
/// The prefix length of the Pod range, which leaves room for an IPv4 address.
pub const POD_PREFIX: u8 = 96;
const SERVICE_PREFIXES: RangeInclusive<u8> = 64..=124;
const AUTO_SERVICE_PREFIX: u8 = 112;

/// The IPv6 ranges of a dual-stack cluster. As text, and in JSON, they are `POD_RANGE,SERVICE_RANGE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ranges {
    pods: Ipv6Network,
    services: Ipv6Network,
}

/// Why a text or two networks are not [`Ranges`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RangeError {
    /// There are not two IPv6 CIDRs.
    #[error("must be auto, or the IPv6 ranges of Pods and of Services, such as fd42::/96,fd43::/112")]
    Syntax,
    /// Probably a machine's address with its LAN's prefix.
    #[error("{0} has host bits set; write the network's first address")]
    HostBits(Ipv6Network),
    /// Link-local, multicast, IPv4-mapped or reserved.
    #[error("{0} must be within fc00::/7 (unique local) or 2000::/3 (global)")]
    NotUnicast(Ipv6Network),
    /// Its prefix is longer than [`POD_PREFIX`].
    #[error("the IPv6 Pod range {0} is too small: it must be a /96 or wider, because a Pod's IPv4 address follows it")]
    PodPrefix(Ipv6Network),
    /// The Service range is too wide or too narrow.
    #[error("the IPv6 Service range {0} must have a prefix length from 64 to 124")]
    ServicePrefix(Ipv6Network),
    /// The Pod range and the Service range.
    #[error("the IPv6 Pod range {0} overlaps the Service range {1}")]
    Overlap(Ipv6Network, Ipv6Network),
}

impl Ranges {
    /// Of a Pod range that is wider than [`POD_PREFIX`], only the first /96 is used.
    ///
    /// # Errors
    /// The first problem of either range.
    pub fn new(pods: Ipv6Network, services: Ipv6Network) -> Result<Self, RangeError> {
        for range in [pods, services] {
            if range.ip() != range.network() {
                return Err(RangeError::HostBits(range));
            }
            let is_global = range.ip().segments()[0] >> 13 == 1;
            if !is_global && !range.ip().is_unique_local() {
                return Err(RangeError::NotUnicast(range));
            }
        }
        if pods.prefix() > POD_PREFIX {
            return Err(RangeError::PodPrefix(pods));
        }
        if !SERVICE_PREFIXES.contains(&services.prefix()) {
            return Err(RangeError::ServicePrefix(services));
        }
        let pods = network(pods.ip(), POD_PREFIX);
        if pods.overlaps(services) {
            return Err(RangeError::Overlap(pods, services));
        }
        Ok(Self { pods, services })
    }

    /// Two ranges in the unique local /48 with this random global ID (RFC 4193).
    pub fn unique_local(global_id: [u8; 5]) -> Self {
        let subnet = |id: u8| {
            let mut octets = [0; 16];
            octets[0] = 0xfd;
            octets[1..6].copy_from_slice(&global_id);
            octets[7] = id;
            Ipv6Addr::from(octets)
        };
        Self { pods: network(subnet(1), POD_PREFIX), services: network(subnet(2), AUTO_SERVICE_PREFIX) }
    }

    /// The ranges in [`ANNOTATION`], if the metadata has a valid one.
    pub fn of(metadata: &ObjectMeta) -> Option<Self> {
        metadata.annotations.as_ref()?.get(ANNOTATION)?.parse().ok()
    }

    /// The /96 that holds every Pod's address.
    pub fn pods(self) -> Ipv6Network {
        self.pods
    }

    /// The range of cluster IPs. ServiceCIDRs may add further ones.
    pub fn services(self) -> Ipv6Network {
        self.services
    }

    /// The IPv6 address of the Pod with this IPv4 address.
    pub fn pod_address(self, ipv4: Ipv4Addr) -> Ipv6Addr {
        Ipv6Addr::from_bits(self.pods.ip().to_bits() | u128::from(ipv4.to_bits()))
    }

    /// The IPv6 addresses of the Pods in an IPv4 range, such as a node's.
    pub fn pod_range(self, ipv4: Ipv4Network) -> Ipv6Network {
        network(self.pod_address(ipv4.network()), POD_PREFIX + ipv4.prefix())
    }

    /// The inverse of [`Self::pod_address`]; `None` outside the Pod range.
    pub fn pod_ipv4(self, address: Ipv6Addr) -> Option<Ipv4Addr> {
        u32::try_from(address.to_bits() ^ self.pods.ip().to_bits()).ok().map(Ipv4Addr::from_bits)
    }
}

/// `prefix` is at most 128.
fn network(address: Ipv6Addr, prefix: u8) -> Ipv6Network {
    Ipv6Network::new(address, prefix).unwrap_or_else(|_| address.into())
}

impl FromStr for Ranges {
    type Err = RangeError;

    fn from_str(text: &str) -> Result<Self, RangeError> {
        let parse = |cidr: &str| match cidr.trim().parse() {
            Ok(range) if cidr.contains('/') => Ok(range),
            _ => Err(RangeError::Syntax),
        };
        let (pods, services) = text.split_once(',').ok_or(RangeError::Syntax)?;
        Self::new(parse(pods)?, parse(services)?)
    }
}

impl fmt::Display for Ranges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{}", self.pods, self.services)
    }
}

impl TryFrom<String> for Ranges {
    type Error = RangeError;

    fn try_from(text: String) -> Result<Self, RangeError> {
        text.parse()
    }
}

impl From<Ranges> for String {
    fn from(ranges: Ranges) -> Self {
        ranges.to_string()
    }
}

/// The value of [`crate::settings::IPV6`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Requested {
    /// The cluster has only IPv4.
    #[default]
    Off,
    /// The control plane chooses [`Ranges::unique_local`], and stores those instead.
    Auto,
    /// These ranges.
    Ranges(Ranges),
}

impl FromStr for Requested {
    type Err = RangeError;

    fn from_str(text: &str) -> Result<Self, RangeError> {
        match text {
            "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            _ => text.parse().map(Self::Ranges),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_wider_pod_range_is_cut_to_its_first_96() {
        let ranges: Ranges = "2001:CAFE:42::/56, 2001:cafe:43::/112".parse().unwrap();
        assert_eq!(ranges.to_string(), "2001:cafe:42::/96,2001:cafe:43::/112");
    }

    #[test]
    fn each_bad_range_gets_its_reason() {
        for (text, why) in [
            ("fd42::/96", "must be auto, or"),
            ("fd42::,fd43::/112", "must be auto, or"),
            ("10.42.0.0/16,fd43::/112", "must be auto, or"),
            ("fd42::/96,fd43::/112,fd44::/112", "must be auto, or"),
            ("fd42::1/96,fd43::/112", "host bits"),
            ("fe80::/96,fd43::/112", "unique local"),
            ("::ffff:0:0/96,fd43::/112", "unique local"),
            ("fd42::/96,ff02::/112", "unique local"),
            ("fd42::/104,fd43::/112", "too small"),
            ("fd42::/96,fd43::/56", "from 64 to 124"),
            ("fd42::/96,fd43::/125", "from 64 to 124"),
            ("fd42::/56,fd42::/112", "overlaps"),
            ("fd42::1:0:0/96,fd42::/64", "overlaps"),
        ] {
            let error = text.parse::<Ranges>().unwrap_err().to_string();
            assert!(error.contains(why), "{text}: {error}");
        }
    }

    #[test]
    fn generated_ranges_are_valid_and_map_addresses_both_ways() {
        let ranges = Ranges::unique_local([1, 2, 3, 4, 5]);
        assert_eq!(ranges.to_string(), "fd01:203:405:1::/96,fd01:203:405:2::/112");
        assert_eq!(ranges.to_string().parse(), Ok(ranges));
        for ipv4 in [Ipv4Addr::UNSPECIFIED, Ipv4Addr::new(10, 244, 1, 7), Ipv4Addr::BROADCAST] {
            assert_eq!(ranges.pod_ipv4(ranges.pod_address(ipv4)), Some(ipv4));
        }
        assert_eq!(ranges.pod_ipv4(ranges.services().ip()), None);
    }
}
