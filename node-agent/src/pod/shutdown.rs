//! Terminates a Pod while the agent is not running, with the same state machine and hooks as a deletion.
//!
//! The machine's state is not saved, so the Pod starts again after the next boot, as its restart policy says.
//! If that would make an interrupted container's exit final, the Pod fails, whatever the exit code.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use trellis_shim_protocol::ContainerState;

use super::event::{Effect, Event, Note, StopKind};
use super::machine::{Machine, Persisted, Record, ShimReport};
use super::plan::{PodPlan, RestartPolicy};
use super::steps::hooks::Instance;
use super::steps::sandbox;
use crate::pressure::thresholds::is_critical;
use crate::runtime::shim::{self, Shim, ShimError};
use crate::state::clock::Clock;
use crate::state::mailbox::Message;
use crate::state::persist::{PodDir, read_json, write_json};

/// How long after the grace period a container may take to exit, SIGKILL included.
const EXIT_TIMEOUT: Duration = Duration::from_secs(12);
const QUEUE: usize = 64;

/// A Pod whose shim is running.
pub(crate) struct RunningPod {
    pub uid: String,
    shim: Shim,
    dir: PodDir,
    pod: Pod,
    machine: Machine,
    containers: Vec<ContainerState>,
    pod_ips: Vec<String>,
    clock: Clock,
}

impl RunningPod {
    /// `None` if the shim has exited.
    pub(crate) async fn load(
        shim: Shim,
        uid: &str,
        data_dir: &Path,
        host_ip: Option<String>,
    ) -> Result<Option<Self>, ShimError> {
        let containers = match shim.state().await {
            Ok(state) => state.containers,
            Err(error) if error.is_gone() => return Ok(None),
            Err(error) => return Err(error),
        };
        let dir = PodDir::new(data_dir, uid);
        let pod = read_json(&dir.object()).unwrap_or_else(|| minimal_pod(&containers));
        let started = containers.iter().filter_map(|state| sandbox::shim_container(state, String::new()));
        let report = ShimReport { containers: started.collect(), dead: false };
        let (plan, clock) = (PodPlan::from_pod(&pod), Clock::start());
        let machine = match read_json::<Persisted>(&dir.state()).filter(|saved| saved.fits(uid)) {
            Some(saved) => Machine::recover(plan, &saved, Some(&report), clock.now()),
            None => Machine::adopt_blind(plan, &report, clock.now()),
        };
        let pod_ips = if machine.plan.host_network { Vec::from_iter(host_ip) } else { machine.addresses.clone() };
        Ok(Some(Self { uid: uid.to_owned(), shim, dir, pod, machine, containers, pod_ips, clock }))
    }

    pub(crate) fn metadata(&self) -> &ObjectMeta {
        &self.pod.metadata
    }

    pub(crate) fn is_critical(&self) -> bool {
        is_critical(&self.pod)
    }

    /// A CSI driver's node plugin is privileged, and so is a storage server such as Longhorn's.
    pub(crate) fn is_privileged(&self) -> bool {
        let mut containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        containers.any(|container| container.security_context.as_ref().is_some_and(|c| c.privileged == Some(true)))
    }

    /// Stops the containers within the Pod's grace period or `max_grace`, and then the shim. Returns how many
    /// containers needed SIGKILL.
    pub(crate) async fn terminate(mut self, max_grace: Duration, cgroup_root: String) -> Result<usize, ShimError> {
        let grace = self.machine.plan.grace.min(max_grace);
        let mut killed = BTreeSet::new();
        let final_exits = self.machine.final_exits();
        let stopped = self.stop_containers(grace, cgroup_root, &mut killed);
        if tokio::time::timeout(grace.saturating_add(EXIT_TIMEOUT), stopped).await.is_err() {
            tracing::warn!(uid = self.uid, "a container has not exited after SIGKILL");
        }
        if self.machine.plan.restart != RestartPolicy::Always && self.machine.final_exits() > final_exits {
            self.save_failure();
        }
        self.save_exits().await;
        self.shim.shutdown().await?;
        Ok(killed.len())
    }

    async fn stop_containers(&mut self, grace: Duration, cgroup_root: String, killed: &mut BTreeSet<String>) {
        let (tx, mut rx) = mpsc::channel(QUEUE);
        let mut follower = JoinSet::new();
        follower.spawn(sandbox::follow(self.shim.clone(), tx, cgroup_root, self.uid.clone()));
        let mut steps = JoinSet::new();
        let mut event = Event::Delete { grace };
        loop {
            for effect in self.machine.on_event(event, self.clock.now()) {
                match effect {
                    Effect::PreStop { container, attempt, grace } => {
                        if let Some((instance, _)) = self.instance(&container, attempt) {
                            steps.spawn(async move { Some(instance.pre_stop(grace).await) });
                        }
                    }
                    Effect::Stop { container, attempt, kind } => {
                        if let Some((instance, signal)) = self.instance(&container, attempt) {
                            steps.spawn(instance.stop(kind, signal));
                        }
                        killed.extend((kind == StopKind::Kill).then_some(container));
                    }
                    // The next agent cleans up and reports.
                    _ => {}
                }
            }
            if !self.machine.containers.iter().any(Record::alive) {
                return;
            }
            let deadline = self.machine.next_deadline().unwrap_or(Duration::MAX);
            let next = tokio::select! {
                Some(message) = rx.recv() => self.event_of(message),
                Some(done) = steps.join_next() => done.ok().flatten(),
                () = tokio::time::sleep_until(self.clock.instant(deadline).into()) => None,
            };
            event = next.unwrap_or(Event::Tick);
        }
    }

    fn event_of(&self, message: Message) -> Option<Event> {
        match message {
            Message::Event(event) => Some(event),
            Message::ShimExit(id, exit) => {
                let (container, attempt) = shim::labels(self.containers.iter().find(|state| state.id == id)?)?;
                Some(Event::Exited { container, attempt, id, exit: shim::exit(&exit, None, String::new()) })
            }
            _ => None,
        }
    }

    /// A run of a container, and its stop signal.
    fn instance(&self, name: &str, attempt: u32) -> Option<(Instance, i32)> {
        let labels = Some((name.to_owned(), attempt));
        let state = self.containers.iter().find(|state| shim::labels(state) == labels)?;
        let uid = self.uid.clone();
        let instance = Instance {
            shim: self.shim.clone(),
            spec: trellis_model::ephemeral::any_container(self.pod.spec.as_ref()?, name)?,
            id: state.id.clone(),
            attempt,
            pod_ips: self.pod_ips.clone(),
            record_event: Arc::new(move |note: Note| tracing::warn!(uid, reason = note.reason, "{}", note.message)),
        };
        Some((instance, shim::stop_signal(state)))
    }

    fn save_failure(&self) {
        let Some(mut saved) = read_json::<Persisted>(&self.dir.state()) else { return };
        saved.fail_by_shutdown();
        if let Err(error) = write_json(&self.dir.state(), &saved).and_then(|()| self.dir.sync_state()) {
            tracing::warn!(uid = self.uid, %error, "cannot record that the shutdown interrupted the Pod");
        }
    }

    /// The shim keeps exit codes below `/run`. Without a copy, a container that has finished would run again after the
    /// next boot.
    async fn save_exits(&self) {
        // The shim has one thread: when it answers, it has written every exit that it has announced.
        drop(self.shim.state().await);
        if let Err(error) = std::fs::copy(self.shim.state_file(), self.dir.shim_state()) {
            tracing::warn!(uid = self.uid, %error, "cannot save the containers' exit status");
        }
    }
}

/// Stands in for a Pod whose saved object is lost, so that its containers still get their stop signals.
fn minimal_pod(containers: &[ContainerState]) -> Pod {
    let names: BTreeSet<String> = containers.iter().filter_map(shim::labels).map(|(name, _)| name).collect();
    let containers = names.into_iter().map(|name| Container { name, ..Container::default() }).collect();
    Pod { spec: Some(PodSpec { containers, ..PodSpec::default() }), ..Pod::default() }
}
