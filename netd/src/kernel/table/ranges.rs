//! Sets of addresses as sorted, disjoint ranges: what nftables' interval sets take.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use trellis_model::policy::Block;

use super::{Contents, Element, Name, Set, Snapshot, Value};
use crate::kernel::family::{Address, Network, derive_default};

/// Sorted, disjoint, not adjacent, both ends inclusive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRanges<A: Address = Ipv4Addr> {
    ranges: Vec<(A, A)>,
    /// Single addresses only: a hash set serves, and an element can be one key.
    single: bool,
}

derive_default!(AddressRanges { ranges, single });

impl<A: Address> AddressRanges<A> {
    /// The union of those addresses and blocks that are of this family.
    pub fn new(addresses: &BTreeSet<IpAddr>, blocks: &[Block]) -> Self {
        let mut ranges: Vec<(A, A)> = addresses.iter().filter_map(|ip| A::from_ip(*ip)).map(|ip| (ip, ip)).collect();
        if blocks.is_empty() {
            return Self { ranges, single: true };
        }
        for block in blocks {
            let Some(cidr) = A::Network::from_network(block.cidr) else { continue };
            let holes = block.except.iter().filter_map(|hole| A::Network::from_network(*hole));
            subtract(bounds(cidr), &sorted(holes.map(bounds).collect()), &mut ranges);
        }
        Self { ranges: merge(ranges), single: false }
    }

    /// From what a set in the kernel holds.
    pub(crate) fn from_ranges(ranges: Vec<(A, A)>, single: bool) -> Self {
        Self { ranges: if single { sorted(ranges) } else { merge(ranges) }, single }
    }

    /// All addresses of these networks.
    pub(crate) fn of_networks<N: Network<Address = A>>(networks: impl IntoIterator<Item = N>) -> Self {
        Self { ranges: merge(networks.into_iter().map(bounds).collect()), single: false }
    }

    /// These and those.
    pub(crate) fn union(&self, other: &Self) -> Self {
        Self { ranges: merge([self.ranges(), other.ranges()].concat()), single: false }
    }

    /// What a set in the kernel holds; nothing if there is no such set.
    pub(crate) fn of_set(table: &Snapshot, set: &str) -> Self {
        let keys = table.elements_of(set).filter_map(|element| Some((element.address::<A>()?, &element.value)));
        if !table.sets.get(set).is_some_and(|flags| flags.has_intervals()) {
            return Self::from_ranges(keys.map(|(key, _)| (key, key)).collect(), true);
        }
        let (mut ranges, mut open) = (Vec::new(), None);
        for (key, value) in keys {
            match value {
                Value::IntervalEnd => ranges.extend(open.take().map(|first| (first, key.predecessor().unwrap_or(key)))),
                _ => open = Some(key),
            }
        }
        ranges.extend(open.map(|first| (first, A::MAX)));
        Self::from_ranges(ranges, false)
    }

    /// The set that holds these addresses, and its elements.
    pub(crate) fn to_set(&self, name: impl Into<Name>) -> (Set, Vec<Element>) {
        let name = name.into();
        let element = |key: A, value| Element::of_address(name.clone(), key, value);
        let mut elements = Vec::new();
        for (first, last) in &self.ranges {
            elements.push(element(*first, Value::None));
            if !self.single {
                elements.extend(last.successor().map(|end| element(end, Value::IntervalEnd)));
            }
        }
        let contents = if self.single { Contents::Keys } else { Contents::Intervals };
        (Set::of_addresses(name, contents), elements)
    }

    /// The ranges.
    pub fn ranges(&self) -> &[(A, A)] {
        &self.ranges
    }

    /// No address at all?
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

impl<A: Address> fmt::Display for AddressRanges<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.single { "addresses" } else { "ranges" })?;
        for (first, last) in &self.ranges {
            write!(f, " {first}-{last}")?;
        }
        Ok(())
    }
}

fn bounds<N: Network>(network: N) -> (N::Address, N::Address) {
    (network.network(), network.broadcast())
}

fn sorted<A: Address>(mut ranges: Vec<(A, A)>) -> Vec<(A, A)> {
    ranges.sort_unstable();
    ranges
}

/// Pushes what remains of `range` without the sorted `holes`.
fn subtract<A: Address>((mut first, last): (A, A), holes: &[(A, A)], out: &mut Vec<(A, A)>) {
    for &(begin, end) in holes {
        if end < first || begin > last {
            continue;
        }
        if begin > first {
            out.extend(begin.predecessor().map(|before| (first, before)));
        }
        let Some(after) = end.successor() else { return };
        first = after;
    }
    if first <= last {
        out.push((first, last));
    }
}

fn merge<A: Address>(ranges: Vec<(A, A)>) -> Vec<(A, A)> {
    let mut merged: Vec<(A, A)> = Vec::with_capacity(ranges.len());
    for (first, last) in sorted(ranges) {
        match merged.last_mut() {
            Some(before) if before.1.successor().is_none_or(|next| first <= next) => before.1 = before.1.max(last),
            _ => merged.push((first, last)),
        }
    }
    merged
}
