//! Who may connect to whom, on which ports.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use trellis_model::dual_stack::IpFamily;
use trellis_model::policy::{Compiler, Peers, PodPolicy, Rules};

use super::families::{address_in, shared};
use super::policies::allowed_ports;
use super::ports::Ports;
use super::world::{Id, World};

/// Addresses from the first to the last.
pub type Range<A = u32> = (A, A);

/// The type of a [`Range`]'s ends: `u32` for IPv4 alone, or [`IpAddr`] for both families.
pub trait Bound: Copy + Ord {
    /// As an address.
    fn address(self) -> IpAddr;
    /// `None` after the last address of a family.
    fn next(self) -> Option<Self>;
}

impl Bound for u32 {
    fn address(self) -> IpAddr {
        Ipv4Addr::from_bits(self).into()
    }

    fn next(self) -> Option<Self> {
        self.checked_add(1)
    }
}

impl Bound for IpAddr {
    fn address(self) -> IpAddr {
        self
    }

    fn next(self) -> Option<Self> {
        match self {
            Self::V4(address) => Some(Ipv4Addr::from_bits(address.to_bits().checked_add(1)?).into()),
            Self::V6(address) => Some(Ipv6Addr::from_bits(address.to_bits().checked_add(1)?).into()),
        }
    }
}

/// One end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End<A = u32> {
    /// Addresses that no Pod has.
    Addresses(Range<A>),
    /// Any Pod of the workload.
    Workload(Id),
}

impl<A: Bound> fmt::Display for End<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Addresses((first, last)) => write!(f, "{}-{}", first.address(), last.address()),
            Self::Workload(Id { namespace, name, kind }) => write!(f, "{namespace}/{name}[{kind}]"),
        }
    }
}

/// Splits all IPv4 addresses into ranges that no `ipBlock` of these worlds divides.
pub(crate) fn address_ranges(worlds: &[&World]) -> Vec<Range> {
    let ranges = split(worlds, IpFamily::V4, u32::MAX.into());
    ranges.into_iter().filter_map(|(first, last)| Some((first.try_into().ok()?, last.try_into().ok()?))).collect()
}

/// Like [`address_ranges`], followed by the ranges of IPv6 if any Pod has it.
pub fn dual_stack_ranges(worlds: &[&World]) -> Vec<Range<IpAddr>> {
    let ipv4 = address_ranges(worlds).into_iter();
    let mut ranges: Vec<_> = ipv4.map(|(first, last)| (first.address(), last.address())).collect();
    if worlds.iter().any(|world| world.has_ipv6()) {
        let address = |bits| IpAddr::V6(Ipv6Addr::from_bits(bits));
        let ipv6 = split(worlds, IpFamily::V6, u128::MAX).into_iter();
        ranges.extend(ipv6.map(|(first, last)| (address(first), address(last))));
    }
    ranges
}

/// `last` is the family's highest address.
fn split(worlds: &[&World], family: IpFamily, last: u128) -> Vec<Range<u128>> {
    let number = |address| match address {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits(),
    };
    let blocks = worlds.iter().flat_map(|world| world.all_blocks());
    let mut starts = BTreeSet::from([0]);
    for block in blocks.filter(|block| IpFamily::of(block.ip()) == family) {
        starts.insert(number(block.network()));
        starts.extend(block.broadcast().next().map(number));
    }
    let ends = starts.iter().skip(1).map(|next| next - 1).chain([last]);
    starts.iter().copied().zip(ends).collect()
}

/// The policy of each member, in order.
pub fn compile(world: &World) -> Vec<PodPolicy> {
    let pods = world.members.iter().map(|member| &member.pod);
    let mut compiler = Compiler::new(&world.policies.list, pods.clone(), &world.policies.namespaces);
    pods.map(|pod| compiler.compile(pod)).collect()
}

/// The ports from each source to each destination; never empty ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Graph<A = u32>(pub BTreeMap<(End<A>, End<A>), Ports>);

impl<A> Default for Graph<A> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<A: Bound> Graph<A> {
    /// Two workloads may talk if any of their Pods may, in either family. O(members² · rules).
    pub fn of(world: &World, ranges: &[Range<A>]) -> Self {
        Self::of_pairs(world, &compile(world), ranges, |_, _| true, usize::MAX)
    }

    /// Only the pairs that `is_wanted` accepts; `None` is an address range. Stops once there are more than `limit`.
    pub fn of_pairs(
        world: &World,
        compiled: &[PodPolicy],
        ranges: &[Range<A>],
        is_wanted: impl Fn(Option<&Id>, Option<&Id>) -> bool,
        limit: usize,
    ) -> Self {
        Self::in_families(world, compiled, ranges, &IpFamily::ALL, is_wanted, limit)
    }

    /// The connections between these workloads in one family.
    pub fn between(world: &World, workloads: &BTreeSet<&Id>, family: IpFamily) -> Self {
        let is_listed = |id: Option<&Id>| id.is_some_and(|id| workloads.contains(id));
        Self::in_families(
            world,
            &compile(world),
            &[],
            &[family],
            |from, to| is_listed(from) && is_listed(to),
            usize::MAX,
        )
    }

    /// `families` limits only the connections between workloads.
    fn in_families(
        world: &World,
        compiled: &[PodPolicy],
        ranges: &[Range<A>],
        families: &[IpFamily],
        is_wanted: impl Fn(Option<&Id>, Option<&Id>) -> bool,
        limit: usize,
    ) -> Self {
        let with = |rules: &Rules, address: IpAddr| allowed_ports(rules, |peers| peers.contains(address));
        let mut graph = Self::default();
        for (from, own) in world.members.iter().zip(compiled) {
            if graph.0.len() > limit {
                break;
            }
            let workload = || End::Workload(from.workload.clone());
            for (to, theirs) in world.members.iter().zip(compiled) {
                if to.workload == from.workload || !is_wanted(Some(&from.workload), Some(&to.workload)) {
                    continue;
                }
                for (source, destination) in shared(&from.pod, &to.pod) {
                    if !families.contains(&IpFamily::of(source)) {
                        continue;
                    }
                    let ports = with(&own.egress, destination).intersection(&with(&theirs.ingress, source));
                    graph.add(workload(), End::Workload(to.workload.clone()), &ports);
                }
            }
            let has_family = |range: &&Range<A>| address_in(&from.pod, IpFamily::of(range.0.address())).is_some();
            for range in ranges.iter().filter(has_family) {
                // A range stands for addresses that no Pod has, even if a Pod has its first one.
                let covers = |peers: &Peers| match peers {
                    Peers::Any => true,
                    Peers::Set { blocks, .. } => {
                        Peers::Set { addresses: BTreeSet::new(), blocks: blocks.clone() }.contains(range.0.address())
                    }
                };
                if is_wanted(Some(&from.workload), None) {
                    graph.add(workload(), End::Addresses(*range), &allowed_ports(&own.egress, covers));
                }
                if is_wanted(None, Some(&from.workload)) {
                    graph.add(End::Addresses(*range), workload(), &allowed_ports(&own.ingress, covers));
                }
            }
        }
        graph
    }

    fn add(&mut self, from: End<A>, to: End<A>, ports: &Ports) {
        if !ports.is_empty() {
            let entry = self.0.entry((from, to)).or_default();
            *entry = entry.union(ports);
        }
    }

    /// Adds what `other` allows. Both must have been made with the same ranges, or one with none.
    pub fn include(&mut self, other: &Self) {
        for ((from, to), ports) in &other.0 {
            self.add(from.clone(), to.clone(), ports);
        }
    }

    /// Keeps the connections with an end in the namespace, if one is given.
    pub fn narrow_to(&mut self, namespace: Option<&String>) {
        let Some(namespace) = namespace else { return };
        let inside = |end: &End<A>| matches!(end, End::Workload(id) if id.namespace == *namespace);
        self.0.retain(|(from, to), _| inside(from) || inside(to));
    }

    /// What this allows and `other` does not. Both must have been made with the same ranges.
    pub fn without(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        for (key, ports) in &self.0 {
            let left = other.0.get(key).map_or_else(|| ports.clone(), |theirs| ports.without(theirs));
            rest.add(key.0.clone(), key.1.clone(), &left);
        }
        rest
    }

    /// Joins adjacent address ranges that have the same ports with the same workload.
    pub fn merged(self) -> Self {
        let mut merged = Self::default();
        // By workload and by whether it is the source; the ranges arrive in order.
        let mut runs: BTreeMap<_, Vec<(Range<A>, Ports)>> = BTreeMap::new();
        for ((from, to), ports) in self.0 {
            let (key, range) = match (from, to) {
                (End::Addresses(range), workload) => ((workload, false), range),
                (workload, End::Addresses(range)) => ((workload, true), range),
                (from, to) => {
                    merged.0.insert((from, to), ports);
                    continue;
                }
            };
            let run = runs.entry(key).or_default();
            match run.last_mut() {
                Some(((_, last), same)) if *same == ports && last.next() == Some(range.0) => *last = range.1,
                _ => run.push((range, ports)),
            }
        }
        for ((workload, is_source), run) in runs {
            for (range, ports) in run {
                let (workload, range) = (workload.clone(), End::Addresses(range));
                merged.0.insert(if is_source { (workload, range) } else { (range, workload) }, ports);
            }
        }
        merged
    }
}
