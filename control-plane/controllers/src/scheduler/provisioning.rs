//! Pods whose volumes an external provisioner is creating.
//!
//! Such a Pod stays assumed on the node that its claims have selected, so that it keeps its room there. It is scheduled
//! again when the provisioner has succeeded or given up.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::pod::PodKey;
use crate::reconcile::Cache;
use crate::storage::is_provisioning;

/// Each Pod's node, and the revision at which its claims selected that.
#[derive(Debug, Default)]
pub(super) struct Provisioning(HashMap<PodKey, (Arc<str>, u64)>);

impl Provisioning {
    pub fn hold(&mut self, pod: PodKey, node: Arc<str>, revision: u64) {
        self.0.insert(pod, (node, revision));
    }

    /// Removes the Pods that need not wait any longer.
    pub fn take_finished(&mut self, cache: &Cache) -> Vec<PodKey> {
        let finished = self.0.extract_if(|(namespace, name), (node, revision)| {
            let waits = cache.get::<Pod>(namespace, name).is_some_and(|pod| is_provisioning(cache, pod, node));
            cache.revision() >= *revision && (!waits || cache.is_node_lost(node))
        });
        let mut pods: Vec<PodKey> = finished.map(|(pod, _)| pod).collect();
        pods.sort();
        pods
    }
}
