//! The driver of one Pod: feeds its machine, and does what it answers. Steps that wait run as
//! tasks of their own ([`super::steps`]) and tell their outcome as an event; each ends by itself,
//! so the machine never waits for an answer that does not come.
mod adopt;
mod history;
mod limits;
mod perform;
mod resize_events;

use super::{
    event::{Event, ProbeKind},
    keeper::Keeper,
    machine::{Machine, Phase, State},
    plan::{PodPlan, seconds},
    status, steps,
};
use crate::{
    admission, api,
    context::Context,
    runtime::shim::{self, Shim},
    state::{
        persist::PodDir,
        registry::{ContainerView, PodView},
    },
};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};
use tokio::{
    sync::{Mutex, mpsc, oneshot, watch},
    task::{AbortHandle, JoinSet},
};
use trellis_image::Image;
use trellis_model::node_loss::{is_replaced, replaces, start_allowed};
use trellis_model::resources::Amounts;

pub use crate::state::clock::Clock;
pub use crate::state::mailbox::{Mailbox, Message};

/// Events waiting for one Pod's machine. Senders wait for room: none is lost.
const QUEUE: usize = 64;
/// A controller replaces a rejected Pod at once, and with `nodeName` or a toleration the next one comes here again.
const REJECTION_DELAY: Duration = Duration::from_secs(3);
/// Edits in quick succession cause one restart, and their author can read the Pod back before it turns unready, as
/// clients of the slower kubelet expect.
const IMAGE_CHANGE_DELAY: Duration = Duration::from_secs(2);
/// Trellis itself deletes a replacement when the original returns, so no `preStop` hook should be needed for every node
/// to withdraw its endpoint first.
const HANDBACK_DELAY: Duration = Duration::from_secs(2);

/// One Pod.
pub(crate) struct Worker {
    ctx: Arc<Context>,
    pod: Arc<Pod>,
    dir: PodDir,
    keeper: Keeper,
    machine: Machine,
    shim: Shim,
    tx: Mailbox,
    rx: mpsc::Receiver<Message>,
    tasks: JoinSet<()>,
    probes: HashMap<String, Vec<(ProbeKind, AbortHandle)>>,
    events: Option<AbortHandle>,
    refresher: Option<AbortHandle>,
    limits: limits::LiveLimits,
    /// Sending retries failed pulls of image volumes at once; dropping it cancels them.
    volume_pulls: Option<watch::Sender<()>>,
    /// Dropping it ends a replaced Pod's wait for its turn.
    sandbox_wait: Option<oneshot::Sender<()>>,
    late_volumes: watch::Sender<std::collections::BTreeSet<String>>,
    /// The object for whoever keeps volumes fresh: they may show its labels and annotations.
    object: watch::Sender<Arc<Pod>>,
    images: HashMap<String, Arc<Image>>,
    /// Runtime id → container, attempt.
    ids: HashMap<String, (String, u32)>,
    /// Held by whoever speaks with netd of this Pod: a repeated handoff is over before the Pod is
    /// detached, or netd would attach it again, for good.
    network: Arc<Mutex<()>>,
    wishes: watch::Sender<api::status::Wish>,
    /// The object says it all: nothing is written over it.
    silent: bool,
    /// The object left the API before anything was begun.
    gone: bool,
    /// No agent of this node has admitted it yet.
    is_new: bool,
    /// The object has the status that was last built.
    is_reported: bool,
    finished: bool,
}

impl Worker {
    /// Starts the worker of a Pod; it ends by itself when the Pod is over, and tells `over`.
    pub fn start(ctx: Arc<Context>, pod: Arc<Pod>, over: mpsc::Sender<String>) -> Mailbox {
        let (tx, rx) = mpsc::channel(QUEUE);
        let mailbox = tx.clone();
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        ctx.registry.set_mailbox(&uid, tx.clone());
        ctx.registry.history.add(&uid);
        // Before anybody sweeps, and before anything is fetched.
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        ctx.refs.kept().pin(&uid, namespace, &steps::references(&pod));
        tokio::spawn(async move {
            // Boxed, so that the task does not keep their memory for as long as the Pod exists.
            let mut worker = Box::pin(Self::recover(ctx.clone(), pod, tx, rx)).await;
            let (pending_since, device_changes) = (worker.is_new.then(Instant::now), ctx.devices.subscribe());
            Box::pin(worker.begin()).await;
            worker.run(pending_since, device_changes).await;
            drop(worker);
            ctx.registry.remove(&uid);
            ctx.admission.release(&uid);
            ctx.devices.release(&uid);
            let (kept, over_uid) = (Arc::clone(ctx.refs.kept()), uid.clone());
            // Err: the agent is ending.
            drop(tokio::task::spawn_blocking(move || kept.unpin(&over_uid)).await);
            drop(over.send(uid).await);
        });
        mailbox
    }

    fn label(&self) -> String {
        let meta = &self.pod.metadata;
        format!("{}/{}", meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
    }

    async fn begin(&mut self) {
        self.machine.fenceable = trellis_model::node_loss::fence_after(&self.pod.metadata).is_some();
        self.machine.image_change_delay = IMAGE_CHANGE_DELAY;
        if !self.is_new {
            self.ctx.admission.restore(&self.pod);
        }
        let first_seen = self.pod.clone();
        let first = match self.deletion() {
            // Before anything is begun: a Pod that is to go must not start first.
            _ if self.gone => Event::Gone,
            Some(grace) => Event::Delete { grace },
            None => self.admit().await,
        };
        let latest = std::mem::replace(&mut self.pod, first_seen);
        self.save_object();
        self.feed(first);
        if !Arc::ptr_eq(&latest, &self.pod) {
            self.on_pod(latest);
        }
        if self.is_new && !self.machine.is_ending() {
            let step = self.snapshot();
            self.tasks.spawn(async move {
                if let Some(text) = admission::affinity_warning(&step.ctx.conn, &step.pod, &step.ctx.node_name).await {
                    step.note(true, "NodeAffinity", text, None);
                }
            });
        }
    }

    async fn run(&mut self, mut pending_since: Option<Instant>, mut device_changes: watch::Receiver<()>) {
        let fencing = self.tasks.spawn(steps::fence::keep_renewing(self.snapshot()));
        let may_hold_devices = !trellis_devices::requested_resources(&self.pod).is_empty();
        while !self.finished {
            if let Some(since) = pending_since.take_if(|_| self.machine.phase() == Phase::Running) {
                self.ctx.registry.metrics.record_pod_start(since.elapsed());
            }
            if self.machine.is_kept() {
                fencing.abort();
                self.shrink();
            }
            let deadline = self.machine.next_deadline().map(|at| self.ctx.instant(at));
            let tick = async {
                match deadline {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                message = self.rx.recv() => match message {
                    Some(message) => self.on_message(message),
                    None => break,
                },
                () = tick => self.feed(Event::Tick),
                Ok(()) = device_changes.changed(), if may_hold_devices => self.report(),
                Some(done) = self.tasks.join_next(), if !self.tasks.is_empty() => {
                    if let Err(error) = done && error.is_panic() {
                        tracing::error!(pod = %self.label(), %error, "a step panicked");
                    }
                }
            }
        }
        self.tasks.shutdown().await;
    }

    /// Reduces a finished Pod to its machine and one copy of its object, which are enough to serve logs and delete it.
    fn shrink(&mut self) {
        if !self.tasks.is_empty() || !status::is_terminal(&self.pod) || !(self.is_reported || self.silent) {
            return;
        }
        // The clone drops the spare capacity of decoded lists.
        self.pod = Arc::new(Pod::clone(&self.pod));
        self.keeper = Keeper::new(self.dir.clone(), self.pod.clone());
        self.object.send_replace(self.pod.clone());
        (self.images, self.probes) = Default::default();
        // This ends the status writer, which has its own copies.
        self.wishes = watch::Sender::default();
        self.publish();
    }

    fn write_status(&mut self, status: PodStatus) {
        // The writer also ends when it finds the object missing.
        if self.wishes.is_closed() {
            self.wishes = api::status::writer(&self.ctx.conn);
        }
        self.wishes.send_replace(Some((self.pod.clone(), status)));
    }

    /// The first event of a Pod that is not deleted.
    async fn admit(&mut self) -> Event {
        if !self.is_new {
            return Event::Tick;
        }
        let (ctx, pod) = (self.ctx.clone(), self.pod.clone());
        let mut decision = std::pin::pin!(async {
            if rejection(&ctx, &pod).await.is_none() {
                return Event::Tick;
            }
            tokio::time::sleep(REJECTION_DELAY).await;
            rejection(&ctx, &pod).await.unwrap_or(Event::Tick)
        });
        // The manager, and with it every other Pod, would wait for a full mailbox.
        loop {
            tokio::select! {
                biased;
                event = &mut decision => return event,
                Some(message) = self.rx.recv() => match message {
                    Message::Gone => return Event::Gone,
                    Message::Pod(pod) => {
                        self.pod = pod;
                        if let Some(grace) = self.deletion() {
                            return Event::Delete { grace };
                        }
                    }
                    _ => {}
                },
            }
        }
    }

    fn on_message(&mut self, message: Message) {
        match message {
            Message::Pod(pod) => self.on_pod(pod),
            Message::Gone => self.feed(Event::Gone),
            Message::NodeAddressChanged => self.report(),
            Message::Relisted => self.report_again(),
            // A Pod that ends has let go, or is about to.
            Message::Reattach if self.machine.is_ending() => {}
            Message::Reattach => self.reattach(),
            Message::Event(event) => self.feed(event),
            Message::Image(container, asked, _) | Message::ImageFailed { container, asked, .. }
                if self.container(&container).is_some_and(|c| c.image.as_deref() != Some(&asked)) =>
            {
                // The spec names another one by now.
                self.ensure_image(container);
            }
            Message::ImageFailed { container, reason, message, .. } => {
                self.feed(Event::ImageFailed { container, reason, message });
            }
            Message::Image(container, _, image) => {
                let full = self.image_name(&container);
                let image_id = crate::image::status_id(&image, &full);
                let stop_signal = image.config.config().as_ref().and_then(|c| c.stop_signal().clone());
                self.images.insert(container.clone(), image);
                self.feed(Event::ImageReady { container, image_id, stop_signal });
            }
            Message::LimitsWritten(pod, result) => self.on_limits_written(pod, result),
            Message::ShimExit(id, exit) => self.on_exit(&id, &exit),
        }
    }

    fn on_pod(&mut self, pod: Arc<Pod>) {
        let old = std::mem::replace(&mut self.pod, pod);
        self.ctx.admission.update_requests(&self.pod);
        self.announce_resize(&old);
        let (was, is) = (&old.metadata, &self.pod.metadata);
        let unmet_gates = status::unmet_readiness_gates(&self.pod);
        let gates_changed = unmet_gates != self.machine.unmet_gates;
        self.machine.unmet_gates = unmet_gates;
        let is_edited = old.spec != self.pod.spec || was.labels != is.labels || was.annotations != is.annotations;
        let is_released = is_replaced(&old) && !is_replaced(&self.pod);
        let has_new_order = start_allowed(&old) != start_allowed(&self.pod);
        if gates_changed || is_edited || is_released || has_new_order {
            self.save_object();
        }
        self.object.send_replace(self.pod.clone());
        self.publish();
        if let Some(grace) = self.deletion() {
            self.delete(grace);
        } else if old.spec != self.pod.spec {
            self.feed(Event::Updated(PodPlan::from_pod(&self.pod)));
        } else if gates_changed {
            self.feed(Event::Tick);
        }
        if api::status::revision(&self.pod) < api::status::revision(&old) {
            // The control plane was put back to an earlier time: what was written last is not there any more.
            self.wishes = api::status::writer(&self.ctx.conn);
        }
        let is_undone = self.silent && status::is_terminal(&old) && !status::is_terminal(&self.pod);
        if let (true, Some(ended)) = (is_undone, &old.status) {
            // Only the object knew how the Pod ended, and a restore has undone that.
            self.write_status(ended.clone());
        }
        // The object may say less than was told, or what was true before that.
        self.report();
    }

    fn delete(&mut self, grace: Duration) {
        // A StatefulSet's replacement has the name of its original, which never returns.
        let has_original =
            replaces(&self.pod.metadata).is_some_and(|name| Some(name) != self.pod.metadata.name.as_deref());
        let conditions = self.pod.status.as_ref().and_then(|status| status.conditions.as_ref());
        let is_serving = trellis_model::conditions::is_true(conditions, "Ready") && !self.machine.is_ending();
        if !has_original || !is_serving || grace.is_zero() {
            return self.feed(Event::Delete { grace });
        }
        let tx = self.tx.clone();
        self.tasks.spawn(async move {
            tokio::time::sleep(trellis_proto::patience::stretched(HANDBACK_DELAY)).await;
            drop(tx.send(Message::Event(Event::Delete { grace })).await);
        });
    }

    /// The grace period, if the object is marked for deletion. A Pod that had finished by then keeps its logs for as
    /// long as a finalizer holds it.
    fn deletion(&self) -> Option<Duration> {
        let has_finalizer = self.pod.metadata.finalizers.as_ref().is_some_and(|all| !all.is_empty());
        let has_logs = !self.silent && self.machine.has_stopped() && !self.machine.is_removing();
        if has_finalizer && has_logs && status::is_terminal(&self.pod) { None } else { deletion(&self.pod) }
    }

    fn on_exit(&mut self, id: &str, exit: &trellis_shim_protocol::Exit) {
        let Some((container, attempt)) = self.ids.get(id).cloned() else { return };
        let message = super::termination_message::of_run(&self.pod, &self.dir, &container, id, attempt, exit.code);
        let started = self.machine.running().find(|(c, _)| c.id == id).and_then(|(c, _)| c.running_since());
        let mut exit = shim::exit(exit, None, message);
        exit.started = started;
        // Persisted by the machine's first effect; only then may the shim forget it.
        self.feed(Event::Exited { container, attempt, id: id.to_owned(), exit });
        self.ids.remove(id);
        let (shim, id, folder) = (self.shim.clone(), id.to_owned(), self.dir.containers());
        self.tasks.spawn(async move {
            match shim.delete(id.clone()).await {
                Ok(()) => {
                    let folder = folder.join(&id);
                    drop(tokio::task::spawn_blocking(move || trellis_sandbox::remove_tree(&folder)).await);
                }
                Err(error) => tracing::debug!(%id, %error, "cannot remove an exited container; it remains until \
                    the Pod is deleted"),
            }
        });
    }

    /// Gives an event to the machine and does what it answers.
    fn feed(&mut self, event: Event) {
        self.gone |= matches!(event, Event::Gone);
        if let (Event::ImagesImported, Some(pulls)) = (&event, &self.volume_pulls) {
            pulls.send_replace(());
        }
        self.record_event(&event);
        let failed_check = history::FailedCheck::of(&event);
        let effects = self.machine.on_event(event, self.ctx.now());
        for termination in self.machine.terminations.drain(..) {
            self.ctx.registry.terminations.count(termination);
        }
        if self.machine.is_ending() {
            self.volume_pulls = None;
            self.sandbox_wait = None;
        }
        let is_stopping = self.machine.running().any(|(container, _)| container.is_stopping());
        self.ctx.registry.transfers.set_stopping(&self.machine.plan.uid, is_stopping);
        for effect in effects {
            self.record_stop(&effect, failed_check.as_ref());
            self.perform(effect);
        }
    }

    /// Keeps the object for a start without the control plane.
    fn save_object(&mut self) {
        if self.machine.is_removing() {
            return;
        }
        let taken = self.keeper.take(self.pod.clone());
        let (keeper, label) = (self.keeper.clone(), self.label());
        self.tasks.spawn(async move {
            if let Err(error) = taken.and(keeper.keep_object().await) {
                tracing::error!(pod = %label, %error, "cannot cache the Pod; it will not start without the \
                    control plane");
            }
        });
    }

    /// Writes the status if the object has another, even though it was written before.
    fn report_again(&mut self) {
        if self.silent {
            return;
        }
        self.wishes.send_replace(None);
        self.report();
    }

    fn report(&mut self) {
        self.publish();
        if self.machine.has_stopped() {
            self.ctx.admission.release(&self.machine.plan.uid);
            self.ctx.devices.release(&self.machine.plan.uid);
        } else if self.gone {
            self.ctx.admission.release_requests(&self.machine.plan.uid);
        }
        // A restore can bring back a Pod that was gone, and the end of this run must not fail it.
        if self.silent || self.finished || self.gone {
            return;
        }
        self.sync_limits();
        let mut status = status::build(&self.machine, &self.pod, &self.ctx.host_ips(&self.pod));
        self.describe_limits(&mut status);
        self.ctx.devices.describe(&self.machine.plan.uid, &mut status);
        let same = |wish: &api::status::Wish| wish.as_ref().is_some_and(|(_, s)| *s == status);
        self.is_reported = self.pod.status.as_ref() == Some(&status);
        if !same(&self.wishes.borrow()) && !self.is_reported {
            self.write_status(status);
        }
    }

    /// What the server on 10250 needs to find logs and containers.
    fn publish(&self) {
        let containers = self.machine.containers.iter().map(|c| ContainerView {
            name: c.plan.name.clone(),
            id: c.id.clone(),
            running: matches!(c.state, State::Running { .. }),
            starting: c.state == State::Starting,
            between_runs: matches!(c.state, State::Waiting { .. }),
            state: c.describe(self.machine.is_settled()),
            waiting_reason: match &c.state {
                State::Waiting { reason, .. } => Some(reason.clone()),
                _ => c.config_error.as_ref().map(|_| "CreateContainerConfigError".to_owned()),
            },
            attempts: c.restart_count()
                + u32::from(c.alive() || c.last.is_some() || matches!(c.state, State::Ended(_))),
            main: c.plan.role == super::plan::Role::Main,
        });
        self.ctx.registry.publish(PodView {
            pod: self.pod.clone(),
            containers: containers.collect(),
            addresses: self.machine.addresses.clone(),
            removed_addresses: self.machine.removed_addresses.clone(),
            attached: self.machine.sandbox_ready() && !self.machine.is_kept(),
        });
    }
}

/// The event that ends a new Pod that may not run here.
async fn rejection(ctx: &Context, pod: &Pod) -> Option<Event> {
    if let Some(message) = ctx.pressure.rejection(pod) {
        return Some(Event::Rejected { reason: "Evicted", message });
    }
    let node = ctx.facts(pod, &[]);
    let allocatable = Amounts {
        cpu_milli: node.allocatable_cpu_milli,
        memory_bytes: node.allocatable_memory_bytes,
        ..Amounts::default()
    };
    if let Err(rejection) = ctx.admission.admit(&ctx.conn, pod, &allocatable).await {
        return Some(Event::Rejected { reason: rejection.reason(), message: rejection.to_string() });
    }
    let error = super::devices::admit(ctx, pod).await.err()?;
    let uid = pod.metadata.uid.as_deref().unwrap_or_default();
    ctx.admission.release(uid);
    ctx.devices.release(uid);
    Some(Event::Rejected { reason: "UnexpectedAdmissionError", message: error.to_string() })
}

fn deletion(pod: &Pod) -> Option<Duration> {
    let meta = &pod.metadata;
    meta.deletion_timestamp.as_ref()?;
    Some(meta.deletion_grace_period_seconds.map_or(super::plan::DEFAULT_GRACE, seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size_of_result<A, B, C, R>(_: impl FnOnce(A, B, C) -> R) -> usize {
        size_of::<R>()
    }

    #[test]
    fn what_a_finished_pod_keeps_of_its_task_and_mailbox_is_small() {
        // A channel allocates its slots in blocks of 32.
        let sizes = [size_of::<Worker>(), size_of_result(Worker::run), 32 * size_of::<Message>()];
        assert!(sizes.iter().sum::<usize>() < 10 << 10, "{sizes:?}");
    }
}
