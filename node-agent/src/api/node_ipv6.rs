//! Chooses the IPv6 address that a dual-stack node publishes, and lists the IPv6 networks of any node.
//!
//! It is not configured, because a router may change the prefix at any time. Only the link of the advertise address and
//! that of a default route count, so the addresses of Docker's bridge, a VPN and netd are not chosen.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::api::core::v1::Node;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::libc::{IFA_F_DADFAILED, IFA_F_DEPRECATED, IFA_F_PERMANENT, IFA_F_TEMPORARY, IFA_F_TENTATIVE, RTF_REJECT};

const UNUSABLE: u32 = IFA_F_TEMPORARY | IFA_F_DEPRECATED | IFA_F_TENTATIVE | IFA_F_DADFAILED;
const SCOPE_GLOBAL: u32 = 0;
const HOST_PREFIX_LENGTH: u32 = 128;
/// The API server refuses IPv6 ranges that overlap the networks in this annotation, so it is there before IPv6 is on.
const NETWORKS_ANNOTATION: &str = "trellis.dev/ipv6-networks";
const MAX_NETWORKS: usize = 32;

/// A row of `/proc/net/if_inet6`.
#[derive(Debug)]
struct Candidate<'a> {
    address: Ipv6Addr,
    prefix_length: u32,
    scope: u32,
    flags: u32,
    link: &'a str,
}

impl<'a> Candidate<'a> {
    fn parse(row: &'a str) -> Option<Self> {
        let columns: Vec<&str> = row.split_ascii_whitespace().collect();
        let [address, _index, prefix_length, scope, flags, link] = columns[..] else { return None };
        let number = |text| u32::from_str_radix(text, 16).ok();
        Some(Self {
            address: u128::from_str_radix(address, 16).ok()?.into(),
            prefix_length: number(prefix_length)?,
            scope: number(scope)?,
            flags: number(flags)?,
            link,
        })
    }
}

/// What the kernel says about the machine's IPv6 addresses.
#[derive(Debug)]
struct Addresses {
    /// The content of `/proc/net/if_inet6`.
    table: String,
    /// The links that count, the preferred one first.
    links: Vec<String>,
    /// The kernel lists a link's newest address first over netlink, but not in `table`.
    newest_first: Vec<IpAddr>,
}

/// `current` is the published address. `None` if the machine has no usable one.
pub(super) fn find(advertise_address: IpAddr, current: Option<Ipv6Addr>) -> std::io::Result<Option<Ipv6Addr>> {
    let listed: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let advertised = listed.iter().find(|entry| address_of(entry) == Some(advertise_address));
    // An IPv4 address may have a label such as `eth0:1`.
    let own_link = advertised.and_then(|entry| entry.interface_name.split(':').next());
    let routes = read_table("ipv6_route")?;
    let addresses = Addresses {
        table: read_table("if_inet6")?,
        links: own_link.into_iter().chain(default_route_links(&routes)).map(str::to_owned).collect(),
        newest_first: listed.iter().filter_map(address_of).collect(),
    };
    Ok(addresses.choose(current))
}

/// Lists the machine's networks on its Node. Returns whether that changed the Node.
pub(super) fn annotate_networks(node: &mut Node) -> bool {
    match read_table("if_inet6") {
        Ok(table) => set_networks(node, &table),
        Err(error) => {
            tracing::warn!(%error, "cannot list the machine's IPv6 networks; will retry");
            false
        }
    }
}

fn set_networks(node: &mut Node, table: &str) -> bool {
    let mut networks = BTreeSet::new();
    // The Pods' gateway is on lo.
    for found in table.lines().filter_map(Candidate::parse).filter(|row| row.scope == SCOPE_GLOBAL && row.link != "lo")
    {
        let host_bits = u128::MAX.checked_shr(found.prefix_length).unwrap_or(0);
        networks.insert((found.prefix_length, Ipv6Addr::from_bits(found.address.to_bits() & !host_bits)));
    }
    if networks.is_empty() {
        return node.metadata.annotations.as_mut().is_some_and(|all| all.remove(NETWORKS_ANNOTATION).is_some());
    }
    let widest = networks.iter().take(MAX_NETWORKS).map(|(length, network)| format!("{network}/{length}"));
    let text = widest.collect::<Vec<_>>().join(",");
    let annotations = node.metadata.annotations.get_or_insert_default();
    annotations.insert(NETWORKS_ANNOTATION.to_owned(), text.clone()) != Some(text)
}

/// Empty if the kernel has no IPv6.
fn read_table(name: &str) -> std::io::Result<String> {
    match fs::read_to_string(format!("/proc/thread-self/net/{name}")) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read,
    }
}

fn address_of(entry: &InterfaceAddress) -> Option<IpAddr> {
    let address = entry.address.as_ref()?;
    match address.as_sockaddr_in() {
        Some(ipv4) => Some(ipv4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

/// The links of the default routes in `/proc/net/ipv6_route`, which lists the lowest metric first.
fn default_route_links(routes: &str) -> impl Iterator<Item = &str> {
    routes.lines().filter_map(|row| {
        let columns: Vec<&str> = row.split_ascii_whitespace().collect();
        let [_, "00", .., flags, link] = columns[..] else { return None };
        let rejects = u32::from_str_radix(flags, 16).ok()? & u32::from(RTF_REJECT) != 0;
        (!rejects).then_some(link)
    })
}

impl Addresses {
    fn choose(&self, current: Option<Ipv6Addr>) -> Option<Ipv6Addr> {
        let usable = self.table.lines().filter_map(Candidate::parse);
        let usable = usable.filter(|candidate| candidate.scope == SCOPE_GLOBAL && candidate.flags & UNUSABLE == 0);
        let ranked = usable.filter_map(|candidate| {
            let link = self.links.iter().position(|link| link == candidate.link)?;
            let age = self.newest_first.iter().position(|address| *address == candidate.address)?;
            let is_static = candidate.flags & IFA_F_PERMANENT != 0;
            let rank = (
                Reverse(link),
                !candidate.address.is_unique_local(),
                // A failover address, which moves between machines, is usually a static /128.
                !(is_static && candidate.prefix_length == HOST_PREFIX_LENGTH),
                is_static,
                // Among autoconfigured addresses the newest wins: a router that restarts does not withdraw its old prefix.
                is_static && current == Some(candidate.address),
                Reverse(age),
            );
            Some((rank, candidate.address))
        });
        ranked.max().map(|(_, address)| address)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Each row is an address with its prefix length, its flags and its link. The newest comes first.
    fn chosen(rows: &[(&str, u32, &str)], current: Option<&str>) -> Option<String> {
        let mut addresses =
            Addresses { table: String::new(), links: vec!["eth1".into(), "eth0".into()], newest_first: Vec::new() };
        for (cidr, flags, link) in rows {
            let (address, length) = cidr.split_once('/').unwrap();
            let address: Ipv6Addr = address.parse().unwrap();
            let length: u8 = length.parse().unwrap();
            let scope = if address.is_unicast_link_local() { 0x20 } else { 0 };
            addresses.table +=
                &format!("{:032x} 02 {length:02x} {scope:02x} {flags:02x} {link:>8}\n", address.to_bits());
            addresses.newest_first.push(address.into());
        }
        addresses.choose(current.map(|text| text.parse().unwrap())).map(|address| address.to_string())
    }

    #[test]
    fn an_address_that_others_cannot_rely_on_is_never_chosen() {
        for flags in [IFA_F_TEMPORARY, IFA_F_DEPRECATED, IFA_F_TENTATIVE, IFA_F_DADFAILED] {
            let unusable = ("2001:db8::1/64", flags, "eth1");
            assert_eq!(chosen(&[unusable], Some("2001:db8::1")), None, "{flags:#x}");
            assert_eq!(chosen(&[unusable, ("fd00::2/64", 0, "eth0")], None).unwrap(), "fd00::2");
        }
        assert_eq!(chosen(&[("fe80::1/64", IFA_F_PERMANENT, "eth1")], None), None);
        assert_eq!(chosen(&[("2001:db8::1/64", IFA_F_PERMANENT, "docker0")], None), None);
    }

    #[test]
    fn the_second_of_each_pair_is_preferred() {
        for pair in [
            [("2001:db8::1/64", 0, "eth0"), ("fd00::2/64", 0, "eth1")],
            [("fd00::1/64", IFA_F_PERMANENT, "eth1"), ("2001:db8::2/64", 0, "eth1")],
            [("2001:db8::1/128", IFA_F_PERMANENT, "eth1"), ("2001:db8::2/64", 0, "eth1")],
            [("2001:db8::1/64", 0, "eth1"), ("2001:db8::2/64", IFA_F_PERMANENT, "eth1")],
        ] {
            let [other, preferred] = pair.map(|(cidr, ..)| cidr.split_once('/').unwrap().0);
            assert_eq!(chosen(&pair, Some(other)).unwrap(), preferred);
        }
    }

    #[test]
    fn a_new_prefix_is_followed_and_a_new_static_address_is_not() {
        let both = |flags| [("2001:db8:1::1/64", flags, "eth1"), ("2001:db8:2::1/64", flags, "eth1")];
        assert_eq!(chosen(&both(0), Some("2001:db8:2::1")).unwrap(), "2001:db8:1::1");
        assert_eq!(chosen(&both(IFA_F_PERMANENT), Some("2001:db8:2::1")).unwrap(), "2001:db8:2::1");
    }

    #[test]
    fn only_a_default_route_that_forwards_names_a_link() {
        let zero = "0".repeat(32);
        let row = |length, flags, link| {
            format!("{zero} {length} {zero} 00 {zero} 00000400 00000001 00000000 {flags} {link}\n")
        };
        let routes = row("40", "00000001", "eth1") + &row("00", "00450003", "eth0") + &row("00", "00200200", "lo");
        assert_eq!(Vec::from_iter(default_route_links(&routes)), ["eth0"]);
    }

    #[test]
    fn the_networks_are_bounded_and_written_only_when_they_change() {
        let row = |address: &str, length: u8, scope: u8, link: &str| {
            let bits = address.parse::<Ipv6Addr>().unwrap().to_bits();
            format!("{bits:032x} 02 {length:02x} {scope:02x} 80 {link}\n")
        };
        let listed = |node: &Node| node.metadata.annotations.as_ref()?.get(NETWORKS_ANNOTATION).cloned();
        let mut node = Node::default();
        let ignored = row("fe80::1", 64, 0x20, "eth0") + &row("fd42::af4:1", 128, 0, "lo");
        assert!(!set_networks(&mut node, &ignored));
        assert_eq!(node, Node::default());

        let lan = row("2001:db8::7", 128, 0, "eth1") + &row("fd00:30::11", 64, 0, "eth0");
        assert!(set_networks(&mut node, &lan));
        assert_eq!(listed(&node).unwrap(), "fd00:30::/64,2001:db8::7/128");
        assert!(!set_networks(&mut node, &(lan + &row("fd00:30::99", 64, 0, "eth0"))));

        let many: String = (1..100).map(|i| row(&format!("fd00:{i}::1"), 64, 0, "eth0")).collect();
        assert!(set_networks(&mut node, &many));
        assert_eq!(listed(&node).unwrap().split(',').count(), MAX_NETWORKS);
        assert!(set_networks(&mut node, &ignored));
        assert_eq!(listed(&node), None);
    }
}
