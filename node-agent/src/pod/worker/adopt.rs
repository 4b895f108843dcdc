//! How a worker begins: with what is on disk, what the Pod's shim says, and what the object says.
use super::{
    super::{
        event::ProbeKind,
        keeper::Keeper,
        machine::{ALL_RESTARTING, Condition, DISRUPTION_TARGET, GONE_GRACE, Machine, Persisted, ShimReport},
        plan::PodPlan,
        status,
        steps::{self, sandbox::Inquiry},
    },
    Mailbox, Message, Worker, deletion,
};
use crate::{
    context::Context,
    runtime::shim::Shim,
    state::persist::{PodDir, read_json},
};
use k8s_openapi::api::core::v1::Pod;
use std::{collections::HashMap, sync::Arc};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
};

impl Worker {
    pub(super) async fn recover(
        ctx: Arc<Context>,
        pod: Arc<Pod>,
        tx: Mailbox,
        mut rx: mpsc::Receiver<Message>,
    ) -> Self {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let dir = PodDir::new(&ctx.data_dir, &uid);
        let shim = Shim::at(&ctx.shim_dir(&uid));
        let mut ids = HashMap::new();
        let (report, pod, gone) = ask(&ctx, &shim, pod, &dir, &mut ids, &mut rx).await;
        let plan = PodPlan::from_pod(&pod);
        let now = ctx.now();
        let saved = read_json::<Persisted>(&dir.state()).filter(|s| s.fits(&plan.uid));
        let adopted = report.as_ref().is_some_and(|r| !r.dead);
        // A full disk may have kept the eviction out of the saved state.
        let was_evicted = pod.status.as_ref().is_some_and(|status| status.reason.as_deref() == Some("Evicted"));
        let is_outdated = saved.as_ref().is_none_or(|saved| was_evicted && !saved.is_evicted());
        let silent = is_outdated && !adopted && status::is_terminal(&pod);
        let was_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
        let is_new = saved.is_none() && report.is_none() && !was_started && !silent;
        let mut machine = match (&saved, &report) {
            _ if silent => Machine::finished_elsewhere(plan, now),
            (Some(saved), report) => Machine::recover(plan, saved, report.as_ref(), now),
            // The data folder was lost, the shim was not: what it says is all there is.
            (None, Some(report)) if adopted => Machine::adopt_blind(plan, report, now),
            (None, _) => Machine::new(plan, now),
        };
        seed_conditions(&mut machine, &pod);
        machine.seed_ephemeral(&pod, now.wall);
        machine.unmet_gates = status::unmet_readiness_gates(&pod);
        let mut worker = Self {
            ctx,
            keeper: Keeper::new(dir.clone(), pod.clone()),
            object: watch::Sender::new(pod.clone()),
            pod,
            dir,
            machine,
            shim,
            tx,
            rx,
            tasks: JoinSet::new(),
            probes: HashMap::new(),
            events: None,
            refresher: None,
            limits: Default::default(),
            volume_pulls: None,
            sandbox_wait: None,
            late_volumes: watch::Sender::default(),
            images: HashMap::new(),
            ids,
            network: Arc::default(),
            wishes: watch::Sender::default(),
            silent,
            gone,
            is_new,
            is_reported: false,
            finished: false,
        };
        if adopted {
            worker.adopted();
        }
        worker
    }

    /// Watches the shim again, and probes what runs.
    fn adopted(&mut self) {
        self.follow_shim();
        let running: Vec<(String, u32, bool, bool, bool)> = self
            .machine
            .running()
            .map(|(c, attempt)| {
                let (p, stays) = (&c.plan, !c.is_stopping());
                let startup = p.startup_probe && !c.started;
                (p.name.clone(), attempt, startup && stays, p.readiness_probe && !startup, p.liveness_probe && stays)
            })
            .collect();
        tracing::info!(pod = %self.label(), running = running.len(), "adopted");
        for (name, attempt, startup, readiness, liveness) in running {
            if startup {
                self.start_probe(&name, attempt, ProbeKind::Startup);
                continue;
            }
            for (_, kind) in
                [(readiness, ProbeKind::Readiness), (liveness, ProbeKind::Liveness)].into_iter().filter(|(w, _)| *w)
            {
                self.start_probe(&name, attempt, kind);
            }
        }
    }
}

/// What the shim says, however long that takes; meanwhile the mailbox is read, or whoever writes to it
/// would wait with all other Pods. Answers also the newest object, and whether it left the API.
async fn ask(
    ctx: &Context,
    shim: &Shim,
    mut pod: Arc<Pod>,
    dir: &PodDir,
    ids: &mut HashMap<String, (String, u32)>,
    rx: &mut mpsc::Receiver<Message>,
) -> (Option<ShimReport>, Arc<Pod>, bool) {
    let (first, (going, unwanted)) = (pod.clone(), watch::channel(deletion(&pod)));
    let tell = |note| ctx.recorder.note(&first, note);
    let inquiry = Inquiry { shim, pod: &first, dir, cgroup_root: &ctx.cgroup_root, unwanted, tell: &tell };
    let found = steps::sandbox::report(inquiry, ids);
    tokio::pin!(found);
    let mut gone = false;
    loop {
        tokio::select! {
            report = &mut found => return (report, pod, gone),
            Some(message) = rx.recv() => match message {
                Message::Pod(newer) => pod = newer,
                Message::Gone => gone = true,
                // netd's wish comes again; nothing else is told of a Pod that is not looked after yet.
                _ => {}
            },
        }
        let grace = deletion(&pod).or(gone.then_some(GONE_GRACE));
        going.send_if_modified(|now| std::mem::replace(now, grace) != grace);
    }
}

fn seed_conditions(machine: &mut Machine, pod: &Pod) {
    let disruption = machine.disrupted.then_some(DISRUPTION_TARGET);
    let kinds = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", ALL_RESTARTING];
    for kind in kinds.into_iter().chain(disruption) {
        let old = pod.status.iter().flat_map(|s| s.conditions.iter().flatten()).find(|c| c.type_ == kind);
        if let Some(c) = old
            && let Some(since) = &c.last_transition_time
        {
            let condition = Condition {
                status: c.status == "True",
                reason: c.reason.clone().unwrap_or_default(),
                message: c.message.clone().unwrap_or_default(),
                since: since.0,
            };
            machine.seed_condition(kind, condition);
        }
    }
}
