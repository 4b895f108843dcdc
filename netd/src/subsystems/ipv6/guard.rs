//! The packet filter that does for IPv6 what the kernel's settings do for IPv4.
//!
//! ```text
//! table ip6 trellis-guard {
//!   chain prerouting {
//!     iifname "trl*" fib saddr . iif oif missing drop      a Pod can use only its own address
//!     iifname "trl*" accept
//!     ip6 saddr <Pods> fib saddr . iif oif missing drop    other hosts cannot use a Pod's address
//!     iifname <underlay> ip6 saddr <all Pods> drop         WireGuard only
//!     ip6 daddr <next hop>: only ICMPv6                    that address opens none of the node's ports
//!   }
//!   chain forward { from or to <Pods>, or through a Service: accept; drop }      unless the node was a router already
//! }
//! ```

use std::net::Ipv6Addr;

use ipnetwork::Ipv6Network;
use trellis_proto::pod_link::HOST_PREFIX;

use crate::kernel::KernelError;
use crate::kernel::family::{Address, Mapping};
use crate::kernel::table::{Chain, Expr, Family, Field, Hook, Table, Update, Verdict};

const TABLE: &str = "trellis-guard";
const ICMPV6: u8 = 58;
/// Before connection tracking.
const RAW_PRIORITY: i32 = -300;

type Rule = Vec<Expr<Ipv6Addr>>;

pub(super) fn open_table() -> Result<Table<Ipv6Addr>, KernelError> {
    Table::open_twin(Family::Ip6, TABLE)
}

pub(super) struct Guard<'a> {
    /// The node's Pod range.
    pub(super) pods: Ipv6Network,
    /// The interface's name, and netd's address on it.
    pub(super) underlay: Option<(&'a str, Ipv6Addr)>,
    pub(super) is_encrypted: bool,
    /// The node forwards only because of netd.
    pub(super) is_host: bool,
}

impl Guard<'_> {
    pub(super) fn sync(&self, table: &mut Table<Ipv6Addr>) -> Result<(), KernelError> {
        let chain = |name: &str, number, priority, rules| Chain {
            name: name.into(),
            hook: Some(Hook { number, priority, nat: false }),
            rules,
        };
        let mut chains = vec![chain("prerouting", 0, RAW_PRIORITY, self.prerouting())];
        if self.is_host {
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
        let Some((underlay, next_hop)) = self.underlay else { return rules };
        if self.is_encrypted
            && let Some(all_pods) = Mapping::of(self.pods.ip()).all_pods()
        {
            rules.push(vec![Expr::InputIs(underlay.into()), Expr::In(Field::Source, all_pods), deny()]);
        }
        let to_next_hop = || Expr::In(Field::Destination, next_hop.host());
        rules.push(vec![to_next_hop(), Expr::ProtocolIs(ICMPV6), accept()]);
        rules.push(vec![to_next_hop(), deny()]);
        rules
    }

    fn forward(&self) -> Vec<Rule> {
        vec![
            vec![Expr::In(Field::Source, self.pods), accept()],
            vec![Expr::In(Field::Destination, self.pods), accept()],
            vec![Expr::Translated, accept()],
            vec![deny()],
        ]
    }
}

fn accept() -> Expr<Ipv6Addr> {
    Expr::Verdict(Verdict::Accept)
}

fn deny() -> Expr<Ipv6Addr> {
    Expr::Verdict(Verdict::Drop)
}
