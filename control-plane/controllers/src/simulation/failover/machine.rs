//! A simulated machine: what really runs on it, and what its agent tells the control plane.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeCondition, PodCondition, PodIP};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;
use trellis_model::conditions;
use trellis_model::evacuation::{Evacuation, STOPPED_BY_SHUTDOWN};
use trellis_model::failover::must_confirm_start;

use super::app::{App, Behavior};
use super::disk::Mount;
use super::history::{FENCE, Fault, History, SHUTDOWN_WAIT, Versions};
use crate::controllers::pods;
use crate::reconcile::builtin::ready_status;
use crate::reconcile::{Item, PodSummary};
use crate::simulation::Sim;

/// How long an agent holds back a replaced Pod, and the Pods of its disk cache.
const BOOT_DELAY: Duration = Duration::from_secs(15);
/// How long a program runs before it crashes.
const CRASH_AFTER: Duration = Duration::from_secs(5);
/// How long a `Recreate` Pod takes to stop. The others stop at once.
const STOP_TIME: Duration = Duration::from_secs(3);

/// What an agent reports of a Pod.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Report {
    Stopped,
    StoppedByShutdown,
    Running { since: Duration, is_ready: bool },
    Crashed,
}

/// A Pod that the agent knows.
pub(super) struct Local {
    pub app: App,
    pub name: String,
    /// `Some` while it has a sandbox.
    pub started: Option<Duration>,
    /// Its process was started from the node's disk, without the control plane.
    pub is_started_offline: bool,
    behavior: Behavior,
    lacks_probe: bool,
    serves_at: Duration,
    starts: i32,
    reported: Option<Report>,
    /// Its copy on disk says that it must not start.
    is_forbidden: bool,
    /// That copy says that it must not start without the control plane.
    must_confirm_start: bool,
    fence_at: Option<Duration>,
    stops_at: Option<Duration>,
}

impl Local {
    fn new(pod: &Item<PodSummary>, node: usize, history: &History) -> Self {
        let (&app, traits) = history.apps.iter().find(|(app, _)| pod.label("app") == Some(&app.name())).unwrap();
        Self {
            app,
            name: pod.name().to_owned(),
            started: None,
            is_started_offline: false,
            behavior: if node == 0 { Behavior::Works } else { traits.elsewhere },
            lacks_probe: traits.lacks_probe,
            serves_at: Duration::ZERO,
            starts: 0,
            reported: None,
            is_forbidden: false,
            must_confirm_start: false,
            fence_at: None,
            stops_at: None,
        }
    }

    pub fn serves(&self, at: Duration) -> bool {
        self.started.is_some() && self.behavior == Behavior::Works && self.serves_at <= at
    }

    pub(crate) fn skip_start_delay(&mut self) {
        self.serves_at = Duration::ZERO;
    }

    fn start(&mut self, history: &History, at: Duration) {
        if self.started.is_none() && !self.is_forbidden {
            self.started = Some(at);
            self.serves_at = at + history.start_delay;
            self.starts += 1;
            self.is_started_offline = false;
        }
    }

    fn crashes_at(&self) -> Option<Duration> {
        self.started.filter(|_| self.behavior == Behavior::Crashes).map(|since| since + CRASH_AFTER)
    }

    fn state(&self, at: Duration) -> Report {
        match self.started {
            None => Report::Stopped,
            Some(_) if self.crashes_at().is_some_and(|crash| crash <= at) => Report::Crashed,
            Some(since) => Report::Running { since, is_ready: self.lacks_probe || self.serves(at) },
        }
    }

    fn read_condition(&mut self, pod: &Item<PodSummary>, history: &History) {
        let is_held = pod.deleting() || pod.object.start_allowed == Some(false);
        self.is_forbidden = history.versions != Versions::OldAgents && is_held;
        self.must_confirm_start = history.versions != Versions::OldAgents && must_confirm_start(&pod.object.metadata);
    }

    fn report(&mut self, report: Report, sim: &mut Sim, pod: &Item<PodSummary>, at: Duration) {
        self.reported = Some(report);
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let state = match report {
            Report::Stopped => waiting("ContainerCreating"),
            Report::StoppedByShutdown => waiting(STOPPED_BY_SHUTDOWN),
            Report::Crashed => waiting("CrashLoopBackOff"),
            Report::Running { since, .. } => json!({"running": {"startedAt": Time(sim.now.wall - (at - since))}}),
        };
        let restarts = (self.starts - 1).max(0) + i32::from(report == Report::Crashed);
        let container = json!({"name": "c", "state": state, "restartCount": restarts});
        // As in the real report, a shutdown leaves this condition as it was.
        let status = if report == Report::Stopped { "False" } else { "True" }.to_owned();
        let sandbox = PodCondition { type_: "PodReadyToStartContainers".into(), status, ..PodCondition::default() };
        sim.pod_ips += 1;
        let ip = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 244, 0, 1)) + sim.pod_ips).to_string();
        let (is_ready, now) = (matches!(report, Report::Running { is_ready: true, .. }), sim.now.time());
        sim.report(&pod.key(), if is_ready { "Running" } else { "Pending" }, |pod| {
            let status = pod.status.as_mut().unwrap();
            if self.starts > 0 {
                let ip = status.pod_ip.get_or_insert(ip).clone();
                status.pod_ips = Some(vec![PodIP { ip }]);
                status.phase = Some("Running".into());
            }
            status.container_statuses = Some(vec![serde_json::from_value(container).unwrap()]);
            conditions::set(&mut status.conditions, sandbox, now);
        });
    }
}

#[derive(Default)]
pub(super) struct Machine {
    pub index: usize,
    pub name: Arc<str>,
    /// By UID.
    pub pods: BTreeMap<String, Local>,
    pub is_reachable: bool,
    /// Since when its agent has renewed no lease.
    pub silent_since: Option<Duration>,
    is_off: bool,
    booted: Duration,
    pub shutdown_by: Option<Duration>,
    pub disk: Mount,
}

impl Machine {
    pub fn new(index: usize) -> Self {
        Self { index, name: format!("n{index}").into(), is_reachable: true, ..Self::default() }
    }

    pub(crate) fn deadlines(&self) -> impl Iterator<Item = Duration> {
        let of_pods = self
            .pods
            .values()
            .flat_map(|pod| [Some(pod.serves_at), pod.crashes_at(), pod.fence_at, pod.stops_at])
            .flatten();
        of_pods.chain(self.shutdown_by).chain([self.booted + BOOT_DELAY])
    }

    /// Applies the faults. Returns whether the lease or gossip notices a change.
    pub(crate) fn suffer(&mut self, history: &History, at: Duration) -> bool {
        let has = |fault| history.has(fault, self.index, at);
        let is_heard = !has(Fault::Partition) && !has(Fault::Silence);
        let is_off = has(Fault::PowerCut) || (has(Fault::Reboot) && (self.is_off || !is_heard));
        if self.is_off && !is_off {
            self.booted = at;
        }
        self.is_off = is_off;
        if is_off {
            self.disk.lose_power();
        }
        self.shutdown_by = (has(Fault::Reboot) && !is_off).then(|| self.shutdown_by.unwrap_or(at + SHUTDOWN_WAIT));
        let before = (self.is_reachable, self.silent_since);
        self.is_reachable = !is_off && !has(Fault::Partition);
        self.silent_since = (is_off || !is_heard).then(|| self.silent_since.unwrap_or(at));
        let starts_offline = has(Fault::Partition) && !has(Fault::Silence) && at >= self.booted + BOOT_DELAY;
        for pod in self.pods.values_mut() {
            if pod.app == App::Fenced && self.silent_since.is_some() {
                pod.fence_at.get_or_insert(at + FENCE);
            }
            let needs_control_plane = match pod.app {
                _ if pod.must_confirm_start => true,
                App::Stateful | App::Quorum | App::Fenced | App::NetworkSet => true,
                App::NetworkDatabase => !self.disk.exists(),
                App::Job => pod.reported == Some(Report::StoppedByShutdown) && history.versions != Versions::OldAgents,
                _ => false,
            };
            if is_off || [pod.fence_at, pod.stops_at].into_iter().flatten().any(|deadline| deadline <= at) {
                pod.started = None;
            } else if starts_offline && !needs_control_plane && !has(Fault::FailedDisk) && pod.stops_at.is_none() {
                let was_stopped = pod.started.is_none();
                pod.start(history, at);
                pod.is_started_offline |= was_stopped;
            }
        }
        before != (self.is_reachable, self.silent_since)
    }

    /// One round of the agent's work. The cache must be current.
    pub fn act(&mut self, sim: &mut Sim, history: &History, at: Duration) {
        if self.silent_since.is_some() {
            return;
        }
        let bound: Vec<_> = sim.engine.cache().pods_on(&self.name).cloned().collect();
        let node = sim.engine.cache().get::<Node>("", &self.name).unwrap().clone();
        let (said, has_failed_disk) = (Evacuation::of(&node.object), history.has(Fault::FailedDisk, self.index, at));
        if let Some(deadline) = self.shutdown_by {
            if said == Some(Evacuation::ShuttingDown) || at >= deadline {
                self.power_off(sim, &bound, history, at);
                self.disk.unmount();
                self.disk.report(sim, &node);
            } else if said != Some(Evacuation::ShutdownPending) {
                self.announce(sim, Some(Evacuation::ShutdownPending));
            }
            return;
        }
        let evacuation = has_failed_disk.then_some(Evacuation::DiskFailure);
        if said != evacuation || (evacuation.is_none() && ready_status(&node.object) != Some("True")) {
            self.announce(sim, evacuation);
        }
        self.pods.retain(|uid, local| {
            let Some(pod) = bound.iter().find(|pod| pod.uid() == uid) else { return false };
            let stops_slowly = local.app.is_recreated() && local.started.is_some();
            !pod.deleting() || (stops_slowly && at < *local.stops_at.get_or_insert(at + STOP_TIME))
        });
        if !self.pods.values().any(|local| local.app.has_network_disk() && local.starts > 0) {
            self.disk.unmount();
        }
        for pod in bound.iter().filter(|pod| !pod.object.is_finished() || (pod.deleting() && !has_failed_disk)) {
            if pod.deleting() && self.pods.contains_key(pod.uid()) {
                continue;
            }
            if pod.deleting() {
                // It deletes a Pod only after it has removed the Pod's files.
                if has_failed_disk {
                    sim.report(&pod.key(), "Failed", |pod| pod.status.as_mut().unwrap().container_statuses = None)
                } else {
                    sim.agent(&pod.key())
                }
                continue;
            }
            let local = self.pods.entry(pod.uid().to_owned()).or_insert_with(|| Local::new(pod, self.index, history));
            local.read_condition(pod, history);
            let is_unconfirmed = local.app == App::Fenced && pod.object.lost;
            local.fence_at = is_unconfirmed.then(|| local.fence_at.unwrap_or(at + FENCE));
            let is_told = history.versions != Versions::OldAgents && pod.object.start_allowed.is_some();
            let awaits_decision = pod.object.replaced && !is_told && at < self.booted + BOOT_DELAY;
            let may_start = !is_unconfirmed && !awaits_decision && !has_failed_disk && !local.is_forbidden;
            if may_start && (!local.app.has_network_disk() || self.disk.mount(sim.engine.cache(), &self.name)) {
                local.start(history, at);
            }
            let state = local.state(at);
            if local.reported != Some(state) || !pod.object.reported {
                local.report(state, sim, pod, at);
            }
        }
        self.disk.report(sim, &node);
    }

    /// What `trellis drain` and `trellis uncordon` do.
    pub fn drain(&self, sim: &mut Sim, is_drained: bool) {
        sim.update("", &self.name, |node: &mut Node| {
            node.spec.get_or_insert_default().unschedulable = Some(is_drained)
        });
        let evicted = sim.engine.cache().pods_on(&self.name).filter(|_| is_drained);
        for deletion in evicted.filter_map(|pod| pods::delete(pod, &sim.now)).collect::<Vec<_>>() {
            sim.commit(vec![deletion]);
        }
    }

    fn power_off(&mut self, sim: &mut Sim, bound: &[Arc<Item<PodSummary>>], history: &History, at: Duration) {
        for pod in bound {
            if let Some(local) = self.pods.get_mut(pod.uid()).filter(|local| local.started.is_some()) {
                local.started = None;
                local.read_condition(pod, history);
                local.report(Report::StoppedByShutdown, sim, pod, at);
            }
        }
        self.is_off = true;
    }

    fn announce(&self, sim: &mut Sim, evacuation: Option<Evacuation>) {
        let (status, reason) = evacuation.map_or(("True", "NodeAgentReady"), |why| ("False", why.reason()));
        let (type_, status, reason) = ("Ready".into(), status.into(), Some(reason.into()));
        let (ready, now) = (NodeCondition { type_, status, reason, ..NodeCondition::default() }, sim.now.time());
        sim.update("", &self.name, |node: &mut Node| {
            conditions::set(&mut node.status.get_or_insert_default().conditions, ready, now);
        });
    }
}
