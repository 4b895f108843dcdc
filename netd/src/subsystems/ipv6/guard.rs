//! The packet filter that does for IPv6 what the kernel's settings do for IPv4.
//!
//! ```text
//! table ip6 trellis-guard {
//!   chain prerouting {
//!     iifname "trl*" fib saddr . iif oif missing drop      a Pod can use only its own address
//!     iifname "trl*" accept
//!     ip6 saddr <Pods> fib saddr . iif oif missing drop    other hosts cannot use a Pod's address
//!     iifname <underlay> ip6 saddr <all Pods> drop         WireGuard only
//!   }
//!   chain next-hop {                                       that address opens none of the node's ports
//!     ip6 daddr <next hop>: only ICMPv6, and replies
//!   }
//!   chain forward {                                        only while the node forwards because of netd
//!     from or to <Pods>, or translated: accept
//!     iifname <physical> oifname <physical> drop           but not within one bridge
//!   }
//! }
//! ```

use std::net::Ipv6Addr;

use ipnetwork::Ipv6Network;
use trellis_model::policy::Protocol;
use trellis_proto::pod_link::HOST_PREFIX;

use crate::kernel::KernelError;
use crate::kernel::family::{Address, Mapping};
use crate::kernel::rtnl::{Link, LinkKind};
use crate::kernel::table::{Chain, Expr, Family, Field, Hook, Table, Update, Verdict, ct_state};

const TABLE: &str = "trellis-guard";
const FROM_PHYSICAL: &str = "from-physical";
const ICMPV6: u8 = 58;
const DHCP_CLIENT_PORT: u16 = 546;
/// Before connection tracking.
const RAW_PRIORITY: i32 = -300;
/// After connection tracking, and before DNAT.
const MANGLE_PRIORITY: i32 = -150;

type Rule = Vec<Expr<Ipv6Addr>>;

pub(super) fn open_table() -> Result<Table<Ipv6Addr>, KernelError> {
    Table::open_twin(Family::Ip6, TABLE)
}

/// An interface that leads to a network outside the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Physical {
    name: String,
    is_bridge: bool,
}

impl Physical {
    /// A bridge counts if one of its ports does. In a container, the underlay's veth stands for the network card.
    pub(super) fn among(links: &[Link], underlay: Option<u32>) -> Vec<Self> {
        let has_card = |bridge: &Link| {
            links.iter().any(|port| port.master == Some(bridge.index) && port.kind == LinkKind::Physical)
        };
        let is_physical = |link: &&Link| match link.kind {
            LinkKind::Physical => true,
            LinkKind::Bridge => underlay == Some(link.index) || has_card(link),
            LinkKind::Veth => underlay == Some(link.index),
            LinkKind::Other => false,
        };
        let describe = |link: &Link| Self { name: link.name.clone(), is_bridge: link.kind == LinkKind::Bridge };
        links.iter().filter(is_physical).map(describe).collect()
    }
}

pub(super) struct Guard<'a> {
    /// The node's Pod range.
    pub(super) pods: Ipv6Network,
    /// The interface's name, and netd's address on it.
    pub(super) underlay: Option<(&'a str, Ipv6Addr)>,
    pub(super) is_encrypted: bool,
    /// The node forwards only because of netd.
    pub(super) is_host: bool,
    pub(super) physical: &'a [Physical],
}

impl Guard<'_> {
    pub(super) fn sync(&self, table: &mut Table<Ipv6Addr>) -> Result<(), KernelError> {
        let chain = |name: &str, number, priority, rules| Chain {
            name: name.into(),
            hook: Some(Hook { number, priority, nat: false }),
            rules,
        };
        let mut chains = vec![chain("prerouting", 0, RAW_PRIORITY, self.prerouting())];
        if let Some((_, next_hop)) = self.underlay {
            chains.push(chain("next-hop", 0, MANGLE_PRIORITY, closed(next_hop)));
        }
        if self.is_host {
            let rules = self.physical.iter().map(|link| vec![Expr::OutputIs(link.name.clone()), deny()]).collect();
            chains.push(Chain { name: FROM_PHYSICAL.into(), hook: None, rules });
            chains.push(chain("forward", 2, 0, self.forward()));
        }
        let update = Update { reset: true, write_chains: chains, ..Update::default() };
        if table.read()?.is_some_and(|found| found.matches(&update)) {
            return Ok(());
        }
        table.commit(&update)
    }

    fn prerouting(&self) -> Vec<Rule> {
        let from_pod = || Expr::InputStartsWith(HOST_PREFIX);
        let mut rules = vec![
            vec![from_pod(), Expr::NoReversePath, deny()],
            vec![from_pod(), accept()],
            vec![Expr::In(Field::Source, self.pods), Expr::NoReversePath, deny()],
        ];
        let Some((underlay, _)) = self.underlay else { return rules };
        if self.is_encrypted
            && let Some(all_pods) = Mapping::of(self.pods.ip()).all_pods()
        {
            rules.push(vec![Expr::InputIs(underlay.into()), Expr::In(Field::Source, all_pods), deny()]);
        }
        rules
    }

    fn forward(&self) -> Vec<Rule> {
        let mut rules = vec![
            vec![Expr::In(Field::Source, self.pods), accept()],
            vec![Expr::In(Field::Destination, self.pods), accept()],
            vec![Expr::Translated, accept()],
        ];
        for link in self.physical {
            let input = || Expr::InputIs(link.name.clone());
            if link.is_bridge {
                // br_netfilter shows bridged packets to this hook, with the bridge as both interfaces.
                rules.push(vec![input(), Expr::OutputIs(link.name.clone()), accept()]);
            }
            rules.push(vec![input(), Expr::Verdict(Verdict::Goto(FROM_PHYSICAL.into()))]);
        }
        rules
    }
}

/// The node still sends from this address if the interface has no other link-local one, or a program binds to it.
fn closed(next_hop: Ipv6Addr) -> Vec<Rule> {
    vec![
        vec![Expr::NotIn(Field::Destination, next_hop.host()), accept()],
        vec![Expr::ProtocolIs(ICMPV6), accept()],
        vec![Expr::State(ct_state::ESTABLISHED | ct_state::RELATED), accept()],
        // The request went to a multicast address, so this does not count as its reply.
        vec![Expr::ProtocolIs(Protocol::Udp.number()), Expr::PortIs(DHCP_CLIENT_PORT), accept()],
        vec![deny()],
    ]
}

fn accept() -> Expr<Ipv6Addr> {
    Expr::Verdict(Verdict::Accept)
}

fn deny() -> Expr<Ipv6Addr> {
    Expr::Verdict(Verdict::Drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_interfaces_that_lead_out_of_the_machine_are_physical() {
        let link = |index, name: &str, kind, master| Link { index, name: name.into(), kind, master, ..Link::default() };
        let links = [
            link(2, "wlan0", LinkKind::Physical, None),
            link(3, "eth0", LinkKind::Physical, Some(4)),
            link(4, "br0", LinkKind::Bridge, None),
            link(5, "docker0", LinkKind::Bridge, None),
            link(6, "veth0", LinkKind::Veth, Some(5)),
            link(7, "tailscale0", LinkKind::Other, None),
            link(8, "uplink", LinkKind::Veth, None),
        ];
        let names = |underlay| Vec::from_iter(Physical::among(&links, underlay).into_iter().map(|link| link.name));
        for underlay in [None, Some(2), Some(4), Some(7)] {
            assert_eq!(names(underlay), ["wlan0", "eth0", "br0"]);
        }
        assert_eq!(names(Some(8)), ["wlan0", "eth0", "br0", "uplink"]);
    }
}
