//! Encodes the few nftables tables that faults need. The numbers are from linux/netfilter/nf_tables.h.

use std::{
    io,
    net::{Ipv4Addr, SocketAddrV4},
    os::fd::OwnedFd,
};

use nix::sys::socket::SockProtocol;

use super::wire::{ACK, APPEND, Attributes, Batch, CREATE};

const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const NEW_TABLE: u16 = 0;
const GET_TABLE: u16 = 1;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const TABLE_OWNED: u32 = 2;
/// A register of 16 bytes, as wide as an interface's name.
const REGISTER: u32 = 1;
const PORT_REGISTER: u32 = 2;
const VERDICT_REGISTER: u32 = 0;
const NETWORK_HEADER: u32 = 1;
/// Ahead of netd's and a service mesh's translations, which have -100.
const NAT_PRIORITY: i32 = -150;
const CT_STATE: u32 = 0;
const CT_STATE_NEW: u32 = 8;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Family {
    Ipv4 = 2,
    Netdev = 5,
    Bridge = 7,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Hook<'a> {
    /// Of [`Family::Ipv4`].
    Input,
    /// Of [`Family::Ipv4`].
    Output,
    /// Like `Output`, in a chain that may translate addresses.
    OutputNat,
    /// Of [`Family::Bridge`].
    Forward,
    /// Of [`Family::Netdev`], on this interface.
    Ingress(&'a str),
    /// Of [`Family::Netdev`], on this interface. Needs Linux 5.17.
    Egress(&'a str),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Meta {
    EtherType = 1,
    Mark = 3,
    InputInterface = 6,
    OutputInterface = 7,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Compare {
    Equal = 0,
    NotEqual = 1,
    Less = 2,
}

/// The expressions of one rule.
#[derive(Debug, Default)]
pub(crate) struct Rule(Attributes);

impl Rule {
    pub fn meta(self, key: Meta, how: Compare, value: &[u8]) -> Self {
        self.push("meta", Attributes::default().number(1, REGISTER).number(2, key as u32)).compare(how, value)
    }

    pub fn input_interface(self, name: &str) -> Self {
        self.meta(Meta::InputInterface, Compare::Equal, &padded(name))
    }

    pub fn output_interface(self, name: &str) -> Self {
        self.meta(Meta::OutputInterface, Compare::Equal, &padded(name))
    }

    /// Matches the bytes at `offset` from the start of the IP header.
    pub fn header(self, offset: u32, value: &[u8]) -> Self {
        self.compare_header(offset, Compare::Equal, value)
    }

    pub fn source(self, address: Ipv4Addr) -> Self {
        self.header(12, &address.octets())
    }

    pub fn destination(self, address: Ipv4Addr) -> Self {
        self.header(16, &address.octets())
    }

    pub fn compare_header(self, offset: u32, how: Compare, value: &[u8]) -> Self {
        let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
        let load = Attributes::default().number(1, REGISTER).number(2, NETWORK_HEADER);
        self.push("payload", load.number(3, offset).number(4, length)).compare(how, value)
    }

    /// `ct state new`
    pub fn new_connection(self) -> Self {
        let state = Attributes::default().number(1, REGISTER).number(2, CT_STATE);
        self.push("ct", state).compare(Compare::Equal, &CT_STATE_NEW.to_ne_bytes())
    }

    /// Matches `share` of every `whole` packets, at random.
    pub fn by_chance(self, share: u32, whole: u32) -> Self {
        let draw = Attributes::default().number(1, REGISTER).number(2, whole).number(3, 1).number(4, 0);
        // The comparison is bytewise, so the number must be big-endian.
        let swap = Attributes::default().number(1, REGISTER).number(2, REGISTER).number(3, 1).number(4, 4).number(5, 4);
        self.push("numgen", draw).push("byteorder", swap).compare(Compare::Less, &share.to_be_bytes())
    }

    pub fn set_mark(self, mark: u32) -> Self {
        let store = Attributes::default().number(2, Meta::Mark as u32).number(3, REGISTER);
        self.load(&mark.to_ne_bytes()).push("meta", store)
    }

    pub fn forward_to(self, interface_index: u32) -> Self {
        self.load(&interface_index.to_ne_bytes()).push("fwd", Attributes::default().number(1, REGISTER))
    }

    /// `dnat to ADDRESS:PORT`
    pub fn translate_to(self, target: SocketAddrV4) -> Self {
        let dnat = Attributes::default().number(1, 1).number(2, Family::Ipv4 as u32).number(3, REGISTER);
        let loaded = self.load(&target.ip().octets()).load_into(PORT_REGISTER, &target.port().to_be_bytes());
        loaded.push("nat", dnat.number(5, PORT_REGISTER))
    }

    pub fn drop_packet(self) -> Self {
        let verdict = Attributes::default().nest(2, Attributes::default().number(1, 0));
        self.push("immediate", Attributes::default().number(1, VERDICT_REGISTER).nest(2, verdict))
    }

    pub fn reject_with_reset(self) -> Self {
        self.push("reject", Attributes::default().number(1, 1))
    }

    pub fn reject_port_unreachable(self) -> Self {
        self.push("reject", Attributes::default().number(1, 0).put(2, &[3]))
    }

    fn load(self, value: &[u8]) -> Self {
        self.load_into(REGISTER, value)
    }

    fn load_into(self, register: u32, value: &[u8]) -> Self {
        self.push("immediate", Attributes::default().number(1, register).nest(2, Attributes::default().put(1, value)))
    }

    fn compare(self, how: Compare, with: &[u8]) -> Self {
        let data = Attributes::default().put(1, with);
        self.push("cmp", Attributes::default().number(1, REGISTER).number(2, how as u32).nest(3, data))
    }

    fn push(self, name: &str, data: Attributes) -> Self {
        Self(self.0.nest(1, Attributes::default().text(1, name).nest(2, data)))
    }
}

fn padded(interface: &str) -> Vec<u8> {
    let mut name = interface.as_bytes().to_vec();
    name.resize(nix::libc::IFNAMSIZ, 0);
    name
}

#[derive(Debug)]
pub(crate) struct Chain<'a> {
    pub name: &'a str,
    pub hook: Hook<'a>,
    pub rules: Vec<Rule>,
}

/// A table in the calling thread's network namespace.
#[derive(Debug)]
pub(crate) struct Table<'a> {
    pub family: Family,
    pub name: &'a str,
    pub chains: Vec<Chain<'a>>,
}

/// The kernel removes the table when this is dropped, or when the process dies.
#[derive(Debug)]
pub(crate) struct OwnedTable {
    _socket: OwnedFd,
}

impl Table<'_> {
    /// Replaces the table in one transaction. One without chains is removed.
    pub fn replace(self) -> io::Result<()> {
        // Created first, so that the deletion cannot fail.
        let mut messages = vec![(NEW_TABLE, CREATE, self.named()), (DELETE_TABLE, 0, self.named())];
        let family = self.family;
        if !self.chains.is_empty() {
            messages.extend(self.creation(0));
        }
        commit(family, messages).map(drop)
    }

    pub fn create(self) -> io::Result<()> {
        commit(self.family, self.creation(0)).map(drop)
    }

    pub fn create_owned(self) -> io::Result<OwnedTable> {
        commit(self.family, self.creation(TABLE_OWNED)).map(|socket| OwnedTable { _socket: socket })
    }

    pub fn exists(family: Family, name: &str) -> bool {
        let mut request = Batch::default();
        request.push(SUBSYSTEM << 8 | GET_TABLE, ACK, &[family as u8, 0, 0, 0], Attributes::default().text(1, name));
        request.send(SockProtocol::NetlinkNetFilter, 1).is_ok()
    }

    fn named(&self) -> Attributes {
        Attributes::default().text(1, self.name)
    }

    fn creation(mut self, table_flags: u32) -> Vec<Message> {
        let mut messages = vec![(NEW_TABLE, CREATE, self.named().number(2, table_flags))];
        for chain in std::mem::take(&mut self.chains) {
            let (kind, priority) =
                if matches!(chain.hook, Hook::OutputNat) { ("nat", NAT_PRIORITY) } else { ("filter", 0) };
            let hook = |number| Attributes::default().number(1, number).number(2, priority.cast_unsigned());
            let hook = match chain.hook {
                Hook::Input => hook(1),
                Hook::Output | Hook::OutputNat => hook(3),
                Hook::Forward => hook(2),
                Hook::Ingress(interface) => hook(0).text(3, interface),
                Hook::Egress(interface) => hook(1).text(3, interface),
            };
            messages.push((NEW_CHAIN, CREATE, self.named().text(3, chain.name).nest(4, hook).text(7, kind)));
            for rule in chain.rules {
                messages.push((NEW_RULE, CREATE | APPEND, self.named().text(2, chain.name).nest(4, rule.0)));
            }
        }
        messages
    }
}

/// Type, flags and attributes.
type Message = (u16, u16, Attributes);

fn commit(family: Family, messages: Vec<Message>) -> io::Result<OwnedFd> {
    let [high, low] = SUBSYSTEM.to_be_bytes();
    let mut batch = Batch::default();
    batch.push(BATCH_BEGIN, 0, &[0, 0, high, low], Attributes::default());
    let count = messages.len();
    for (index, (kind, flags, attributes)) in messages.into_iter().enumerate() {
        let acknowledge = if index + 1 == count { ACK } else { 0 };
        batch.push(SUBSYSTEM << 8 | kind, flags | acknowledge, &[family as u8, 0, 0, 0], attributes);
    }
    let last = batch.len();
    batch.push(BATCH_END, 0, &[0, 0, high, low], Attributes::default());
    batch.send(SockProtocol::NetlinkNetFilter, last)
}
