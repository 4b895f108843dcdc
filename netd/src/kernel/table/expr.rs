//! The matches and statements of a rule, and their encoding as kernel expressions.

use std::net::Ipv4Addr;

use super::Name;
use crate::kernel::attributes::{Reader, Writer};
use crate::kernel::family::{Address, Network};

const VERDICT_REGISTER: u32 = 0;
/// NFT_REG32_00. A concatenation fills consecutive registers.
const REGISTER: u32 = 8;
const META_MARK: u32 = 3;
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;
const META_NFPROTO: u32 = 15;
const META_L4PROTO: u32 = 16;
const CT_STATE: u32 = 0;
const CT_DIRECTION: u32 = 1;
const CT_STATUS: u32 = 2;
const CT_PROTO_SRC: u32 = 11;
const CT_PROTO_DST: u32 = 12;
const CT_SRC_IP: u32 = 19;
const CT_DST_IP: u32 = 20;
const CT_SRC_IP6: u32 = 21;
const CT_DST_IP6: u32 = 22;
const STATUS_DNAT: u32 = 1 << 5;
const CT_ORIGINAL: u8 = 0;
const CT_REPLY: u8 = 1;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const SNAT: u32 = 0;
const DNAT: u32 = 1;
const NAT_FULLY_RANDOM: u32 = 1 << 4;
const NUMGEN_RANDOM: u32 = 1;
const DYNSET_UPDATE: u32 = 1;
const REJECT_ICMP: u32 = 0;
const REJECT_TCP_RESET: u32 = 1;
const ICMP_PORT_UNREACHABLE: u8 = 3;
const ICMPV6_PORT_UNREACHABLE: u8 = 4;
const FIB_RESULT_OIF: u32 = 1;
/// `NFTA_FIB_F_*`: SADDR, IIF and PRESENT.
const FIB_REVERSE_PATH: u32 = 1 | 1 << 3 | 1 << 5;
const LOOKUP_INVERTED: u32 = 1;
const TCP_OPTIONS: u32 = 1;
const TCP_OPTION_MSS: u8 = 2;
const CHECKSUM_INET: u32 = 1;
const UDP_CHECKSUM_OFFSET: u32 = 6;
const ARP_SENDER_OFFSET: u32 = 14;
const INTERFACE_NAME_BYTES: usize = 16;

/// The bits of [`Expr::State`].
pub mod ct_state {
    pub(crate) const INVALID: u32 = 1;
    pub(crate) const ESTABLISHED: u32 = 2;
    pub(crate) const RELATED: u32 = 4;
    pub(crate) const NEW: u32 = 8;
    pub(crate) const UNTRACKED: u32 = 64;
}

/// The bits of [`Expr::TcpFlags`].
pub mod tcp_flag {
    pub(crate) const SYN: u8 = 0x02;
    pub(crate) const RST: u8 = 0x04;
    pub(crate) const ACK: u8 = 0x10;
}

/// `enum nft_cmp_ops`
#[derive(Clone, Copy)]
enum Comparison {
    Equal = 0,
    NotEqual = 1,
    AtMost = 3,
    AtLeast = 5,
}

/// What happens to a packet next.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// `drop`
    Drop,
    /// `accept`
    Accept,
    /// `return`
    Return,
    /// `jump CHAIN`
    Jump(String),
    /// `goto CHAIN`
    Goto(String),
}

impl Verdict {
    /// NFTA_DATA_VERDICT 2, containing code 1 and chain 2.
    pub(super) fn encode(&self, data: &mut Writer) {
        let (code, chain): (i32, _) = match self {
            Self::Drop => (0, None),
            Self::Accept => (1, None),
            Self::Jump(chain) => (-3, Some(chain)),
            Self::Goto(chain) => (-4, Some(chain)),
            Self::Return => (-5, None),
        };
        data.nested(2, |out| {
            out.numbers(&[(1, code as u32)]);
            if let Some(chain) = chain {
                out.string(2, chain);
            }
        });
    }

    pub(super) fn decode(data: Reader<'_>) -> Option<Self> {
        let verdict = data.nested(2)?;
        match verdict.number(1)? as i32 {
            0 => Some(Self::Drop),
            1 => Some(Self::Accept),
            -3 => Some(Self::Jump(verdict.string(2)?.into())),
            -4 => Some(Self::Goto(verdict.string(2)?.into())),
            -5 => Some(Self::Return),
            _ => None,
        }
    }
}

/// Something about a packet. Addresses are of the table's family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// `ip saddr`
    Source,
    /// `ip daddr`
    Destination,
    /// `meta l4proto`
    Protocol,
    /// `th dport`
    Port,
    /// `ct original ip saddr`
    OriginalSource,
    /// `ct original ip daddr`
    OriginalDestination,
    /// `ct original proto-dst`. nft parses it only after an [`Expr::ProtocolIs`], as it does [`Field::ReplyPort`].
    OriginalPort,
    /// `ct reply ip saddr`: the destination after DNAT.
    ReplySource,
    /// `ct reply proto-src`
    ReplyPort,
    /// `numgen random mod N`
    Random(u32),
    /// `jhash ip saddr mod 4294967295 seed N`
    SourceHash(u32),
}

impl Field {
    /// The number of 32-bit registers that it fills.
    fn registers<A: Address>(self) -> u32 {
        match self {
            Self::Source | Self::Destination | Self::OriginalSource | Self::OriginalDestination | Self::ReplySource => {
                A::BYTES as u32 / 4
            }
            Self::Protocol
            | Self::Port
            | Self::OriginalPort
            | Self::ReplyPort
            | Self::Random(_)
            | Self::SourceHash(_) => 1,
        }
    }
}

/// A match, which ends the rule when it fails, or a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expr<A: Address = Ipv4Addr> {
    /// `meta nfproto ipv4`. It is left out of a table for IPv6, which sees no other family.
    Ipv4,
    /// The address is in the network.
    In(Field, A::Network),
    /// The address is not in the network.
    NotIn(Field, A::Network),
    /// `arp saddr ip ADDRESS`, in the `arp` family.
    ArpSenderIs(Ipv4Addr),
    /// `meta l4proto N`
    ProtocolIs(u8),
    /// `th dport N`
    PortIs(u16),
    /// `ct reply proto-src N`, after an [`Expr::ProtocolIs`].
    ReplyPortIs(u16),
    /// `th dport FIRST-LAST`
    PortBetween(u16, u16),
    /// `tcp flags & MASK == VALUE`, after an [`Expr::ProtocolIs`].
    TcpFlags {
        /// The flags that are compared.
        mask: u8,
        /// Those of them that must be set.
        value: u8,
    },
    /// `@th,OFFSET,LENGTH BYTES`, with the offset in bytes from the start of the transport header.
    BytesAre(u32, Vec<u8>),
    /// `udp sport set N` for offset 0, and `udp dport set N` for offset 2. Connection tracking is not involved.
    SetUdpPort(u32, u16),
    /// `iifname NAME`
    InputIs(String),
    /// `iifname "PREFIX*"`
    InputStartsWith(&'static str),
    /// `fib saddr . iif oif missing`: the route to the source does not use the input interface.
    NoReversePath,
    /// `ct status dnat`
    Translated,
    /// `oifname NAME`
    OutputIs(String),
    /// `notrack`
    NoTrack,
    /// The connection is in one of these states.
    State(u32),
    /// `ct direction original`
    OriginalDirection,
    /// `ct direction reply`
    ReplyDirection,
    /// One of these bits of the packet mark is set.
    MarkSet(u32),
    /// None of these bits of the packet mark is set.
    MarkUnset(u32),
    /// `FIELDS @SET`
    Member(Vec<Field>, Name),
    /// `FIELDS != @SET`
    NotMember(Vec<Field>, Name),
    /// `tcp option maxseg size set BYTES`. The kernel never raises the value.
    ClampMss(u16),
    /// Sets bits of the packet mark.
    SetMark(u32),
    /// Clears bits of the packet mark.
    ClearMark(u32),
    /// `FIELDS vmap @MAP`
    VerdictMap(Vec<Field>, &'static str),
    /// `dnat to FIELDS map @MAP`, where the map holds an address and a port. A miss ends the rule.
    Dnat(Vec<Field>, &'static str),
    /// `update @MAP { FIELDS timeout SECONDS : ct reply ip saddr . ct reply proto-src }`. With fields of the packet
    /// as the value, nft 1.0 would omit the protocol match that it needs to parse the key.
    RememberDestination(Vec<Field>, &'static str, u32),
    /// `dnat to FIELDS map @MAP : PORT`, where the map holds only an address.
    DnatToPort(Vec<Field>, &'static str, u16),
    /// As [`Expr::RememberDestination`], without the port.
    RememberAddress(Vec<Field>, &'static str, u32),
    /// `update @SET { FIELDS timeout SECONDS counter }`. A full set ends the rule, so no `drop` may follow in it.
    Count(Vec<Field>, &'static str, u32),
    /// `snat to ADDRESS`
    Snat(A),
    /// `snat to ADDRESS fully-random`
    SnatRandom(A),
    /// `dup to ADDRESS`, in the `ip` family.
    Duplicate(A),
    /// `masquerade`
    Masquerade,
    /// `masquerade fully-random`. Random ports keep concurrent connections from racing for one.
    MasqueradeRandom,
    /// `reject with tcp reset`
    RejectTcp,
    /// `reject with icmp port-unreachable`
    RejectIcmp,
    /// Ends the rule with a verdict.
    Verdict(Verdict),
}

impl<A: Address> Expr<A> {
    pub(super) fn encode(&self, list: &mut Writer) {
        match self {
            Self::Ipv4 if A::IS_IPV6 => {}
            Self::Ipv4 => {
                meta(list, META_NFPROTO);
                compare(list, Comparison::Equal, &[A::FAMILY]);
            }
            Self::In(field, network) => in_network::<A>(list, *field, Comparison::Equal, *network),
            Self::NotIn(field, network) => in_network::<A>(list, *field, Comparison::NotEqual, *network),
            Self::ArpSenderIs(address) => {
                simple(list, "payload", &[(1, REGISTER), (2, NETWORK_HEADER), (3, ARP_SENDER_OFFSET), (4, 4)]);
                compare(list, Comparison::Equal, &address.octets());
            }
            Self::ProtocolIs(protocol) => {
                meta(list, META_L4PROTO);
                compare(list, Comparison::Equal, &[*protocol]);
            }
            Self::PortIs(port) => {
                load::<A>(list, &[Field::Port], REGISTER);
                compare(list, Comparison::Equal, &port.to_be_bytes());
            }
            Self::ReplyPortIs(port) => {
                load::<A>(list, &[Field::ReplyPort], REGISTER);
                compare(list, Comparison::Equal, &port.to_be_bytes());
            }
            Self::PortBetween(first, last) => {
                load::<A>(list, &[Field::Port], REGISTER);
                compare(list, Comparison::AtLeast, &first.to_be_bytes());
                compare(list, Comparison::AtMost, &last.to_be_bytes());
            }
            Self::TcpFlags { mask, value } => {
                simple(list, "payload", &[(1, REGISTER), (2, TRANSPORT_HEADER), (3, 13), (4, 1)]);
                bitwise(list, &[*mask], &[0]);
                compare(list, Comparison::Equal, &[*value]);
            }
            Self::BytesAre(offset, bytes) => {
                simple(list, "payload", &[(1, REGISTER), (2, TRANSPORT_HEADER), (3, *offset), (4, bytes.len() as u32)]);
                compare(list, Comparison::Equal, bytes);
            }
            Self::SetUdpPort(offset, port) => {
                immediate(list, REGISTER, |data| data.bytes(1, &port.to_be_bytes()));
                // NFTA_PAYLOAD_*: base 2, offset 3, length 4, source register 5, checksum type 6 and offset 7.
                expression(list, "payload", |out| {
                    out.numbers(&[(2, TRANSPORT_HEADER), (3, *offset), (4, 2), (5, REGISTER)]);
                    out.numbers(&[(6, CHECKSUM_INET), (7, UDP_CHECKSUM_OFFSET)]);
                });
            }
            Self::InputIs(name) => interface_is(list, META_IIFNAME, name),
            Self::InputStartsWith(prefix) => {
                meta(list, META_IIFNAME);
                compare(list, Comparison::Equal, prefix.as_bytes());
            }
            Self::NoReversePath => {
                // NFTA_FIB_*: register 1, result 2, flags 3.
                simple(list, "fib", &[(1, REGISTER), (2, FIB_RESULT_OIF), (3, FIB_REVERSE_PATH)]);
                compare(list, Comparison::Equal, &[0; 4]);
            }
            Self::Translated => {
                simple(list, "ct", &[(1, REGISTER), (2, CT_STATUS)]);
                compare_bits_to_zero(list, STATUS_DNAT, Comparison::NotEqual);
            }
            Self::OutputIs(name) => interface_is(list, META_OIFNAME, name),
            Self::NoTrack => simple(list, "notrack", &[]),
            Self::State(bits) => {
                simple(list, "ct", &[(1, REGISTER), (2, CT_STATE)]);
                compare_bits_to_zero(list, *bits, Comparison::NotEqual);
            }
            Self::OriginalDirection => direction_is(list, CT_ORIGINAL),
            Self::ReplyDirection => direction_is(list, CT_REPLY),
            Self::MarkSet(bits) => {
                meta(list, META_MARK);
                compare_bits_to_zero(list, *bits, Comparison::NotEqual);
            }
            Self::MarkUnset(bits) => {
                meta(list, META_MARK);
                compare_bits_to_zero(list, *bits, Comparison::Equal);
            }
            Self::SetMark(bits) => change_mark(list, *bits, *bits),
            Self::ClearMark(bits) => change_mark(list, *bits, 0),
            Self::Member(key, set) => lookup::<A>(list, key, set, &[]),
            Self::NotMember(key, set) => lookup::<A>(list, key, set, &[(5, LOOKUP_INVERTED)]),
            Self::ClampMss(bytes) => {
                immediate(list, REGISTER, |data| data.bytes(1, &bytes.to_be_bytes()));
                // NFTA_EXTHDR_*: option 2, offset 3, length 4, operation 6, source register 7.
                expression(list, "exthdr", |out| {
                    out.bytes(2, &[TCP_OPTION_MSS]);
                    out.numbers(&[(3, 2), (4, 2), (6, TCP_OPTIONS), (7, REGISTER)]);
                });
            }
            Self::VerdictMap(key, map) => lookup::<A>(list, key, map, &[(3, VERDICT_REGISTER)]),
            Self::Dnat(key, map) => {
                lookup::<A>(list, key, map, &[(3, REGISTER)]);
                dnat::<A>(list);
            }
            Self::DnatToPort(key, map, port) => {
                lookup::<A>(list, key, map, &[(3, REGISTER)]);
                immediate(list, dnat_port_register::<A>(), |data| data.bytes(1, &port.to_be_bytes()));
                dnat::<A>(list);
            }
            Self::RememberDestination(key, map, seconds) => {
                remember::<A>(list, key, &[Field::ReplySource, Field::ReplyPort], map, *seconds);
            }
            Self::RememberAddress(key, map, seconds) => remember::<A>(list, key, &[Field::ReplySource], map, *seconds),
            Self::Count(key, set, seconds) => {
                load::<A>(list, key, REGISTER);
                // As in `remember`, and the expression 7 that each element gets.
                expression(list, "dynset", |out| {
                    out.string(1, set);
                    out.numbers(&[(3, DYNSET_UPDATE), (4, REGISTER)]);
                    out.bytes(6, &(u64::from(*seconds) * 1000).to_be_bytes());
                    out.nested(7, |counter| counter.string(1, "counter"));
                });
            }
            Self::Snat(address) => {
                immediate(list, REGISTER, |data| data.bytes(1, &address.bytes()));
                simple(list, "nat", &[(1, SNAT), (2, A::FAMILY.into()), (3, REGISTER)]);
            }
            Self::SnatRandom(address) => {
                immediate(list, REGISTER, |data| data.bytes(1, &address.bytes()));
                simple(list, "nat", &[(1, SNAT), (2, A::FAMILY.into()), (3, REGISTER), (7, NAT_FULLY_RANDOM)]);
            }
            Self::Duplicate(next_hop) => {
                immediate(list, REGISTER, |data| data.bytes(1, &next_hop.bytes()));
                simple(list, "dup", &[(1, REGISTER)]);
            }
            Self::Masquerade => simple(list, "masq", &[]),
            Self::MasqueradeRandom => simple(list, "masq", &[(1, NAT_FULLY_RANDOM)]),
            Self::RejectTcp => simple(list, "reject", &[(1, REJECT_TCP_RESET)]),
            Self::RejectIcmp => expression(list, "reject", |out| {
                out.numbers(&[(1, REJECT_ICMP)]);
                out.bytes(2, &[if A::IS_IPV6 { ICMPV6_PORT_UNREACHABLE } else { ICMP_PORT_UNREACHABLE }]);
            }),
            Self::Verdict(verdict) => immediate(list, VERDICT_REGISTER, |data| verdict.encode(data)),
        }
    }
}

/// NFTA_LIST_ELEM 1, containing name 1 and data 2.
fn expression(list: &mut Writer, name: &str, data: impl FnOnce(&mut Writer)) {
    list.nested(1, |out| {
        out.string(1, name);
        out.nested(2, data);
    });
}

/// An expression whose attributes are all numbers.
fn simple(list: &mut Writer, name: &str, attributes: &[(u16, u32)]) {
    expression(list, name, |out| out.numbers(attributes));
}

/// Attribute 1 is the destination register in all of these expressions. Returns the next free register.
fn load<A: Address>(list: &mut Writer, fields: &[Field], first_register: u32) -> u32 {
    let (source_offset, ct_source, ct_destination) =
        if A::IS_IPV6 { (8, CT_SRC_IP6, CT_DST_IP6) } else { (12, CT_SRC_IP, CT_DST_IP) };
    let width = A::BYTES as u32;
    let mut register = first_register;
    for field in fields {
        let payload = |base: u32, offset: u32, length: u32| [(1, register), (2, base), (3, offset), (4, length)];
        match field {
            Field::Source => simple(list, "payload", &payload(NETWORK_HEADER, source_offset, width)),
            Field::Destination => simple(list, "payload", &payload(NETWORK_HEADER, source_offset + width, width)),
            Field::Port => simple(list, "payload", &payload(TRANSPORT_HEADER, 2, 2)),
            Field::Protocol => simple(list, "meta", &[(1, register), (2, META_L4PROTO)]),
            Field::Random(modulus) => simple(list, "numgen", &[(1, register), (2, *modulus), (3, NUMGEN_RANDOM)]),
            Field::SourceHash(seed) => {
                load::<A>(list, &[Field::Source], register);
                // NFTA_HASH_*: source register 1, destination register 2, length 3, modulus 4, seed 5.
                simple(list, "hash", &[(1, register), (2, register), (3, width), (4, u32::MAX), (5, *seed)]);
            }
            Field::OriginalSource => connection(list, register, CT_ORIGINAL, ct_source),
            Field::OriginalDestination => connection(list, register, CT_ORIGINAL, ct_destination),
            Field::OriginalPort => connection(list, register, CT_ORIGINAL, CT_PROTO_DST),
            Field::ReplySource => connection(list, register, CT_REPLY, ct_source),
            Field::ReplyPort => connection(list, register, CT_REPLY, CT_PROTO_SRC),
        }
        register += field.registers::<A>();
    }
    register
}

fn dnat_port_register<A: Address>() -> u32 {
    REGISTER + Field::Destination.registers::<A>()
}

/// NFTA_NAT_*: type 1, family 2, address register 3, port register 5.
fn dnat<A: Address>(list: &mut Writer) {
    simple(list, "nat", &[(1, DNAT), (2, A::FAMILY.into()), (3, REGISTER), (5, dnat_port_register::<A>())]);
}

fn remember<A: Address>(list: &mut Writer, key: &[Field], value: &[Field], map: &str, seconds: u32) {
    let data = load::<A>(list, key, REGISTER);
    load::<A>(list, value, data);
    // NFTA_DYNSET_*: set 1, operation 3, key register 4, data register 5, timeout in milliseconds 6.
    expression(list, "dynset", |out| {
        out.string(1, map);
        out.numbers(&[(3, DYNSET_UPDATE), (4, REGISTER), (5, data)]);
        out.bytes(6, &(u64::from(seconds) * 1000).to_be_bytes());
    });
}

fn meta(list: &mut Writer, key: u32) {
    simple(list, "meta", &[(1, REGISTER), (2, key)]);
}

fn connection(list: &mut Writer, register: u32, direction: u8, key: u32) {
    expression(list, "ct", |out| {
        out.numbers(&[(1, register), (2, key)]);
        out.bytes(3, &[direction]);
    });
}

fn direction_is(list: &mut Writer, direction: u8) {
    simple(list, "ct", &[(1, REGISTER), (2, CT_DIRECTION)]);
    compare(list, Comparison::Equal, &[direction]);
}

fn bitwise(list: &mut Writer, mask: &[u8], xor: &[u8]) {
    expression(list, "bitwise", |out| {
        out.numbers(&[(1, REGISTER), (2, REGISTER), (3, mask.len() as u32)]);
        out.value(4, mask);
        out.value(5, xor);
    });
}

fn compare(list: &mut Writer, comparison: Comparison, value: &[u8]) {
    expression(list, "cmp", |out| {
        out.numbers(&[(1, REGISTER), (2, comparison as u32)]);
        out.value(3, value);
    });
}

fn compare_bits_to_zero(list: &mut Writer, bits: u32, comparison: Comparison) {
    bitwise(list, &bits.to_ne_bytes(), &[0; 4]);
    compare(list, comparison, &[0; 4]);
}

fn in_network<A: Address>(list: &mut Writer, field: Field, comparison: Comparison, network: A::Network) {
    load::<A>(list, &[field], REGISTER);
    if network.prefix() < A::BITS {
        bitwise(list, &network.mask().bytes(), &A::UNSPECIFIED.bytes());
    }
    compare(list, comparison, &network.network().bytes());
}

fn interface_is(list: &mut Writer, key: u32, name: &str) {
    let mut padded = name.as_bytes().to_vec();
    padded.resize(INTERFACE_NAME_BYTES, 0);
    meta(list, key);
    compare(list, Comparison::Equal, &padded);
}

fn change_mark(list: &mut Writer, bits: u32, value: u32) {
    meta(list, META_MARK);
    bitwise(list, &(!bits).to_ne_bytes(), &value.to_ne_bytes());
    simple(list, "meta", &[(2, META_MARK), (3, REGISTER)]);
}

/// `NFTA_LOOKUP_*`: set 1 and key register 2. `options` may have the result register 3 and the flags 5.
fn lookup<A: Address>(list: &mut Writer, key: &[Field], set: &str, options: &[(u16, u32)]) {
    load::<A>(list, key, REGISTER);
    expression(list, "lookup", |out| {
        out.string(1, set);
        out.numbers(&[(2, REGISTER)]);
        out.numbers(options);
    });
}

fn immediate(list: &mut Writer, register: u32, data: impl FnOnce(&mut Writer)) {
    expression(list, "immediate", |out| {
        out.numbers(&[(1, register)]);
        out.nested(2, data);
    });
}
