//! The seeded choices of a test: the order of its faults, their durations and their nodes.

use std::{collections::BTreeMap, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::Value;

use super::{
    objects::{self, Objects, PodState},
    scenario::{Action, Fault, Target, Timing},
};
use crate::{
    cluster::up::daemons_of,
    topology::{Node, Topology},
};

/// One occurrence of a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Step<'a> {
    pub fault: &'a Fault,
    /// `None` for a random fault.
    pub at: Option<Duration>,
    pub duration: Duration,
    /// Decides between equally eligible nodes.
    pub choice: u64,
}

/// The timed faults in order, followed by the shuffled random ones.
pub(crate) fn steps(faults: &[Fault], seed: u64) -> Vec<Step<'_>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    for fault in faults {
        let at = if let Timing::At(at) = fault.timing { Some(at) } else { None };
        for _ in 0..fault.count() {
            let duration = fault.duration.min + (fault.duration.max - fault.duration.min).mul_f64(rng.random());
            steps.push(Step { fault, at, duration, choice: rng.random() });
        }
    }
    steps.sort_by_key(|step| step.at.unwrap_or(Duration::MAX));
    let timed = steps.iter().filter(|step| step.at.is_some()).count();
    steps[timed..].shuffle(&mut rng);
    steps
}

/// What targets are resolved against.
pub(crate) struct View<'a> {
    pub topology: &'a Topology,
    pub objects: &'a Objects,
    pub leader: Option<&'a str>,
    /// Nodes that an overlapping fault makes ineligible.
    pub busy: &'a [String],
}

impl View<'_> {
    fn matches(&self, target: &Target, node: &Node) -> bool {
        match target {
            Target::Any => true,
            Target::Leader => self.leader == Some(node.name.as_str()),
            Target::Follower => node.is_control_plane() && self.leader.is_some_and(|leader| leader != node.name),
            Target::Worker => !node.is_control_plane(),
            Target::Node(name) => *name == node.name,
            Target::Pod { namespace, selector } => self.objects.of("Pod").any(|pod| {
                objects::node_of(pod) == node.name
                    && objects::namespace(pod) == namespace
                    && PodState::of(pod) == PodState::Ready
                    && selects(selector, pod)
            }),
        }
    }

    fn is_eligible(&self, fault: &Fault, target: &Target, node: &Node) -> bool {
        let has_daemon = match &fault.action {
            Action::Crash { daemon } => daemons_of(node).iter().any(|spec| spec.name == *daemon),
            _ => true,
        };
        let excepted = match &fault.except {
            Some(Target::Leader | Target::Follower) if self.leader.is_none() => true,
            except => except.as_ref().is_some_and(|except| self.matches(except, node)),
        };
        has_daemon && !excepted && !self.busy.contains(&node.name) && self.matches(target, node)
    }
}

fn selects(selector: &str, pod: &Value) -> bool {
    selector.split(',').all(|term| match term.split_once('=') {
        Some((key, value)) => pod["metadata"]["labels"][key] == value,
        None => objects::name(pod) == term,
    })
}

/// Chooses each eligible node of a fault once before any repeats.
#[derive(Default)]
pub(crate) struct Selector {
    /// By the fault's origin and the node.
    uses: BTreeMap<(String, String), u32>,
}

impl Selector {
    pub fn select(&mut self, step: &Step<'_>, view: &View<'_>) -> Result<Vec<Vec<String>>, String> {
        let fault = step.fault;
        let uses = |node: &Node| self.uses.get(&(fault.origin.clone(), node.name.clone())).copied();
        let eligible = |target: &Target| -> Vec<&Node> {
            view.topology.nodes.iter().filter(|node| view.is_eligible(fault, target, node)).collect()
        };
        let mut targets: Vec<(usize, &Target)> =
            fault.groups.iter().enumerate().flat_map(|(group, list)| list.iter().map(move |t| (group, t))).collect();
        // The narrowest target chooses first, so that `any` does not take the leader from `leader`.
        targets.sort_by_key(|(_, target)| eligible(target).len());
        let mut rng = StdRng::seed_from_u64(step.choice);
        let mut groups = vec![Vec::new(); fault.groups.len()];
        for (group, target) in targets {
            let mut candidates = eligible(target);
            candidates.retain(|node| !groups.iter().flatten().any(|taken| *taken == node.name));
            candidates.shuffle(&mut rng);
            let chosen = candidates.into_iter().min_by_key(|node| uses(node));
            let chosen = chosen.ok_or_else(|| format!("no available node matches the target \"{target}\""))?;
            groups[group].push(chosen.name.clone());
        }
        for node in groups.iter().flatten() {
            *self.uses.entry((fault.origin.clone(), node.clone())).or_default() += 1;
        }
        Ok(groups)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;

    use super::*;
    use crate::chaos::{objects::fixtures::pod, scenario::DurationRange};

    fn choose(targets: &[&str], except: Option<Target>, count: u32, seed: u64) -> Result<Vec<String>, String> {
        let groups = vec![targets.iter().map(|text| Target::try_from((*text).to_owned()).unwrap()).collect()];
        let (timing, duration) = (Timing::Random(count), DurationRange::exactly(Duration::ZERO));
        let faults = [Fault { action: Action::Kill, groups, except, timing, duration, origin: String::new() }];
        let topology = Topology::simple("lab", 3, 2).unwrap();
        let objects = Objects::with([pod("a", "n2"), pod("b", "n4")]);
        let view = View { topology: &topology, objects: &objects, leader: Some("n2"), busy: &[] };
        let mut selector = Selector::default();
        steps(&faults, seed).iter().map(|step| Ok(selector.select(step, &view)?.concat().join(","))).collect()
    }

    #[test]
    fn a_seed_fixes_an_order_with_each_node_once_before_any_repeats() {
        let orders: BTreeSet<Vec<String>> = (0..8).map(|seed| choose(&["any"], None, 15, seed).unwrap()).collect();
        assert!(orders.len() > 4);
        assert!(orders.contains(&choose(&["any"], None, 15, 3).unwrap()));
        for round in orders.iter().flat_map(|order| order.chunks(5)) {
            assert_eq!(round.iter().collect::<BTreeSet<_>>().len(), 5, "{round:?}");
        }
    }

    #[test]
    fn targets_follow_the_leader_and_pods() {
        assert_eq!(choose(&["pod:b"], None, 1, 0).unwrap(), ["n4"]);
        assert_eq!(choose(&["pod:app=web"], Some(Target::Leader), 2, 0).unwrap(), ["n4", "n4"]);
        assert!(choose(&["any", "leader"], None, 9, 0).unwrap().iter().all(|nodes| nodes.starts_with("n2,")));
        assert!(choose(&["pod:other/b"], None, 1, 0).unwrap_err().contains("pod:other/b"));
    }
}
