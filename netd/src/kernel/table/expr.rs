//! The matches and statements of a rule, and their encoding as kernel expressions.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;

use super::attributes::{Reader, Writer};

const VERDICT_REGISTER: u32 = 0;
/// NFT_REG32_00. A concatenation fills consecutive registers.
const REGISTER: u32 = 8;
const META_MARK: u32 = 3;
const META_IIF: u32 = 4;
const META_OIF: u32 = 5;
const META_L4PROTO: u32 = 16;
const CT_STATE: u32 = 0;
const CT_PROTO_DST: u32 = 12;
const CT_DST_IP: u32 = 20;
const CT_STATE_NEW: u32 = 8;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const NFPROTO_IPV4: u32 = 2;
const SNAT: u32 = 0;
const DNAT: u32 = 1;
const NAT_FULLY_RANDOM: u32 = 1 << 4;
const NUMGEN_RANDOM: u32 = 1;
const DYNSET_UPDATE: u32 = 1;
const REJECT_ICMP: u32 = 0;
const REJECT_TCP_RESET: u32 = 1;
const ICMP_PORT_UNREACHABLE: u8 = 3;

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

/// Something about a packet that fits one register.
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
    /// `ct original ip daddr`
    OriginalDestination,
    /// `ct original proto-dst`
    OriginalPort,
    /// `numgen random mod N`
    Random(u32),
}

/// A match, which ends the rule when it fails, or a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expr {
    /// The address is in the network.
    In(Field, Ipv4Network),
    /// The address is not in the network.
    NotIn(Field, Ipv4Network),
    /// `meta l4proto N`
    ProtocolIs(u8),
    /// `th dport N`
    PortIs(u16),
    /// `iif INDEX`
    InputIs(u32),
    /// `oif INDEX`
    OutputIs(u32),
    /// `ip saddr & MASK @SET`
    SourceNetworkIn(Ipv4Addr, &'static str),
    /// `notrack`
    NoTrack,
    /// `ct state new`
    NewConnection,
    /// None of these bits of the packet mark is set.
    MarkUnset(u32),
    /// `FIELDS @SET`
    Member(Vec<Field>, &'static str),
    /// Sets bits of the packet mark.
    SetMark(u32),
    /// Clears bits of the packet mark.
    ClearMark(u32),
    /// `FIELDS vmap @MAP`
    VerdictMap(Vec<Field>, &'static str),
    /// `dnat to FIELDS map @MAP`, where the map holds an address and a port. A miss ends the rule.
    Dnat(Vec<Field>, &'static str),
    /// `update @MAP { FIELDS timeout SECONDS : ip daddr . th dport }`
    RememberDestination(Vec<Field>, &'static str, u32),
    /// `snat to ADDRESS`
    Snat(Ipv4Addr),
    /// `masquerade fully-random`. Random ports keep concurrent connections from racing for one.
    Masquerade,
    /// `reject with tcp reset`
    RejectTcp,
    /// `reject with icmp port-unreachable`
    RejectIcmp,
    /// Ends the rule with a verdict.
    Verdict(Verdict),
}

impl Expr {
    pub(super) fn encode(&self, list: &mut Writer) {
        match self {
            Self::In(field, network) | Self::NotIn(field, network) => {
                load(list, &[*field], REGISTER);
                bitwise(list, network.mask().octets(), [0; 4]);
                compare(list, matches!(self, Self::In(..)), &network.network().octets());
            }
            Self::ProtocolIs(protocol) => {
                load(list, &[Field::Protocol], REGISTER);
                compare(list, true, &[*protocol]);
            }
            Self::PortIs(port) => {
                load(list, &[Field::Port], REGISTER);
                compare(list, true, &port.to_be_bytes());
            }
            Self::InputIs(index) | Self::OutputIs(index) => {
                let key = if matches!(self, Self::InputIs(_)) { META_IIF } else { META_OIF };
                simple(list, "meta", &[(1, REGISTER), (2, key)]);
                compare(list, true, &index.to_ne_bytes());
            }
            Self::SourceNetworkIn(mask, set) => {
                load(list, &[Field::Source], REGISTER);
                bitwise(list, mask.octets(), [0; 4]);
                lookup(list, &[], set, None);
            }
            Self::NoTrack => simple(list, "notrack", &[]),
            Self::NewConnection => {
                simple(list, "ct", &[(1, REGISTER), (2, CT_STATE)]);
                bitwise(list, CT_STATE_NEW.to_ne_bytes(), [0; 4]);
                compare(list, false, &[0; 4]);
            }
            Self::MarkUnset(bits) => {
                simple(list, "meta", &[(1, REGISTER), (2, META_MARK)]);
                bitwise(list, bits.to_ne_bytes(), [0; 4]);
                compare(list, true, &[0; 4]);
            }
            Self::SetMark(bits) => change_mark(list, *bits, *bits),
            Self::ClearMark(bits) => change_mark(list, *bits, 0),
            Self::Member(key, set) => lookup(list, key, set, None),
            Self::VerdictMap(key, map) => lookup(list, key, map, Some(VERDICT_REGISTER)),
            Self::Dnat(key, map) => {
                lookup(list, key, map, Some(REGISTER));
                // NFTA_NAT_*: type 1, family 2, address register 3, port register 5.
                simple(list, "nat", &[(1, DNAT), (2, NFPROTO_IPV4), (3, REGISTER), (5, REGISTER + 1)]);
            }
            Self::RememberDestination(key, map, seconds) => {
                let data = REGISTER + key.len() as u32;
                load(list, key, REGISTER);
                load(list, &[Field::Destination, Field::Port], data);
                // NFTA_DYNSET_*: set 1, operation 3, key register 4, data register 5, timeout in milliseconds 6.
                expression(list, "dynset", |out| {
                    out.string(1, map);
                    out.numbers(&[(3, DYNSET_UPDATE), (4, REGISTER), (5, data)]);
                    out.bytes(6, &(u64::from(*seconds) * 1000).to_be_bytes());
                });
            }
            Self::Snat(address) => {
                immediate(list, REGISTER, |data| data.bytes(1, &address.octets()));
                simple(list, "nat", &[(1, SNAT), (2, NFPROTO_IPV4), (3, REGISTER)]);
            }
            Self::Masquerade => simple(list, "masq", &[(1, NAT_FULLY_RANDOM)]),
            Self::RejectTcp => simple(list, "reject", &[(1, REJECT_TCP_RESET)]),
            Self::RejectIcmp => expression(list, "reject", |out| {
                out.numbers(&[(1, REJECT_ICMP)]);
                out.bytes(2, &[ICMP_PORT_UNREACHABLE]);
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

/// Attribute 1 is the destination register in all of these expressions.
fn load(list: &mut Writer, fields: &[Field], first_register: u32) {
    for (field, register) in fields.iter().zip(first_register..) {
        let payload = |base: u32, offset: u32, length: u32| [(1, register), (2, base), (3, offset), (4, length)];
        match field {
            Field::Source => simple(list, "payload", &payload(NETWORK_HEADER, 12, 4)),
            Field::Destination => simple(list, "payload", &payload(NETWORK_HEADER, 16, 4)),
            Field::Port => simple(list, "payload", &payload(TRANSPORT_HEADER, 2, 2)),
            Field::Protocol => simple(list, "meta", &[(1, register), (2, META_L4PROTO)]),
            Field::Random(modulus) => simple(list, "numgen", &[(1, register), (2, *modulus), (3, NUMGEN_RANDOM)]),
            Field::OriginalDestination | Field::OriginalPort => expression(list, "ct", |out| {
                let key = if *field == Field::OriginalPort { CT_PROTO_DST } else { CT_DST_IP };
                out.numbers(&[(1, register), (2, key)]);
                // NFTA_CT_DIRECTION: IP_CT_DIR_ORIGINAL.
                out.bytes(3, &[0]);
            }),
        }
    }
}

fn bitwise(list: &mut Writer, mask: [u8; 4], xor: [u8; 4]) {
    expression(list, "bitwise", |out| {
        out.numbers(&[(1, REGISTER), (2, REGISTER), (3, 4)]);
        out.value(4, &mask);
        out.value(5, &xor);
    });
}

fn compare(list: &mut Writer, equal: bool, value: &[u8]) {
    expression(list, "cmp", |out| {
        out.numbers(&[(1, REGISTER), (2, u32::from(!equal))]);
        out.value(3, value);
    });
}

fn change_mark(list: &mut Writer, bits: u32, value: u32) {
    simple(list, "meta", &[(1, REGISTER), (2, META_MARK)]);
    bitwise(list, (!bits).to_ne_bytes(), value.to_ne_bytes());
    simple(list, "meta", &[(2, META_MARK), (3, REGISTER)]);
}

fn lookup(list: &mut Writer, key: &[Field], set: &str, result: Option<u32>) {
    load(list, key, REGISTER);
    expression(list, "lookup", |out| {
        out.string(1, set);
        out.numbers(&[(2, REGISTER)]);
        if let Some(register) = result {
            out.numbers(&[(3, register)]);
        }
    });
}

fn immediate(list: &mut Writer, register: u32, data: impl FnOnce(&mut Writer)) {
    expression(list, "immediate", |out| {
        out.numbers(&[(1, register)]);
        out.nested(2, data);
    });
}
