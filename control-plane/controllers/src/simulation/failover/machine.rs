//! A simulated machine: what really runs on it, and what its agent tells the control plane.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeCondition};
use serde_json::json;
use trellis_model::conditions;
use trellis_model::evacuation::{Evacuation, STOPPED_BY_SHUTDOWN};

use super::history::{App, FENCE, Fault, History, SHUTDOWN_WAIT};
use crate::controllers::pods;
use crate::reconcile::builtin::ready_status;
use crate::reconcile::{Item, PodSummary};
use crate::simulation::Sim;

/// How long an agent holds back a replaced Pod, and the Pods of its disk cache.
const BOOT_DELAY: Duration = Duration::from_secs(15);

/// A Pod that the agent knows.
pub(super) struct Local {
    pub app: App,
    pub name: String,
    /// `Some` while its process runs.
    pub ready_at: Option<Duration>,
    stop_reported: bool,
    fence_at: Option<Duration>,
}

impl Local {
    pub fn is_ready(&self, at: Duration) -> bool {
        self.ready_at.is_some_and(|ready| ready <= at)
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
}

impl Machine {
    pub fn new(index: usize) -> Self {
        Self { index, name: format!("n{index}").into(), is_reachable: true, ..Self::default() }
    }

    pub fn deadlines(&self) -> impl Iterator<Item = Duration> {
        let of_pods = self.pods.values().flat_map(|pod| [pod.ready_at, pod.fence_at]).flatten();
        of_pods.chain(self.shutdown_by).chain([self.booted + BOOT_DELAY])
    }

    /// Applies the faults. Returns whether the lease or gossip notices a change.
    pub fn suffer(&mut self, history: &History, at: Duration) -> bool {
        let has = |fault| history.has(fault, self.index, at);
        let is_heard = !has(Fault::Partition) && !has(Fault::Silence);
        let is_off = has(Fault::PowerCut) || (has(Fault::Reboot) && (self.is_off || !is_heard));
        if self.is_off && !is_off {
            self.booted = at;
        }
        self.is_off = is_off;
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
                App::Stateful | App::Quorum | App::Fenced => true,
                App::Job => pod.stop_reported && !history.old_agents,
                _ => false,
            };
            if is_off || pod.fence_at.is_some_and(|deadline| deadline <= at) {
                pod.ready_at = None;
            } else if starts_offline && !needs_control_plane && !has(Fault::FailedDisk) {
                pod.ready_at.get_or_insert(at + history.start_delay);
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
                self.power_off(sim, &bound);
            } else if said != Some(Evacuation::ShutdownPending) {
                self.announce(sim, Some(Evacuation::ShutdownPending));
            }
            return;
        }
        let evacuation = has_failed_disk.then_some(Evacuation::DiskFailure);
        if said != evacuation || (evacuation.is_none() && ready_status(&node.object) != Some("True")) {
            self.announce(sim, evacuation);
        }
        self.pods.retain(|uid, _| bound.iter().any(|pod| pod.uid() == uid && !pod.deleting()));
        for pod in bound.iter().filter(|pod| !pod.object.is_finished() || (pod.deleting() && !has_failed_disk)) {
            if pod.deleting() {
                // It deletes a Pod only after it has removed the Pod's files.
                if has_failed_disk {
                    sim.report(&pod.key(), "Failed", |_| {})
                } else {
                    sim.agent(&pod.key())
                }
                continue;
            }
            let local = self.pods.entry(pod.uid().to_owned()).or_insert_with(|| {
                let app = *history.apps.iter().find(|app| pod.label("app") == Some(&app.name())).unwrap();
                Local { app, name: pod.name().to_owned(), ready_at: None, stop_reported: false, fence_at: None }
            });
            let is_unconfirmed = local.app == App::Fenced && pod.object.lost;
            local.fence_at = is_unconfirmed.then(|| local.fence_at.unwrap_or(at + FENCE));
            let is_held = is_unconfirmed || (pod.object.replaced && at < self.booted + BOOT_DELAY);
            if !is_held && !has_failed_disk {
                local.ready_at.get_or_insert(at + history.start_delay);
            }
            let is_ready = local.is_ready(at);
            if std::mem::take(&mut local.stop_reported) || (!is_ready && (pod.object.serving || !pod.object.reported)) {
                report_waiting(sim, pod, "ContainerCreating");
            } else if is_ready && !(pod.object.serving && pod.object.reported) {
                sim.agent(&pod.key());
            }
        }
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

    fn power_off(&mut self, sim: &mut Sim, bound: &[Arc<Item<PodSummary>>]) {
        for pod in bound {
            if let Some(local) = self.pods.get_mut(pod.uid()).filter(|local| local.ready_at.is_some()) {
                (local.ready_at, local.stop_reported) = (None, true);
                report_waiting(sim, pod, STOPPED_BY_SHUTDOWN);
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

fn report_waiting(sim: &mut Sim, pod: &Item<PodSummary>, reason: &str) {
    sim.report(&pod.key(), "Pending", |pod| {
        let status = pod.status.as_mut().unwrap();
        if status.pod_ip.is_some() {
            status.phase = Some("Running".into());
        }
        let container = json!({"name": "c", "state": {"waiting": {"reason": reason}}});
        status.container_statuses = Some(vec![serde_json::from_value(container).unwrap()]);
    });
}
