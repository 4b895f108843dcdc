//! The reason and the remedy for a bad kill.
//!
//! A reason states what was seen. There is a remedy only if the evidence singles out the cause, and none may lose data
//! when it is followed literally.

use serde::Serialize;
use trellis_model::storage::detach;

use super::{Anchor, Fate};
use crate::{
    history::{Crash, PodRecord},
    impact::{Impact, Storage},
    objects::Workload,
};

const REPLICATE: &str = "Set up its own replication, with a volume for each replica.";

const KEEP_DATA: &str = "Keep its data on a PersistentVolumeClaim, and replicate it.";

/// What a cause rests on, from the strongest evidence to the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Basis {
    Crash,
    Probe,
    /// What has become of its Pods.
    Fate,
    /// Only that it had a Pod on the node.
    Placement,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Cause {
    /// It is first, so that causes are sorted by it.
    #[serde(skip)]
    basis: Basis,
    pub workload: Workload,
    pub reason: String,
    /// Empty if the cause is unknown.
    pub remedy: String,
}

impl Cause {
    fn new(impact: &Impact, (reason, remedy): (String, impl Into<String>)) -> Self {
        Self { basis: Basis::Fate, workload: impact.workload.clone(), reason, remedy: remedy.into() }
    }

    /// All that is known is that the kill has hit the workload.
    pub(super) fn of_hit(impact: &Impact) -> Self {
        Self { basis: Basis::Placement, ..Self::new(impact, (placement(impact), "")) }
    }

    pub(super) fn of_failing_probe(pod: &PodRecord, message: &str) -> Self {
        let reason = format!("its Pod {} is not Ready ({message})", pod.name);
        Self { basis: Basis::Probe, workload: pod.workload.clone(), reason, remedy: String::new() }
    }

    pub(super) fn of_crash(pod: &PodRecord, crash: &Crash, last_error: Option<String>) -> Self {
        let error = last_error.map(|line| format!(", after printing {line:?}")).unwrap_or_default();
        Self {
            basis: Basis::Crash,
            workload: pod.workload.clone(),
            reason: format!("its Pod {} crashes with exit code {}{error}", pod.name, crash.exit_code),
            remedy: "Make it start after a power cut, and on any node; see the report's logs.".to_owned(),
        }
    }

    pub(super) fn of_wiped_store(impact: &Impact) -> Self {
        Self::new(impact, ("it has no persistent volume, so its data is gone".to_owned(), KEEP_DATA))
    }

    pub(super) fn of_erased_data(impact: &Impact, names: &str) -> Self {
        let reason = format!("its {names} was only on {}, so its data is lost", impact.nodes.join(", "));
        Self::new(impact, (reason, "Replicate it, with a volume for each replica, or put it on a network disk."))
    }

    /// For acknowledged writes that were lost with the disk of one of several replicas.
    pub(super) fn of_erased_replica(impact: &Impact) -> Self {
        let remedy =
            "Acknowledge a write only when another replica has it, and refill an empty replica before it serves.";
        Self::new(impact, (placement(impact), remedy))
    }

    /// For the only workload that can have lost acknowledged writes in this kill.
    pub(super) fn of_lost_writes(impact: &Impact) -> Self {
        if !impact.lost_all() {
            let remedy = "Acknowledge a write only when it is synced and another replica has it.";
            Self::new(impact, (placement(impact), remedy))
        } else if impact.has_claim {
            let remedy = "Keep all of its data on its volume, and sync each write before it is acknowledged.";
            Self::new(impact, ("it came back without some of its data".to_owned(), remedy))
        } else {
            Self::of_lost_content(impact)
        }
    }

    /// For the only workload behind a changed page that this kill has hit.
    pub(super) fn of_lost_content(impact: &Impact) -> Self {
        if !impact.lost_all() || impact.has_claim || impact.storage != Storage::Temporary {
            return Self::of_hit(impact);
        }
        let reason = "it has no persistent volume, so it lost whatever its Pod had stored";
        Self::new(impact, (reason.to_owned(), KEEP_DATA))
    }

    /// Reads were answered while the node was off, but lacked values.
    pub(super) fn of_missing_values(impact: &Impact) -> Self {
        if impact.lost_all() {
            return Self::of_outage(impact);
        }
        let reason = format!("{}, and the others did not serve all values", placement(impact));
        Self::new(impact, (reason, "Store each value on more than one node."))
    }

    /// Why the workload did not serve while its node was off.
    pub(super) fn of_outage(impact: &Impact) -> Self {
        let (nodes, hit, ready) = (impact.nodes.join(", "), impact.hit.len(), impact.ready);
        if let (Some(Fate::Awaited), Some(why)) = (&impact.fate, impact.wait_reason) {
            let reason = format!("it waits for {nodes} until its toleration ends, because {}", why.explanation());
            return Self::new(impact, (reason, format!("{}.", why.advice())));
        }
        let explanation = match impact.fate.as_ref().unwrap_or(&Fate::Unnoticed) {
            Fate::Stuck(anchor) => return Self::new(impact, anchor.explain(&nodes)),
            Fate::Unnoticed => (
                format!("the cluster had not noticed the loss of {nodes}"),
                "Shorten its node monitor grace period, or let clients retry.",
            ),
            Fate::Reduced => (
                format!("{hit} of its {ready} Pods ran on {nodes}, and requests failed although the others remained"),
                if hit > 1 { "Spread the Pods over the nodes." } else { "" },
            ),
            Fate::Awaited if impact.storage == Storage::Shared && !impact.has_claim => {
                (format!("it was not replaced, and may keep data in a hostPath on {nodes}"), REPLICATE)
            }
            Fate::Awaited if impact.has_network_disks => (
                format!("it did not leave {nodes} with its network disks"),
                "Let another node run it with all of its volumes, and shorten its tolerations; see the report's Events.",
            ),
            Fate::Awaited => ("it was not replaced".to_owned(), "Shorten its tolerations, or run more replicas."),
            Fate::Starting => {
                ("its replacement was still starting".to_owned(), "Make it start sooner, or run more replicas.")
            }
            Fate::Failing(why) => (format!("its replacement did not start ({why})"), "See the report's logs."),
            Fate::Replaced => ("its replacement ran, but requests still failed".to_owned(), "See the report's logs."),
        };
        Self::new(impact, explanation)
    }

    pub(super) fn of_slow_failover(impact: &Impact) -> Self {
        let reason = match (&impact.fate, impact.replaced_after) {
            (Some(Fate::Replaced), _) if !impact.has_readiness_probe => {
                "its replacement started slowly, and has no readiness probe".to_owned()
            }
            (Some(Fate::Replaced), Some(seconds)) => format!("its replacement was Ready after {seconds:.1} s"),
            _ => placement(impact),
        };
        Self::new(impact, (reason, "Shorten its failover, or raise --max-outage."))
    }
}

fn placement(impact: &Impact) -> String {
    let nodes = impact.nodes.join(", ");
    match impact.ready {
        1 => format!("its only Pod ran on {nodes}"),
        ready => format!("{} of its {ready} Pods ran on {nodes}", impact.hit.len()),
    }
}

impl Anchor {
    fn explain(&self, nodes: &str) -> (String, String) {
        let attached = |claim: &str| format!("its volume {claim} stays attached to {nodes}");
        let (reason, remedy) = match self {
            Self::UnfencedDriver { claim, driver, needs_fence_after } => {
                let timer =
                    if *needs_fence_after { ", and give the Pod the annotation trellis.dev/fence-after" } else { "" };
                return (attached(claim), format!("{}{timer}. Otherwise, replicate it.", detach::advice(driver)));
            }
            Self::UnprovenDetach { claim, driver } => (
                format!("{}: {}", attached(claim), detach::unproven(driver)),
                "Use a driver whose detach cuts a node off from the disk, or replicate the data.",
            ),
            Self::NoFenceAfter(claim) => {
                (attached(claim), "Give the Pod the annotation trellis.dev/fence-after, which lets this volume move.")
            }
            Self::OtherVolume { claim, other } => (
                format!("{}, because a detach would not cut that node off from its volume {other}", attached(claim)),
                "Mount that volume read-only, or give the Pod the annotation trellis.dev/fence-after.",
            ),
            Self::Volume(claim) => (format!("its volume {claim} is on {nodes}"), REPLICATE),
            Self::Placement(field) => {
                (format!("its {field} allows only {nodes}"), "Allow other nodes, unless it keeps data on that one.")
            }
            Self::NoController => (
                "it has no controller to replace it".to_owned(),
                "Save its data, and run it in a Deployment or StatefulSet.",
            ),
            Self::DaemonSet => (format!("it runs only on {nodes}"), "Let it run on more nodes."),
            Self::UnfencedStatefulSet => (
                "its Pod is not replaced until it is known to have stopped".to_owned(),
                "Replicate it; the annotation trellis.dev/fence-after moves it, but without its node's data.",
            ),
            Self::Unschedulable(why) => {
                (format!("its replacement fits no other node ({why})"), "Leave room for it on another node.")
            }
        };
        (reason, remedy.to_owned())
    }
}
