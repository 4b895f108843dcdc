//! The interface to nftables: one handle per table, which reads it back and changes it in transactions.
//!
//! Administrators save their firewall with `nft list ruleset` and load it at boot, and one line that nft cannot parse
//! loses all of it. So everything written here must list as valid input, and must not depend on an interface existing.

mod batch;
mod expr;
pub(crate) mod foreign;
mod ranges;
mod read;
mod set;
#[cfg(test)]
mod tag_tests;
mod userdata;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::net::Ipv4Addr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use nix::sys::socket::SockProtocol;
use sha2::{Digest, Sha256};

pub use expr::{Expr, Field, Verdict, ct_state, tcp_flag};
pub use ranges::AddressRanges;
pub(crate) use set::Counter;
pub(crate) use set::{Contents, Type};
pub use set::{Element, Name, Set, SetFlags, Value};

use self::batch::Batch;
use super::KernelError;
use super::family::{Address, derive_default};
use super::socket::{NetlinkSocket, frame};

/// `nfgenmsg` of the messages that enclose a transaction; it names the nftables subsystem.
const BATCH_HEADER: [u8; 4] = [0, 0, 0, 10];
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;

/// The packets that a table sees, by `NFPROTO_*` number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// IPv4 and IPv6. A rule must match [`Expr::Ipv4`] before it reads an address.
    Inet = 1,
    /// IPv4.
    Ip = 2,
    /// ARP.
    Arp = 3,
    /// IPv6.
    Ip6 = 10,
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Arp => "arp",
            Self::Ip6 => "ip6",
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct TableId {
    family: Family,
    name: &'static str,
}

/// Where a base chain is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hook {
    /// `enum nf_inet_hooks`
    pub number: u32,
    /// Lower runs earlier.
    pub priority: i32,
    /// A NAT chain sees only the first packet of a connection.
    pub nat: bool,
}

/// A chain and its rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain<A: Address = Ipv4Addr> {
    /// Its name in the table.
    pub name: String,
    /// `None` for a chain that is reached by jump or goto.
    pub hook: Option<Hook>,
    /// Each rule is a list of expressions.
    pub rules: Vec<Vec<Expr<A>>>,
}

impl<A: Address> Chain<A> {
    /// The hash of each rule. The kernel stores it with the rule, so rules can be compared without decoding them.
    pub(crate) fn tags(&self) -> Vec<String> {
        self.rules.iter().map(|rule| tag(rule)).collect()
    }
}

pub(crate) fn tag<A: Address>(rule: &[Expr<A>]) -> String {
    short_hash(&format!("{rule:?}"))
}

/// 16 hexadecimal digits: 64 bits of SHA-256. A name needs no more; content is compared as well.
pub(crate) fn short_hash(text: &str) -> String {
    Sha256::digest(text.as_bytes()).iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

/// The table as the kernel has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The table has no flags, and only base chains that accept by default.
    pub well_formed: bool,
    /// See [`Table::is_restored`].
    pub restored: bool,
    /// The named sets and maps.
    pub sets: BTreeMap<String, SetFlags>,
    /// The hook and the [`Chain::tags`] of each chain.
    pub chains: BTreeMap<String, (Option<Hook>, Vec<String>)>,
    /// The elements of all sets except dynamic ones.
    pub elements: BTreeSet<Element>,
}

impl Snapshot {
    /// Whether the table is netd's own, with exactly these sets, so that it can be repaired in place.
    pub(crate) fn has_layout(&self, sets: &[Set]) -> bool {
        self.well_formed && !self.restored && self.sets == sets.iter().map(Set::summary).collect()
    }

    /// The elements of one set, in the order of their keys.
    pub(crate) fn elements_of(&self, set: &str) -> impl Iterator<Item = &Element> {
        let first = Element { set: set.to_owned().into(), key: Vec::new(), value: Value::IntervalEnd };
        self.elements.range(first..).take_while(move |element| element.set == set)
    }

    /// Whether the table is exactly what `update` makes of an empty one.
    pub(crate) fn matches<A: Address>(&self, update: &Update<A>) -> bool {
        let chains = update.write_chains.iter().map(|chain| (chain.name.clone(), (chain.hook, chain.tags())));
        self.has_layout(&update.add_sets)
            && self.chains == chains.collect()
            && self.elements == update.add.iter().cloned().collect()
    }
}

/// One transaction. Its parts are applied in the order of the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update<A: Address = Ipv4Addr> {
    /// Start from an empty table.
    pub reset: bool,
    /// Sets and maps to create.
    pub add_sets: Vec<Set>,
    /// Chains to create, or whose rules to replace.
    pub write_chains: Vec<Chain<A>>,
    /// Elements to delete. The transaction fails if one is missing.
    pub remove: Vec<Element>,
    /// Elements to add.
    pub add: Vec<Element>,
    /// Chains that nothing refers to any more.
    pub delete_chains: Vec<String>,
    /// Sets that nothing refers to any more.
    pub delete_sets: Vec<String>,
}

derive_default!(Update { reset, add_sets, write_chains, remove, add, delete_chains, delete_sets });

impl<A: Address> Update<A> {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A netlink handle for one table.
#[derive(Debug)]
pub struct Table<A: Address = Ipv4Addr> {
    socket: NetlinkSocket,
    id: TableId,
    commits: u32,
    addresses: PhantomData<A>,
}

impl Table {
    /// Opens a socket in the calling thread's network namespace. The table need not exist.
    pub fn open(family: Family, name: &'static str) -> Result<Self, KernelError> {
        Self::open_twin(family, name)
    }
}

impl<A: Address> Table<A> {
    /// As [`Table::open`], where `family` is that of the table for IPv4. Its twin for IPv6 is in [`Family::Ip6`].
    pub(crate) fn open_twin(family: Family, name: &'static str) -> Result<Self, KernelError> {
        let socket = NetlinkSocket::open(SockProtocol::NetlinkNetFilter, 0)?;
        let family = if A::IS_IPV6 { Family::Ip6 } else { family };
        Ok(Self { socket, id: TableId { family, name }, commits: 0, addresses: PhantomData })
    }

    /// The number of successful transactions. Each advances the ruleset's generation by one.
    pub(crate) fn commits(&self) -> u32 {
        self.commits
    }

    /// Applies the whole update or none of it.
    pub fn commit(&mut self, update: &Update<A>) -> Result<(), KernelError> {
        if update.is_empty() {
            return Ok(());
        }
        let mut batch = Batch::new(self.id);
        batch.update(update);
        self.transact("update", batch)
    }

    /// Makes the table anew, with these chains. No other handle can change it, and the kernel deletes it when this one
    /// is closed, also by a crash.
    pub(crate) fn create_owned(&mut self, chains: Vec<Chain<A>>) -> Result<(), KernelError> {
        let mut batch = Batch::new(self.id);
        batch.delete_table();
        batch.add_owned_table();
        batch.update(&Update { write_chains: chains, ..Update::default() });
        self.transact("create", batch)
    }

    /// Deletes the table, if it exists.
    pub fn delete(&mut self) -> Result<(), KernelError> {
        let mut batch = Batch::new(self.id);
        batch.delete_table();
        self.transact("delete", batch)
    }

    fn transact(&mut self, verb: &'static str, batch: Batch) -> Result<(), KernelError> {
        let mut messages = batch.messages;
        // One acknowledgement is enough; errors are reported regardless.
        if let Some(last) = messages.last_mut() {
            let flags = u16::from_ne_bytes([last[6], last[7]]) | NLM_F_ACK;
            last[6..8].copy_from_slice(&flags.to_ne_bytes());
        }
        let [begin, end] = [BATCH_BEGIN, BATCH_END].map(|kind| frame(kind, NLM_F_REQUEST, &BATCH_HEADER));
        let (mut bytes, mut sequence) = (Vec::new(), 0);
        for mut message in [begin].into_iter().chain(messages).chain([end]) {
            sequence = self.socket.reserve(1);
            message[8..12].copy_from_slice(&sequence.to_ne_bytes());
            bytes.append(&mut message);
        }
        self.socket.transact(&bytes, sequence.wrapping_sub(1)).map_err(|source| self.refused(verb, source))?;
        self.commits = self.commits.wrapping_add(1);
        Ok(())
    }

    fn refused(&self, verb: &'static str, source: std::io::Error) -> KernelError {
        KernelError::Refused { verb, object: format!("table {} {}", self.id.family, self.id.name), source }
    }
}
