//! The network that an address of this machine is in.

use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};

/// The smallest directly attached IPv4 network that has the address, or else the address alone.
pub fn of(address: IpAddr) -> IpNetwork {
    // `procfs` refuses the whole table for one large metric, which some kernels print as a negative number.
    find(&std::fs::read_to_string("/proc/self/net/route").unwrap_or_default(), address)
}

fn find(routes: &str, address: IpAddr) -> IpNetwork {
    let containing = routes.lines().filter_map(attached).filter(|network| network.contains(address));
    containing.max_by_key(IpNetwork::prefix).unwrap_or_else(|| address.into())
}

fn attached(route: &str) -> Option<IpNetwork> {
    let fields: Vec<&str> = route.split_ascii_whitespace().collect();
    let field = |index: usize| Some(Ipv4Addr::from(u32::from_str_radix(fields.get(index)?, 16).ok()?.to_ne_bytes()));
    let (destination, gateway, mask) = (field(1)?, field(2)?, field(7)?);
    let network = Ipv4Network::with_netmask(destination, mask).ok()?;
    // A blackhole route has no interface, and VPNs replace the default route with two /1 routes.
    let is_attached = gateway.is_unspecified() && fields[0] != "*" && network.prefix() > 1;
    is_attached.then_some(network.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_an_attached_network_is_the_subnet() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask
                      tun0 00000000 00000000 0001 0 0 0 00000080
                      eth0 0000000A 0100010A 0003 0 0 0 000000FF
                      * 0000020A 00000000 0001 0 0 0 0000FFFF
                      eth0 0000010A 00000000 0001 0 0 0 0000FFFF
                      eth1 0005010A 00000000 0001 0 0 0 00FFFFFF";
        for (address, subnet) in [("10.1.0.7", "10.1.0.0/16"), ("10.1.5.7", "10.1.5.0/24"), ("10.2.0.7", "10.2.0.7/32")]
        {
            assert_eq!(find(routes, address.parse().unwrap()).to_string(), subnet);
        }
    }
}
