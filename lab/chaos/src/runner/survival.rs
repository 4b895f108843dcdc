//! The runner's part in `[survival]`: it keeps a node off until the outcome is known, and records each workload's fate.

use std::{collections::BTreeSet, thread, time::Duration};

use trellis_chaos_verdict::run::{CheckRecord, Moment};
use trellis_proto::patience::{self, stretched};

use super::{Runner, pages};
use crate::{
    Error, Result,
    clock::Seconds,
    impact::Impact,
    interrupt,
    objects::Workload,
    report::printable,
    scenario::{Action, CheckKind, CheckSpec, DataClient, Model, Sender, Survival, When, irreplaceable_members},
    survival::{DataRequests, Fate, Rules, Seen, Store, read_samples, write_samples},
};

/// How long a lab may take from a kill until it has created a replacement.
const REACTION: Duration = Duration::from_secs(5);
/// How long a node stays off beyond `max_outage`, so that an outage which has not ended exceeds it.
const PAST_LIMIT: Duration = Duration::from_secs(3);
/// Each look goes through the recent requests.
const LOOK_PERIOD: Duration = Duration::from_millis(200);
/// A look considers the requests of this many seconds, which is more than any rule needs.
const WINDOW: Seconds = 60.0;

impl Runner<'_> {
    /// Resolves the scenario's names of workloads. An accepted one must be exactly one of the application's, or a page.
    pub(super) fn survival_rules(&self) -> Result<Option<Rules>> {
        let Some(survival) = &self.scenario.survival else { return Ok(None) };
        let named = |name: &str| -> Vec<Workload> {
            self.scope.application.iter().filter(|workload| Survival::names(name, workload)).cloned().collect()
        };
        let mut accepted = BTreeSet::new();
        let mut accepted_pages = BTreeSet::new();
        for name in &survival.accept {
            if let Some(page) = self.scenario.checks.iter().position(|check| pages::is_named(check, name)) {
                accepted_pages.insert(page);
                continue;
            }
            let found = named(name);
            if found.len() != 1 {
                let all = Vec::from_iter(self.scope.application.iter().map(Survival::full_name)).join(", ");
                let why = printable(&format!(
                    "it must be a --url, or name exactly one of the application's workloads: {all}"
                ));
                return Err(Error::Format { what: format!("cannot accept {name:?}"), why });
            }
            accepted.extend(found);
        }
        let has_data_check = |workload: &Workload| self.scope.data.iter().any(|check| check.contains(workload));
        let wipes = self.scenario.faults.iter().any(|fault| fault.action == Action::Wipe);
        Ok(Some(Rules {
            skipped_members: if wipes { irreplaceable_members(self.lab.topology()) } else { Vec::new() },
            application: survival.application.clone().unwrap_or_else(|| "the application".to_owned()),
            accepted,
            accepted_pages,
            health_only: survival
                .health_only
                .iter()
                .flat_map(|name| named(name))
                .filter(|one| !has_data_check(one))
                .collect(),
            left_out: survival.left_out.clone(),
            fixed_limit: survival.fixed_limit,
            patience: self.scenario.converge_within.as_secs_f64(),
            reaction: (stretched(REACTION) + survival.reaction).as_secs_f64(),
            has_stated_limit: survival.has_stated_limit,
        }))
    }

    /// Call it when the duration of the kill with this record is over.
    pub(super) fn await_outcome(&mut self, record: usize) -> Result<()> {
        let Some(survival) = &self.scenario.survival else { return Ok(()) };
        self.begin_wait();
        loop {
            interrupt::check()?;
            self.refuse_broken_clients()?;
            self.record_fates(record);
            let deadline = self.faults[record].start + self.longest_kill(survival, record).as_secs_f64();
            let may_wait = survival.wait && !self.faults[record].lost_quorum && self.clock.now() < deadline;
            let Some(awaited) = self.undecided(record).filter(|_| may_wait) else { break };
            self.announce_wait(&format!("{} stays off for {awaited}", self.faults[record].nodes.join(", ")));
            thread::sleep(LOOK_PERIOD);
        }
        if !self.faults[record].lost_quorum && !self.is_blocked(record) {
            self.compare_pages(Moment::WhileOff)?;
            self.record_fates(record);
        }
        Ok(())
    }

    /// A failover may take as long as its limit allows, unless a workload is known not to move.
    fn longest_kill(&self, survival: &Survival, record: usize) -> Duration {
        let usual = self.scenario.converge_within;
        if self.is_blocked(record) {
            return usual;
        }
        let limits = self.checks_of(When::During).into_iter().map(|(_, check)| check.max_outage);
        usual.max(limits.fold(survival.max_outage, Duration::max) + stretched(PAST_LIMIT))
    }

    fn is_blocked(&self, record: usize) -> bool {
        let mut own = self.faults[record].impacts.iter().filter(|one| self.scope.application.contains(&one.workload));
        own.any(|impact| impact.fate.as_ref().is_some_and(Fate::is_stuck))
    }

    fn record_fates(&mut self, record: usize) {
        let observed = self.observed.lock();
        for impact in &mut self.faults[record].impacts {
            impact.fate = Some(Fate::of(impact, &observed.history.objects, &self.scope.volumes));
        }
    }

    /// What could still change the outcome.
    fn undecided(&self, record: usize) -> Option<String> {
        let fault = &self.faults[record];
        let mut own = fault.impacts.iter().filter(|impact| self.scope.application.contains(&impact.workload));
        if let Some(starting) = own.find(|impact| self.awaits_replacement(record, impact)) {
            return Some(format!("the replacement of {}", starting.workload));
        }
        let mut checks = self.checks_of(When::During).into_iter();
        let is_decided =
            |index: usize| self.look_at(index, fault.start, |seen| seen.is_decided(fault, &self.scope.checks[index]));
        if let Some((_, check)) = checks.find(|(index, _)| !is_decided(*index)) {
            return Some(format!("check {:?} to work again", check.name));
        }
        let now = self.clock.now();
        let since = fault.start.max(now - WINDOW * f64::from(patience::factor()));
        let off = self.nodes_off();
        let is_open = |requests: &DataRequests| {
            let CheckRecord { spec, samples, dependencies, .. } = &requests.record;
            let others = samples.iter().filter(|one| one.node.is_none_or(|node| !off.contains(&node)));
            !Seen::of(spec, others, since.max(Seen::start(spec, fault))..now).is_decided(fault, dependencies)
        };
        let open = self.data_requests(since).into_iter().find(is_open)?;
        Some(format!("the {} to work again", open.record.spec.name))
    }

    fn awaits_replacement(&self, record: usize, impact: &Impact) -> bool {
        let Some(rules) = &self.scope.survival else { return false };
        let is_blocked = self.is_blocked(record);
        // A site may never become Ready while its database is down.
        let is_checked = self.scope.checks.iter().chain(&self.scope.data).any(|one| one.contains(&impact.workload));
        if is_blocked && is_checked && impact.has_unready_replacement() {
            return false;
        }
        let is_needed = impact.is_absent() && !rules.accepted.contains(&impact.workload);
        let is_early = self.clock.now() < self.faults[record].start + rules.reaction;
        match impact.fate {
            Some(Fate::Starting) => is_needed || !is_blocked,
            Some(Fate::Failing(_)) => is_needed,
            Some(Fate::Unnoticed | Fate::Awaited) => is_needed || (is_early && !is_blocked),
            Some(Fate::Reduced | Fate::Replaced | Fate::Stuck(_)) | None => false,
        }
    }

    /// The writes and the reads of each data check that started at or after `since`.
    pub(super) fn data_requests(&self, since: Seconds) -> Vec<DataRequests> {
        let Some(survival) = &self.scenario.survival else { return Vec::new() };
        let nodes = self.node_names();
        let mut dependencies = self.scope.data.iter();
        let mut all = Vec::new();
        self.data.visit(|check, history| {
            let writes = CheckSpec {
                name: format!("writes to {}", check.name),
                kind: CheckKind::Writes,
                site: None,
                sender: Sender::Nodes,
                invariant: false,
                interval: check.interval,
                timeout: check.timeout,
                max_outage: survival.max_outage,
                min_success: None,
                latency_p99: None,
                timeout_scale: patience::factor(),
            };
            let reads = CheckSpec {
                name: format!("reads of {}", check.name),
                kind: CheckKind::Reads,
                interval: check.read_interval,
                ..writes.clone()
            };
            let dependencies = dependencies.next().cloned().unwrap_or_default();
            let requests = |samples, spec| {
                let dependencies = dependencies.clone();
                DataRequests {
                    data_check: check.name.clone(),
                    record: CheckRecord {
                        spec,
                        dependencies,
                        samples,
                        unrecovered: None,
                        one_time: None,
                        notes: Vec::new(),
                    },
                    is_preset: matches!(check.client, DataClient::Preset(_)),
                }
            };
            all.push(requests(write_samples(history, &writes, &nodes, since), writes));
            // In the other models, a client reads in turn with its writes.
            if check.model == Model::Set {
                all.push(requests(read_samples(history, &self.faults, &nodes, since), reads));
            }
        });
        all
    }

    /// The application's stores without a persistent volume.
    pub(super) fn stores(&self) -> Vec<(Workload, Store)> {
        let store = |workload: &Workload| Some((workload.clone(), Store::of(&self.scope.graph, workload)?));
        self.scope.application.iter().filter_map(store).collect()
    }

    /// Whether a data check has been unable to write since the last kill, for which the next would be blamed.
    pub(super) fn has_stopped_writing(&self) -> bool {
        self.scenario.survival.is_some() && self.data.last_acknowledged().iter().any(|(_, at)| *at < self.healed())
    }

    /// Their indexes in the topology.
    pub(super) fn nodes_off(&self) -> Vec<usize> {
        let active = self.faults.iter().filter(|fault| fault.end.is_none());
        active.flat_map(|fault| &fault.nodes).flat_map(|node| self.lab.topology().index(node)).collect()
    }

    /// Whether the check has got a different answer for so long since `healed` that waiting is pointless.
    pub(super) fn has_changed(&self, check: usize, healed: Seconds) -> bool {
        self.scenario.survival.is_some() && self.look_at(check, healed, |seen| seen.has_changed())
    }

    /// Leaves out the requests of a node that is off.
    fn look_at(&self, check: usize, since: Seconds, judge: impl FnOnce(&Seen<'_>) -> bool) -> bool {
        let (spec, now) = (self.scenario.checks[check].spec(), self.clock.now());
        let window = WINDOW * f64::from(spec.timeout_scale) + 4.0 * spec.interval.as_secs_f64();
        let span = since.max(now - window)..now;
        let off = self.nodes_off();
        let recorded = self.traffic.recorded.lock();
        let recent = recorded.samples.iter().rev().take_while(|one| one.start + one.latency >= span.start);
        let own = recent.filter(|one| one.check == check && one.node.is_none_or(|node| !off.contains(&node)));
        judge(&Seen::of(&spec, own, span.clone()))
    }
}
