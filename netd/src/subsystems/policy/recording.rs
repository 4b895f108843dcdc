//! The sets and rules that count flows. Packets of established connections never reach them.
//!
//! ```text
//! chain forward   { …policy…; ip saddr @local goto record-allowed; ip daddr @local goto record-allowed }
//! chain input     { ct state new ip saddr @local goto record-allowed }        DNS, and the node's own ports
//! chain in-<hash> { …; jump record-denied; drop }
//! chain record-denied {                                                       record-allowed is the same
//!   update @denied-ports { source . destination . protocol . port } return    TCP, UDP and SCTP
//!   update @denied-pairs { source . destination . protocol } return           others, or if that set is full
//!   update @denied-lost  { protocol }                                         if that one is full too
//! }
//! ```
//! An update of a full set ends its rule, so `drop` must stay a rule of its own.

use std::fmt;

use trellis_model::policy::Protocol;

use super::{Connection, Direction, FORWARD, LOCAL, Rule, Ruleset, protocol_name, table};
use crate::kernel::family::Address;
use crate::kernel::table::{Contents, Expr, Field, Set, Type, Verdict, ct_state};

pub(super) const INPUT: &str = "input";
/// An element expires this long after its last packet, which is well before an address can be reused.
pub(crate) const TIMEOUT_SECONDS: u32 = 15;

/// What this node's policies did with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It passed.
    Allowed,
    /// It was dropped.
    Denied,
}

impl Outcome {
    pub(crate) const BOTH: [Self; 2] = [Self::Denied, Self::Allowed];

    fn chain(self) -> &'static str {
        match self {
            Self::Allowed => "record-allowed",
            Self::Denied => "record-denied",
        }
    }
}

/// How much of a flow a set's key has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Detail {
    Port,
    Pair,
    Lost,
}

impl Detail {
    pub(crate) const ALL: [Self; 3] = [Self::Port, Self::Pair, Self::Lost];

    pub(crate) fn set(self, outcome: Outcome) -> &'static str {
        match (outcome, self) {
            (Outcome::Allowed, Self::Port) => "allowed-ports",
            (Outcome::Allowed, Self::Pair) => "allowed-pairs",
            (Outcome::Allowed, Self::Lost) => "allowed-lost",
            (Outcome::Denied, Self::Port) => "denied-ports",
            (Outcome::Denied, Self::Pair) => "denied-pairs",
            (Outcome::Denied, Self::Lost) => "denied-lost",
        }
    }

    fn definition(self, outcome: Outcome) -> Set {
        let (key, size): (&'static [Type], u32) = match self {
            Self::Port => (&[Type::Address, Type::Address, Type::Protocol, Type::Port], 4096),
            Self::Pair => (&[Type::Address, Type::Address, Type::Protocol], 1024),
            // Expired elements count until the kernel collects them.
            Self::Lost => (&[Type::Protocol], 1024),
        };
        Set::new(self.set(outcome), key, Contents::Counters(size))
    }

    fn count<A: Address>(self, outcome: Outcome) -> Expr<A> {
        let key = match self {
            Self::Port => vec![Field::Source, Field::Destination, Field::Protocol, Field::Port],
            Self::Pair => vec![Field::Source, Field::Destination, Field::Protocol],
            Self::Lost => vec![Field::Protocol],
        };
        Expr::Count(key, self.set(outcome), TIMEOUT_SECONDS)
    }
}

/// Decodes the key of any of the sets. `None` if it has no addresses.
pub(crate) fn connection<A: Address>(key: &[u8]) -> Option<Connection<A>> {
    let (source, key) = key.split_at_checked(A::BYTES)?;
    let (destination, key) = key.split_at_checked(A::BYTES)?;
    let [protocol, rest @ ..] = key.as_chunks::<4>().0 else { return None };
    Some(Connection {
        source: A::from_bytes(source)?,
        destination: A::from_bytes(destination)?,
        protocol: protocol[0],
        port: rest.first().map_or(0, |port| u16::from_be_bytes([port[0], port[1]])),
    })
}

pub(super) fn sets() -> impl Iterator<Item = Set> {
    Outcome::BOTH.into_iter().flat_map(|outcome| Detail::ALL.map(|detail| detail.definition(outcome)))
}

pub(super) fn is_set(name: &str) -> bool {
    Outcome::BOTH.into_iter().any(|outcome| Detail::ALL.into_iter().any(|detail| detail.set(outcome) == name))
}

/// A rule that counts flows, or leads to those that do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Record {
    /// At the end of a base chain, for a new connection of a local Pod.
    Allowed(Direction),
    /// Before a `drop`.
    Denied,
    /// Counts by addresses, protocol and port.
    Port(Outcome, Protocol),
    /// Counts by addresses and protocol.
    Pair(Outcome),
    /// Counts what the other sets have no room for.
    Lost(Outcome),
}

impl Record {
    pub(super) fn expressions<A: Address>(self) -> Vec<Expr<A>> {
        let done = Expr::Verdict(Verdict::Return);
        match self {
            Self::Allowed(direction) => vec![
                Expr::State(ct_state::NEW),
                Expr::Ipv4,
                Expr::Member(vec![table::own(direction)], LOCAL.into()),
                Expr::Verdict(Verdict::Goto(Outcome::Allowed.chain().into())),
            ],
            Self::Denied => vec![Expr::Verdict(Verdict::Jump(Outcome::Denied.chain().into()))],
            Self::Port(outcome, protocol) => {
                vec![Expr::Ipv4, Expr::ProtocolIs(protocol.number()), Detail::Port.count(outcome), done]
            }
            Self::Pair(outcome) => vec![Expr::Ipv4, Detail::Pair.count(outcome), done],
            Self::Lost(outcome) => vec![Detail::Lost.count(outcome)],
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pair = "ip saddr . ip daddr . meta l4proto";
        let update = |set: &str, key: &str| format!("update @{set} {{ {key} timeout {TIMEOUT_SECONDS}s counter }}");
        match *self {
            Self::Allowed(direction) => {
                write!(f, "ct state new ip {} @{LOCAL} goto {}", direction.own(), Outcome::Allowed.chain())
            }
            Self::Denied => write!(f, "jump {}", Outcome::Denied.chain()),
            Self::Port(outcome, protocol) => {
                let key = format!("{pair} . {} dport", protocol_name(protocol));
                write!(f, "{} return", update(Detail::Port.set(outcome), &key))
            }
            Self::Pair(outcome) => write!(f, "{} return", update(Detail::Pair.set(outcome), pair)),
            Self::Lost(outcome) => f.write_str(&update(Detail::Lost.set(outcome), "meta l4proto")),
        }
    }
}

pub(super) fn count_denied<A: Address>(chain: &mut Vec<Rule<A>>) {
    if let Some(deny) = chain.iter().position(|rule| *rule == Rule::Deny) {
        chain.insert(deny, Rule::Record(Record::Denied));
    }
}

impl<A: Address> Ruleset<A> {
    pub(crate) fn with_recording(mut self) -> Self {
        self.is_recording = true;
        self.chains.values_mut().for_each(count_denied);
        let allowed = |direction| Rule::Record(Record::Allowed(direction));
        self.chains.entry(FORWARD.into()).or_default().extend(Direction::BOTH.map(allowed));
        self.chains.insert(INPUT.into(), vec![allowed(Direction::Egress)]);
        for outcome in Outcome::BOTH {
            let by_port = Protocol::ALL.map(|protocol| Record::Port(outcome, protocol));
            let rules = by_port.into_iter().chain([Record::Pair(outcome), Record::Lost(outcome)]);
            self.chains.insert(outcome.chain().into(), rules.map(Rule::Record).collect());
        }
        self
    }
}
