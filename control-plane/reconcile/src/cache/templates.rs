//! The part of a Pod's spec that controllers read, shared by all Pods that agree on it.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};
use trellis_model::AnyObject;

/// Templates by their JSON. A template is a Pod without metadata, whose status has only `resources`.
#[derive(Debug, Default)]
pub(super) struct Templates {
    by_json: HashMap<Box<[u8]>, Arc<Pod>>,
    /// Replicas are created one after the other.
    latest: Weak<Pod>,
    changes_since_sweep: usize,
}

impl Templates {
    /// The template of `spec`. Most changes keep the Pod's `previous` one, which saves the lookup.
    pub(super) fn intern(&mut self, spec: Option<PodSpec>, previous: Option<&Arc<Pod>>) -> Arc<Pod> {
        let resources = spec.as_ref().and_then(|spec| spec.resources.clone());
        let status = resources.is_some().then(|| PodStatus { resources, ..PodStatus::default() });
        let template = Pod { spec: spec.map(reduce), status, ..Pod::default() };
        let mut likely = previous.cloned().into_iter().chain(self.latest.upgrade());
        if let Some(known) = likely.find(|known| known.spec == template.spec) {
            return known;
        }
        let object = AnyObject::from(template);
        // A clone lacks the spare capacity of decoded lists.
        let compact = || Arc::new(object.downcast_ref::<Pod>().cloned().unwrap_or_default());
        let interned = self.by_json.entry(object.encode().into()).or_insert_with(compact);
        self.latest = Arc::downgrade(interned);
        interned.clone()
    }

    /// Frees unused templates, in amortized constant time. Call it for each change of a Pod.
    pub(super) fn sweep(&mut self) {
        self.changes_since_sweep += 1;
        if self.changes_since_sweep * 2 > self.by_json.len() {
            self.changes_since_sweep = 0;
            self.by_json.retain(|_, template| Arc::strong_count(template) > 1);
            self.by_json.shrink_to(self.by_json.len() * 4);
        }
    }
}

/// Drops what differs between replicas, and the large parts that only the node reads.
fn reduce(mut spec: PodSpec) -> PodSpec {
    let is_bound = spec.node_name.take().is_some_and(|node| !node.is_empty());
    if let Some(affinity) = spec.affinity.as_mut().filter(|_| is_bound) {
        affinity.node_affinity = None;
    }
    spec.hostname = None;
    spec.ephemeral_containers = None;
    if let Some(volumes) = &mut spec.volumes {
        volumes.retain(|volume| volume.csi.is_some() || volume.image.is_some());
    }
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let Container { name, image, ports, resources, restart_policy, .. } = std::mem::take(container);
        *container = Container { name, image, ports, resources, restart_policy, ..Container::default() };
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_templates_are_freed() {
        let mut templates = Templates::default();
        let spec = |priority| Some(PodSpec { priority: Some(priority), ..PodSpec::default() });
        let mut used: Vec<_> = (0..100).map(|priority| templates.intern(spec(priority), None)).collect();
        while used.len() > 1 {
            used.pop();
            templates.sweep();
        }
        assert!(templates.by_json.len() <= 2);
        assert!(Arc::ptr_eq(&used[0], &templates.intern(spec(0), None)));
    }
}
