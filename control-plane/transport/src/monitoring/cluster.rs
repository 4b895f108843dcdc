//! The state of Nodes and Pods. Only the leader reports it, so that sums over members count nothing twice.

use k8s_openapi::api::core::v1::{Node, Pod};
use trellis_apiserver::admission::stored_in;
use trellis_controllers::reconcile::builtin::ready_status;
use trellis_model::{Resource, Typed as _, node_loss};
use trellis_proto::monitoring::Metrics;
use trellis_store::Store;

const PHASES: [&str; 4] = ["Pending", "Running", "Succeeded", "Failed"];

struct Counts {
    nodes: Vec<(String, bool)>,
    pods: [(&'static str, usize); 4],
    lost_pods: usize,
}

/// O(Nodes + Pods), on a thread that may block.
pub(super) async fn collect(store: Store, metrics: &mut Metrics) {
    let Ok(counts) = tokio::task::spawn_blocking(move || count(&store)).await else { return };
    metrics.gauges("trellis_node_ready", "Whether a Node is Ready", "node", counts.nodes);
    metrics.gauges("trellis_pods", "Pods by phase", "phase", counts.pods);
    metrics.gauge("trellis_pods_node_lost", "Pods that are shown as NodeLost", counts.lost_pods);
}

fn count(store: &Store) -> Counts {
    let nodes = stored_in::<Node>(store, "").unwrap_or_default().into_iter().map(|(_, node)| {
        let ready = ready_status(&node) == Some("True");
        (node.metadata.name.unwrap_or_default(), ready)
    });
    let in_phase = |phase| store.by_field((Resource::Pod.group(), Resource::Pod.name()), "status.phase", phase);
    let unfinished = ["Pending", "Running"].into_iter().flat_map(in_phase);
    Counts {
        nodes: nodes.collect(),
        pods: PHASES.map(|phase| (phase, in_phase(phase).len())),
        lost_pods: unfinished.filter(|pod| is_lost(&pod.object.json)).count(),
    }
}

/// Searches before it decodes, since few Pods are lost.
fn is_lost(json: &[u8]) -> bool {
    std::str::from_utf8(json).is_ok_and(|text| text.contains(node_loss::CONDITION))
        && Pod::from_json(json).is_ok_and(|pod| node_loss::is_lost(&pod))
}
