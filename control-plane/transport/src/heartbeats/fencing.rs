//! Confirms Pods with `trellis.dev/fence-after`.
//!
//! A confirmation is a linearizable read that begins after the heartbeat has arrived. The agent extends the Pod's
//! deadline from before it sent the heartbeat. If the read does not show the NodeLost mark, the mark was not committed
//! when the read began, so the deadline is at most `fence-after` past the mark. Leases play no part in this.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use k8s_openapi::api::core::v1::Pod;
use trellis_model::{Resource, Typed as _, node_loss};
use trellis_proto::api::{FenceConfirmation, FencedPod, FencedPodState};
use trellis_proto::heartbeat::MAX_FENCED_PODS;
use trellis_store::raft::Consensus;
use trellis_store::{Key, Store};

/// Answers the questions of one node's stream.
pub(super) struct Fencing {
    consensus: Consensus,
    pods: Arc<Mutex<Pods>>,
}

struct Pods {
    node: String,
    /// By UID, with the revision that was decoded.
    known: HashMap<String, (u64, FencedPodState)>,
}

impl Fencing {
    pub(super) fn new(consensus: Consensus, node: &str) -> Self {
        Self { consensus, pods: Arc::new(Mutex::new(Pods { node: node.to_owned(), known: HashMap::new() })) }
    }

    pub(super) async fn confirm(&self, sequence: u64, asked: Vec<FencedPod>) -> FenceConfirmation {
        let unknown = vec![FencedPodState::Unknown.into(); asked.len()];
        let (store, pods) = (self.consensus.store().clone(), self.pods.clone());
        let read = async move {
            let mut states = Vec::with_capacity(asked.len());
            for pod in &asked {
                states.push(pods.lock().unwrap_or_else(PoisonError::into_inner).state(&store, pod).into());
                // The log is applied on this thread.
                tokio::task::yield_now().await;
            }
            states
        };
        let states = match self.consensus.read_barrier().await {
            Ok(()) => self.consensus.on_apply_thread(read).await.unwrap_or(unknown),
            Err(_) => unknown,
        };
        FenceConfirmation { sequence, states }
    }
}

impl Pods {
    fn state(&mut self, store: &Store, asked: &FencedPod) -> FencedPodState {
        let key = Key::new(Resource::Pod.group(), Resource::Pod.name(), asked.namespace.as_str(), asked.name.as_str());
        let Some(stored) = store.get(&key).filter(|stored| {
            let index = &stored.object.index;
            index.uid == asked.uid && index.field("spec.nodeName") == Some(self.node.as_str())
        }) else {
            return FencedPodState::Gone;
        };
        if let Some((_, state)) = self.known.get(&asked.uid).filter(|(revision, _)| *revision == stored.revision) {
            return *state;
        }
        let state = match Pod::from_json(&stored.object.json) {
            Ok(pod) if node_loss::is_lost(&pod) => FencedPodState::Lost,
            Ok(_) => FencedPodState::Confirmed,
            Err(_) => FencedPodState::Unknown,
        };
        if self.known.len() >= MAX_FENCED_PODS {
            self.known.clear();
        }
        self.known.insert(asked.uid.clone(), (stored.revision, state));
        state
    }
}
