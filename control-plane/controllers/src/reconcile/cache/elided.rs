//! Volumes that no controller reads are left out of cached Pods, and put back into the Pods that controllers write.
//!
//! A decoded volume takes about 3 kB, and the ServiceAccount token that nearly every Pod has takes almost 5 kB: more
//! than a third of the Pod. A Pod that waits for the scheduler stays whole, because its volumes decide which
//! capabilities its node needs.

use std::collections::BTreeMap;

use bytes::Bytes;
use k8s_openapi::api::core::v1::{Pod, Volume};
use serde::Deserialize;
use trellis_model::Resource;

use crate::reconcile::ObjectKey;

/// The stored JSON, which the store holds anyway, of each Pod that lacks volumes.
#[derive(Debug, Default)]
pub(super) struct ElidedVolumes(BTreeMap<ObjectKey, Bytes>);

impl ElidedVolumes {
    pub(super) fn elide(&mut self, key: &ObjectKey, pod: &mut Pod, stored: &Bytes) {
        let Some(spec) = &mut pod.spec else { return };
        let is_bound = spec.node_name.as_ref().is_some_and(|node| !node.is_empty());
        let is_gated = spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty());
        match &mut spec.volumes {
            Some(volumes) if (is_bound || is_gated) && volumes.iter().any(is_node_local) => {
                volumes.retain(|volume| !is_node_local(volume));
                self.0.insert(key.clone(), stored.clone());
            }
            _ => self.forget(key),
        }
    }

    pub(super) fn forget(&mut self, key: &ObjectKey) {
        self.0.remove(key);
    }

    /// Gives a Pod the volumes of the stored one, which cannot change.
    pub(super) fn restore(&self, pod: &mut Pod) -> serde_json::Result<()> {
        #[derive(Deserialize)]
        struct StoredPod {
            spec: StoredSpec,
        }
        #[derive(Deserialize)]
        struct StoredSpec {
            volumes: Option<Vec<Volume>>,
        }
        if let Some(stored) = self.0.get(&ObjectKey::of(Resource::Pod, &pod.metadata)) {
            pod.spec.get_or_insert_default().volumes = serde_json::from_slice::<StoredPod>(stored)?.spec.volumes;
        }
        Ok(())
    }
}

/// Whether the node agent provides the volume by itself.
fn is_node_local(volume: &Volume) -> bool {
    volume.projected.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.empty_dir.is_some()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use k8s_openapi::api::apps::v1::Deployment;
    use serde_json::json;

    use super::*;
    use crate::simulation::{Sim, deployment};

    #[test]
    fn a_controllers_update_keeps_the_volumes_that_the_cache_leaves_out() {
        let mut sim = Sim::with_nodes(1);
        let volumes = json!([{"name": "a", "emptyDir": {}}, {"name": "b", "hostPath": {"path": "/b"}},
            {"name": "c", "configMap": {"name": "c"}}]);
        let mut web = deployment("web", 1, "1m");
        web.spec.as_mut().unwrap().template.spec.as_mut().unwrap().volumes = serde_json::from_value(volumes).unwrap();
        sim.create(web);
        sim.run();
        let volumes = |pod: &Pod| pod.spec.clone().unwrap().volumes.unwrap();
        let before = volumes(&sim.pods()[0]);
        assert!(before.len() >= 3);
        assert_eq!(volumes(&sim.engine.cache().all::<Pod>().next().unwrap().object), before[1..2]);
        sim.update::<Deployment>("default", "web", |web| web.spec.as_mut().unwrap().replicas = Some(0));
        sim.settle();
        let after = sim.pods().remove(0);
        assert!(after.metadata.deletion_timestamp.is_some());
        assert_eq!(volumes(&after), before);
    }
}
