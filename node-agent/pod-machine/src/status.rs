//! The machine's state in Kubernetes' words: `status` of a Pod.
use super::{
    machine::{ALL_RESTARTING, CONFIG_ERROR, DISRUPTION_TARGET, Ended, Machine, Phase, Record, State},
    plan::Role,
};
use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, HostIP,
    Pod, PodCondition, PodIP, PodStatus, VolumeMountStatus,
};
pub use trellis_model::conditions::time;
use trellis_model::resources::qos_class;

/// The scheme of container ids in status.
const ID_SCHEME: &str = "trellis://";
/// The scheduler sets this condition, and the agent takes it over.
pub const SCHEDULED: &str = "PodScheduled";
/// The termination messages of a Pod's containers share this equally.
const MESSAGES_MAX_BYTES: usize = 12 * 1024;
/// The conditions that the machine decides.
const CONDITIONS: [&str; 6] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", ALL_RESTARTING, DISRUPTION_TARGET];

/// The status of `pod` as `machine` sees it. Conditions of others are kept. `host_ips` has the IPv4 address first.
pub fn build(machine: &Machine, pod: &Pod, host_ips: &[impl AsRef<str>]) -> PodStatus {
    let host_ips: Vec<String> = host_ips.iter().map(|ip| ip.as_ref().to_owned()).collect();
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
        host_ips.clone()
    } else if machine.addresses.is_empty() && !machine.released.is_empty() {
        machine.released.clone()
    } else if machine.addresses.is_empty() && machine.is_kept() {
        // A finished Pod keeps showing the address it had.
        old.pod_ips.iter().flatten().map(|p| p.ip.clone()).collect()
    } else {
        machine.addresses.iter().filter(|address| !machine.removed_addresses.contains(address)).cloned().collect()
    };
    let has_stopped = machine.has_stopped();
    let statuses = |wanted: fn(Role) -> bool| -> Option<Vec<ContainerStatus>> {
        let mut records: Vec<_> = machine.containers.iter().enumerate().filter(|(_, c)| wanted(c.plan.role)).collect();
        if !wanted(Role::Init) {
            records.sort_by_key(|&(_, c)| &c.plan.name);
        }
        let mut all = Vec::new();
        for (index, c) in records {
            let mut status = container(c, machine);
            status.volume_mounts = volume_mounts(pod, &c.plan.name);
            if has_stopped && was_next_to_start(machine, index) {
                status.state = Some(never_started());
            }
            all.push(status);
        }
        (!all.is_empty()).then_some(all)
    };
    let (reason, message) = if let Some(why) = machine.evicted.as_ref().filter(|_| !early) {
        let evicted = if machine.shut_down { "Terminated" } else { "Evicted" };
        (Some(machine.rejected.as_deref().unwrap_or(evicted).to_owned()), Some(why.clone()))
    } else if machine.deadline_exceeded && !early {
        let text = "Pod was active on the node longer than the specified deadline";
        (Some("DeadlineExceeded".to_owned()), Some(text.to_owned()))
    } else {
        (None, None)
    };
    let status = PodStatus {
        phase: Some(phase.word().to_owned()),
        conditions: Some(conditions(machine, &old, pod)),
        reason,
        message,
        host_ip: host_ips.first().cloned(),
        host_ips: Some(host_ips.into_iter().map(|ip| HostIP { ip }).collect()),
        pod_ip: addresses.first().cloned(),
        pod_ips: (!addresses.is_empty()).then(|| addresses.iter().map(|ip| PodIP { ip: ip.clone() }).collect()),
        start_time: Some(old.start_time.clone().unwrap_or_else(|| time(machine.start_time))),
        init_container_statuses: statuses(Role::is_init),
        ephemeral_container_statuses: statuses(|r| r == Role::Ephemeral),
        container_statuses: statuses(|r| r == Role::Main),
        qos_class: old.qos_class.clone().or_else(|| pod.spec.as_ref().map(|s| qos_class(s).to_owned())),
        observed_generation: pod.metadata.generation,
        ..old
    };
    if machine.rejected.is_none() {
        return status;
    }
    // The node has not taken the Pod, so it has no containers, conditions or addresses here.
    let PodStatus { phase, reason, message, start_time, qos_class, observed_generation, .. } = status;
    PodStatus { phase, reason, message, start_time, qos_class, observed_generation, ..PodStatus::default() }
}

/// The IPv6 address of the node, as the Pod's status has it.
pub fn host_ipv6(pod: &Pod) -> Option<String> {
    Some(pod.status.as_ref()?.host_ips.as_ref()?.get(1)?.ip.clone())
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
    sort_conditions(&mut all);
    all
}

/// Puts conditions in the kubelet's order: those of others come first.
pub fn sort_conditions(conditions: &mut [PodCondition]) {
    const ORDER: [&str; 7] = [
        "PodResizeInProgress",
        "PodReadyToStartContainers",
        "Initialized",
        "Ready",
        "ContainersReady",
        SCHEDULED,
        ALL_RESTARTING,
    ];
    conditions.sort_by_key(|condition| ORDER.iter().position(|kind| *kind == condition.type_));
}

/// Whether a container that never ran is reported as terminated once its Pod has ended. Those behind an unfinished
/// init container stay waiting.
fn was_next_to_start(machine: &Machine, index: usize) -> bool {
    let c = &machine.containers[index];
    let has_never_run = c.last.is_none() && matches!(c.state, State::Waiting { .. });
    let has_init_containers = machine.containers.iter().any(|c| c.plan.role.is_init());
    has_never_run
        && match c.plan.role {
            Role::Main => machine.initialized() || !has_init_containers,
            Role::Init | Role::Sidecar => index == 0,
            Role::Ephemeral => false,
        }
}

fn never_started() -> ContainerState {
    let terminated = ContainerStateTerminated {
        exit_code: 137,
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        ..Default::default()
    };
    ContainerState { terminated: Some(terminated), ..Default::default() }
}

fn volume_mounts(pod: &Pod, container: &str) -> Option<Vec<VolumeMountStatus>> {
    let mounts = trellis_model::ephemeral::any_container(pod.spec.as_ref()?, container)?.volume_mounts?;
    let mut statuses = Vec::new();
    for mount in mounts {
        let read_only = mount.read_only.filter(|read_only| *read_only);
        let asks_for_recursion = matches!(mount.recursive_read_only.as_deref(), Some("Enabled" | "IfPossible"));
        let mode = if asks_for_recursion { "Enabled" } else { "Disabled" };
        let recursive_read_only = read_only.map(|_| mode.to_owned());
        statuses.push(VolumeMountStatus {
            name: mount.name,
            mount_path: mount.mount_path,
            read_only,
            recursive_read_only,
            volume_status: None,
        });
    }
    (!statuses.is_empty()).then_some(statuses)
}

fn container(c: &Record, machine: &Machine) -> ContainerStatus {
    let ready = match (c.plan.role, &c.state) {
        (Role::Init, State::Ended(e)) => e.exit.code == 0,
        (Role::Init | Role::Ephemeral, _) => false,
        _ => c.ready(),
    };
    // In a Pod with init containers, every container has this reason until it starts.
    let has_init_containers = machine.containers.iter().any(|c| c.plan.role.is_init());
    let creating = if has_init_containers { "PodInitializing" } else { "ContainerCreating" };
    let starting = || match &c.config_error {
        Some(missing) => waiting(CONFIG_ERROR, missing),
        None => waiting(creating, c.pulling.as_deref().unwrap_or_default()),
    };
    let terminated = |ended: &Ended| terminated(ended, MESSAGES_MAX_BYTES / machine.containers.len());
    let settled = machine.is_settled();
    let (state, last) = match (&c.state, &c.last) {
        (State::Waiting { .. }, Some(e)) if settled => (terminated(e), None),
        (State::Waiting { reason, message, .. }, last) if c.pulling.is_none() => {
            let reason = if reason == "ContainerCreating" { creating } else { reason };
            (waiting(reason, message), last.as_ref())
        }
        // Whatever the last try came to, this one is on its way.
        (State::Waiting { .. } | State::Starting, last) => (starting(), last.as_ref()),
        (State::Running { .. }, last) if c.awaits_post_start() => {
            (waiting(creating, "waiting for the postStart hook"), last.as_ref())
        }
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
    let started = match c.plan.role {
        Role::Ephemeral => None,
        Role::Init | Role::Sidecar | Role::Main => Some(c.started && state.running.is_some()),
    };
    // A runtime reports the full name of a container's image.
    let full_name = trellis_image::normalize(c.current_image()).ok().filter(|_| !id.is_empty());
    ContainerStatus {
        name: c.plan.name.clone(),
        image: full_name.unwrap_or_else(|| c.current_image().to_owned()),
        image_id: c.image_id.clone(),
        container_id: (!id.is_empty()).then(|| format!("{ID_SCHEME}{id}")),
        ready,
        started,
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

fn terminated(e: &Ended, message_max_bytes: usize) -> ContainerState {
    let message = &e.exit.message[..e.exit.message.floor_char_boundary(message_max_bytes)];
    let terminated = ContainerStateTerminated {
        exit_code: e.exit.code,
        signal: None,
        reason: Some(e.reason.clone()),
        message: (!message.is_empty()).then(|| message.to_owned()),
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
