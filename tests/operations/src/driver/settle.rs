//! Brings the cluster back to its full size after a round, with only the steps that the manual leaves to its user.

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::lab::{APPLY, Lab};
use super::operator::{expand_command, scale_command};
use super::view::{RestoreStatus, View};
use crate::action::{CLAIMS, Claim, EXPANDED_BYTES, EXTRA_NODE, NODES, REPLICAS};
use crate::history::Observation;
use crate::journal::now;

const PERIOD: Duration = Duration::from_millis(500);
const UNFINISHED: [&str; 4] =
    ["trellis.dev/cloning-from", "trellis.dev/move", "trellis.dev/stale-copies", "trellis.dev/restore-pending"];

/// Returns the last error at the lab's time limit.
pub fn until<T>(lab: &Lab, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + lab.limit;
    let mut logged = String::new();
    loop {
        let is_last = Instant::now() >= deadline;
        let reason = match check() {
            Err(error) if !is_last => format!("wait  {error:#}"),
            result => return result,
        };
        if reason != logged {
            lab.log(&reason);
            logged = reason;
        }
        thread::sleep(PERIOD);
    }
}

pub fn delete_pod(lab: &Lab, claim: Claim) -> bool {
    lab.run(&format!("trellis -n {} delete pod {} --wait=false", claim.namespace(), claim.pod())).code == Some(0)
}

pub struct Settler<'a> {
    lab: &'a Lab,
    /// An expansion was accepted. A restore can undo it, and later archives need the space.
    pub is_expanded: bool,
    /// The round restored the whole cluster, which leaves one member and the backup's Nodes.
    pub is_rebuilt: bool,
    deleted_pods: BTreeSet<String>,
}

impl<'a> Settler<'a> {
    pub fn new(lab: &'a Lab) -> Self {
        Self { lab, is_expanded: false, is_rebuilt: false, deleted_pods: BTreeSet::new() }
    }

    /// Waits until nothing is in progress, and every application has written since.
    pub fn settle(&mut self) -> Result<Observation> {
        let lab = self.lab;
        let observation = until(lab, || {
            let view = self.repair()?;
            self.check_idle(&view)?;
            Ok(view.observation())
        })?;
        let since = now();
        until(lab, || {
            let writers = lab.writers()?;
            for (claim, node) in &observation.volumes {
                let writer = writers.iter().rfind(|writer| writer.claim == *claim && writer.node == *node);
                let last_write = writer.and_then(|writer| writer.acknowledged.last());
                ensure!(last_write > Some(&since), "nothing writes to {claim} on {node}");
            }
            Ok(())
        })?;
        Ok(observation)
    }

    /// Fails if there was anything to do.
    pub fn repair(&mut self) -> Result<View> {
        let view = View::read(self.lab)?;
        let seen = view.observation();
        let cordoned = NODES.iter().filter(|node| view.find("Node", node).is_some_and(|node| node.spec.unschedulable));
        let mut commands: Vec<_> = cordoned.map(|node| format!("trellis uncordon {node}")).collect();
        if CLAIMS.iter().any(|claim| view.find("StatefulSet", claim.stateful_set()).is_none()) {
            commands.push(APPLY.to_owned());
        } else if seen.replicas != REPLICAS.len() {
            commands.push(scale_command(REPLICAS.len()));
        }
        let requested = view.claim(Claim::Full).map(|claim| claim.spec.resources.requests.bytes());
        if self.is_expanded && requested != Some(EXPANDED_BYTES) {
            commands.push(expand_command());
        }
        if self.is_rebuilt {
            let locked_out = NODES.iter().filter(|node| !seen.voters.contains(node));
            commands.extend(locked_out.map(|node| format!("trellis cluster add {node}")));
            commands.extend(view.find("Node", EXTRA_NODE).map(|_| format!("trellis delete node {EXTRA_NODE}")));
        }
        for claim in CLAIMS {
            let (Some(object), Some(pod)) = (view.claim(claim), view.find("Pod", claim.pod())) else { continue };
            let is_in_the_way = object.is_terminating() || (object.has("FileSystemResizePending") && pod.has("Ready"));
            if is_in_the_way && !self.deleted_pods.contains(&pod.metadata.uid) && delete_pod(self.lab, claim) {
                self.deleted_pods.insert(pod.metadata.uid.clone());
            }
        }
        let exits: Vec<_> = commands.iter().map(|line| (line, self.lab.run(line).code)).collect();
        ensure!(exits.is_empty(), "the cluster still needed {exits:?}");
        Ok(view)
    }

    fn check_idle(&self, view: &View) -> Result<()> {
        for object in &view.objects {
            let (kind, name) = (&object.kind, &object.metadata.name);
            ensure!(!object.is_terminating() && !object.awaits_reclaim(), "{kind} {name} is terminating");
            if let Some((key, value)) =
                UNFINISHED.iter().find_map(|key| object.metadata.annotations.get_key_value(*key))
            {
                bail!("{kind} {name} has the annotation {key}={value}");
            }
            ensure!(!matches!(kind.as_str(), "Node" | "Pod") || object.has("Ready"), "{kind} {name} is not Ready");
        }
        for member in &view.control_plane.members {
            ensure!(member.reachable == Some(true) && member.role != "learner", "member {} cannot vote", member.name);
        }
        let seen = view.observation();
        for claim in CLAIMS {
            let object = view.claim(claim).with_context(|| format!("{claim} does not exist"))?;
            ensure!(seen.volumes.contains_key(&claim), "{claim} has no volume");
            ensure!(object.status.capacity.bytes() >= object.spec.resources.requests.bytes(), "{claim} has not grown");
        }
        ensure!(NODES.iter().all(|node| seen.voters.contains(node)), "the members are only {:?}", seen.voters);
        ensure!(!seen.is_rotating, "a key rotation is in progress");
        let restore = RestoreStatus::read(self.lab)?;
        ensure!(!restore.in_progress, "a restore is in phase {:?}", restore.phase);
        Ok(())
    }
}
