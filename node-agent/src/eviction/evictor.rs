//! Sends evictions to the Pods' manager, and waits for them to take effect.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::mpsc;
use trellis_model::resources::is_finished;
use trellis_pod_machine::event::{Event, Note};

use super::ranking::Candidate;
use crate::context::Context;
use crate::pressure::thresholds::Breach;
use crate::state::persist::PodDir;
use crate::state::registry::PodView;

/// How long after its grace period an evicted Pod may take to release its resources before the next one is evicted.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A Pod's uid, and the event that evicts it.
pub type Verdict = (String, Event);

/// Evicts for one shortage at a time.
pub(super) struct Evictor {
    pub ctx: Arc<Context>,
    verdicts: mpsc::Sender<Verdict>,
    /// The last victim's directory, and how long it is waited for.
    pub stopping: Option<(PodDir, Instant)>,
}

impl Evictor {
    pub fn new(ctx: Arc<Context>, verdicts: mpsc::Sender<Verdict>) -> Self {
        Self { ctx, verdicts, stopping: None }
    }

    /// Whether the last victim may still hold resources. A measurement taken meanwhile justifies no further eviction.
    pub(crate) fn is_waiting(&mut self) -> bool {
        // A Pod's teardown removes these last.
        let holds_resources = |dir: &PodDir| dir.containers().exists() || dir.etc().exists();
        self.stopping.take_if(|(dir, deadline)| Instant::now() >= *deadline || !holds_resources(dir));
        self.stopping.is_some()
    }

    /// The Pods that can be evicted. That includes a deleted Pod in its grace period, which is then cut short.
    pub(crate) fn active_pods(&self) -> Vec<Arc<PodView>> {
        let mut pods = self.ctx.registry.all();
        pods.retain(|view| is_active(view));
        pods
    }

    pub(crate) fn announce(&self, breach: &Breach) {
        self.node_event(true, "EvictionThresholdMet", format!("Attempting to reclaim {}", breach.signal.resource()));
    }

    pub(crate) fn node_event(&self, warning: bool, reason: &'static str, message: String) {
        self.ctx.recorder.node(Note { warning, reason, message, container: None });
    }

    pub(crate) async fn evict(&mut self, victim: &Candidate, breach: &Breach) {
        let event = Event::EvictedForPressure { message: victim.message(breach), grace: breach.grace };
        self.send(&victim.pod, event, breach.signal.name(), breach.grace).await;
    }

    pub async fn send(&mut self, pod: &Pod, event: Event, label: &'static str, grace: Duration) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.stopping = Some((PodDir::new(&self.ctx.data_dir, &uid), Instant::now() + grace + CLEANUP_TIMEOUT));
        *self.ctx.pressure.latest().evictions.entry(label).or_default() += 1;
        // Err: the agent is ending.
        drop(self.verdicts.send((uid, event)).await);
    }
}

/// The object can be behind: on a full disk, the status of an evicted Pod may not be writable.
fn is_active(view: &PodView) -> bool {
    let has_processes = view.containers.iter().any(|container| container.running || container.starting);
    let will_restart = view.attached && view.pod.metadata.deletion_timestamp.is_none() && !is_finished(&view.pod);
    has_processes || will_restart
}
