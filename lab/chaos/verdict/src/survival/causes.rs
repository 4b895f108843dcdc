//! The reason and the remedy for a bad kill. No remedy may lose data when it is followed literally.

use serde::Serialize;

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
    pub remedy: &'static str,
}

impl Cause {
    fn new(impact: &Impact, (reason, remedy): (String, &'static str)) -> Self {
        Self { workload: impact.workload.clone(), reason, remedy }
    }

    /// Why the workload did not serve while its node was off.
    pub(super) fn of_outage(impact: &Impact) -> Self {
        let (nodes, hit, ready) = (impact.nodes.join(", "), impact.hit.len(), impact.ready);
        let explanation = match impact.fate.as_ref().unwrap_or(&Fate::Unnoticed) {
            Fate::Stuck(anchor) => anchor.explain(&nodes),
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
    fn explain(&self, nodes: &str) -> (String, &'static str) {
        match self {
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
        }
    }
}
