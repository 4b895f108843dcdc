//! Sets, maps and their elements.

use std::borrow::Cow;
use std::time::Duration;

use super::Verdict;
use crate::kernel::family::Address;

/// Most names are constants; the policy table computes its own.
pub type Name = Cow<'static, str>;

/// The type of one part of a key or value, by nft's type number. Each part is padded to four bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    /// The result of `numgen`, in host byte order.
    Number = 4,
    /// `ipv4_addr`, or `ipv6_addr` in a table for IPv6.
    Address = 7,
    /// `inet_proto`
    Protocol = 12,
    /// `inet_service`
    Port = 13,
}

impl Type {
    const IPV6_ADDRESS: u32 = 8;

    /// nft's type number and the padded length, in a table for the family `A`.
    pub(super) fn layout<A: Address>(self) -> (u32, u32) {
        if self == Self::Address && A::IS_IPV6 { (Self::IPV6_ADDRESS, 16) } else { (self as u32, 4) }
    }
}

/// What a set associates with its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// Nothing: a plain set.
    Keys,
    /// Nothing, and the keys are the bounds of intervals.
    Intervals,
    /// A verdict.
    Verdicts,
    /// A value.
    Data(&'static [Type]),
    /// A value that rules add and that expires; at most this many.
    Dynamic(&'static [Type], u32),
    /// A packet counter that rules add and that expires; at most this many.
    Counters(u32),
}

impl Contents {
    pub(super) fn flags(self) -> SetFlags {
        SetFlags(match self {
            Self::Keys => 0,
            Self::Counters(_) => SetFlags::DYNAMIC,
            Self::Intervals => SetFlags::INTERVAL,
            Self::Verdicts | Self::Data(_) => SetFlags::MAP,
            Self::Dynamic(..) => SetFlags::MAP | SetFlags::DYNAMIC,
        })
    }
}

/// `enum nft_set_flags`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetFlags(pub(super) u32);

impl SetFlags {
    pub(super) const ANONYMOUS: u32 = 0x01;
    const INTERVAL: u32 = 0x04;
    const MAP: u32 = 0x08;
    /// NFT_SET_TIMEOUT and NFT_SET_EVAL.
    pub(super) const DYNAMIC: u32 = 0x10 | 0x20;

    pub(crate) fn has_intervals(self) -> bool {
        self.0 & Self::INTERVAL != 0
    }

    pub(crate) fn is_map(self) -> bool {
        self.0 & Self::MAP != 0
    }
}

/// The definition of a set or map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    pub(super) name: Name,
    pub(super) key: &'static [Type],
    pub(super) contents: Contents,
}

impl Set {
    pub(crate) const fn new(name: &'static str, key: &'static [Type], contents: Contents) -> Self {
        Self { name: Cow::Borrowed(name), key, contents }
    }

    /// A set or map whose key is one address.
    pub(crate) fn of_addresses(name: impl Into<Name>, contents: Contents) -> Self {
        Self { name: name.into(), key: &[Type::Address], contents }
    }

    /// The entry of this set in [`Snapshot::sets`](super::Snapshot::sets).
    pub(crate) fn summary(&self) -> (String, SetFlags) {
        (self.name.to_string(), self.contents.flags())
    }
}

/// The value of an element.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// The key is the first one after an interval. Sorts before the start of an adjacent interval.
    IntervalEnd,
    /// In a plain set, or the start of an interval.
    None,
    /// In a verdict map.
    Verdict(Verdict),
    /// In a data map.
    Data(Vec<u8>),
}

/// One element of a set of [`Contents::Counters`].
#[derive(Clone, Debug)]
pub(crate) struct Counter {
    pub(crate) key: Vec<u8>,
    pub(crate) packets: u64,
    pub(crate) expires_in: Duration,
}

/// One element of a set or map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The name of its set.
    pub set: Name,
    /// Encoded as the set's key type.
    pub key: Vec<u8>,
    /// What the key maps to.
    pub value: Value,
}

impl Element {
    pub(crate) fn of_address(set: impl Into<Name>, address: impl Address, value: Value) -> Self {
        Self { set: set.into(), key: address.bytes(), value }
    }

    /// The key, if it is one address of this family.
    pub(crate) fn address<A: Address>(&self) -> Option<A> {
        A::from_bytes(&self.key)
    }
}
