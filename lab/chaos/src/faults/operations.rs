//! What operators do on purpose: drain a node, reboot it, restart a workload.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_proto::patience::stretched;

use super::{
    Context, Injector, Observation,
    journal::{Entry, Undo},
    node::{Outage, Stop},
    shell,
};
use crate::{
    Error, Result,
    cluster::up::daemons_of,
    environment::host,
    job::{self, Job, Progress},
    objects::{self, CLIENT_LABEL, Metadata, Objects, PodState, Workload},
    plan::PodTarget,
    record::{FaultRecord, Lapse},
    reversal::{self, Change, Reversal},
};

const ROLLOUT_REQUEST_LIMIT: Duration = Duration::from_secs(30);

fn is_cordoned(all: &Objects, node: &str) -> bool {
    all.get::<Node>("", node).and_then(|node| node.spec.as_ref()?.unschedulable) == Some(true)
}

/// The UIDs of the Pods that a drain must evict.
fn evictable(all: &Objects, node: &str) -> Vec<String> {
    let stays = |pod: &Pod| Workload::of(pod).kind == "DaemonSet" || objects::is_client(&pod.metadata);
    let pods = all.pods().filter(|pod| objects::node_of(pod) == node && !stays(pod));
    pods.map(|pod| pod.uid().to_owned()).collect()
}

pub(super) struct Drain {
    nodes: Vec<String>,
    /// By node.
    pods: BTreeMap<String, Vec<String>>,
    /// By node. One that was cordoned before the fault stays so.
    uncordon: BTreeMap<String, Undo>,
    /// By node.
    entries: BTreeMap<String, Entry>,
    /// The nodes that were seen cordoned during the fault.
    cordoned: BTreeSet<String>,
    /// A node that the test did not uncordon itself.
    lifted: Option<String>,
    job: Option<Job>,
}

impl Drain {
    pub fn new(nodes: Vec<String>) -> Self {
        let (pods, uncordon, entries, cordoned) = Default::default();
        Self { nodes, pods, uncordon, entries, cordoned, lifted: None, job: None }
    }
}

impl Injector for Drain {
    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        reversal::check_support(cx.lab)
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        let observed = cx.observed.lock();
        let all = &observed.history.objects;
        // A machine without an agent has no Node.
        self.nodes.retain(|node| all.get::<Node>("", node).is_some());
        self.pods = self.nodes.iter().map(|node| (node.clone(), evictable(all, node))).collect();
        let schedulable = self.nodes.iter().filter(|node| !is_cordoned(all, node));
        let schedulable: Vec<Node> = schedulable.filter_map(|node| all.get::<Node>("", node).cloned()).collect();
        drop(observed);
        for node in schedulable {
            let name = node.name().to_owned();
            let undo = match cx.lab.kubectl() {
                Some(kubectl) => Undo::Reverse(Reversal::prepare(kubectl, &node.into(), Change::Cordon)?),
                None => Undo::Uncordon { node: name.clone() },
            };
            self.uncordon.insert(name, undo);
        }
        Ok(())
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        if self.nodes.is_empty() {
            return Ok(());
        }
        for (node, undo) in &self.uncordon {
            self.entries.insert(node.clone(), Entry::record(cx.lab, undo.clone())?);
        }
        let spare_clients = format!("--pod-selector=!{CLIENT_LABEL}");
        let args = ["drain", "--force", "--ignore-daemonsets", "--delete-emptydir-data", &spare_clients];
        let mut command = host::cli(cx.lab, &args);
        command.args(&self.nodes);
        self.job = Some(Job::start(command)?);
        Ok(())
    }

    fn advance(&mut self, cx: &Context<'_>) -> Result<Progress> {
        self.maintain(cx);
        self.job.as_mut().map_or(Ok(Progress::Done), Job::progress)
    }

    /// On a user's cluster, a cordon that follows an uncordoning is someone else's.
    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        for node in self.uncordon.keys().filter(|_| cx.lab.remote().is_some()) {
            if is_cordoned(&cx.observed.lock().history.objects, node) {
                self.cordoned.insert(node.clone());
            } else if self.cordoned.contains(node) {
                self.lifted = Some(node.clone());
                self.entries.retain(|own, entry| own != node || entry.withdraw(cx.lab).is_err());
            }
        }
        Vec::new()
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let observed = cx.observed.lock();
        let all = &observed.history.objects;
        Observation::of_each(&self.pods, |(node, pods)| {
            Ok(match pods.iter().find_map(|uid| all.0.get(uid)) {
                _ if !is_cordoned(all, node) => Observation::NotYet(format!("{node} is not cordoned")),
                Some(pod) => Observation::NotYet(format!("Pod {} is still on {node}", pod.name())),
                None => Observation::Seen(format!("{node} is cordoned; Pods evicted: {}", pods.len())),
            })
        })
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.entries.values().try_for_each(|entry| entry.run(cx.lab))?;
        self.lifted.as_ref().map_or(Ok(()), |node| Err(reversal::ended_early("Node", node)))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let observed = cx.observed.lock();
        Observation::of_each(&self.nodes, |node| {
            Ok(match is_cordoned(&observed.history.objects, node) {
                false => Observation::Seen(format!("{node} is schedulable")),
                true if self.uncordon.contains_key(node) => Observation::NotYet(format!("{node} is still cordoned")),
                true => Observation::Seen(format!("{node} is cordoned, as it was before")),
            })
        })
    }
}

/// One step of a rolling restart: drain, shut down cleanly, boot, uncordon.
pub(super) struct RestartNode {
    nodes: Vec<String>,
    drain: Drain,
    power: Outage,
}

impl RestartNode {
    pub fn new(nodes: Vec<String>) -> Self {
        Self { drain: Drain::new(nodes.clone()), power: Outage::new(nodes.clone(), Stop::PowerCut), nodes }
    }

    fn parts(&mut self) -> Vec<&mut dyn Injector> {
        if self.drain.nodes.is_empty() { vec![&mut self.power] } else { vec![&mut self.power, &mut self.drain] }
    }
}

impl Injector for RestartNode {
    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        self.drain.check_target(cx)
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.power.prepare(cx)?;
        self.drain.prepare(cx)
    }

    fn describe(&self, cx: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        self.power.describe(cx, targets, record);
        record.label = format!("drain and reboot {targets}");
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.drain.inject(cx)
    }

    fn advance(&mut self, cx: &Context<'_>) -> Result<Progress> {
        if let waiting @ Progress::Waiting(_) = self.drain.advance(cx)? {
            return Ok(waiting);
        }
        for node in self.nodes.iter().filter(|_| cx.lab.remote().is_none()) {
            for daemon in daemons_of(cx.lab.topology().node(node)?).iter().rev() {
                cx.lab.require_lab("stopping a daemon")?.stop_daemon(node, &daemon.name)?;
            }
            shell(cx.lab, node, "sync -f /var/lib/trellis")?;
        }
        self.power.inject(cx)?;
        Ok(Progress::Done)
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        self.drain.maintain(cx)
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(self.parts(), |part| part.prove_effect(cx))
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.power.undo(cx)?;
        self.drain.undo(cx)
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(self.parts(), |part| part.prove_undone(cx))
    }
}

pub(super) struct RestartWorkload {
    workload: Workload,
    old: Vec<PodTarget>,
}

impl RestartWorkload {
    pub fn new(workload: Workload) -> Self {
        Self { workload, old: Vec::new() }
    }

    /// Those that are not terminating.
    fn pods(&self, cx: &Context<'_>) -> Vec<PodTarget> {
        let observed = cx.observed.lock();
        let own = observed.history.objects.pods().filter(|pod| Workload::of(pod) == self.workload);
        own.filter(|pod| PodState::of(pod) < PodState::Terminating).map(PodTarget::of).collect()
    }

    /// The numbers of old and of new Pods.
    fn count(&self, cx: &Context<'_>) -> (usize, usize) {
        let pods = self.pods(cx);
        let old = pods.iter().filter(|pod| self.old.iter().any(|old| old.uid == pod.uid)).count();
        (old, pods.len() - old)
    }

    fn describe_count(&self, old: usize, new: usize) -> String {
        format!("{} has {old} of its {} old Pods, and {new} new", self.workload, self.old.len())
    }
}

impl Injector for RestartWorkload {
    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        if self.pods(cx).is_empty() {
            return Err(Error::format(&self.workload, "not found, or without Pods"));
        }
        Ok(())
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.old = self.pods(cx);
        Ok(())
    }

    fn describe(&self, _: &Context<'_>, _: &str, record: &mut FaultRecord) {
        record.label = format!("rolling restart of {}", self.workload);
        record.pods = self.old.iter().map(PodTarget::to_string).collect();
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        let Workload { kind, namespace, name } = &self.workload;
        let args =
            ["rollout", "restart", &format!("{}/{name}", kind.to_lowercase()), &format!("--namespace={namespace}")];
        job::run(host::cli(cx.lab, &args), stretched(ROLLOUT_REQUEST_LIMIT)).map(drop)
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let (old, new) = self.count(cx);
        Ok(Observation::seen_if(old < self.old.len() || new > 0, self.describe_count(old, new)))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let (old, new) = self.count(cx);
        Ok(Observation::seen_if(old == 0 && new > 0, self.describe_count(old, new)))
    }
}
