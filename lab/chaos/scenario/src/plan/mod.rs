//! The seeded choices of a test: the order of its faults, their durations and their targets.

mod watched;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use trellis_model::k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use trellis_proto::node_config::Role;

use super::{
    objects::{self, Metadata, Objects, PodState, Workload, items},
    scenario::{Action, Fault, Target, TargetCommand, Timing},
};
use crate::{
    cluster::up::daemons_of,
    topology::{Node, Topology},
};

/// One occurrence of a fault.
#[derive(Clone, Copy, Debug)]
pub struct Step<'a> {
    pub fault: &'a Fault,
    /// The fault's index in the scenario.
    pub entry: usize,
    /// `None` for a random fault.
    pub at: Option<Duration>,
    pub duration: Duration,
    /// Decides between equally eligible targets.
    pub choice: u64,
    /// For a fault that takes its nodes in turn, the index of this step's.
    pub only: Option<usize>,
}

impl Step<'_> {
    /// In seconds since the start of the test. A random fault is always due.
    pub fn planned_start(&self) -> f64 {
        self.at.map_or(0.0, |at| at.as_secs_f64())
    }
}

/// The timed faults in order, followed by the others.
pub fn steps(faults: &[Fault], seed: u64, shuffle: bool) -> Vec<Step<'_>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut steps = Vec::new();
    for (entry, fault) in faults.iter().enumerate() {
        let at = if let Timing::At(at) = fault.timing { Some(at) } else { None };
        for _ in 0..fault.rounds() {
            let duration = fault.duration.min + (fault.duration.max - fault.duration.min).mul_f64(rng.random());
            steps.push(Step { fault, entry, at, duration, choice: rng.random(), only: None });
        }
    }
    steps.sort_by_key(|step| step.at.unwrap_or(Duration::MAX));
    let timed = steps.iter().filter(|step| step.at.is_some()).count();
    if shuffle {
        steps[timed..].shuffle(&mut rng);
    }
    steps.into_iter().flat_map(in_turns).collect()
}

fn in_turns(step: Step<'_>) -> Vec<Step<'_>> {
    match step.fault.turns() {
        Some(nodes) => (0..nodes).map(|index| Step { only: Some(index), ..step }).collect(),
        None => vec![step],
    }
}

/// What a step acts on.
#[derive(Clone, Debug, Default)]
pub struct Targets {
    pub groups: Vec<Vec<String>>,
    pub pods: Vec<PodTarget>,
    /// The Pods in which its event may occur.
    pub watched: Vec<PodTarget>,
    /// For the fault's own random choices.
    pub seed: u32,
}

impl Targets {
    pub fn nodes(&self) -> Vec<String> {
        self.groups.concat()
    }

    /// Such as `n1, n2 (Trellis' leader) / n3` or `Pod default/db-0 on n4`.
    pub fn describe(&self, leader: Option<&str>) -> String {
        let node = |name: &String| {
            if Some(name.as_str()) == leader { format!("{name} (Trellis' leader)") } else { name.clone() }
        };
        let group = |group: &Vec<String>| group.iter().map(node).collect::<Vec<_>>().join(", ");
        let pod = |pod: &PodTarget| format!("Pod {pod} on {}", pod.node);
        if self.pods.is_empty() {
            return self.groups.iter().map(group).collect::<Vec<_>>().join(" / ");
        }
        self.pods.iter().map(pod).collect::<Vec<_>>().join(", ")
    }
}

/// A Pod as it was when it was selected. It is displayed as `NAMESPACE/NAME`.
#[derive(Clone, Debug)]
pub struct PodTarget {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub node: String,
    pub address: Option<Ipv4Addr>,
    /// Those that run, in the order of the spec and followed by the sidecars.
    pub containers: Vec<RunningContainer>,
}

#[derive(Clone, Debug)]
pub struct RunningContainer {
    pub name: String,
    /// Without the scheme.
    pub id: String,
}

impl PodTarget {
    pub fn of(pod: &Pod) -> Self {
        let ephemeral = items(&objects::pod_status(pod).ephemeral_container_statuses);
        let statuses = objects::container_statuses(pod).chain(ephemeral);
        let container = |status: &ContainerStatus| RunningContainer {
            name: status.name.clone(),
            id: objects::container_id(status).to_owned(),
        };
        let running = statuses.filter(|status| objects::is_running(status)).map(container);
        let mut containers: Vec<_> = running.filter(|container| !container.id.is_empty()).collect();
        let position = |name: &str| objects::pod_spec(pod).containers.iter().position(|spec| spec.name == name);
        containers.sort_by_key(|container| position(&container.name).unwrap_or(usize::MAX));
        Self {
            namespace: pod.namespace().to_owned(),
            name: pod.name().to_owned(),
            uid: pod.uid().to_owned(),
            node: objects::node_of(pod).to_owned(),
            address: objects::pod_ip(pod).parse().ok(),
            containers,
        }
    }
}

impl fmt::Display for PodTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SelectError {
    #[error("no available node matches the target \"{0}\"")]
    NoNode(Target),
    #[error("no available node with test devices matches the target \"{0}\"; set `devices` in the lab's topology")]
    NoNodeWithDevices(Target),
    #[error("no available Pod{needs} matches the target \"{target}\"")]
    NoPod { target: Target, needs: String },
    #[error("`on` has no Ready Pod{0} to watch")]
    NoWatchedPod(String),
    #[error("`on` would watch {0} Pods; select at most {max} with its `pod`", max = watched::MAX_PODS)]
    TooManyWatchedPods(usize),
    #[error("the target command `{command}` printed {answer:?}, which {problem}")]
    BadAnswer { command: String, answer: String, problem: &'static str },
}

/// What each target command printed.
pub type Answers = BTreeMap<TargetCommand, String>;

/// What a target command's answer stands for.
enum Named<'a> {
    Node(&'a str),
    Pod(&'a Pod),
}

/// What targets are resolved against.
pub struct View<'a> {
    pub topology: &'a Topology,
    pub objects: &'a Objects,
    pub leader: Option<&'a str>,
    /// The nodes and the Pods, as `NAMESPACE/NAME`, that an overlapping fault makes ineligible.
    pub busy: &'a [String],
    /// The nodes that are off or frozen.
    pub stopped: &'a [String],
    pub answers: &'a Answers,
    pub application: &'a BTreeSet<Workload>,
}

impl<'a> View<'a> {
    fn pods(&self) -> impl Iterator<Item = &'a Pod> {
        self.objects.pods().filter(|pod| !objects::is_client(&pod.metadata))
    }

    /// Reads the first line of the command's output as a node's name or address, or a Pod's name, DNS name or address.
    fn resolve(&self, target: &TargetCommand) -> Result<Named<'a>, SelectError> {
        let printed = self.answers.get(target).map_or("", |printed| printed.trim_start());
        let line = printed.lines().next().unwrap_or_default().trim();
        let answer = line.split(':').next().unwrap_or_default();
        let is_named = |node: &&Node| node.name == answer || node.address.to_string() == answer;
        if let Some(node) = self.topology.nodes.iter().find(is_named) {
            return Ok(Named::Node(&node.name));
        }
        let running = self.pods().filter(|pod| PodState::of(pod) != PodState::Gone);
        let mut named: Vec<&Pod> = running.filter(|pod| is_called(pod, answer, target.namespace.as_deref())).collect();
        if named.len() > 1 {
            named.retain(|pod| pod.namespace() == "default");
        }
        let problem = match named[..] {
            [pod] => return Ok(Named::Pod(pod)),
            _ => "is not the name or address of a node or of exactly one Pod",
        };
        Err(SelectError::BadAnswer { command: target.command.to_string(), answer: format!("{line:.100}"), problem })
    }

    fn matches(&self, target: &Target, node: &Node) -> bool {
        match target {
            Target::Any => true,
            Target::Leader => self.leader == Some(node.name.as_str()),
            Target::Follower => node.is_control_plane() && self.leader.is_some_and(|leader| leader != node.name),
            Target::Worker => !node.is_control_plane(),
            Target::Node(name) => *name == node.name,
            Target::Pod { .. } => {
                self.pods().any(|pod| objects::node_of(pod) == node.name && self.selects(target, pod))
            }
            Target::Command(command) => match self.resolve(command) {
                Ok(Named::Node(name)) => name == node.name,
                Ok(Named::Pod(pod)) => objects::node_of(pod) == node.name,
                Err(_) => false,
            },
        }
    }

    /// A target that names nodes selects all of their Pods.
    fn selects(&self, target: &Target, pod: &Pod) -> bool {
        if let Target::Command(command) = target
            && let Ok(Named::Pod(named)) = self.resolve(command)
        {
            return named.uid() == pod.uid();
        }
        let Target::Pod { namespace, selector } = target else {
            return self.topology.node(objects::node_of(pod)).is_ok_and(|node| self.matches(target, node));
        };
        pod.namespace() == namespace && PodState::of(pod) == PodState::Ready && matches_selector(pod, selector)
    }

    /// Without a known leader, nothing can be excepted by its role.
    fn excepts(&self, fault: &Fault, matches: impl Fn(&Target) -> bool) -> bool {
        match &fault.except {
            Some(Target::Leader | Target::Follower) if self.leader.is_none() => true,
            except => except.as_ref().is_some_and(matches),
        }
    }

    fn eligible_nodes(&self, fault: &Fault, target: &Target) -> Vec<&'a Node> {
        let is_eligible = |node: &&Node| {
            let has_daemon = match &fault.action {
                Action::Crash { daemon } => daemons_of(node).iter().any(|spec| spec.name == *daemon),
                Action::DeviceFailure => node.devices > 0,
                Action::Drain => node.roles.contains(&Role::Worker),
                _ => true,
            };
            let excepted = self.excepts(fault, |except| self.matches(except, node));
            has_daemon && !excepted && !self.busy.contains(&node.name) && self.matches(target, node)
        };
        self.topology.nodes.iter().filter(is_eligible).collect()
    }

    /// By name, so that a seed makes the same choice among a StatefulSet's Pods in every run.
    fn eligible_pods(&self, fault: &Fault, target: &Target) -> Vec<PodTarget> {
        let matching = self.pods().filter(|pod| self.selects(target, pod));
        let allowed = matching.filter(|pod| !self.excepts(fault, |except| self.selects(except, pod)));
        let supported = allowed.filter(|pod| fault.action != Action::PartitionPod || !objects::uses_host_network(pod));
        let is_available = |pod: &PodTarget| {
            let has_container = match &fault.action {
                Action::KillContainer { container: Some(name) } => pod.containers.iter().any(|own| own.name == *name),
                _ => !pod.containers.is_empty(),
            };
            has_container && !self.stopped.contains(&pod.node) && !self.busy.contains(&pod.to_string())
        };
        let mut pods: Vec<PodTarget> = supported.map(PodTarget::of).filter(is_available).collect();
        pods.sort_by_key(PodTarget::to_string);
        pods
    }

    fn validate_answers(&self, fault: &Fault) -> Result<(), SelectError> {
        for target in fault.targets() {
            let Target::Command(command) = target else { continue };
            if let Named::Node(name) = self.resolve(command)?
                && fault.pods.contains(target)
            {
                let (command, answer) = (command.command.to_string(), name.to_owned());
                return Err(SelectError::BadAnswer {
                    command,
                    answer,
                    problem: "is a node, but the fault needs a Pod",
                });
            }
        }
        Ok(())
    }
}

/// `selector` is a name, or `KEY=VALUE` labels.
pub fn matches_selector(pod: &Pod, selector: &str) -> bool {
    let has = |term: &str| match term.split_once('=') {
        Some((key, value)) => pod.label(key) == Some(value),
        None => pod.name() == term,
    };
    selector.split(',').all(has)
}

/// Whether `answer` is the Pod's address, `[NAMESPACE/]NAME`, or `NAME.SUBDOMAIN[.NAMESPACE[.svc...]]`.
fn is_called(pod: &Pod, answer: &str, namespace: Option<&str>) -> bool {
    if let Ok(address) = answer.parse::<IpAddr>() {
        return objects::pod_ips(pod).contains(&address);
    }
    let labels: Vec<&str> = answer.split('.').collect();
    let (name, namespace) = match answer.split_once('/') {
        Some((namespace, name)) => (name, Some(namespace)),
        None if pod.name() == answer => (answer, namespace),
        None => (labels[0], labels.get(2).copied().or(namespace)),
    };
    pod.name() == name && namespace.is_none_or(|namespace| pod.namespace() == namespace)
}

/// Chooses each eligible node or Pod of a fault once before any repeats.
#[derive(Default)]
pub struct Selector {
    /// By the fault's index and the node or Pod.
    uses: BTreeMap<(usize, String), u32>,
}

impl Selector {
    pub fn select(&mut self, step: &Step<'_>, view: &View<'_>) -> Result<Targets, SelectError> {
        view.validate_answers(step.fault)?;
        let (groups, pods) = (self.select_nodes(step, view)?, self.select_pods(step, view)?);
        let mut targets = Targets { groups, pods, watched: Vec::new(), seed: step.choice as u32 };
        targets.watched = view.watched_pods(step.fault, &targets)?;
        for name in targets.nodes().into_iter().chain(targets.pods.iter().map(PodTarget::to_string)) {
            *self.uses.entry((step.entry, name)).or_default() += 1;
        }
        Ok(targets)
    }

    fn uses(&self, step: &Step<'_>, name: String) -> u32 {
        self.uses.get(&(step.entry, name)).copied().unwrap_or(0)
    }

    fn select_nodes(&self, step: &Step<'_>, view: &View<'_>) -> Result<Vec<Vec<String>>, SelectError> {
        let fault = step.fault;
        let mut targets: Vec<(usize, &Target)> =
            fault.groups.iter().enumerate().flat_map(|(group, list)| list.iter().map(move |t| (group, t))).collect();
        if let Some(only) = step.only {
            targets = vec![targets[only]];
        }
        // The narrowest target chooses first, so that `any` does not take the leader from `leader`.
        targets.sort_by_key(|(_, target)| view.eligible_nodes(fault, target).len());
        let mut rng = StdRng::seed_from_u64(step.choice);
        let mut groups = vec![Vec::<String>::new(); fault.groups.len()];
        for (group, target) in targets {
            let mut candidates = view.eligible_nodes(fault, target);
            // Two Pods that are listed by name may share a node.
            let names_pod = matches!(target, Target::Pod { selector, .. } if !selector.contains('='));
            if names_pod
                && fault.action.stops_nodes()
                && candidates.iter().any(|node| groups[group].contains(&node.name))
            {
                continue;
            }
            candidates.retain(|node| !groups.iter().flatten().any(|taken| *taken == node.name));
            candidates.shuffle(&mut rng);
            let chosen = candidates.into_iter().min_by_key(|node| self.uses(step, node.name.clone()));
            let no_node = || match fault.action {
                Action::DeviceFailure => SelectError::NoNodeWithDevices(target.clone()),
                _ => SelectError::NoNode(target.clone()),
            };
            groups[group].push(chosen.ok_or_else(no_node)?.name.clone());
        }
        Ok(groups)
    }

    fn select_pods(&self, step: &Step<'_>, view: &View<'_>) -> Result<Vec<PodTarget>, SelectError> {
        let fault = step.fault;
        let mut targets: Vec<_> = fault.pods.iter().map(|target| (target, view.eligible_pods(fault, target))).collect();
        targets.sort_by_key(|(_, candidates)| candidates.len());
        let mut rng = StdRng::seed_from_u64(step.choice);
        let mut pods: Vec<PodTarget> = Vec::new();
        // Such a Pod is chosen last, and then refused with the name of its unlabeled node.
        let is_off_limits = |pod: &PodTarget| view.topology.node(&pod.node).is_err();
        for (target, mut candidates) in targets {
            candidates.retain(|pod| !pods.iter().any(|taken| taken.uid == pod.uid));
            candidates.shuffle(&mut rng);
            let chosen =
                candidates.into_iter().min_by_key(|pod| (is_off_limits(pod), self.uses(step, pod.to_string())));
            let needs = match &fault.action {
                Action::KillContainer { container: Some(name) } => format!(" with a running container {name:?}"),
                Action::PartitionPod => " without hostNetwork".to_owned(),
                _ => String::new(),
            };
            pods.push(chosen.ok_or_else(|| SelectError::NoPod { target: target.clone(), needs })?);
        }
        Ok(pods)
    }
}

#[cfg(test)]
mod tests;
