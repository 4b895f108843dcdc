//! Chooses the next schedule, and remembers which ones were left out.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use toml::{Table, Value};

use super::{
    Explore,
    aim::Aim,
    strategy::Strategy,
    survey::{Component, MAX_WORKLOADS},
};
use crate::{
    Error, Result,
    objects::Workload,
    record::FaultKind,
    report::exploration::{ENDED_FIRST, Omission, UntriedKind},
    scenario::{
        Fault, Scenario, When,
        document::{Document, duration_value},
    },
    topology::Topology,
};

/// A workload's first schedule follows this many of the workload that ranks above it.
const HEAD_START: usize = 3;
/// The clients stop once the cluster has settled, and some bugs show only under load after a recovery.
const SETTLE: Duration = Duration::from_secs(6);

/// A strategy and the workload at which it is aimed.
type Choice = (Strategy, Workload);

pub(super) struct Planner<'a> {
    /// It has no faults.
    base: &'a Scenario,
    topology: &'a Topology,
    settings: &'a Explore,
    rng: StdRng,
    /// How often all strategies have been gone through.
    round: usize,
    taken_in_round: BTreeSet<Choice>,
    /// How many of this round's schedules have each kind of fault.
    uses_in_round: BTreeMap<FaultKind, usize>,
    planned: BTreeSet<Choice>,
    omissions: BTreeMap<Choice, Omission>,
}

#[derive(Clone)]
pub(super) struct Schedule {
    pub name: String,
    pub scenario: Scenario,
}

impl<'a> Planner<'a> {
    pub fn new(base: &'a Scenario, topology: &'a Topology, seed: u64, settings: &'a Explore) -> Self {
        let (taken_in_round, uses_in_round, planned, omissions) = Default::default();
        let rng = StdRng::seed_from_u64(seed);
        Self { base, topology, settings, rng, round: 0, taken_in_round, uses_in_round, planned, omissions }
    }

    /// `accepts` refuses the faults that the lab cannot inject.
    pub fn next(&mut self, components: &[Component], accepts: impl Fn(&[Fault]) -> Result<()>) -> Result<Schedule> {
        for _ in 0..2 {
            let mut next = None;
            let mut candidates = ranked(components);
            candidates.sort_by_key(|(strategy, _)| self.uses_in_round.get(&strategy.kind()).copied());
            for (strategy, component) in candidates {
                let (choice, name) = ((strategy, component.workload.clone()), strategy.describe(component));
                if self.taken_in_round.contains(&choice) || (next.is_some() && self.omissions.contains_key(&choice)) {
                    continue;
                }
                let mut candidate = self.scenario(strategy, component);
                // The later ones are drafted only to tell why they are not covered.
                if next.is_none() {
                    self.taken_in_round.insert(choice.clone());
                    candidate = candidate.and_then(|scenario| accepts(&scenario.faults).map(|()| scenario));
                }
                let reason = match candidate {
                    Ok(scenario) if next.is_none() => {
                        self.planned.insert(choice);
                        let kinds = scenario.faults.iter().map(|fault| fault.action.kind()).chain([strategy.kind()]);
                        for kind in BTreeSet::from_iter(kinds) {
                            *self.uses_in_round.entry(kind).or_default() += 1;
                        }
                        next = Some(Schedule { name, scenario });
                        continue;
                    }
                    Ok(_) => ENDED_FIRST.to_owned(),
                    // The user cannot see the text whose lines the error names.
                    Err(Error::Format { why, .. }) => why,
                    Err(error) => error.to_string(),
                };
                self.omissions.insert(choice, Omission { schedule: name, reason });
            }
            for Component { workload, .. } in components.iter().skip(MAX_WORKLOADS) {
                let reason = format!("only {MAX_WORKLOADS} workloads are explored");
                self.omissions
                    .insert((Strategy::Isolate, workload.clone()), Omission { schedule: workload.to_string(), reason });
            }
            if let Some(schedule) = next {
                return Ok(schedule);
            }
            self.round += 1;
            self.taken_in_round.clear();
            self.uses_in_round.clear();
        }
        Err(self.refusal("the application has no Ready Pod at which to aim a fault"))
    }

    pub(crate) fn omissions(&self) -> Vec<Omission> {
        let unplanned = self.omissions.iter().filter(|(choice, _)| !self.planned.contains(choice));
        unplanned.map(|(_, omission)| omission.clone()).collect()
    }

    /// The kinds of fault that are not among the `tried` ones, each with the reason.
    pub(crate) fn untried(&self, tried: &BTreeSet<FaultKind>) -> Vec<UntriedKind> {
        let reason = |kind: FaultKind| {
            if self.planned.iter().any(|(strategy, _)| strategy.kind() == kind) {
                return "no schedule has injected it";
            }
            let omitted = self.omissions.iter().filter(|((strategy, _), _)| strategy.kind() == kind);
            let reasons = omitted.map(|(_, omission)| omission.reason.as_str());
            reasons.min_by_key(|reason| *reason != ENDED_FIRST).unwrap_or("it needs a scenario of your own")
        };
        let kinds = FaultKind::ALL.iter().filter(|kind| !tried.contains(kind));
        kinds.map(|kind| UntriedKind { reason: reason(*kind).to_owned(), kind: kind.to_string() }).collect()
    }

    fn scenario(&mut self, strategy: Strategy, component: &Component) -> Result<Scenario> {
        if strategy.destroys_data(component) && !self.settings.destructive {
            return Err(self.refusal("it destroys data, and needs --destructive"));
        }
        let scale = self.rng.random_range(if self.round == 0 { 1.0..1.1 } else { 0.5..2.0 });
        let rollout_image = self.settings.rollout_image.as_deref();
        let aim = Aim { component, topology: self.topology, scale, variant: self.round, rollout_image };
        let faults = aim.faults(strategy).map_err(|why| self.refusal(why))?;
        let mut document = self.base.document.clone();
        document.set("shuffle", false);
        document.0.entry("settle").or_insert_with(|| duration_value(self.base.settle.max(SETTLE)));
        document.set("fault", faults);
        let mut scenario = document.scenario(&self.base.name, self.topology)?;
        if strategy.forces_outage() {
            let outage: Duration = scenario.faults.iter().map(|fault| fault.duration.max).sum();
            allow_outage(&mut document, self.base, outage + self.base.converge_within);
            scenario = document.scenario(&self.base.name, self.topology)?;
        }
        for (fault, number) in scenario.faults.iter_mut().zip(1..) {
            fault.origin = format!("fault {number} of the schedule");
        }
        Ok(scenario)
    }

    fn refusal(&self, why: impl ToString) -> Error {
        Error::Format { what: self.base.name.clone(), why: why.to_string() }
    }
}

fn ranked(components: &[Component]) -> Vec<(Strategy, &Component)> {
    let mut all = Vec::new();
    for (position, component) in components.iter().take(MAX_WORKLOADS).enumerate() {
        let ranks = HEAD_START * position..;
        all.extend(Strategy::ALL.iter().copied().zip(ranks).map(|(strategy, rank)| (rank, strategy, component)));
    }
    all.sort_by_key(|(rank, ..)| *rank);
    all.into_iter().map(|(_, strategy, component)| (strategy, component)).collect()
}

/// The checks then only need to work again within `limit`. Invariants stay as they are.
fn allow_outage(document: &mut Document, base: &Scenario, limit: Duration) {
    let remove_limits = |table: &mut Table| {
        table.retain(|key, _| !matches!(key, "min_success" | "latency_p99" | "replacement_p99"));
    };
    document.0.get_mut("expect").and_then(Value::as_table_mut).into_iter().for_each(remove_limits);
    let tables = document.0.get_mut("check").and_then(Value::as_array_mut).into_iter().flatten();
    for (table, check) in tables.filter_map(Value::as_table_mut).zip(&base.checks) {
        if check.when == When::During && !check.invariant {
            remove_limits(table);
            table.insert("max_outage".to_owned(), duration_value(limit.max(check.max_outage)));
        }
    }
}
