//! The values of `--pod-cidr` and `--service-cidr`: an IPv4 range, and for dual stack an IPv6 one after it.

use std::net::Ipv6Addr;
use std::str::FromStr;

use ipnetwork::{IpNetwork, IpNetworkError, Ipv4Network, Ipv6Network};
use trellis_model::dual_stack::Ranges;

use crate::error::CliError;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Cidrs {
    pub ipv4: Ipv4Network,
    ipv6: Option<Ipv6Network>,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidCidrs {
    #[error(transparent)]
    Syntax(#[from] IpNetworkError),
    #[error("IPv4 must be the primary family: give an IPv4 range, and for dual stack a comma and the IPv6 range")]
    NotIpv4First,
    #[error("give at most one range of each family")]
    Repeated,
}

impl FromStr for Cidrs {
    type Err = InvalidCidrs;

    fn from_str(text: &str) -> Result<Self, InvalidCidrs> {
        let ranges = text.split(',').map(|range| range.trim().parse()).collect::<Result<Vec<IpNetwork>, _>>()?;
        match ranges[..] {
            [IpNetwork::V4(ipv4)] => Ok(Self { ipv4, ipv6: None }),
            [IpNetwork::V4(ipv4), IpNetwork::V6(ipv6)] => Ok(Self { ipv4, ipv6: Some(ipv6) }),
            [IpNetwork::V6(_), ..] => Err(InvalidCidrs::NotIpv4First),
            _ => Err(InvalidCidrs::Repeated),
        }
    }
}

/// The cluster's IPv6 ranges; `None` if neither flag has one.
pub(crate) fn ipv6(pods: Cidrs, services: Cidrs) -> Result<Option<Ranges>, CliError> {
    let missing = |flag: &str| CliError::Usage(format!("for dual stack, {flag} needs an IPv6 range too"));
    match (pods.ipv6, services.ipv6) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err(missing("--pod-cidr")),
        (Some(_), None) => Err(missing("--service-cidr")),
        (Some(pods), Some(services)) => {
            Ranges::new(pods, services).map(Some).map_err(|why| CliError::Usage(why.to_string()))
        }
    }
}

/// Refuses ranges that overlap a network to which this machine is attached.
pub(crate) fn check_ipv6_subnets(ranges: Ranges) -> Result<(), CliError> {
    check_against(ranges, &std::fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default())
}

fn check_against(ranges: Ranges, addresses: &str) -> Result<(), CliError> {
    for subnet in addresses.lines().filter_map(attached) {
        for (flag, range) in [("--pod-cidr", ranges.pods()), ("--service-cidr", ranges.services())] {
            if subnet.overlaps(range) {
                return Err(CliError::Usage(format!(
                    "this machine's subnet {subnet} overlaps {flag} {range}; choose a range that your network does not use"
                )));
            }
        }
    }
    Ok(())
}

/// The network in a row of `if_inet6`. The loopback link may still have the Pods' gateway of an earlier cluster.
fn attached(row: &str) -> Option<Ipv6Network> {
    let columns: Vec<&str> = row.split_ascii_whitespace().collect();
    let [address, _, prefix, _, _, link] = columns[..] else { return None };
    if link == "lo" {
        return None;
    }
    let address = Ipv6Addr::from_bits(u128::from_str_radix(address, 16).ok()?);
    let prefix = u8::from_str_radix(prefix, 16).ok()?;
    Ipv6Network::new(Ipv6Network::new(address, prefix).ok()?.network(), prefix).ok()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_range_in_the_machines_subnet_is_refused() {
        let addresses = "fd42000000000000000000000af40001 01 80 00 80 lo
                         fd440000000000000000000000000007 02 40 00 80 eth0";
        let check = |ranges: &str| check_against(ranges.parse().unwrap(), addresses);
        check("fd42::/96,fd43::/112").unwrap();
        let refusal = check("fd42::/96,fd44::1:0/112").unwrap_err().to_string();
        assert!(refusal.contains("subnet fd44::/64 overlaps --service-cidr"), "{refusal}");
    }

    fn outcome(pods: &str, services: &str) -> String {
        match (pods.parse(), services.parse()) {
            (Err(why), _) | (_, Err(why)) => InvalidCidrs::to_string(&why),
            (Ok(pods), Ok(services)) => match ipv6(pods, services) {
                Ok(ranges) => ranges.map_or_else(|| "off".to_owned(), String::from),
                Err(why) => why.to_string(),
            },
        }
    }

    #[test]
    fn both_flags_have_ipv6_after_ipv4_or_neither_has() {
        for (pods, services, expected) in [
            ("10.42.0.0/16", "10.43.0.0/16", "off"),
            (
                "10.42.0.0/16,2001:cafe:42::/56",
                "10.43.0.0/16,2001:cafe:43::/112",
                "2001:cafe:42::/96,2001:cafe:43::/112",
            ),
            ("fd42::/56", "10.43.0.0/16", "IPv4 must be the primary family"),
            ("10.42.0.0/16", "fd43::/112,10.43.0.0/16", "IPv4 must be the primary family"),
            ("10.42.0.0/16,10.44.0.0/16", "10.43.0.0/16", "one range of each family"),
            ("10.42.0.0/16,fd42::/56", "10.43.0.0/16", "--service-cidr needs an IPv6 range"),
            ("10.42.0.0/16", "10.43.0.0/16,fd43::/112", "--pod-cidr needs an IPv6 range"),
            ("10.42.0.0/16,fd42::/112", "10.43.0.0/16,fd43::/112", "/96 or wider"),
        ] {
            let outcome = outcome(pods, services);
            assert!(outcome.contains(expected), "{pods} {services}: {outcome}");
        }
    }
}
