//! The reason and the remedy for a bad kill. No remedy may lose data when it is followed literally.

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
    /// What has become of its Pods.
    Fate,
    Guess,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Cause {
    /// It is first, so that causes are sorted by it.
    #[serde(skip)]
    basis: Basis,
    pub workload: Workload,
    pub reason: String,
    pub remedy: String,
}

impl Cause {
    fn new(impact: &Impact, (reason, remedy): (String, impl Into<String>)) -> Self {
        Self { basis: Basis::Fate, workload: impact.workload.clone(), reason, remedy: remedy.into() }
    }

    fn guess(impact: &Impact, reason: &str, remedy: &str) -> Self {
        Self { basis: Basis::Guess, ..Self::new(impact, (reason.to_owned(), remedy)) }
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

    /// Why the workload may be the one that has lost acknowledged writes.
    pub(super) fn of_lost_writes(impact: &Impact) -> Self {
        if !impact.lost_all() {
            let remedy = "Acknowledge a write only when it is synced and another replica has it.";
            Self::guess(impact, "one of its Pods may have acknowledged writes that the others did not get", remedy)
        } else if impact.has_claim {
            let remedy = "Keep all of its data on its volume, and sync each write before it is acknowledged.";
            Self::guess(impact, "it came back without some of its data", remedy)
        } else {
            Self::of_change(impact)
        }
    }

    /// Why the workload did not serve while its node was off.
    pub(super) fn of_outage(impact: &Impact) -> Self {
        let (nodes, hit, ready) = (impact.nodes.join(", "), impact.hit.len(), impact.ready);
        let explanation = match impact.fate.as_ref().unwrap_or(&Fate::Unnoticed) {
            Fate::Stuck(anchor) => return Self::new(impact, anchor.explain(&nodes)),
            Fate::Unnoticed => (
                format!("the cluster had not noticed the loss of {nodes}"),
                "Shorten its node monitor grace period, or let clients retry.",
            ),
            Fate::Reduced => (
                format!("{hit} of its {ready} Pods ran on {nodes}, and the others did not take over in time"),
                "Spread the Pods over the nodes, and shorten the application's own failover.",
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
            Fate::Failing(why) => {
                (format!("its replacement did not start ({why})"), "Make it work on any node; see the report's logs.")
            }
            Fate::Replaced if !impact.has_claim => (
                "its replacement ran, but without any data that its lost Pod had".to_owned(),
                "Keep that data in a replicated database; if it has none, see the report's logs.",
            ),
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
            _ => format!("{} of its {} Pods ran on {}", impact.hit.len(), impact.ready, impact.nodes.join(", ")),
        };
        Self::new(impact, (reason, "Shorten its failover, or raise --max-outage."))
    }

    /// Why the workload is not the same after its node has returned.
    pub(super) fn of_change(impact: &Impact) -> Self {
        if impact.has_claim || !impact.lost_all() {
            let remedy = "Keep all of its state on a volume, sync it, and make its callers reconnect.";
            Self::guess(impact, "it did not come back as it was", remedy)
        } else {
            Self::guess(impact, "it has no persistent volume, so it lost whatever its Pod had stored", KEEP_DATA)
        }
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
