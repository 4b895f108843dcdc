//! What must hold throughout a history, and how long each workload was unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use trellis_model::evacuation::Evacuation;
use trellis_model::lost_pods::LostPods;

use super::app::{App, Behavior};
use super::baseline;
use super::changes::Change;
use super::history::{Fault, Versions};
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
    OriginalNotBack,
    BystanderStopped,
    SecondSingleton,
    AcknowledgedWriteLost,
    AffinityBroken,
    TwoWriters,
    PodWithoutDisk,
    ScaledAwayPodKept,
    OutdatedPodRuns,
}

impl Violation {
    pub const ALL: [Self; 18] = [
        Self::WorseThanWaiting,
        Self::RanTwice,
        Self::StoppedWithoutSuccessor,
        Self::ResetWithoutSuccessor,
        Self::LastEndpointDropped,
        Self::UnknownPodPreferred,
        Self::DeadPodReady,
        Self::NotRecovered,
        Self::DataLeftBehind,
        Self::OriginalNotBack,
        Self::BystanderStopped,
        Self::SecondSingleton,
        Self::AcknowledgedWriteLost,
        Self::AffinityBroken,
        Self::TwoWriters,
        Self::PodWithoutDisk,
        Self::ScaledAwayPodKept,
        Self::OutdatedPodRuns,
    ];
}

#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Downtime {
    /// Without the time that is down to luck: after a fault hit the node that a Pod had moved to, the workload waits
    /// as Kubernetes would have, if it is slow to move or most nodes are gone.
    pub comparable: Duration,
    pub is_unlucky: bool,
}

#[derive(Default)]
pub(super) struct Observer {
    /// With the time of the first occurrence.
    pub violations: BTreeMap<(Violation, App), Duration>,
    /// The assertions whose precondition has held.
    pub applied: BTreeSet<Violation>,
    pub downtime: BTreeMap<App, Downtime>,
    /// By UID: the Pods from before the first fault, and their nodes. Each has data in an `emptyDir`.
    pub originals: BTreeMap<String, (App, usize)>,
    /// UIDs, so that each deletion and reset is judged when it happens.
    deleted: BTreeSet<String>,
    reset: BTreeSet<String>,
    /// By UID: the Pods of `Notes` that have acknowledged a write, and their nodes.
    writers: BTreeMap<String, usize>,
    /// A line for each change of the Pods, to explain a failure.
    pub trace: Vec<(Duration, String)>,
}

impl Run<'_> {
    fn machine(&self, name: Option<&str>) -> Option<&Machine> {
        self.machines.iter().find(|machine| name == Some(&*machine.name))
    }

    fn node(&self, machine: &Machine) -> &Node {
        &self.sim.engine.cache().get::<Node>("", &machine.name).unwrap().object
    }

    pub(super) fn pods(&self, app: App) -> Vec<&Item<PodSummary>> {
        let name = app.name();
        self.sim
            .engine
            .cache()
            .all::<PodSummary>()
            .filter(|pod| pod.name().starts_with(&name))
            .map(|pod| &**pod)
            .collect()
    }

    pub(super) fn processes(&self, app: App) -> impl Iterator<Item = (&Machine, &String, &Local)> {
        let all =
            self.machines.iter().flat_map(|machine| machine.pods.iter().map(move |(uid, pod)| (machine, uid, pod)));
        all.filter(move |(.., pod)| pod.app == app && pod.started.is_some())
    }

    /// The endpoints that netd uses, and whether they are ready.
    fn endpoints(&self, app: App) -> (Vec<&Endpoint>, bool) {
        let name = app.name();
        let slices = self.sim.engine.cache().all::<EndpointSlice>().filter(|slice| slice.name().starts_with(&name));
        let all = slices.flat_map(|slice| &slice.object.endpoints).flatten();
        let serving = all.filter(|endpoint| endpoint.conditions.as_ref().unwrap().serving == Some(true));
        let (ready, others): (Vec<_>, _) = serving.partition(|e| e.conditions.as_ref().unwrap().ready == Some(true));
        if ready.is_empty() { (others, false) } else { (ready, true) }
    }

    /// The processes that answer requests to the app's Service.
    fn servers(&self, app: App) -> impl Iterator<Item = (&Machine, &String, &Local)> {
        let (endpoints, _) = self.endpoints(app);
        self.processes(app).filter(move |(machine, uid, pod)| {
            let is_used = endpoints.iter().any(|e| e.target_ref.as_ref().unwrap().uid.as_ref() == Some(uid));
            machine.is_reachable && pod.serves(self.at) && is_used
        })
    }

    pub(super) fn is_available(&self, app: App) -> bool {
        self.servers(app).next().is_some()
    }

    fn is_troubled(&self, node: usize) -> bool {
        self.history.is_troubled(node, self.at)
    }
}

impl Observer {
    pub fn new(run: &Run<'_>) -> Self {
        let processes = run.history.apps.keys().flat_map(|app| run.processes(*app));
        let originals = processes.map(|(machine, uid, pod)| (uid.clone(), (pod.app, machine.index))).collect();
        Self { originals, ..Self::default() }
    }

    /// Call it only when the assertion's precondition holds.
    pub fn require(&mut self, holds: bool, violation: Violation, app: App, run: &Run<'_>) {
        self.applied.insert(violation);
        if !holds {
            self.violations.entry((violation, app)).or_insert(run.at);
        }
    }

    /// Call it before the agents act on the controllers' writes.
    pub(crate) fn check_deletions(&mut self, run: &Run<'_>) {
        for &app in run.history.apps.keys().filter(|app| !run.history.is_changed(**app)) {
            let pods = run.pods(app);
            for (machine, uid, process) in run.processes(app) {
                let is_deleted = !pods.iter().any(|pod| pod.uid() == uid && !pod.deleting());
                self.check_bystander(run, uid, machine, is_deleted);
                if !is_deleted || !self.deleted.insert(uid.clone()) {
                    continue;
                }
                let has_successor = match app {
                    App::Fenced | App::Filler => continue,
                    _ if app.is_recreated()
                        || matches!(
                            app,
                            App::Stateful | App::Quorum | App::Job | App::NetworkSet | App::NfsDatabase
                        ) =>
                    {
                        run.machines.iter().any(|other| ready_status(run.node(other)) == Some("True"))
                    }
                    _ => pods.iter().any(|pod| pod.object.serving && !pod.deleting()),
                };
                let is_early = run.history.is_brief(machine.index, Some(Fault::FailedDisk));
                let serves = process.serves(run.at) && machine.silent_since.is_none();
                // A replacement that is not Ready yet may give way to an original that is not either.
                let is_ready = pods.iter().any(|pod| pod.uid() == uid && pod.object.serving);
                if is_early && serves && (is_ready || self.originals.contains_key(uid)) {
                    self.require(has_successor, Violation::StoppedWithoutSuccessor, app, run);
                }
            }
        }
    }

    /// While another node has a fault, an original on a node that has had none keeps running.
    fn check_bystander(&mut self, run: &Run<'_>, uid: &str, machine: &Machine, is_deleted: bool) {
        let Some(&(app, _)) = self.originals.get(uid) else { return };
        let is_unharmed = run.history.on(machine.index).all(|incident| run.at < incident.during.start);
        let is_left_alone = is_unharmed && !baseline::may_have_evicted(run.history, run.at);
        if is_left_alone && (is_deleted || run.history.count_troubled(run.at) > 0) {
            self.require(!is_deleted, Violation::BystanderStopped, app, run);
        }
    }

    /// The present state lasts for `span`.
    pub fn watch(&mut self, run: &Run<'_>, span: Duration) {
        let quiet = run.at + span - run.history.edges().filter(|edge| *edge <= run.at).max().unwrap_or_default();
        for &app in run.history.apps.keys() {
            let pods = run.pods(app);
            self.check_processes(run, app);
            self.check_singleton(run, app);
            self.check_resets(run, app, &pods);
            self.check_endpoints(run, app, &pods, quiet);
            self.check_writers(run, app, &pods);
            self.count_downtime(run, app, &pods, span);
            if quiet > RECOVERY && baseline::evicts(run.history, run.at) && can_move(run, app, &pods) {
                self.require(run.is_available(app), Violation::NotRecovered, app, run);
            }
        }
        self.check_acknowledged_writes(run);
        self.check_scaling(run, span);
        if std::env::var_os(super::SEED).is_some() {
            self.trace.push((run.at, describe(run)));
            self.trace.dedup_by(|later, earlier| later.1 == earlier.1);
        }
    }

    fn check_endpoints(&mut self, run: &Run<'_>, app: App, pods: &[&Item<PodSummary>], quiet: Duration) {
        let (endpoints, has_ready) = run.endpoints(app);
        let hosts = || endpoints.iter().filter_map(|endpoint| run.machine(endpoint.node_name.as_deref()));
        let has_silent_replica = run.processes(app).any(|(machine, ..)| machine.silent_since.is_some());
        if has_silent_replica && hosts().any(|on| !run.is_troubled(on.index)) && quiet >= Duration::from_secs(60) {
            self.require(hosts().all(|on| on.silent_since.is_none()), Violation::UnknownPodPreferred, app, run);
        }
        for (pod, machine) in pods.iter().filter_map(|pod| Some((pod, run.machine(pod.object.node.as_deref())?))) {
            let node = run.node(machine);
            if is_dead(node) && quiet > Duration::from_secs(5) {
                self.require(!pod.object.ready, Violation::DeadPodReady, app, run);
            }
            let is_leaving = pod.deleting() || is_dead(node) || Evacuation::of(node) == Some(Evacuation::ShuttingDown);
            if pod.object.serving && !is_leaving {
                self.require(has_ready, Violation::LastEndpointDropped, app, run);
            }
        }
    }

    /// One Pod at most can write to a single-node volume, and one that has lost its disk is not kept.
    fn check_writers(&mut self, run: &Run<'_>, app: App, pods: &[&Item<PodSummary>]) {
        let can_write = |machine: &Machine| {
            app == App::LocalDatabase || machine.disk.can_write(run.sim.engine.cache(), &machine.name)
        };
        if app != App::LocalDatabase && !app.has_network_disk() {
            return;
        }
        let (writers, others): (Vec<_>, Vec<_>) = run.processes(app).partition(|(machine, ..)| can_write(machine));
        self.require(writers.len() <= 1, Violation::TwoWriters, app, run);
        let is_kept = |uid: &str| pods.iter().any(|pod| pod.uid() == uid && !pod.deleting());
        if app.has_network_disk() {
            self.require(!others.iter().any(|(_, uid, _)| is_kept(uid)), Violation::PodWithoutDisk, app, run);
        }
    }

    fn count_downtime(&mut self, run: &Run<'_>, app: App, pods: &[&Item<PodSummary>], span: Duration) {
        let history = run.history;
        let is_home = |node: usize| self.originals.values().any(|home| *home == (app, node));
        let mut hosts = pods.iter().filter_map(|pod| run.machine(pod.object.node.as_deref()));
        let is_unlucky = hosts.any(|machine| !is_home(machine.index) && run.is_troubled(machine.index));
        let downtime = self.downtime.entry(app).or_default();
        downtime.is_unlucky |= is_unlucky;
        if run.is_available(app) {
            return;
        }
        assert!(!run.at.is_zero(), "{app:?} has not started");
        let is_fair =
            !downtime.is_unlucky || (is_quick(run, app) && history.count_troubled(run.at) * 2 <= history.nodes);
        if is_fair && !history.looks_rebooted(run.at) {
            downtime.comparable += span;
        }
    }

    fn check_processes(&mut self, run: &Run<'_>, app: App) {
        let mut identities = BTreeSet::new();
        for (machine, _, process) in run.processes(app) {
            if matches!(app, App::Stateful | App::Quorum | App::Fenced | App::Job) {
                let identity = if app == App::Job { "" } else { &process.name };
                self.require(identities.insert(identity), Violation::RanTwice, app, run);
            }
            if app == App::HostData && run.history.is_brief(0, Some(Fault::FailedDisk)) {
                self.require(machine.index == 0, Violation::DataLeftBehind, app, run);
            }
        }
    }

    /// A reset ends the connections that exist at the time, so it takes nothing from a process that starts later.
    fn check_resets(&mut self, run: &Run<'_>, app: App, pods: &[&Item<PodSummary>]) {
        for pod in pods.iter().filter(|pod| !pod.deleting()) {
            let Some(machine) = run.machine(pod.object.node.as_deref()) else { continue };
            let lost = LostPods::of(&run.node(machine).metadata);
            let is_reset = pod.object.ip.zip(lost).is_some_and(|(address, lost)| !lost.awaited.contains(&address));
            let runs = run.processes(app).any(|(_, uid, _)| uid == pod.uid());
            let has_successor =
                pods.iter().any(|other| other.uid() != pod.uid() && other.object.phase == Phase::Running);
            if is_reset && self.reset.insert(pod.uid().to_owned()) && runs {
                self.require(has_successor, Violation::ResetWithoutSuccessor, app, run);
            }
        }
    }

    /// A singleton overlaps only as under Kubernetes: with an evicted Pod that has not stopped yet.
    fn check_singleton(&mut self, run: &Run<'_>, app: App) {
        let history = run.history;
        let mut applied = history.changes.iter().filter(|change| change.app == app && change.at <= run.at);
        if !app.is_singleton() || applied.any(Change::may_overlap) {
            return;
        }
        let pods = run.pods(app);
        let is_excused = |(machine, uid, process): &(&Machine, &String, &Local)| {
            let is_deleted = !pods.iter().any(|pod| pod.uid() == *uid && !pod.deleting());
            let is_evicted = is_deleted && baseline::may_have_evicted_from(history, machine.index, run.at);
            // A kubelet starts nothing without the control plane. Agents of earlier releases do.
            is_evicted && (!process.is_started_offline || history.versions == Versions::OldAgents)
        };
        let copies = run.processes(app).filter(|process| !is_excused(process)).count();
        self.require(copies <= 1, Violation::SecondSingleton, app, run);
    }

    /// Clients write all the time. A Pod that has answered one is deleted only when Kubernetes could have evicted it.
    fn check_acknowledged_writes(&mut self, run: &Run<'_>) {
        let app = App::Notes;
        if !run.history.apps.contains_key(&app) {
            return;
        }
        self.writers.extend(run.servers(app).map(|(machine, uid, _)| (uid.clone(), machine.index)));
        let pods = run.pods(app);
        for (uid, node) in self.writers.clone() {
            let exists = pods.iter().any(|pod| pod.uid() == uid && !pod.deleting());
            let may_be_evicted = baseline::may_have_evicted_from(run.history, node, run.at);
            self.require(exists || may_be_evicted, Violation::AcknowledgedWriteLost, app, run);
        }
    }
}

/// Whether a replacement serves within seconds.
fn is_quick(run: &Run<'_>, app: App) -> bool {
    matches!(app, App::Single | App::Replicated | App::Fenced) && run.history.traits(app).elsewhere == Behavior::Works
}

fn can_move(run: &Run<'_>, app: App, pods: &[&Item<PodSummary>]) -> bool {
    let has_reported_stop =
        run.history.versions != Versions::OldAgents && pods.iter().any(|pod| pod.object.stopped_by_shutdown);
    match app {
        App::Stateful => has_reported_stop || pods.iter().any(|pod| pod.object.is_finished()),
        App::Job => has_reported_stop,
        // It preempts once it is evicted, and a failed disk evicts no Pod without a successor.
        App::Important => !run.history.includes(Fault::FailedDisk),
        App::Recreate => run.history.traits(app).elsewhere == Behavior::Works,
        _ => is_quick(run, app),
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
        let PodSummary { serving, lost, replaced, start_allowed, ref node, .. } = pod.object;
        let flags = [
            (serving, "+serving"),
            (lost, "+lost"),
            (replaced, "+replaced"),
            (start_allowed == Some(true), "+returning"),
            (start_allowed == Some(false), "+held"),
            (pod.deleting(), "+deleted"),
        ];
        let flags: String = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
        format!("{}@{}{flags}", pod.name(), node.as_deref().unwrap_or("-"))
    });
    nodes.chain(pods).collect::<Vec<_>>().join(" ")
}
