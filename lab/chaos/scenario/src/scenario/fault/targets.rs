//! The target fields of a fault, and which faults may overlap.

use std::ops::Range;

use toml::Spanned;
use trellis_model::message::shorten;

use super::{Action, Fault, FaultTable, Layout, PortScope, Timing, is_label, with_article};
use crate::{
    Error, Result,
    cluster::up::daemons_of,
    scenario::{Target, source::Source},
};

const MAX_PODS: usize = 32;
/// Each is compared with all the others.
const MAX_OVERLAPPING: usize = 256;

/// Which target fields a fault takes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Nodes,
    Pods,
    NodesOrPods,
    Optional,
    /// Another field names what it acts on.
    Elsewhere,
}

impl Scope {
    fn of(action: &Action) -> Self {
        match action {
            Action::KillPod | Action::KillContainer { .. } | Action::FreezePod | Action::PartitionPod => Self::Pods,
            Action::Ports { scope: PortScope::Pods { .. }, .. } => Self::Pods,
            Action::Ports { scope: PortScope::Service { .. }, .. } => Self::Elsewhere,
            Action::RestartPod | Action::Intercept { .. } | Action::Corrupt { .. } => Self::Pods,
            Action::Pressure(_) | Action::ClockJump { .. } => Self::NodesOrPods,
            Action::Command(_) => Self::Optional,
            Action::RestartWorkload(_) | Action::Rollout(_) | Action::Http { .. } | Action::Dns(_) => Self::Elsewhere,
            _ => Self::Nodes,
        }
    }

    fn requirement(self) -> &'static str {
        match self {
            Self::Nodes => "needs exactly one of node, nodes and groups",
            Self::Pods => "needs exactly one of pod and pods",
            Self::NodesOrPods => "needs exactly one of node, nodes, pod and pods",
            Self::Optional => "takes at most one of node, nodes, pod and pods",
            Self::Elsewhere => "with these fields takes none of node, nodes, pod and pods",
        }
    }
}

/// The value of one target field.
pub(super) enum Written {
    Nodes(Vec<Vec<Target>>),
    Pods(Vec<Target>),
}

impl FaultTable {
    /// The target fields that are present.
    pub(super) fn targets(&self) -> Vec<(Written, Range<usize>)> {
        fn field<T: Clone>(field: &Option<Spanned<T>>, read: fn(T) -> Written) -> Option<(Written, Range<usize>)> {
            field.as_ref().map(|value| (read(value.get_ref().clone()), value.span()))
        }
        let fields = [
            field(&self.node, |node| Written::Nodes(vec![vec![node]])),
            field(&self.nodes, |nodes| Written::Nodes(vec![nodes])),
            field(&self.groups, Written::Nodes),
            field(&self.pod, |pod| Written::Pods(vec![pod.0])),
            field(&self.pods, |pods| Written::Pods(pods.into_iter().map(|pod| pod.0).collect())),
        ];
        fields.into_iter().flatten().collect()
    }
}

impl Source<'_> {
    pub(super) fn targets(&self, spanned: &Spanned<FaultTable>, action: &Action) -> Result<Written> {
        let (scope, mut fields) = (Scope::of(action), spanned.get_ref().targets());
        let misplaced =
            |span| self.error(span, format!("{} fault {}", with_article(action.kind()), scope.requirement()));
        if let Action::Partition { layout: Layout::Partial(shape), .. } = action {
            if fields.is_empty() {
                fields.push((Written::Nodes(Vec::new()), spanned.span()));
            }
            if let (Written::Nodes(groups), _) = &mut fields[0] {
                *groups = shape.arrange(std::mem::take(groups), self.topology.nodes.len());
            }
        }
        if fields.is_empty() && matches!(action, Action::RestartNodes | Action::DnsFailure) {
            let all = self.topology.nodes.iter().map(|node| Target::Node(node.name.clone()));
            return Ok(Written::Nodes(vec![all.collect()]));
        }
        if fields.is_empty() && *action == Action::Overload {
            let members = self.topology.control_planes().map(|node| Target::Node(node.name.clone()));
            return Ok(Written::Nodes(vec![members.collect()]));
        }
        if fields.is_empty() && matches!(scope, Scope::Optional | Scope::Elsewhere) {
            return Ok(Written::Nodes(Vec::new()));
        }
        let Some((written, span)) = fields.pop().filter(|_| fields.is_empty()) else {
            return Err(misplaced(spanned.span()));
        };
        let valid = match (&written, scope) {
            (Written::Nodes(_), Scope::Pods) | (Written::Pods(_), Scope::Nodes) | (_, Scope::Elsewhere) => {
                return Err(misplaced(span));
            }
            (Written::Nodes(groups), _) => self.validate_groups(action, groups),
            (Written::Pods(pods), _) if (1..=MAX_PODS).contains(&pods.len()) => {
                pods.iter().try_for_each(|pod| self.validate_target(pod))
            }
            (Written::Pods(_), _) => Err(format!("a fault takes from 1 to {MAX_PODS} Pods")),
        };
        valid.map_err(|why| self.error(span, why))?;
        Ok(written)
    }

    fn validate_groups(&self, action: &Action, groups: &[Vec<Target>]) -> Result<(), String> {
        let targets: Vec<&Target> = groups.iter().flatten().collect();
        let nodes = self.topology.nodes.len();
        if groups.is_empty() || groups.iter().any(Vec::is_empty) {
            return Err("the list of nodes is empty".to_owned());
        }
        if targets.len() > nodes {
            return Err(format!("{} nodes are listed, but the lab has {nodes}", targets.len()));
        }
        for (index, target) in targets.iter().enumerate() {
            self.validate_target(target)?;
            if matches!(target, Target::Node(_) | Target::Leader) && targets[..index].contains(target) {
                return Err(format!("{target} is listed twice"));
            }
        }
        match action {
            Action::Partition { layout: Layout::Partial(shape), .. } if groups.len() < shape.min_groups() => {
                Err(format!("a {shape} needs at least {} nodes or groups", shape.min_groups()))
            }
            Action::Partition { .. } if groups.len() == 1 && targets.len() == nodes => {
                Err("no node is left for the other side of the partition".to_owned())
            }
            Action::Partition { layout: Layout::OneWay, .. } if groups.len() > 2 => {
                Err("a one-way partition has at most two groups".to_owned())
            }
            Action::Wipe => self.validate_wipe(&targets),
            Action::Overload if !targets.iter().all(|target| self.is_member(target)) => {
                Err("an overload needs control-plane members: leader, follower or their names".to_owned())
            }
            Action::Crash { daemon } => {
                let named = self.topology.nodes.iter().filter(|n| targets.contains(&&Target::Node(n.name.clone())));
                let mut lacking = named.filter(|node| daemons_of(node).iter().all(|spec| spec.name != *daemon));
                lacking.next().map_or(Ok(()), |node| Err(format!("node {} runs no {daemon}", node.name)))
            }
            _ => Ok(()),
        }
    }

    fn is_member(&self, target: &Target) -> bool {
        match target {
            Target::Node(name) => self.topology.node(name).is_ok_and(|node| node.is_control_plane()),
            other => matches!(other, Target::Leader | Target::Follower),
        }
    }

    /// A wiped member can rejoin only while the others have a quorum.
    fn validate_wipe(&self, targets: &[&Target]) -> Result<(), String> {
        let may_be_member = |target: &&&Target| match target {
            Target::Worker => false,
            Target::Node(name) => self.topology.node(name).is_ok_and(|node| node.is_control_plane()),
            _ => true,
        };
        if targets.iter().filter(may_be_member).count() * 2 >= self.topology.control_planes().count() {
            return Err("this could wipe a majority of the control plane, which destroys the cluster".to_owned());
        }
        Ok(())
    }

    pub(super) fn validate_target(&self, target: &Target) -> Result<(), String> {
        let members = self.topology.control_planes().count();
        match target {
            Target::Node(name) => match self.topology.node(name) {
                Ok(_) => Ok(()),
                Err(error) => Err(format!("{error}; other targets are any, leader, follower, worker and pod:NAME")),
            },
            Target::Command(command) if command.namespace.as_deref().is_some_and(|name| !is_label(name)) => {
                Err("namespace must be 1 to 63 lowercase letters, digits and dashes".to_owned())
            }
            Target::Follower if members == 1 => Err("the lab has no follower".to_owned()),
            Target::Worker if members == self.topology.nodes.len() => Err("the lab has no worker".to_owned()),
            _ => Ok(()),
        }
    }
}

/// Refuses timed faults that cannot be in effect together.
pub(crate) fn refuse_overlaps(faults: &[Fault]) -> Result<()> {
    let window = |(index, fault): (usize, &Fault)| match fault.timing {
        Timing::At(at) => Some((index, at..at + fault.max_time())),
        Timing::Random(_) => None,
    };
    let mut windows: Vec<_> = faults.iter().enumerate().filter_map(window).collect();
    windows.sort_by_key(|(_, window)| (window.start, window.end));
    let mut active = Vec::new();
    for (index, window) in &windows {
        active.retain(|(_, end)| window.start < *end);
        if active.len() == MAX_OVERLAPPING {
            let why = format!("at most {MAX_OVERLAPPING} faults can overlap");
            return Err(Error::Format { what: faults[*index].origin.clone(), why });
        }
        for (other, _) in &active {
            let (earlier, later) = (&faults[*index.min(other)], &faults[*index.max(other)]);
            if let Some(why) = conflict(earlier, later) {
                let why = format!("{} (see {})", shorten(why), earlier.origin);
                return Err(Error::Format { what: later.origin.clone(), why });
            }
        }
        active.push((*index, window.end));
    }
    Ok(())
}

/// Why two faults, in the order of the file, cannot be in effect together.
fn conflict(earlier: &Fault, later: &Fault) -> Option<String> {
    let mut named = later.groups.iter().flatten().filter(|target| matches!(target, Target::Node(_)));
    let shared = named.find(|target| earlier.groups.iter().flatten().any(|other| other == *target));
    // A fault that starts on an event waits until its nodes are free.
    let shared = shared.filter(|_| earlier.trigger.is_none() && later.trigger.is_none());
    let why = match (&earlier.action, &later.action, shared) {
        _ if earlier.waits_for_sync() && later.waits_for_sync() => "two faults that wait for a sync overlap".to_owned(),
        (Action::Rollout(a), Action::Rollout(b), _) if a.workload == b.workload => {
            format!("two rollouts of {} overlap", a.workload)
        }
        (Action::Partition { .. }, Action::Partition { .. }, _) => "two partitions overlap".to_owned(),
        (a @ Action::Ports { scope: PortScope::Service { service, .. }, .. }, b, _) if a.excludes(b) => {
            format!("two faults of a port of Service {service} overlap")
        }
        (a @ Action::Http { .. }, b, _) if a == b && earlier.from == later.from => {
            "two identical http faults overlap".to_owned()
        }
        (a @ Action::Dns(_), b, _) if a == b && earlier.from == later.from => {
            "two identical DNS failures overlap".to_owned()
        }
        (Action::DnsFailure, Action::DnsFailure, _) => "two DNS failures overlap".to_owned(),
        (Action::Overload, Action::Overload, _) => "two overloads overlap".to_owned(),
        (Action::Wipe, Action::Wipe, _) => "two wipes overlap".to_owned(),
        // Each is bounded by itself, so that it cannot exhaust the machine of a namespace lab.
        (a @ Action::Pressure(_), b, _) if a.kind() == b.kind() => {
            format!("two {} faults overlap; list all of their targets in one", a.kind())
        }
        (a, b, Some(node)) if a.excludes(b) => format!("{node} is still under a {} fault", a.kind()),
        _ => return None,
    };
    Some(why)
}
