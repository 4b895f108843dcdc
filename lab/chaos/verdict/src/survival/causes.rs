//! The reason and the remedy for a bad kill. No remedy may lose data when it is followed literally.

use serde::Serialize;
use trellis_model::storage::detach;

use super::{Anchor, Fate};
use crate::{
    impact::{Impact, Storage},
    objects::Workload,
};

const REPLICATE: &str = "Set up its own replication, with a volume for each replica.";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Cause {
    pub workload: Workload,
    pub reason: String,
    pub remedy: String,
}

impl Cause {
    fn new(impact: &Impact, (reason, remedy): (String, impl Into<String>)) -> Self {
        Self { workload: impact.workload.clone(), reason, remedy: remedy.into() }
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
                "its replacement ran, but without the data that its lost Pod had".to_owned(),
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
        let (reason, remedy) = if impact.has_claim {
            (
                "it did not come back as it was",
                "Keep all of its state on its volume, sync it, and make its callers reconnect.",
            )
        } else {
            (
                "it has no persistent volume, so its data was lost",
                "Keep its data on a PersistentVolumeClaim, and replicate it.",
            )
        };
        Self::new(impact, (reason.to_owned(), remedy))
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
