//! The machine's state in Kubernetes' words: `status` of a Pod.
use super::{
    machine::{ALL_RESTARTING, CONFIG_ERROR, DISRUPTION_TARGET, Ended, Machine, Phase, Record, State},
    plan::Role,
};
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, HostIP,
    Pod, PodCondition, PodIP, PodStatus,
};
use trellis_model::resources::qos_class;
pub use trellis_volume::api::time;

/// The scheme of container ids in status.
const ID_SCHEME: &str = "trellis://";
/// The scheduler sets this condition, and the agent takes it over.
pub(crate) const SCHEDULED: &str = "PodScheduled";
/// The order in which conditions are written.
const CONDITIONS: [&str; 6] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", ALL_RESTARTING, DISRUPTION_TARGET];

/// The status of `pod` as `machine` sees it. Conditions of others are kept.
pub fn build(machine: &Machine, pod: &Pod, host_ip: &str) -> PodStatus {
    let old = pod.status.clone().unwrap_or_default();
    // Everybody takes the end to mean that the Pod holds nothing any more, neither address nor room: it is
    // told when nothing runs, as the kubelet does it. One that was told already stays.
    let over = matches!(machine.phase(), Phase::Succeeded | Phase::Failed);
    let early = over && machine.containers.iter().any(Record::alive) && !is_terminal(pod);
    let phase = match machine.phase() {
        _ if early && machine.initialized() => Phase::Running,
        _ if early => Phase::Pending,
        phase => phase,
    };
    let addresses: Vec<String> = if machine.plan.host_network {
        vec![host_ip.to_owned()]
    } else if machine.addresses.is_empty() && !machine.released.is_empty() {
        machine.released.clone()
    } else if machine.addresses.is_empty() && machine.is_kept() {
        // A finished Pod keeps showing the address it had.
        old.pod_ips.iter().flatten().map(|p| p.ip.clone()).collect()
    } else {
        machine.addresses.clone()
    };
    let statuses = |wanted: fn(Role) -> bool| -> Option<Vec<ContainerStatus>> {
        let all: Vec<_> =
            machine.containers.iter().filter(|c| wanted(c.plan.role)).map(|c| container(c, machine)).collect();
        // Clients would show a rejected Pod as ContainerCreating instead of its reason.
        (!all.is_empty() && machine.rejected.is_none()).then_some(all)
    };
    let (reason, message) = if let Some(why) = machine.evicted.as_ref().filter(|_| !early) {
        (Some(machine.rejected.as_deref().unwrap_or("Evicted").to_owned()), Some(why.clone()))
    } else if machine.deadline_exceeded && !early {
        let text = "Pod was active on the node longer than the specified deadline";
        (Some("DeadlineExceeded".to_owned()), Some(text.to_owned()))
    } else {
        (None, None)
    };
    PodStatus {
        phase: Some(phase.word().to_owned()),
        conditions: Some(conditions(machine, &old, pod)),
        reason,
        message,
        host_ip: Some(host_ip.to_owned()),
        host_ips: Some(vec![HostIP { ip: host_ip.to_owned() }]),
        pod_ip: addresses.first().cloned(),
        pod_ips: (!addresses.is_empty()).then(|| addresses.iter().map(|ip| PodIP { ip: ip.clone() }).collect()),
        start_time: Some(old.start_time.clone().unwrap_or_else(|| time(machine.start_time))),
        init_container_statuses: statuses(Role::is_init),
        ephemeral_container_statuses: statuses(|r| r == Role::Ephemeral),
        container_statuses: statuses(|r| r == Role::Main),
        qos_class: old.qos_class.clone().or_else(|| pod.spec.as_ref().map(|s| qos_class(s).to_owned())),
        observed_generation: pod.metadata.generation,
        ..old
    }
}

fn conditions(machine: &Machine, old: &PodStatus, pod: &Pod) -> Vec<PodCondition> {
    let generation = pod.metadata.generation;
    let mut all: Vec<PodCondition> = CONDITIONS
        .iter()
        .filter_map(|kind| machine.conditions.get(kind).map(|c| (kind, c)))
        .map(|(kind, c)| PodCondition {
            type_: (*kind).to_owned(),
            status: if c.status { "True" } else { "False" }.to_owned(),
            reason: (!c.reason.is_empty()).then(|| c.reason.clone()),
            message: (!c.message.is_empty()).then(|| c.message.clone()),
            last_transition_time: Some(time(c.since)),
            observed_generation: generation,
            ..Default::default()
        })
        .collect();
    // A Pod that was created with its node's name has no such condition yet.
    let bound = old.conditions.iter().flatten().find(|c| c.type_ == SCHEDULED && c.status == "True");
    all.push(PodCondition {
        type_: SCHEDULED.to_owned(),
        status: "True".to_owned(),
        last_transition_time: bound.map_or(&pod.metadata.creation_timestamp, |c| &c.last_transition_time).clone(),
        observed_generation: generation,
        ..Default::default()
    });
    let others = old.conditions.iter().flatten().filter(|c| c.type_ != SCHEDULED);
    all.extend(others.filter(|c| !machine.conditions.contains_key(c.type_.as_str())).cloned());
    all
}

fn container(c: &Record, machine: &Machine) -> ContainerStatus {
    let ready = match (c.plan.role, &c.state) {
        (Role::Init, State::Ended(e)) => e.exit.code == 0,
        (Role::Ephemeral, _) => false,
        _ => c.ready(),
    };
    let starting = || {
        if let Some(missing) = &c.config_error {
            return waiting(CONFIG_ERROR, missing);
        }
        let reason = match (c.plan.role, machine.initialized()) {
            (Role::Main, true) | (Role::Ephemeral, _) => "ContainerCreating",
            (Role::Main, false) | (Role::Init | Role::Sidecar, _) => "PodInitializing",
        };
        waiting(reason, c.pulling.as_deref().unwrap_or_default())
    };
    let settled = machine.is_settled();
    let (state, last) = match (&c.state, &c.last) {
        (State::Waiting { .. }, Some(e)) if settled => (terminated(e), None),
        (State::Waiting { reason, message, .. }, last) if c.pulling.is_none() => {
            (waiting(reason, message), last.as_ref())
        }
        // Whatever the last try came to, this one is on its way.
        (State::Waiting { .. } | State::Starting, last) => (starting(), last.as_ref()),
        (State::Running { since }, last) => {
            let running = ContainerStateRunning { started_at: Some(time(*since)) };
            (ContainerState { running: Some(running), ..Default::default() }, last.as_ref())
        }
        (State::Ended(e), last) => (terminated(e), last.as_ref()),
    };
    let id = match &c.state {
        State::Ended(e) => &e.id,
        State::Waiting { .. } if c.id.is_empty() => c.last.as_ref().map_or(&c.id, |e| &e.id),
        _ => &c.id,
    };
    let last_state = last.map(terminated).unwrap_or_default();
    let main_like = c.plan.role != Role::Init;
    ContainerStatus {
        name: c.plan.name.clone(),
        image: c.current_image().to_owned(),
        image_id: c.image_id.clone(),
        container_id: (!id.is_empty()).then(|| format!("{ID_SCHEME}{id}")),
        ready,
        started: Some(if main_like { c.started && c.alive() } else { c.alive() }),
        restart_count: i32::try_from(c.restart_count()).unwrap_or(i32::MAX),
        state: Some(state),
        last_state: Some(last_state),
        ..Default::default()
    }
}

fn waiting(reason: &str, message: &str) -> ContainerState {
    let waiting = ContainerStateWaiting {
        reason: Some(reason.to_owned()),
        message: (!message.is_empty()).then(|| message.to_owned()),
    };
    ContainerState { waiting: Some(waiting), ..Default::default() }
}

fn terminated(e: &Ended) -> ContainerState {
    let terminated = ContainerStateTerminated {
        exit_code: e.exit.code,
        signal: e.exit.signal,
        reason: Some(e.reason.clone()),
        message: (!e.exit.message.is_empty()).then(|| e.exit.message.clone()),
        started_at: e.exit.started.map(time),
        finished_at: Some(time(e.exit.finished)),
        container_id: (!e.id.is_empty()).then(|| format!("{ID_SCHEME}{}", e.id)),
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

/// Why the Pod's readiness gates keep it unready, in the kubelet's words; `None` if all are met.
pub fn unmet_readiness_gates(pod: &Pod) -> Option<String> {
    let conditions = pod.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    let gates = pod.spec.iter().flat_map(|s| s.readiness_gates.iter().flatten()).map(|gate| &gate.condition_type);
    let unmet: Vec<String> = gates
        .filter_map(|gate| match conditions.iter().find(|c| c.type_ == *gate) {
            Some(c) if c.status == "True" => None,
            Some(c) => Some(format!("the status of pod readiness gate {gate:?} is not \"True\", but {}", c.status)),
            None => Some(format!("corresponding condition of pod readiness gate {gate:?} does not exist.")),
        })
        .collect();
    (!unmet.is_empty()).then(|| unmet.join(", "))
}

/// True when the object itself says that the Pod has ended.
pub fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    phase.is_some_and(|p| p == Phase::Succeeded.word() || p == Phase::Failed.word())
}
