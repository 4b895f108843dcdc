//! A general interface to one nftables table of the `ip` family: chains, rules, and hash maps with
//! concatenated keys. The Service table is built on it.
//!
//! Messages are encoded here from the numbers in `linux/netfilter/nf_tables.h`.

mod expr;
mod read;

use std::collections::{BTreeMap, BTreeSet};

use nix::sys::socket::SockProtocol;

pub use expr::{Expr, Field, Verdict};

use super::KernelError;
use super::attributes::{self, Writer};
use super::socket::{NetlinkSocket, frame};

/// `nfgenmsg` for NFPROTO_IPV4.
const HEADER: [u8; 4] = [2, 0, 0, 0];
/// `nfgenmsg` of the messages that enclose a transaction; it names the nftables subsystem.
const BATCH_HEADER: [u8; 4] = [0, 0, 0, 10];
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
const SET_MAP: u32 = 0x08;
const SET_TIMEOUT_EVAL: u32 = 0x10 | 0x20;
const DATA_VERDICT: u32 = 0xffff_ff00;
const POLICY_ACCEPT: u32 = 1;
/// An attribute's length has 16 bits, and an element takes up to about 100 bytes.
const ELEMENTS_PER_MESSAGE: usize = 400;

/// `enum nf_tables_msg_types`
#[derive(Clone, Copy)]
enum Message {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    GetChain = 4,
    DeleteChain = 5,
    NewRule = 6,
    GetRule = 7,
    DeleteRule = 8,
    NewSet = 9,
    GetSet = 10,
    NewElements = 12,
    GetElements = 13,
    DeleteElements = 14,
}

impl Message {
    fn kind(self) -> u16 {
        (10 << 8) | self as u16
    }
}

/// The type of one part of a key or value, by nft's type number. Each part is padded to four bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    /// `ipv4_addr`
    Address = 7,
    /// `inet_proto`
    Protocol = 12,
    /// `inet_service`
    Port = 13,
    /// A number in host byte order, which nft prints as a `mark`.
    Number = 19,
}

/// What a set associates with its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// Nothing: a plain set.
    Keys,
    /// A verdict.
    Verdicts,
    /// A value.
    Data(&'static [Type]),
    /// A value that rules add and that expires; at most this many.
    Dynamic(&'static [Type], u32),
}

/// The definition of a set or map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Set {
    /// Its name in the table.
    pub name: &'static str,
    /// The parts of its key.
    pub key: &'static [Type],
    /// What it maps to.
    pub contents: Contents,
}

/// The value of an element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// In a plain set.
    None,
    /// In a verdict map.
    Verdict(Verdict),
    /// In a data map.
    Data(Vec<u8>),
}

/// One element of a set or map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The name of its set.
    pub set: &'static str,
    /// Encoded as the set's key type.
    pub key: Vec<u8>,
    /// What the key maps to.
    pub value: Value,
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
pub struct Chain {
    /// Its name in the table.
    pub name: String,
    /// `None` for a chain that is reached by jump or goto.
    pub hook: Option<Hook>,
    /// Each rule is a list of expressions.
    pub rules: Vec<Vec<Expr>>,
}

impl Chain {
    /// The hash of each rule. The kernel stores it as the rule's comment, so rules can be compared without decoding them.
    pub fn tags(&self) -> Vec<String> {
        self.rules.iter().map(|rule| tag(rule)).collect()
    }
}

fn tag(rule: &[Expr]) -> String {
    crate::policy::short_hash(&format!("{rule:?}"))
}

/// The table as the kernel has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The table has exactly the expected sets, no flags, and only base chains that accept by default.
    pub well_formed: bool,
    /// The hook and the [`Chain::tags`] of each chain.
    pub chains: BTreeMap<String, (Option<Hook>, Vec<String>)>,
    /// The elements of all sets except dynamic ones.
    pub elements: BTreeSet<Element>,
}

/// One transaction. Its parts are applied in the order of the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// Start from an empty table with empty sets.
    pub reset: bool,
    /// Chains to create, or whose rules to replace.
    pub write_chains: Vec<Chain>,
    /// Elements to delete. The transaction fails if one is missing.
    pub remove: Vec<Element>,
    /// Elements to add.
    pub add: Vec<Element>,
    /// Chains that nothing refers to any more.
    pub delete_chains: Vec<String>,
}

impl Update {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A netlink handle for one table.
#[derive(Debug)]
pub struct Table {
    socket: NetlinkSocket,
    name: &'static str,
    sets: &'static [Set],
    commits: u32,
}

impl Table {
    /// Opens a socket in the calling thread's network namespace. The table need not exist.
    pub fn open(name: &'static str, sets: &'static [Set]) -> Result<Self, KernelError> {
        Ok(Self { socket: NetlinkSocket::open(SockProtocol::NetlinkNetFilter, 0)?, name, sets, commits: 0 })
    }

    /// The number of successful transactions. Each advances the ruleset's generation by one.
    pub fn commits(&self) -> u32 {
        self.commits
    }

    /// Applies the whole update or none of it.
    pub fn commit(&mut self, update: &Update) -> Result<(), KernelError> {
        if update.is_empty() {
            return Ok(());
        }
        let mut batch = Batch { table: self.name, messages: Vec::new() };
        if update.reset {
            batch.delete_table();
            batch.push(Message::NewTable, NLM_F_CREATE, |_| {});
            self.sets.iter().zip(1..).for_each(|(set, id)| batch.add_set(set, id));
        }
        // Rules refer to other chains, so all chains come first.
        update.write_chains.iter().for_each(|chain| batch.add_chain(chain));
        update.write_chains.iter().for_each(|chain| batch.replace_rules(chain));
        batch.elements(&update.remove, false);
        batch.elements(&update.add, true);
        update.delete_chains.iter().for_each(|name| batch.flush_chain(name));
        for name in &update.delete_chains {
            batch.push(Message::DeleteChain, 0, |chain| chain.string(3, name));
        }
        self.transact("update", batch)
    }

    /// Deletes the table, if it exists.
    pub fn delete(&mut self) -> Result<(), KernelError> {
        let mut batch = Batch { table: self.name, messages: Vec::new() };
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
        KernelError::Refused { verb, object: format!("table ip {}", self.name), source }
    }
}

/// Builds a message. Attribute 1 is the table's name in every message type.
fn message(table: &str, message: Message, flags: u16, attributes: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut writer = Writer(HEADER.to_vec());
    writer.string(1, table);
    attributes(&mut writer);
    frame(message.kind(), NLM_F_REQUEST | flags, &writer.0)
}

struct Batch {
    table: &'static str,
    messages: Vec<Vec<u8>>,
}

impl Batch {
    fn push(&mut self, kind: Message, flags: u16, attributes: impl FnOnce(&mut Writer)) {
        self.messages.push(message(self.table, kind, flags, attributes));
    }

    fn delete_table(&mut self) {
        // Created first, so that the deletion cannot fail.
        self.push(Message::NewTable, NLM_F_CREATE, |_| {});
        self.push(Message::DeleteTable, 0, |_| {});
    }

    /// `NFTA_SET_*`: name 2, flags 3, key type and length 4 and 5, data type and length 6 and 7, description 9, ID 10.
    fn add_set(&mut self, set: &Set, id: u32) {
        let describe =
            |types: &[Type]| (types.iter().fold(0, |all, part| all << 6 | *part as u32), 4 * types.len() as u32);
        let (flags, data) = match set.contents {
            Contents::Keys => (0, None),
            Contents::Verdicts => (SET_MAP, Some((DATA_VERDICT, 0))),
            Contents::Data(types) => (SET_MAP, Some(describe(types))),
            Contents::Dynamic(types, _) => (SET_MAP | SET_TIMEOUT_EVAL, Some(describe(types))),
        };
        self.push(Message::NewSet, NLM_F_CREATE, |out| {
            let (key_type, key_length) = describe(set.key);
            out.string(2, set.name);
            out.numbers(&[(3, flags), (4, key_type), (5, key_length), (10, id)]);
            if let Some((data_type, data_length)) = data {
                out.numbers(&[(6, data_type), (7, data_length)]);
            }
            if let Contents::Dynamic(_, size) = set.contents {
                out.nested(9, |description| description.numbers(&[(1, size)]));
            }
        });
    }

    /// `NFTA_CHAIN_*`: name 3, hook 4, policy 5, type 7.
    fn add_chain(&mut self, chain: &Chain) {
        self.push(Message::NewChain, NLM_F_CREATE, |out| {
            out.string(3, &chain.name);
            if let Some(hook) = chain.hook {
                out.nested(4, |out| out.numbers(&[(1, hook.number), (2, hook.priority as u32)]));
                out.numbers(&[(5, POLICY_ACCEPT)]);
                out.string(7, if hook.nat { "nat" } else { "filter" });
            }
        });
    }

    fn flush_chain(&mut self, name: &str) {
        self.push(Message::DeleteRule, 0, |out| out.string(2, name));
    }

    /// `NFTA_RULE_*`: chain 2, expressions 4, user data 7.
    fn replace_rules(&mut self, chain: &Chain) {
        self.flush_chain(&chain.name);
        for rule in &chain.rules {
            self.push(Message::NewRule, NLM_F_CREATE | NLM_F_APPEND, |out| {
                out.string(2, &chain.name);
                out.nested(4, |list| rule.iter().for_each(|expr| expr.encode(list)));
                // nft's encoding of a comment: type 0, length, text, NUL.
                let tag = tag(rule);
                out.bytes(7, &[&[0, tag.len() as u8 + 1][..], tag.as_bytes(), &[0][..]].concat());
            });
        }
    }

    /// `NFTA_SET_ELEM_LIST_*`: set 2, elements 3. `NFTA_SET_ELEM_*`: key 1, data 2.
    fn elements(&mut self, elements: &[Element], add: bool) {
        let mut by_set: BTreeMap<&str, Vec<&Element>> = BTreeMap::new();
        for element in elements {
            by_set.entry(element.set).or_default().push(element);
        }
        let (kind, flags) = if add { (Message::NewElements, NLM_F_CREATE) } else { (Message::DeleteElements, 0) };
        let encode = |out: &mut Writer, element: &Element| {
            out.value(1, &element.key);
            match &element.value {
                Value::Verdict(verdict) if add => out.nested(2, |data| verdict.encode(data)),
                Value::Data(data) if add => out.value(2, data),
                _ => {}
            }
        };
        for (set, elements) in by_set {
            for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
                self.push(kind, flags, |out| {
                    out.string(2, set);
                    out.nested(3, |list| chunk.iter().for_each(|element| list.nested(1, |out| encode(out, element))));
                });
            }
        }
    }
}
