//! What must hold throughout a history, and how long each workload was unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use trellis_model::evacuation::Evacuation;
use trellis_model::lost_pods::LostPods;

use super::history::{App, Fault};
use super::machine::{Local, Machine};
use super::run::Run;
use crate::reconcile::builtin::{is_dead, ready_status};
use crate::reconcile::{Item, Phase, PodSummary};

/// Kubernetes' grace period and toleration, and a Pod's start.
const RECOVERY: Duration = Duration::from_secs(360);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    WorseThanWaiting,
    RanTwice,
    StoppedWithoutSuccessor,
    ResetWithoutSuccessor,
    LastEndpointDropped,
    UnknownPodPreferred,
    DeadPodReady,
    NotRecovered,
    DataLeftBehind,
    ReplicasStacked,
}

#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Downtime {
    pub total: Duration,
    /// Without the time that is down to luck: after a fault hit the node that a Pod had moved to, the workload waits
    /// as Kubernetes would have, if it is slow to move or most nodes are gone.
    pub comparable: Duration,
    is_unlucky: bool,
}

#[derive(Default)]
pub(super) struct Observer {
    /// With the time of the first occurrence.
    pub violations: BTreeMap<(Violation, App), Duration>,
    pub downtime: BTreeMap<App, Downtime>,
    /// A reboot ends at a fixed time, so a longer wait for replacements makes it shorter.
    pub shutdown_waits: Duration,
    /// The workloads of each node before the first fault.
    homes: BTreeSet<(App, usize)>,
    /// UIDs, so that each deletion and reset is judged when it happens.
    deleted: BTreeSet<String>,
    reset: BTreeSet<String>,
    /// A line for each change of the Pods, to explain a failure.
    pub trace: Vec<(Duration, String)>,
}

impl Run<'_> {
    fn node(&self, machine: &Machine) -> &Node {
        &self.sim.engine.cache().get::<Node>("", &machine.name).unwrap().object
    }

    fn pods(&self, app: App) -> Vec<&Item<PodSummary>> {
        let name = app.name();
        self.sim
            .engine
            .cache()
            .all::<PodSummary>()
            .filter(|pod| pod.name().starts_with(&name))
            .map(|pod| &**pod)
            .collect()
    }

    fn processes(&self, app: App) -> impl Iterator<Item = (&Machine, &String, &Local)> {
        let all =
            self.machines.iter().flat_map(|machine| machine.pods.iter().map(move |(uid, pod)| (machine, uid, pod)));
        all.filter(move |(.., pod)| pod.app == app && pod.ready_at.is_some())
    }

    /// The endpoints that netd uses, and whether they are ready.
    fn endpoints(&self, app: App) -> (Vec<&Endpoint>, bool) {
        let name = app.name();
        let slices = self.sim.engine.cache().all::<EndpointSlice>().filter(|slice| slice.name().starts_with(&name));
        let all = slices.flat_map(|slice| &slice.object.endpoints);
        let serving = all.filter(|endpoint| endpoint.conditions.as_ref().unwrap().serving == Some(true));
        let (ready, others): (Vec<_>, _) = serving.partition(|e| e.conditions.as_ref().unwrap().ready == Some(true));
        if ready.is_empty() { (others, false) } else { (ready, true) }
    }

    fn is_available(&self, app: App) -> bool {
        let (endpoints, _) = self.endpoints(app);
        let is_used = |uid| endpoints.iter().any(|e| e.target_ref.as_ref().unwrap().uid.as_ref() == Some(uid));
        self.processes(app).any(|(machine, uid, pod)| machine.is_reachable && pod.is_ready(self.at) && is_used(uid))
    }

    fn is_troubled(&self, node: usize) -> bool {
        self.history.on(node).any(|incident| incident.during.contains(&self.at))
    }
}

impl Observer {
    fn require(&mut self, holds: bool, violation: Violation, app: App, run: &Run<'_>) {
        if !holds {
            self.violations.entry((violation, app)).or_insert(run.at);
        }
    }

    /// Call it before the agents act on the controllers' writes.
    pub fn check_deletions(&mut self, run: &Run<'_>) {
        for &app in &run.history.apps {
            let pods = run.pods(app);
            for (machine, uid, process) in run.processes(app) {
                if pods.iter().any(|pod| pod.uid() == uid && !pod.deleting()) || !self.deleted.insert(uid.clone()) {
                    continue;
                }
                let has_successor = match app {
                    App::Fenced => true,
                    App::Recreate | App::Stateful | App::Quorum | App::Job => {
                        run.machines.iter().any(|other| ready_status(run.node(other)) == Some("True"))
                    }
                    _ => pods.iter().any(|pod| pod.object.serving && !pod.deleting()),
                };
                let is_early = run.history.is_brief(machine.index, Some(Fault::FailedDisk));
                let serves = process.is_ready(run.at) && machine.silent_since.is_none();
                self.require(has_successor || !(is_early && serves), Violation::StoppedWithoutSuccessor, app, run);
            }
        }
    }

    /// The present state lasts for `span`.
    pub fn watch(&mut self, run: &Run<'_>, span: Duration) {
        let history = run.history;
        if run.machines.iter().any(|machine| machine.shutdown_by.is_some()) {
            self.shutdown_waits += span;
        }
        let edges = history.incidents.iter().flat_map(|incident| [incident.during.start, incident.during.end]);
        let quiet = run.at + span - edges.filter(|edge| *edge <= run.at).max().unwrap_or_default();
        let troubled = (0..history.nodes).filter(|node| run.is_troubled(*node)).count();
        let kubernetes_evicts = troubled < history.nodes && (troubled < 3 || troubled * 100 < history.nodes * 55);
        for &app in &history.apps {
            let pods = run.pods(app);
            self.check_processes(run, app, &pods);
            let (endpoints, has_ready) = run.endpoints(app);
            let host = |name: Option<&str>| run.machines.iter().find(|machine| name == Some(&*machine.name));
            let hosts = || endpoints.iter().filter_map(|endpoint| host(endpoint.node_name.as_deref()));
            let is_mixed = hosts().any(|on| on.silent_since.is_some()) && hosts().any(|on| !run.is_troubled(on.index));
            self.require(!is_mixed || quiet < Duration::from_secs(60), Violation::UnknownPodPreferred, app, run);
            let mut downtime = self.downtime.get(&app).copied().unwrap_or_default();
            for (pod, machine) in pods.iter().filter_map(|pod| Some((pod, host(pod.object.node.as_deref())?))) {
                let node = run.node(machine);
                let is_stale = is_dead(node) && pod.object.ready && quiet > Duration::from_secs(5);
                self.require(!is_stale, Violation::DeadPodReady, app, run);
                let is_leaving =
                    pod.deleting() || is_dead(node) || Evacuation::of(node) == Some(Evacuation::ShuttingDown);
                self.require(has_ready || is_leaving || !pod.object.serving, Violation::LastEndpointDropped, app, run);
                self.homes.extend(run.at.is_zero().then_some((app, machine.index)));
                downtime.is_unlucky |= !self.homes.contains(&(app, machine.index)) && run.is_troubled(machine.index);
            }
            if !run.is_available(app) {
                let is_quick = matches!(app, App::Single | App::Replicated | App::Recreate | App::Fenced);
                let has_stopped = !history.old_agents && pods.iter().any(|pod| pod.object.stopped_by_shutdown);
                let has_stopped =
                    has_stopped || pods.iter().any(|pod| pod.object.is_finished() && app == App::Stateful);
                let can_move = is_quick || (has_stopped && matches!(app, App::Stateful | App::Job));
                self.require(!(can_move && kubernetes_evicts && quiet > RECOVERY), Violation::NotRecovered, app, run);
                downtime.total += span;
                assert!(!run.at.is_zero(), "{app:?} has not started");
                let is_fair = !downtime.is_unlucky || (is_quick && troubled * 2 <= history.nodes);
                if is_fair && !history.looks_rebooted(run.at) {
                    downtime.comparable += span;
                }
            }
            self.downtime.insert(app, downtime);
        }
        if std::env::var_os(super::SEED).is_some() {
            self.trace.push((run.at, describe(run)));
            self.trace.dedup_by(|later, earlier| later.1 == earlier.1);
        }
    }

    fn check_processes(&mut self, run: &Run<'_>, app: App, pods: &[&Item<PodSummary>]) {
        let mut identities = BTreeSet::new();
        for (machine, uid, process) in run.processes(app) {
            let identity = if app == App::Job { "" } else { &process.name };
            self.require(identities.insert(identity), Violation::RanTwice, app, run);
            let must_stay = app == App::HostData && run.history.is_brief(0, Some(Fault::FailedDisk));
            self.require(!must_stay || machine.index == 0, Violation::DataLeftBehind, app, run);
            let address = pods.iter().find(|pod| pod.uid() == uid && !pod.deleting()).and_then(|pod| pod.object.ip);
            let lost = LostPods::of(&run.node(machine).metadata);
            let is_reset = address.zip(lost).is_some_and(|(address, lost)| !lost.awaited.contains(&address));
            let has_successor = pods.iter().any(|pod| pod.uid() != uid && pod.object.phase == Phase::Running);
            if is_reset && self.reset.insert(uid.clone()) {
                self.require(has_successor, Violation::ResetWithoutSuccessor, app, run);
            }
        }
    }

    pub fn finish(&mut self, run: &Run<'_>) {
        for &app in &run.history.apps {
            let is_marked = run.pods(app).iter().any(|pod| pod.object.lost || pod.object.failover_paused);
            self.require(run.is_available(app) && !is_marked, Violation::NotRecovered, app, run);
        }
        let mut hosts = BTreeSet::new();
        let is_spread = run.processes(App::Replicated).all(|(machine, ..)| hosts.insert(machine.index));
        let were_brief = (0..run.history.nodes).all(|node| run.history.is_brief(node, None));
        self.require(is_spread || !were_brief, Violation::ReplicasStacked, App::Replicated, run);
    }
}

fn describe(run: &Run<'_>) -> String {
    let nodes = run.machines.iter().map(|machine| {
        let node = run.node(machine);
        let is_lost =
            node.spec.iter().flat_map(|spec| spec.taints.iter().flatten()).any(trellis_model::taints::is_node_loss);
        format!("{:.1}{}", ready_status(node).unwrap_or_default(), if is_lost { "!" } else { "" })
    });
    let pods = run.sim.engine.cache().all::<PodSummary>().map(|pod| {
        let PodSummary { serving, lost, replaced, ref node, .. } = pod.object;
        let flags = [(serving, "+serving"), (lost, "+lost"), (replaced, "+replaced"), (pod.deleting(), "+deleted")];
        let flags: String = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
        format!("{}@{}{flags}", pod.name(), node.as_deref().unwrap_or("-"))
    });
    nodes.chain(pods).collect::<Vec<_>>().join(" ")
}
