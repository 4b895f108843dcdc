//! From what the kernel has to what it should have.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;

use trellis_model::policy::Rules;

use super::{AddressRanges, Direction, FORWARD, LOCAL, Rule, Ruleset, TABLE};
use crate::kernel::family::{Address, derive_default};

/// What a set or map in the kernel holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetContent<A: Address = Ipv4Addr> {
    /// Addresses.
    Addresses(AddressRanges<A>),
    /// Address to chain.
    Verdicts(BTreeMap<A, String>),
}

/// The table as it is in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActualTable<A: Address = Ipv4Addr> {
    /// Each chain's rules, by [`Rule::tag`]; a rule that is not ours has an empty one.
    pub chains: BTreeMap<String, Vec<String>>,
    /// Sets and maps.
    pub sets: BTreeMap<String, SetContent<A>>,
}

derive_default!(ActualTable { chains, sets });

/// One change. All steps of a plan are one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<A: Address = Ipv4Addr> {
    /// Throw the table away and write it anew.
    Rebuild(Box<Ruleset<A>>),
    /// A new set of peers.
    AddSet(String, AddressRanges<A>),
    /// A new chain with its rules.
    AddChain(String, Vec<Rule<A>>),
    /// Elements that leave a map or the set of local addresses.
    RemoveElements(String, BTreeMap<A, Option<String>>),
    /// Elements that enter one.
    AddElements(String, BTreeMap<A, Option<String>>),
    /// A chain that nothing refers to any more.
    DeleteChain(String),
    /// A set that nothing refers to any more.
    DeleteSet(String),
}

impl<A: Address> fmt::Display for Step<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = if A::IS_IPV6 { "ip6" } else { "inet" };
        match self {
            Self::Rebuild(ruleset) => {
                write!(
                    f,
                    "rebuild table {family} {TABLE} ({} chains, {} sets)",
                    ruleset.chains.len(),
                    ruleset.sets.len()
                )
            }
            Self::AddSet(name, ranges) => write!(f, "add set {family} {TABLE} {name} {{ {ranges} }}"),
            Self::AddChain(name, rules) => {
                write!(f, "add chain {family} {TABLE} {name} {{")?;
                for rule in rules {
                    write!(f, " {rule};")?;
                }
                f.write_str(" }")
            }
            Self::RemoveElements(set, elements) => write!(f, "delete element {family} {TABLE} {set} {elements:?}"),
            Self::AddElements(set, elements) => write!(f, "add element {family} {TABLE} {set} {elements:?}"),
            Self::DeleteChain(name) => write!(f, "delete chain {family} {TABLE} {name}"),
            Self::DeleteSet(name) => write!(f, "delete set {family} {TABLE} {name}"),
        }
    }
}

impl<A: Address> ActualTable<A> {
    /// How the kernel looks once this ruleset is in it.
    pub fn of(ruleset: &Ruleset<A>) -> Self {
        let mut sets: BTreeMap<String, SetContent<A>> =
            ruleset.sets.iter().map(|(name, ranges)| (name.clone(), SetContent::Addresses(ranges.clone()))).collect();
        sets.insert(LOCAL.into(), SetContent::Addresses(local_ranges(&ruleset.local)));
        for (name, elements) in &ruleset.maps {
            sets.insert(name.clone(), SetContent::Verdicts(elements.clone()));
        }
        let chains =
            ruleset.chains.iter().map(|(name, rules)| (name.clone(), rules.iter().map(Rule::tag).collect())).collect();
        Self { chains, sets }
    }
}

fn local_ranges<A: Address>(local: &BTreeSet<A>) -> AddressRanges<A> {
    let ranges = local.iter().map(|ip| (*ip, *ip)).collect();
    AddressRanges::from_ranges(ranges, true)
}

/// What to do; empty when the kernel is as it should be.
pub fn plan<A: Address>(desired: &Ruleset<A>, actual: Option<&ActualTable<A>>) -> Vec<Step<A>> {
    plan_keeping(desired, actual, &BTreeSet::new())
}

/// As [`plan`], but for Pods whose policy in the kernel may be newer than what is desired: an
/// isolation of theirs that is there stays as it is, one that is missing is added.
pub(crate) fn plan_keeping<A: Address>(
    desired: &Ruleset<A>,
    actual: Option<&ActualTable<A>>,
    kept: &BTreeSet<A>,
) -> Vec<Step<A>> {
    let Some(found) = actual else { return rebuild(desired, None, kept) };
    let (target, actual) = (target(desired, found, kept), found);
    if *actual == target {
        return Vec::new();
    }
    if !is_sound(&target, actual) {
        return rebuild(desired, Some(actual), kept);
    }
    let mut steps = Vec::new();
    for (name, ranges) in &desired.sets {
        if !actual.sets.contains_key(name) {
            steps.push(Step::AddSet(name.clone(), ranges.clone()));
        }
    }
    for (name, rules) in &desired.chains {
        if !actual.chains.contains_key(name) {
            steps.push(Step::AddChain(name.clone(), rules.clone()));
        }
    }
    let dynamic: BTreeSet<&String> = desired.maps.keys().collect();
    for name in dynamic.into_iter().map(String::as_str).chain([LOCAL]) {
        change_elements(name, &target, actual, &mut steps);
    }
    for name in actual.chains.keys().filter(|name| !target.chains.contains_key(*name)) {
        steps.push(Step::DeleteChain(name.clone()));
    }
    for name in actual.sets.keys().filter(|name| !target.sets.contains_key(*name)) {
        steps.push(Step::DeleteSet(name.clone()));
    }
    steps
}

/// How the table is once the steps that [`plan_keeping`] or [`rebuild`] answered are done.
pub fn after<A: Address>(
    steps: &[Step<A>],
    desired: &Ruleset<A>,
    actual: Option<&ActualTable<A>>,
    kept: &BTreeSet<A>,
) -> ActualTable<A> {
    match (steps.first(), actual) {
        (Some(Step::Rebuild(ruleset)), _) => ActualTable::of(ruleset),
        (_, Some(actual)) => target(desired, actual, kept),
        (_, None) => ActualTable::of(desired),
    }
}

/// The table written anew. What the chains of kept Pods said cannot be read from the kernel: who
/// was isolated there and would not be any more is closed until more is known.
pub(crate) fn rebuild<A: Address>(
    desired: &Ruleset<A>,
    actual: Option<&ActualTable<A>>,
    kept: &BTreeSet<A>,
) -> Vec<Step<A>> {
    let mut ruleset = desired.clone();
    for direction in Direction::BOTH {
        let found = actual.map(|actual| isolated(actual, direction)).unwrap_or_default();
        for address in found.into_keys().filter(|address| kept.contains(address)) {
            if !ruleset.maps.get(direction.map()).is_some_and(|map| map.contains_key(&address)) {
                ruleset.isolate(address, direction, &Rules { isolated: true, allow: Vec::new() });
            }
        }
    }
    vec![Step::Rebuild(Box::new(ruleset))]
}

/// What is wanted, with what the kernel has of the kept Pods.
fn target<A: Address>(desired: &Ruleset<A>, actual: &ActualTable<A>, kept: &BTreeSet<A>) -> ActualTable<A> {
    let mut target = ActualTable::of(desired);
    let mut unknown = false;
    for direction in Direction::BOTH {
        for (address, chain) in isolated(actual, direction).into_iter().filter(|(ip, _)| kept.contains(ip)) {
            let Some(rules) = actual.chains.get(&chain) else { continue };
            if !target.chains.contains_key(&chain) {
                target.chains.insert(chain.clone(), rules.clone());
                unknown = true;
            }
            if let Some(SetContent::Verdicts(map)) = target.sets.get_mut(direction.map()) {
                map.insert(address, chain);
            }
        }
    }
    if unknown {
        // Which peers an unknown chain names, its tags do not tell.
        for (name, content) in &actual.sets {
            target.sets.entry(name.clone()).or_insert_with(|| content.clone());
        }
    }
    target
}

/// Who is isolated in the kernel, and by which chain.
fn isolated<A: Address>(actual: &ActualTable<A>, direction: Direction) -> BTreeMap<A, String> {
    match actual.sets.get(direction.map()) {
        Some(SetContent::Verdicts(map)) => map.clone(),
        _ => BTreeMap::new(),
    }
}

/// Has nobody touched what we never change in place?
fn is_sound<A: Address>(target: &ActualTable<A>, actual: &ActualTable<A>) -> bool {
    let chains = actual.chains.contains_key(FORWARD)
        && actual.chains.iter().all(|(name, tags)| target.chains.get(name).is_none_or(|wanted| wanted == tags));
    let sets = target.sets.iter().all(|(name, wanted)| match (wanted, actual.sets.get(name)) {
        (SetContent::Verdicts(_), Some(SetContent::Verdicts(_))) => true,
        (SetContent::Verdicts(_), _) => false,
        (SetContent::Addresses(_), Some(SetContent::Addresses(_))) if name == LOCAL => true,
        (SetContent::Addresses(_), None) => name != LOCAL,
        (wanted, Some(found)) => wanted == found,
    });
    chains && sets
}

fn elements<A: Address>(content: Option<&SetContent<A>>) -> BTreeMap<A, Option<String>> {
    match content {
        Some(SetContent::Verdicts(map)) => map.iter().map(|(ip, chain)| (*ip, Some(chain.clone()))).collect(),
        Some(SetContent::Addresses(ranges)) => ranges.ranges().iter().map(|(first, _)| (*first, None)).collect(),
        None => BTreeMap::new(),
    }
}

fn change_elements<A: Address>(name: &str, target: &ActualTable<A>, actual: &ActualTable<A>, steps: &mut Vec<Step<A>>) {
    let wanted = elements(target.sets.get(name));
    let found = elements(actual.sets.get(name));
    let difference = |a: &BTreeMap<A, Option<String>>, b: &BTreeMap<A, Option<String>>| {
        a.iter()
            .filter(|(ip, chain)| b.get(*ip) != Some(*chain))
            .map(|(ip, chain)| (*ip, chain.clone()))
            .collect::<BTreeMap<_, _>>()
    };
    let (gone, new) = (difference(&found, &wanted), difference(&wanted, &found));
    if !gone.is_empty() {
        steps.push(Step::RemoveElements(name.into(), gone));
    }
    if !new.is_empty() {
        steps.push(Step::AddElements(name.into(), new));
    }
}
