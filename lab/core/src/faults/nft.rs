//! Encodes the few nftables tables that faults need. The numbers are from linux/netfilter/nf_tables.h.

use std::{
    ffi::CStr,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
};

use netlink_bindings::{
    nftables::{
        CmpOps, CtKeys, MetaKeys, Nfgenmsg, NumgenTypes, PayloadBase, PushExprAttrs, PushExprListAttrs, Registers,
        RejectTypes, Request, TableFlags, VerdictCode,
    },
    traits::Pusher,
    utils::{finalize_nested_header, push_header, push_nested_header},
};
use nix::sys::socket::SockProtocol;

use super::{
    ip::{self, IpVersion},
    wire::{ACK, Batch},
};

const SUBSYSTEM: u16 = 10;
/// A register of 16 bytes, as wide as an interface's name.
const REGISTER: u32 = Registers::Reg1 as u32;
const PORT_REGISTER: u32 = Registers::Reg2 as u32;
/// Ahead of netd's and a service mesh's translations, which have -100.
const NAT_PRIORITY: i32 = -150;
const CT_STATE_NEW: u32 = 8;
const NAT_DESTINATION: u32 = 1;
/// `NFT_REJECT_ICMPX_PORT_UNREACH`, which stands for the code of either family.
const PORT_UNREACHABLE: u8 = 1;
const ICMPV6: u8 = 58;
/// The ICMPv6 types of neighbor solicitations and advertisements.
const NEIGHBOR_DISCOVERY: [u8; 2] = [135, 136];
const BYTEORDER_TO_NETWORK: u32 = 1;
const EXPRESSION_DATA: u16 = 2;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Family {
    /// IPv4 and IPv6.
    Inet = 1,
    Ipv4 = 2,
    Netdev = 5,
    Bridge = 7,
    Ipv6 = 10,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Hook<'a> {
    /// Of the IP families.
    Input,
    /// Of the IP families.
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
    EtherType = MetaKeys::Protocol as isize,
    Mark = MetaKeys::Mark as isize,
    InputInterface = MetaKeys::Iifname as isize,
    OutputInterface = MetaKeys::Oifname as isize,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Compare {
    Equal = CmpOps::Eq as isize,
    NotEqual = CmpOps::Neq as isize,
    Less = CmpOps::Lt as isize,
}

/// The expressions of one rule.
#[derive(Debug, Default)]
pub(crate) struct Rule(Vec<u8>);

impl Rule {
    /// Matches the packets of one family.
    pub fn of(version: IpVersion) -> Self {
        Self::default().meta(Meta::EtherType, Compare::Equal, &version.ether_type())
    }

    /// Rules that exempt IPv6's counterpart of ARP from the rest of their chain.
    pub(crate) fn spare_neighbor_discovery() -> impl Iterator<Item = Self> {
        let version = IpVersion::V6;
        let icmp = move || Self::of(version).header(version.protocol_offset(), &[ICMPV6]);
        NEIGHBOR_DISCOVERY
            .into_iter()
            .map(move |kind| icmp().header(version.header_bytes(), &[kind]).verdict(VerdictCode::Accept))
    }

    /// Exempts IPv6 multicast from the rest of its chain.
    pub(crate) fn spare_ipv6_multicast() -> Self {
        Self::of(IpVersion::V6).header(IpVersion::V6.destination_offset(), &[0xff]).verdict(VerdictCode::Accept)
    }

    pub fn meta(mut self, key: Meta, how: Compare, value: &[u8]) -> Self {
        self.expression().nested_data_meta().push_dreg(REGISTER).push_key(key as u32);
        self.compare(how, value)
    }

    pub(crate) fn input_interface(self, name: &str) -> Self {
        self.meta(Meta::InputInterface, Compare::Equal, &padded(name))
    }

    pub(crate) fn output_interface(self, name: &str) -> Self {
        self.meta(Meta::OutputInterface, Compare::Equal, &padded(name))
    }

    /// Matches the bytes at `offset` from the start of the IP header.
    pub fn header(self, offset: u32, value: &[u8]) -> Self {
        self.compare_header(offset, Compare::Equal, value)
    }

    /// The rule must already match only the address's family.
    pub fn source(self, address: IpAddr) -> Self {
        self.header(IpVersion::of(address).source_offset(), &ip::octets(address))
    }

    /// The rule must already match only the address's family.
    pub fn destination(self, address: IpAddr) -> Self {
        self.header(IpVersion::of(address).destination_offset(), &ip::octets(address))
    }

    pub(crate) fn compare_header(mut self, offset: u32, how: Compare, value: &[u8]) -> Self {
        let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
        self.expression()
            .nested_data_payload()
            .push_dreg(REGISTER)
            .push_base(PayloadBase::NetworkHeader as u32)
            .push_offset(offset)
            .push_len(length);
        self.compare(how, value)
    }

    /// `ct state new`
    pub(crate) fn new_connection(mut self) -> Self {
        self.expression().nested_data_ct().push_dreg(REGISTER).push_key(CtKeys::State as u32);
        self.compare(Compare::Equal, &CT_STATE_NEW.to_ne_bytes())
    }

    /// Matches `share` of every `whole` packets, at random.
    pub(crate) fn by_chance(mut self, share: u32, whole: u32) -> Self {
        // Register, modulus, type and offset. The bindings write this register in the wrong byte order.
        self.push_unlisted(c"numgen", &[REGISTER, whole, NumgenTypes::Random as u32, 0]);
        // The comparison is bytewise, so the number must be big-endian. From, to, operation, length and element size.
        self.push_unlisted(c"byteorder", &[REGISTER, REGISTER, BYTEORDER_TO_NETWORK, 4, 4]);
        self.compare(Compare::Less, &share.to_be_bytes())
    }

    pub(crate) fn set_mark(mut self, mark: u32) -> Self {
        self.load(REGISTER, &mark.to_ne_bytes());
        self.expression().nested_data_meta().push_key(Meta::Mark as u32).push_sreg(REGISTER);
        self
    }

    pub(crate) fn forward_to(mut self, interface_index: u32) -> Self {
        self.load(REGISTER, &interface_index.to_ne_bytes());
        self.push_unlisted(c"fwd", &[REGISTER]);
        self
    }

    /// `dnat to ADDRESS:PORT`
    pub(crate) fn translate_to(mut self, target: SocketAddr) -> Self {
        let family = if target.is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
        self.load(REGISTER, &ip::octets(target.ip()));
        self.load(PORT_REGISTER, &target.port().to_be_bytes());
        self.expression()
            .nested_data_nat()
            .push_type(NAT_DESTINATION)
            .push_family(family as u32)
            .push_reg_addr_min(REGISTER)
            .push_reg_proto_min(PORT_REGISTER);
        self
    }

    pub(crate) fn drop_packet(self) -> Self {
        self.verdict(VerdictCode::Drop)
    }

    fn verdict(mut self, code: VerdictCode) -> Self {
        self.expression()
            .nested_data_immediate()
            .push_dreg(Registers::RegVerdict as u32)
            .nested_data()
            .nested_verdict()
            .push_code(code as u32);
        self
    }

    pub(crate) fn reject_with_reset(mut self) -> Self {
        self.expression().nested_data_reject().push_type(RejectTypes::TcpRst as u32);
        self
    }

    /// For a table of [`Family::Inet`].
    pub(crate) fn reject_port_unreachable(mut self) -> Self {
        self.expression()
            .nested_data_reject()
            .push_type(RejectTypes::IcmpxUnreach as u32)
            .push_icmp_code(PORT_UNREACHABLE);
        self
    }

    fn load(&mut self, register: u32, value: &[u8]) {
        self.expression().nested_data_immediate().push_dreg(register).nested_data().push_value(value);
    }

    fn compare(mut self, how: Compare, with: &[u8]) -> Self {
        self.expression().nested_data_cmp().push_sreg(REGISTER).push_op(how as u32).nested_data().push_value(with);
        self
    }

    /// Begins the next expression. It ends when the result is dropped.
    fn expression(&mut self) -> PushExprAttrs<PushExprListAttrs<&mut Vec<u8>>> {
        PushExprListAttrs::new(&mut self.0).nested_elem()
    }

    /// For an expression that the bindings lack. `numbers` are its attributes, from type 1 on.
    fn push_unlisted(&mut self, name: &CStr, numbers: &[u32]) {
        let mut expression = self.expression().push_name(name);
        let bytes = expression.as_vec_mut();
        let data = push_nested_header(bytes, EXPRESSION_DATA);
        for (kind, number) in (1..).zip(numbers) {
            push_header(bytes, kind, 4);
            bytes.extend(number.to_be_bytes());
        }
        finalize_nested_header(bytes, data);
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
        let mut batch = begin();
        // Created first, so that the deletion cannot fail.
        self.push_table(&mut batch, 0);
        let mut deletion = Request::new().op_deltable_do(&header(self.family));
        deletion.encode().push_name_bytes(self.name.as_bytes());
        batch.push(&deletion, 0);
        if !self.chains.is_empty() {
            self.push_creation(&mut batch, 0);
        }
        commit(batch).map(drop)
    }

    pub fn create(self) -> io::Result<()> {
        let mut batch = begin();
        self.push_creation(&mut batch, 0);
        commit(batch).map(drop)
    }

    pub(crate) fn create_owned(self) -> io::Result<OwnedTable> {
        let mut batch = begin();
        self.push_creation(&mut batch, TableFlags::Owner as u32);
        commit(batch).map(|socket| OwnedTable { _socket: socket })
    }

    pub fn exists(family: Family, name: &str) -> bool {
        let mut request = Request::new().op_gettable_do(&header(family));
        request.encode().push_name_bytes(name.as_bytes());
        let mut batch = Batch::default();
        batch.push(&request, ACK);
        batch.send(SockProtocol::NetlinkNetFilter, 1).is_ok()
    }

    fn push_table(&self, batch: &mut Batch, flags: u32) {
        let mut request = Request::new().set_create().op_newtable_do(&header(self.family));
        request.encode().push_name_bytes(self.name.as_bytes()).push_flags(flags);
        batch.push(&request, 0);
    }

    fn push_creation(&self, batch: &mut Batch, table_flags: u32) {
        self.push_table(batch, table_flags);
        for chain in &self.chains {
            self.push_chain(batch, chain);
            for rule in &chain.rules {
                let mut request = Request::new().set_create().set_append().op_newrule_do(&header(self.family));
                request
                    .encode()
                    .push_table_bytes(self.name.as_bytes())
                    .push_chain_bytes(chain.name.as_bytes())
                    .nested_expressions()
                    .as_vec_mut()
                    .extend_from_slice(&rule.0);
                batch.push(&request, 0);
            }
        }
    }

    fn push_chain(&self, batch: &mut Batch, chain: &Chain<'_>) {
        let (kind, priority) =
            if matches!(chain.hook, Hook::OutputNat) { (c"nat", NAT_PRIORITY) } else { (c"filter", 0) };
        let (number, interface) = match chain.hook {
            Hook::Input => (1, None),
            Hook::Output | Hook::OutputNat => (3, None),
            Hook::Forward => (2, None),
            Hook::Ingress(interface) => (0, Some(interface)),
            Hook::Egress(interface) => (1, Some(interface)),
        };
        let mut request = Request::new().set_create().op_newchain_do(&header(self.family));
        let named = request.encode().push_table_bytes(self.name.as_bytes()).push_name_bytes(chain.name.as_bytes());
        let mut hook = named.nested_hook().push_num(number).push_priority(priority);
        if let Some(interface) = interface {
            hook = hook.push_dev_bytes(interface.as_bytes());
        }
        hook.end_nested().push_type(kind);
        batch.push(&request, 0);
    }
}

fn header(family: Family) -> Nfgenmsg {
    Nfgenmsg { nfgen_family: family as u8, ..Nfgenmsg::default() }
}

fn batch_header() -> Nfgenmsg {
    let mut header = Nfgenmsg::default();
    header.set_res_id(SUBSYSTEM);
    header
}

fn begin() -> Batch {
    let mut batch = Batch::default();
    batch.push(&Request::new().op_batch_begin_do(&batch_header()), 0);
    batch
}

fn commit(mut batch: Batch) -> io::Result<OwnedFd> {
    let last = batch.acknowledge_last();
    batch.push(&Request::new().op_batch_end_do(&batch_header()), 0);
    batch.send(SockProtocol::NetlinkNetFilter, last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn an_expression_that_the_bindings_lack_is_padded_and_nested() {
        let mut rule = Rule::default();
        rule.push_unlisted(c"ab", &[7]);
        let name = [7, 0, 1, 0, b'a', b'b', 0, 0];
        let data = [12, 0, 2, 0x80, 8, 0, 1, 0, 0, 0, 0, 7];
        assert_eq!(rule.0, [&[24, 0, 1, 0x80][..], &name, &data].concat());
    }
}
