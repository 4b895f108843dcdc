//! The helpers that watch the callers. They last for the whole test, because connections through a proxy end with it.

use std::{collections::BTreeMap, time::Instant};

use super::targets::{Calls, Destinations};
use crate::{
    Result,
    fault::calls::{CallerSpec, CallerState, Counts, Origin, Rule, Watch},
    faults::{Context, site::LOOK_PERIOD},
    helper::{Helper, Request},
    objects::Workload,
    record::{CallerRecord, Contact, FaultKind, FaultRecord, Lapse, Reason},
    scenario::{Action, Fault},
};

/// `None` stands for the nodes.
type ByWorkload = BTreeMap<Option<Workload>, Counts>;

/// What the callers did during one fault.
#[derive(Clone, Default)]
pub(crate) struct Tally {
    during: ByWorkload,
    /// Before the first fault.
    usual: ByWorkload,
    /// Connections that are not HTTP and may still be open.
    pub earlier_opaque: u64,
    pub resets: usize,
}

impl Tally {
    pub fn total(&self) -> Counts {
        let mut total = Counts::default();
        self.during.values().for_each(|counts| total += *counts);
        total
    }

    pub(crate) fn add_to(&self, record: &mut FaultRecord) {
        let Some(dependency) = &mut record.dependency else { return };
        for (workload, during) in
            self.during.iter().filter(|(_, counts)| counts.sent > 0 || !counts.longest_wait.is_zero())
        {
            let usual = self.usual.get(workload).copied().unwrap_or_default();
            let mut caller = CallerRecord::new(workload.clone(), *during, usual);
            // A resolver multiplies a failed lookup by itself, with each search domain.
            caller.retry_storm &= record.kind != FaultKind::DnsFailure;
            dependency.callers.push(caller);
        }
    }

    pub(crate) fn contacts(&self, judge: impl Fn(Counts, Counts) -> Option<Contact>) -> Vec<(Workload, Contact)> {
        let contact = |(workload, during): (&Option<Workload>, &Counts)| {
            Some((workload.clone()?, judge(*during, self.usual.get(workload).copied().unwrap_or_default())?))
        };
        self.during.iter().filter_map(contact).collect()
    }

    /// Leaves out the connections that the test itself opened from these callers.
    pub(crate) fn without_probes(mut self, senders: &[Workload]) -> Self {
        for sender in senders {
            self.during.entry(Some(sender.clone())).and_modify(|counts| {
                counts.sent = counts.sent.saturating_sub(1);
                counts.resets = counts.resets.saturating_sub(1);
            });
        }
        self
    }

    fn restart(&mut self) {
        self.earlier_opaque += self.total().opaque;
        self.during.clear();
    }
}

/// What the helpers last confirmed.
#[derive(Clone, Default)]
pub(crate) struct Coverage {
    pub applied: usize,
    /// Callers with their errors.
    pub failures: Vec<(String, String)>,
}

struct Watched {
    calls: Calls,
    /// The last known ones, in case the Service is deleted.
    destinations: Destinations,
    /// Set while the fault is in effect.
    seed: Option<u32>,
    tally: Tally,
    coverage: Coverage,
    /// The callers that got the fault late, and are not reported yet.
    late: Vec<String>,
}

/// A Pod or a node, and what its helper is asked to do.
struct Assignment {
    name: String,
    workload: Option<Workload>,
    watches: BTreeMap<usize, Watch>,
}

#[derive(Default)]
pub(crate) struct Callers {
    watched: Vec<Watched>,
    helpers: BTreeMap<String, Helper>,
    /// Whether new connections go through the proxies while no HTTP fault is in effect.
    proxies_early: bool,
    synchronized: Option<Instant>,
}

impl Callers {
    /// Starts to watch the callers of these faults. Returns whether there are any.
    pub fn watch(&mut self, cx: &Context<'_>, faults: &[Fault]) -> bool {
        for calls in faults.iter().map(Calls::of).filter(Calls::is_watched) {
            self.entry(&calls);
        }
        self.proxies_early = true;
        self.synchronize(cx);
        !self.watched.is_empty()
    }

    /// Takes the counts since the previous call as the callers' usual behavior.
    pub(crate) fn take_baseline(&mut self, cx: &Context<'_>) {
        self.synchronize(cx);
        for Watched { tally, .. } in &mut self.watched {
            (tally.usual, tally.resets) = (tally.during.clone(), 0);
            tally.restart();
        }
    }

    /// Call it before each fault, and after the last. A proxy accepts connections that the server would refuse or
    /// ignore, which would distort other kinds of faults, so new connections then bypass it.
    pub(crate) fn prepare_for(&mut self, cx: &Context<'_>, next: Option<&Action>) {
        self.proxies_early = matches!(next, Some(Action::Http { .. }));
        self.synchronize(cx);
    }

    /// For a node that has lost power.
    pub fn forget(&mut self, node: &str) {
        self.helpers.remove(node);
    }

    pub fn finish(&mut self) {
        std::mem::take(&mut self.helpers).into_values().for_each(Helper::finish);
    }

    pub fn start(&mut self, cx: &Context<'_>, calls: &Calls, seed: u32) {
        let watched = self.entry(calls);
        watched.seed = Some(seed);
        watched.tally.restart();
        self.synchronize(cx);
        self.entry(calls).late.clear();
    }

    pub fn stop(&mut self, cx: &Context<'_>, calls: &Calls) -> Tally {
        self.entry(calls).seed = None;
        if calls.rule() != Rule::Count {
            // The helper of a frozen node exits, and so ends the fault, when the node is resumed.
            self.helpers.retain(|node, _| cx.is_running(node));
        }
        self.synchronize(cx);
        let tally = self.entry(calls).tally.clone();
        self.entry(calls).tally.restart();
        self.watched.iter_mut().for_each(|watched| watched.tally.resets = 0);
        tally
    }

    /// The workloads that got answers just before the first fault, and have not reached the Service since this one.
    pub fn silent(&mut self, cx: &Context<'_>, calls: &Calls) -> Vec<Workload> {
        if !self.coverage(cx, calls).failures.is_empty() {
            return Vec::new();
        }
        let stopped = |after: Counts, usual: Counts| {
            let has_resumed = after.accepted > 0 || (after.answers > 0 && after.sent + after.opaque > 0);
            (usual.answers > 0 && !has_resumed).then_some(Contact::Stopped)
        };
        self.entry(calls).tally.contacts(stopped).into_iter().map(|(caller, _)| caller).collect()
    }

    pub(crate) fn coverage(&mut self, cx: &Context<'_>, calls: &Calls) -> Coverage {
        if self.synchronized.is_none_or(|at| at.elapsed() >= LOOK_PERIOD) {
            self.synchronize(cx);
        }
        self.entry(calls).coverage.clone()
    }

    pub(crate) fn lapses(&mut self, cx: &Context<'_>, calls: &Calls) -> Vec<Lapse> {
        let failures = self.coverage(cx, calls).failures.into_iter();
        let late = self.entry(calls).late.drain(..).map(|target| Lapse { target, reason: Reason::Restarted });
        late.chain(failures.map(|(target, error)| Lapse { target, reason: Reason::Error(error) })).collect()
    }

    fn entry(&mut self, calls: &Calls) -> &mut Watched {
        let index = self.watched.iter().position(|watched| watched.calls == *calls).unwrap_or(self.watched.len());
        if index == self.watched.len() {
            self.watched.push(Watched {
                calls: calls.clone(),
                destinations: Destinations::default(),
                seed: None,
                tally: Tally::default(),
                coverage: Coverage::default(),
                late: Vec::new(),
            });
        }
        &mut self.watched[index]
    }

    /// Brings every running node up to date, and collects its counts. One node's failure does not hold up the others.
    fn synchronize(&mut self, cx: &Context<'_>) {
        self.watched.iter_mut().for_each(|watched| watched.coverage = Coverage::default());
        for (node, assigned) in self.assign(cx).into_iter().filter(|(node, _)| cx.is_running(node)) {
            let specs = assigned
                .iter()
                .map(|(origin, own)| CallerSpec { origin: origin.clone(), watches: own.watches.clone() });
            let request = Request::SetCallers(specs.collect());
            // The second attempt replaces a helper that was killed.
            let states = self.call(cx, &node, &request).or_else(|_| self.call(cx, &node, &request));
            let states = states.unwrap_or_else(|error| vec![CallerState::Failed(error.to_string()); assigned.len()]);
            for (assignment, state) in assigned.values().zip(&states) {
                self.record(assignment, state);
            }
        }
        self.synchronized = Some(Instant::now());
    }

    fn call(&mut self, cx: &Context<'_>, node: &str, request: &Request) -> Result<Vec<CallerState>> {
        let mut helper = self.helpers.remove(node).map_or_else(|| Helper::start(cx.lab, node), Ok)?;
        let states = helper.call(request)?;
        self.helpers.insert(node.to_owned(), helper);
        Ok(states)
    }

    /// By node.
    fn assign(&mut self, cx: &Context<'_>) -> BTreeMap<String, BTreeMap<Origin, Assignment>> {
        let observed = cx.observed.lock();
        let objects = &observed.history.objects;
        let mut nodes: BTreeMap<String, BTreeMap<Origin, Assignment>> =
            self.helpers.keys().map(|node| (node.clone(), BTreeMap::new())).collect();
        for (id, watched) in self.watched.iter_mut().enumerate() {
            if let Ok(current) = watched.calls.destinations(objects) {
                watched.destinations = current;
            }
            let rule = watched.calls.rule();
            let proxied = match rule {
                Rule::Http(_) => watched.seed.is_some() || self.proxies_early,
                Rule::Dns(_) => watched.seed.is_some(),
                Rule::Count => false,
            };
            // Each caller draws its own share.
            let mut seed = watched.seed.map(|seed| u64::from(seed) << 32);
            let mut add = |node: &str, origin, name, workload, destinations| {
                let assigned = nodes.entry(node.to_owned()).or_default();
                let own = assigned.entry(origin).or_insert(Assignment { name, workload, watches: BTreeMap::new() });
                own.watches.insert(id, Watch { rule: rule.clone(), destinations, proxied, seed });
                seed = seed.map(|seed| seed + 1);
            };
            for node in cx.lab.topology().nodes.iter().filter(|_| watched.calls.includes_nodes()) {
                add(&node.name, Origin::Node, node.name.clone(), None, watched.destinations.service.clone());
            }
            let mut callers = watched.calls.pods(objects);
            callers.sort_by_cached_key(|caller| caller.pod.to_string());
            for caller in callers {
                let (pod, destinations) = (&caller.pod, watched.destinations.of(&caller));
                let origin =
                    Origin::Pod { uid: pod.uid.clone(), namespace: pod.namespace.clone(), addresses: caller.addresses };
                add(&pod.node, origin, format!("Pod {pod}"), Some(caller.workload), destinations);
            }
        }
        nodes
    }

    fn record(&mut self, assignment: &Assignment, state: &CallerState) {
        for (id, watch) in &assignment.watches {
            let Watched { tally, coverage, late, .. } = &mut self.watched[*id];
            match state {
                CallerState::NotRunning => {}
                CallerState::Failed(error) => coverage.failures.push((assignment.name.clone(), error.clone())),
                CallerState::Applied { is_new, resets, counts } => {
                    coverage.applied += 1;
                    *tally.during.entry(assignment.workload.clone()).or_default() +=
                        counts.get(id).copied().unwrap_or_default();
                    if watch.proxied {
                        tally.resets += resets;
                    }
                    if *is_new && watch.seed.is_some() {
                        late.push(assignment.name.clone());
                    }
                }
            }
        }
    }
}
