//! Pods that their node did not admit. Each keeps its own place until the backoff of its node is over, and is then
//! deleted. So they do not pile up, and no other Pod's replacement waits for them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use crate::controllers::workload::FailureBackoff;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Item, PodSummary};

#[derive(Default)]
pub(super) struct Refused<'a> {
    /// For each Pod that keeps its place, until when.
    pub waiting: Vec<Instant>,
    pub to_delete: Vec<&'a Arc<Item<PodSummary>>>,
}

/// `vacancies` is the number of replicas that the other Pods leave open.
pub(super) fn sort<'a>(
    owner_uid: &str,
    owned: &'a [Arc<Item<PodSummary>>],
    vacancies: usize,
    backoff: &mut FailureBackoff,
    now: Instant,
) -> Refused<'a> {
    let mut pods: Vec<_> = owned.iter().filter(|pod| pod.object.refused && !pod.deleting()).collect();
    pods.sort_by_key(|pod| pod.revision);
    let mut due_by_node = HashMap::new();
    let mut refused = Refused::default();
    for pod in pods {
        let node = node_of(pod).unwrap_or_default();
        // A node's first refusal stands for the later ones, so the delay doubles once for all replicas.
        let due = *due_by_node.entry(node).or_insert_with(|| backoff.due(owner_uid, node, pod.uid(), now));
        if due > now && refused.waiting.len() < vacancies {
            refused.waiting.push(due);
        } else {
            refused.to_delete.push(pod);
        }
    }
    refused
}
