//! The `[[fault]]` table.

use std::{ops::Range, path::PathBuf, time::Duration};

use serde::Deserialize;
use toml::Spanned;

use super::{
    DEFAULT_DURATION, DurationRange, MAX_FAULTS, Target,
    source::{Source, Time, time_or},
    values::PodSelector,
};
use crate::{Error, Result, cluster::up::daemons_of, fault::state::parse_percent};

/// For a fault that the cluster repairs by itself, this is the time until the test looks for convergence.
const DEFAULT_CRASH_DURATION: Duration = Duration::from_secs(2);
const MAX_PODS: usize = 32;

#[derive(Clone, Debug)]
pub(crate) struct Fault {
    pub action: Action,
    /// The nodes. Only a partition has more than one group.
    pub groups: Vec<Vec<Target>>,
    /// A fault has either nodes or Pods.
    pub pods: Vec<Target>,
    pub except: Option<Target>,
    pub timing: Timing,
    pub duration: DurationRange,
    /// `FILE:LINE`, for errors.
    pub origin: String,
    /// Where its commands run.
    pub directory: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timing {
    /// After the start of the test, whatever else is in effect.
    At(Duration),
    /// This many times, shuffled with the other random faults, each after the cluster has converged.
    Random(u32),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Kill,
    Pause,
    Wipe,
    Crash {
        daemon: String,
    },
    Partition {
        one_way: bool,
    },
    /// In hundredths of a percent.
    Loss(u32),
    Delay(Duration),
    DiskFull,
    KillPod,
    KillContainer {
        /// The Pod's first container if there is none.
        container: Option<String>,
    },
    FreezePod,
    PartitionPod,
}

impl Action {
    /// The `kind` in scenario files and reports.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Pause => "pause",
            Self::Wipe => "wipe",
            Self::Crash { .. } => "crash",
            Self::Partition { .. } => "partition",
            Self::Loss(_) => "loss",
            Self::Delay(_) => "delay",
            Self::DiskFull => "disk-full",
            Self::KillPod => "kill-pod",
            Self::KillContainer { .. } => "kill-container",
            Self::FreezePod => "freeze-pod",
            Self::PartitionPod => "partition-pod",
        }
    }

    /// Whether it acts on the node itself. A node can have only one such fault at a time.
    pub fn is_node_fault(&self) -> bool {
        self.stops_nodes() || matches!(self, Self::Crash { .. } | Self::DiskFull)
    }

    /// Whether its nodes run nothing meanwhile.
    pub fn stops_nodes(&self) -> bool {
        self.cuts_power() || *self == Self::Pause
    }

    pub fn cuts_power(&self) -> bool {
        matches!(self, Self::Kill | Self::Wipe)
    }

    /// Whether it has no undo, because it is the cluster that repairs it.
    pub fn is_repaired_by_cluster(&self) -> bool {
        matches!(self, Self::Crash { .. } | Self::KillPod | Self::KillContainer { .. })
    }

    /// Whether the two cannot be in effect on one node, or one Pod, at the same time.
    pub fn excludes(&self, other: &Self) -> bool {
        self.kind() == other.kind() || (self.is_node_fault() && other.is_node_fault())
    }
}

impl Fault {
    pub fn count(&self) -> u32 {
        match self.timing {
            Timing::At(_) => 1,
            Timing::Random(count) => count,
        }
    }

    /// Every target, also the excepted one.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        self.groups.iter().flatten().chain(&self.pods).chain(&self.except)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Kind {
    Kill,
    Pause,
    Wipe,
    Crash,
    Partition,
    Loss,
    Delay,
    DiskFull,
    KillPod,
    KillContainer,
    FreezePod,
    PartitionPod,
}

/// Which target fields a fault takes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Nodes,
    Pods,
}

impl Scope {
    fn of(action: &Action) -> Self {
        match action {
            Action::KillPod | Action::KillContainer { .. } | Action::FreezePod | Action::PartitionPod => Self::Pods,
            _ => Self::Nodes,
        }
    }

    fn requirement(self) -> &'static str {
        match self {
            Self::Nodes => "needs exactly one of node, nodes and groups",
            Self::Pods => "needs exactly one of pod and pods",
        }
    }
}

/// The value of one target field.
enum Written {
    Nodes(Vec<Vec<Target>>),
    Pods(Vec<Target>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FaultTable {
    kind: Kind,
    node: Option<Spanned<Target>>,
    nodes: Option<Spanned<Vec<Target>>>,
    groups: Option<Spanned<Vec<Vec<Target>>>>,
    pod: Option<Spanned<PodSelector>>,
    pods: Option<Spanned<Vec<PodSelector>>>,
    except: Option<Spanned<Target>>,
    at: Option<Time>,
    count: Option<Spanned<u32>>,
    duration: Option<DurationRange>,
    daemon: Option<Spanned<String>>,
    one_way: Option<Spanned<bool>>,
    percent: Option<Spanned<f64>>,
    delay: Option<Spanned<Time>>,
    container: Option<Spanned<String>>,
}

impl FaultTable {
    /// The target fields that are present.
    fn targets(&self) -> Vec<(Written, Range<usize>)> {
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

fn span<T>(field: &Option<Spanned<T>>) -> Option<Range<usize>> {
    field.as_ref().map(Spanned::span)
}

/// Whether it is an RFC 1123 label, as the names of containers and namespaces are.
fn is_label(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&name.len()) && name.chars().all(is_allowed)
}

impl Source<'_> {
    pub(super) fn fault(&self, spanned: &Spanned<FaultTable>) -> Result<Fault> {
        let table = spanned.get_ref();
        let action = self.action(spanned)?;
        let (groups, pods) = match self.targets(spanned, &action)? {
            Written::Nodes(groups) => (groups, Vec::new()),
            Written::Pods(pods) => (Vec::new(), pods),
        };
        if let Some(except) = &table.except {
            self.validate_target(except.get_ref()).map_err(|why| self.error(except.span(), why))?;
        }
        let timing = match (table.at, &table.count) {
            (Some(_), Some(count)) => return Err(self.error(count.span(), "a fault with `at` cannot have a count")),
            (Some(at), None) => Timing::At(at.0),
            (None, Some(count)) if !(1..=MAX_FAULTS).contains(count.get_ref()) => {
                return Err(self.error(count.span(), format!("count must be from 1 to {MAX_FAULTS}")));
            }
            (None, count) => Timing::Random(count.as_ref().map_or(1, |count| *count.get_ref())),
        };
        let default = if action.is_repaired_by_cluster() { DEFAULT_CRASH_DURATION } else { DEFAULT_DURATION };
        Ok(Fault {
            action,
            groups,
            pods,
            except: table.except.clone().map(Spanned::into_inner),
            timing,
            duration: table.duration.unwrap_or_else(|| DurationRange::exactly(time_or(None, default))),
            origin: self.origin(spanned.span()),
            directory: self.directory().to_owned(),
        })
    }

    fn targets(&self, spanned: &Spanned<FaultTable>, action: &Action) -> Result<Written> {
        let (scope, mut fields) = (Scope::of(action), spanned.get_ref().targets());
        let misplaced = |span| self.error(span, format!("a {} fault {}", action.kind(), scope.requirement()));
        let Some((written, span)) = fields.pop().filter(|_| fields.is_empty()) else {
            return Err(misplaced(spanned.span()));
        };
        let valid = match (&written, scope) {
            (Written::Nodes(_), Scope::Pods) | (Written::Pods(_), Scope::Nodes) => return Err(misplaced(span)),
            (Written::Nodes(groups), _) => self.validate_groups(action, groups),
            (Written::Pods(pods), _) if (1..=MAX_PODS).contains(&pods.len()) => {
                pods.iter().try_for_each(|pod| self.validate_target(pod))
            }
            (Written::Pods(_), _) => Err(format!("a fault takes from 1 to {MAX_PODS} Pods")),
        };
        valid.map_err(|why| self.error(span, why))?;
        Ok(written)
    }

    /// Refuses the fields of other kinds.
    fn refuse_foreign_fields(&self, table: &FaultTable) -> Result<()> {
        let specific: &[(&str, _, &[Kind], &str)] = &[
            ("daemon", span(&table.daemon), &[Kind::Crash], "crash"),
            ("groups", span(&table.groups), &[Kind::Partition], "partition"),
            ("one_way", span(&table.one_way), &[Kind::Partition], "partition"),
            ("percent", span(&table.percent), &[Kind::Loss], "loss"),
            ("delay", span(&table.delay), &[Kind::Delay], "delay"),
            ("container", span(&table.container), &[Kind::KillContainer], "kill-container"),
        ];
        for (field, span, kinds, names) in specific {
            if let Some(span) = span.clone().filter(|_| !kinds.contains(&table.kind)) {
                return Err(self.error(span, format!("`{field}` applies only to a {names} fault")));
            }
        }
        Ok(())
    }

    fn action(&self, spanned: &Spanned<FaultTable>) -> Result<Action> {
        let table = spanned.get_ref();
        self.refuse_foreign_fields(table)?;
        let missing = |field: &str| self.error(spanned.span(), format!("this fault needs `{field}`"));
        Ok(match table.kind {
            Kind::Kill => Action::Kill,
            Kind::Pause => Action::Pause,
            Kind::Wipe => Action::Wipe,
            Kind::DiskFull => Action::DiskFull,
            Kind::KillPod => Action::KillPod,
            Kind::FreezePod => Action::FreezePod,
            Kind::PartitionPod => Action::PartitionPod,
            Kind::KillContainer => {
                if let Some(name) = table.container.as_ref().filter(|name| !is_label(name.get_ref())) {
                    return Err(
                        self.error(name.span(), "container must be 1 to 63 lowercase letters, digits and dashes")
                    );
                }
                Action::KillContainer { container: table.container.clone().map(Spanned::into_inner) }
            }
            Kind::Partition => Action::Partition { one_way: table.one_way.clone().is_some_and(Spanned::into_inner) },
            Kind::Crash => {
                let daemon = table.daemon.as_ref().ok_or_else(|| missing("daemon"))?;
                if !["control-plane", "node-agent", "netd"].contains(&daemon.get_ref().as_str()) {
                    return Err(self.error(daemon.span(), "daemon must be control-plane, node-agent or netd"));
                }
                Action::Crash { daemon: daemon.get_ref().clone() }
            }
            Kind::Loss => {
                let percent = table.percent.as_ref().ok_or_else(|| missing("percent"))?;
                let share = parse_percent(&percent.get_ref().to_string()).ok().filter(|share| *share > 0);
                let why = "percent must be from 0.01 to 100, with at most two decimals";
                Action::Loss(share.ok_or_else(|| self.error(percent.span(), why))?)
            }
            Kind::Delay => {
                let delay = table.delay.as_ref().ok_or_else(|| missing("delay"))?;
                if !(1..=60_000).contains(&delay.get_ref().0.as_millis()) {
                    return Err(self.error(delay.span(), "delay must be from 1ms to 60s"));
                }
                Action::Delay(delay.get_ref().0)
            }
        })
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
            Action::Partition { .. } if groups.len() == 1 && targets.len() == nodes => {
                Err("no node is left for the other side of the partition".to_owned())
            }
            Action::Partition { one_way: true } if groups.len() > 2 => {
                Err("a one-way partition has at most two groups".to_owned())
            }
            Action::Wipe => self.validate_wipe(&targets),
            Action::Crash { daemon } => {
                let named = self.topology.nodes.iter().filter(|n| targets.contains(&&Target::Node(n.name.clone())));
                let mut lacking = named.filter(|node| daemons_of(node).iter().all(|spec| spec.name != *daemon));
                lacking.next().map_or(Ok(()), |node| Err(format!("node {} runs no {daemon}", node.name)))
            }
            _ => Ok(()),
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

    fn validate_target(&self, target: &Target) -> Result<(), String> {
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
pub(super) fn refuse_overlaps(faults: &[Fault]) -> Result<()> {
    let window = |fault: &Fault| match fault.timing {
        Timing::At(at) => Some(at..at + fault.duration.max),
        Timing::Random(_) => None,
    };
    for (index, later) in faults.iter().enumerate() {
        for earlier in &faults[..index] {
            let (Some(a), Some(b)) = (window(earlier), window(later)) else { continue };
            if a.start >= b.end || b.start >= a.end {
                continue;
            }
            let mut named = later.groups.iter().flatten().filter(|target| matches!(target, Target::Node(_)));
            let shared = named.find(|target| earlier.groups.iter().flatten().any(|other| other == *target));
            let why = match (&earlier.action, &later.action, shared) {
                (Action::Partition { .. }, Action::Partition { .. }, _) => "two partitions overlap".to_owned(),
                (Action::Wipe, Action::Wipe, _) => "two wipes overlap".to_owned(),
                (a, b, Some(node)) if a.excludes(b) => format!("{node} is still under a {} fault", a.kind()),
                _ => continue,
            };
            return Err(Error::Format { what: later.origin.clone(), why: format!("{why} (see {})", earlier.origin) });
        }
    }
    Ok(())
}
