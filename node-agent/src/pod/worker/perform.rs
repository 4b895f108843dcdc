//! Doing what the machine answers: each effect is one call here, and whatever waits is a task.
use super::{
    super::{
        devices,
        event::{Effect, Event, ProbeKind, Retry, StopKind},
        handback,
        steps::{self, hooks::Instance, probe, runtime_class::Handler, volumes},
        stop_report,
    },
    Message, Worker,
};
use crate::state::metrics::Operation;
use k8s_openapi::api::core::v1::Container;
use std::{sync::Arc, time::Instant};

/// Starts timing an operation. The result records its outcome and passes it on.
fn recorder(step: &steps::Step, operation: Operation) -> impl FnOnce(Event) -> Event + use<> {
    let (ctx, began) = (Arc::clone(&step.ctx), Instant::now());
    let is_user_namespaced = crate::runtime::userns::is_requested(&step.pod);
    move |outcome| {
        if is_user_namespaced {
            ctx.registry.metrics.record_user_namespaced(operation, is_runtime_error(&outcome));
        }
        ctx.registry.metrics.record_operation(operation, began, is_runtime_error(&outcome));
        outcome
    }
}

async fn complete(step: &steps::Step, began: Instant, outcome: Event) {
    step.ctx.registry.metrics.record_step(began.elapsed());
    tracing::debug!(uid = step.uid(), micros = began.elapsed().as_micros(), ?outcome, "step");
    drop(step.tx.send(Message::Event(outcome)).await);
}

fn is_runtime_error(outcome: &Event) -> bool {
    matches!(
        outcome,
        Event::SandboxFailed { .. }
            | Event::ConfigFailed { .. }
            | Event::StartFailed { .. }
            | Event::KillFailed { .. }
            | Event::TeardownFailed { .. }
    )
}

impl Worker {
    pub(super) fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::PrepareVolumes => {
                self.ctx.warmth.expect_start();
                self.prepare_volumes();
            }
            Effect::CreateSandbox => self.create_sandbox(),
            Effect::AttachNetwork => {
                self.follow_shim();
                self.attach();
            }
            Effect::EnsureImage { container } => self.ensure_image(container),
            Effect::Start { container, attempt } => {
                self.ctx.warmth.expect_start();
                self.start_container(container, attempt);
            }
            Effect::PostStart { container, attempt } => {
                if let Some(instance) = self.instance(&container, attempt) {
                    self.step(|_| instance.post_start());
                }
            }
            Effect::PreStop { container, attempt, grace } => {
                if let Some(instance) = self.instance(&container, attempt) {
                    self.step(move |_| async move { instance.pre_stop(grace).await });
                }
            }
            Effect::Stop { container, attempt, kind } => self.stop(&container, attempt, kind),
            Effect::StartProbe { container, attempt, kind } => self.start_probe(&container, attempt, kind),
            Effect::StopProbes { container, readiness } => {
                self.probes.entry(container).or_default().retain(|(kind, task)| {
                    let stays = *kind == ProbeKind::Readiness && !readiness;
                    if !stays {
                        task.abort();
                    }
                    stays
                });
            }
            Effect::DetachNetwork => self.detach(),
            Effect::Cleanup { keep_logs, keep_volumes } => self.cleanup(keep_logs, keep_volumes),
            Effect::DeleteFromApi => self.step(steps::delete_from_api),
            Effect::Persist { .. } if self.silent => {}
            Effect::Persist { sync } => {
                if let Err(error) = self.dir.save_state(&self.machine) {
                    tracing::error!(pod = %self.label(), %error, "cannot save the Pod's state; an agent restart \
                        may lose exit codes");
                    self.machine.not_saved();
                }
                if sync {
                    self.keep_end();
                }
            }
            Effect::ReportStatus => self.report(),
            Effect::Note(note) => self.ctx.recorder.note(&self.pod, note),
            Effect::Finished => self.finished = true,
        }
    }

    pub(super) fn snapshot(&self) -> steps::Step {
        steps::Step {
            ctx: self.ctx.clone(),
            pod: self.pod.clone(),
            dir: self.dir.clone(),
            shim: self.shim.clone(),
            addresses: self.machine.addresses.clone(),
            predates_level_6: self.machine.predates_level_6,
            late_volumes: self.late_volumes.clone(),
            tx: self.tx.clone(),
        }
    }

    /// Runs a step whose outcome is an event.
    fn step<F: Future<Output = Event> + Send>(&mut self, run: impl FnOnce(steps::Step) -> F + Send + 'static) {
        let (step, began) = (self.snapshot(), Instant::now());
        self.tasks.spawn(async move {
            let outcome = run(step.clone()).await;
            complete(&step, began, outcome).await;
        });
    }

    fn prepare_volumes(&mut self) {
        let old = self.refresher.take();
        old.into_iter().for_each(|task| task.abort());
        let (snapshot, tx, object) = (self.snapshot(), self.tx.clone(), self.object.subscribe());
        let (pulls, retry) = tokio::sync::watch::channel(());
        self.volume_pulls = Some(pulls);
        // Stays as long as the Pod does where its content may change.
        self.refresher = Some(self.tasks.spawn(async move {
            let (names, began) = (crate::volume::used::at_start(&snapshot.pod), Instant::now());
            let prepared = volumes::prepare(&snapshot, names, retry.clone()).await;
            snapshot.ctx.registry.metrics.record_mount(began, prepared.is_err());
            match prepared {
                Ok(sources) => {
                    drop(tx.send(Message::Event(Event::VolumesReady)).await);
                    let late = steps::late_volumes::maintain(snapshot.clone(), object.clone(), retry);
                    tokio::join!(volumes::keep_sources_fresh(snapshot, sources, object), late);
                }
                Err(failure) => {
                    let failed = Event::VolumesFailed { message: failure.message.clone(), retry: failure.retry };
                    drop(tx.send(Message::Event(failed)).await);
                    failure.send_on_change(&tx, Event::VolumesReleased).await;
                }
            }
        }));
    }

    fn create_sandbox(&mut self) {
        // A Pod that has run here must be able to start again without the control plane.
        let (has_run, was_refused) = (self.machine.has_run(), self.machine.missing_handler.is_some());
        let turn = handback::wait_for_turn(self.object.subscribe());
        let (waiting, cancelled) = tokio::sync::oneshot::channel();
        self.sandbox_wait = Some(waiting);
        self.step(move |s| async move {
            tokio::select! {
                () = turn => {}
                _ = cancelled => {}
            }
            if let Err(error) = stop_report::withdraw(&s).await {
                return Event::SandboxFailed { message: error.to_string() };
            }
            let mut handler = Handler::Default;
            if !has_run {
                match steps::runtime_class::handler(&s.ctx.conn, &s.pod, was_refused).await {
                    Ok(found) => handler = found,
                    Err(refusal) => return *refusal,
                }
            }
            if let Err(error) = devices::allocate(&s.ctx, &s.pod, handler == Handler::Nvidia).await {
                return Event::SandboxFailed { message: error.to_string() };
            }
            let record = recorder(&s, Operation::RunSandbox);
            record(steps::sandbox::create(s).await)
        });
    }

    fn attach(&mut self) {
        let network = Arc::clone(&self.network);
        self.step(move |s| async move {
            let _held = network.lock().await;
            steps::sandbox::attach(s).await
        });
    }

    /// Hands the namespace over once more: netd forgot it. Not while another attach is under way;
    /// if netd needs it then, the manager asks again.
    pub(super) fn reattach(&mut self) {
        let Ok(held) = Arc::clone(&self.network).try_lock_owned() else { return };
        let (snapshot, tx) = (self.snapshot(), self.tx.clone());
        self.tasks.spawn(async move {
            let event = steps::sandbox::attach(snapshot).await;
            // It changes nothing for the machine unless it brings addresses.
            if matches!(event, Event::NetworkAttached { .. }) {
                drop(tx.send(Message::Event(event)).await);
            }
            drop(held);
        });
    }

    fn detach(&mut self) {
        let network = Arc::clone(&self.network);
        self.step(move |s| async move {
            let _held = network.lock().await;
            steps::sandbox::detach(s).await
        });
    }

    pub(super) fn follow_shim(&mut self) {
        if self.events.as_ref().is_some_and(|e| !e.is_finished()) {
            return;
        }
        let (shim, tx) = (self.shim.clone(), self.tx.clone());
        let (cgroup_root, uid) = (self.ctx.cgroup_root.clone(), self.pod.metadata.uid.clone().unwrap_or_default());
        self.events = Some(self.tasks.spawn(steps::sandbox::follow(shim, tx, cgroup_root, uid)));
    }

    pub(super) fn container(&self, name: &str) -> Option<Container> {
        trellis_model::ephemeral::any_container(self.pod.spec.as_ref()?, name)
    }

    /// The runtime id of the container whose PID namespace an ephemeral container must join, if any.
    fn pid_target(&self, name: &str) -> Result<Option<String>, String> {
        let isolated =
            self.pod.spec.as_ref().filter(|s| s.share_process_namespace != Some(true) && s.host_pid != Some(true));
        let target = isolated.and_then(|s| trellis_model::ephemeral::find(s, name)?.target_container_name.as_ref());
        let Some(target) = target.filter(|target| !target.is_empty()) else { return Ok(None) };
        let running = self.machine.running().find(|(c, _)| c.plan.name == *target);
        running.map(|(c, _)| Some(c.id.clone())).ok_or_else(|| format!("target container {target:?} is not running"))
    }

    pub(super) fn image_name(&self, container: &str) -> String {
        let image = self.container(container).and_then(|c| c.image).unwrap_or_default();
        trellis_image::normalize(&image).unwrap_or(image)
    }

    pub(super) fn ensure_image(&mut self, container: String) {
        let Some(spec) = self.container(&container) else { return };
        let (snapshot, tx) = (self.snapshot(), self.tx.clone());
        self.tasks.spawn(async move {
            let message = steps::container::ensure_image(snapshot, spec).await;
            drop(tx.send(message).await);
        });
    }

    fn start_container(&mut self, container: String, attempt: u32) {
        let (Some(spec), Some(image)) = (self.container(&container), self.images.get(&container).cloned()) else {
            let message = "its image is not known".to_owned();
            return self.later(Event::ConfigFailed { container, attempt, message, retry: Retry::Soon });
        };
        let target = match self.pid_target(&container) {
            Ok(target) => target,
            Err(message) => return self.later(Event::ConfigFailed { container, attempt, message, retry: Retry::Soon }),
        };
        let id = steps::container::new_id();
        // Where the configuration was not there yet, the attempt's number comes again: signals and
        // probes are for this run, not for those that never reached the runtime.
        self.ids.retain(|_, (c, a)| *c != container || *a != attempt);
        self.ids.insert(id.clone(), (container, attempt));
        self.follow_shim();
        let (step, began) = (self.snapshot(), Instant::now());
        self.tasks.spawn(async move {
            let admitted = step.after_transfers().await;
            let record = recorder(&step, Operation::StartContainer);
            let started = steps::container::start(step.clone(), &spec, &image, id, attempt, target).await;
            drop(admitted);
            match started {
                Ok(event) => complete(&step, began, record(event)).await,
                Err(failure) => {
                    let (container, message) = (spec.name.clone(), failure.message.clone());
                    let failed = Event::ConfigFailed { container, attempt, message, retry: failure.retry };
                    complete(&step, began, record(failed)).await;
                    failure.send_on_change(&step.tx, Event::ConfigChanged { container: spec.name }).await;
                }
            }
        });
    }

    fn instance(&self, container: &str, attempt: u32) -> Option<Instance> {
        let step = self.snapshot();
        Some(Instance {
            shim: self.shim.clone(),
            spec: self.container(container)?,
            id: self.id_of(container, attempt)?,
            attempt,
            pod_ips: step.pod_ips(),
            record_event: Arc::new(move |note| step.ctx.recorder.note(&step.pod, note)),
        })
    }

    fn later(&mut self, event: Event) {
        self.step(move |_| async move { event });
    }

    fn stop(&mut self, container: &str, attempt: u32, kind: StopKind) {
        let Some(instance) = self.instance(container, attempt) else {
            if kind == StopKind::Kill {
                let message = "this instance of the container is unknown".to_owned();
                self.later(Event::KillFailed { container: container.to_owned(), attempt, message });
            }
            return;
        };
        let record = self.machine.containers.iter().find(|c| c.plan.name == container);
        let signal = steps::container::stop_signal(&instance.spec, record.and_then(|c| c.stop_signal.as_deref()));
        let (ctx, tx, began) = (Arc::clone(&self.ctx), self.tx.clone(), Instant::now());
        self.tasks.spawn(async move {
            let outcome = instance.stop(kind, signal).await;
            ctx.registry.metrics.record_operation(
                Operation::StopContainer,
                began,
                outcome.as_ref().is_some_and(is_runtime_error),
            );
            if let Some(event) = outcome {
                drop(tx.send(Message::Event(event)).await);
            }
        });
    }

    fn id_of(&self, container: &str, attempt: u32) -> Option<String> {
        self.ids.iter().find(|(_, (c, a))| c == container && *a == attempt).map(|(id, _)| id.clone())
    }

    pub(super) fn start_probe(&mut self, container: &str, attempt: u32, kind: ProbeKind) {
        let (Some(id), Some(spec)) = (self.id_of(container, attempt), self.container(container)) else { return };
        let running = self.machine.running().find(|(c, a)| c.plan.name == container && *a == attempt);
        let run = probe::Run {
            id,
            attempt,
            since: running.and_then(|(c, _)| c.running_since()),
            ready: running.is_some_and(|(c, _)| c.ready()),
        };
        let snapshot = self.snapshot();
        let task = self.tasks.spawn(probe::run(snapshot, spec, run, kind));
        self.probes.entry(container.to_owned()).or_default().push((kind, task));
    }

    /// Syncs the state, so that a Pod or a container that has finished does not run again after a power cut.
    fn keep_end(&mut self) {
        let (keeper, label) = (self.keeper.clone(), self.label());
        self.tasks.spawn(async move {
            if let Err(error) = keeper.keep_state().await {
                tracing::error!(pod = %label, %error, "cannot record that the Pod finished; it may run again \
                    after a power failure");
            }
        });
    }

    fn cleanup(&mut self, keep_logs: bool, keep_volumes: bool) {
        for task in [self.refresher.take(), self.events.take()].into_iter().flatten() {
            task.abort();
        }
        let keeper = self.keeper.clone();
        self.step(move |s| async move {
            if !keep_logs {
                keeper.close().await;
            } else if !keep_volumes {
                s.ctx.registry.history.release_volumes(s.uid()).await;
            }
            let record = recorder(&s, Operation::RemoveSandbox);
            record(steps::sandbox::cleanup(s, keep_logs, keep_volumes).await)
        });
    }
}
