//! Lets open TCP connections finish when an address leaves a node that shuts down.
//!
//! Only that node knows how they are translated. For as long as it is up, the others therefore pass it the packets that
//! belong to no connection of their own, and it answers the clients directly:
//!
//! ```text
//! ip daddr <virtual IP> tcp flags != syn ct state new,invalid dup to <node> drop
//! ```
//! The table is separate, so that a kernel without `nft_dup_ipv4` lacks only this.

use std::net::Ipv4Addr;

use trellis_model::policy::Protocol;

use crate::kernel::KernelError;
use crate::kernel::table::{Chain, Expr, Family, Field, Hook, Table, Update, Verdict, ct_state, tcp_flag};

/// Bounds the copies of one packet.
const MAX_PEERS: usize = 4;
/// In prerouting, after connection tracking and before NAT.
const HOOK: Hook = Hook { number: 0, priority: -160, nat: false };

type Rule = Vec<Expr>;

pub(crate) fn open_table() -> Result<Table, KernelError> {
    Table::open(Family::Ip, "trellis-handover")
}

/// `peers` are the other nodes that shut down. If this one `is_leaving` too, it gets copies of their packets, which
/// it must neither reset nor send back.
pub(super) fn rule(address: Ipv4Addr, peers: &[Ipv4Addr], is_leaving: bool) -> Option<Rule> {
    if peers.is_empty() {
        return None;
    }
    let mut rule = vec![
        Expr::In(Field::Destination, address.into()),
        Expr::ProtocolIs(Protocol::Tcp.number()),
        Expr::TcpFlags { mask: tcp_flag::SYN, value: 0 },
        Expr::State(ct_state::NEW | ct_state::INVALID),
    ];
    if !is_leaving {
        rule.extend(peers.iter().take(MAX_PEERS).copied().map(Expr::Duplicate));
    }
    rule.push(Expr::Verdict(Verdict::Drop));
    Some(rule)
}

/// Keeps the table, which exists only while it has rules and netd runs.
#[derive(Default)]
pub(super) struct Handover {
    /// `None` while the kernel may have the table of a netd that crashed.
    attempted: Option<Vec<Rule>>,
}

impl Handover {
    pub(super) fn sync(&mut self, rules: Vec<Rule>) {
        if self.attempted.as_ref() == Some(&rules) {
            return;
        }
        self.attempted = Some(rules.clone());
        if let Err(error) = write(rules) {
            tracing::warn!(%error, "cannot keep connections open while a virtual IP moves; that needs nft_dup_ipv4");
        }
    }
}

impl Drop for Handover {
    fn drop(&mut self) {
        if self.attempted.is_some() {
            self.sync(Vec::new());
        }
    }
}

fn write(rules: Vec<Rule>) -> Result<(), KernelError> {
    let mut table = open_table()?;
    if rules.is_empty() {
        return if table.exists()? { table.delete() } else { Ok(()) };
    }
    let chain = Chain { name: "prerouting".into(), hook: Some(HOOK), rules };
    table.commit(&Update { reset: true, write_chains: vec![chain], ..Update::default() })
}
