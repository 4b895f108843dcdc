//! Pods whose volumes an external provisioner is creating.
//!
//! Such a Pod stays assumed on the node that its claims have selected, so that it keeps its room there. It is bound
//! when the provisioner has succeeded, and scheduled again when that has given up.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;

use super::pod::{PodInfo, PodKey};
use crate::reconcile::{Cache, PodSummary};
use crate::storage::{Host, Requirements, is_provisioning};

/// A Pod and the node that its claims select.
#[derive(Debug)]
pub(super) struct Selection {
    pub pod: PodKey,
    pub uid: Arc<str>,
    pub node: Arc<str>,
}

impl Selection {
    /// The Pod as it is now, if it can be bound to the node.
    pub(crate) fn bindable(&self, cache: &Cache) -> Option<PodInfo> {
        let mut pod = PodInfo::of(cache.get::<PodSummary>(&self.pod.0, &self.pod.1)?);
        let node = cache.get::<Node>("", &self.node).filter(|_| !cache.is_node_lost(&self.node))?;
        let is_cordoned = node.object.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
        pod.volumes = Requirements::of(cache, &pod.item);
        let has_volumes =
            pod.volumes.refusal(Host::of(node)).is_none() && !pod.volumes.needs_provisioner(Host::of(node));
        (pod.uid == self.uid && pod.pending && has_volumes && !is_cordoned).then_some(pod)
    }
}

/// Each selection, with the revision at which it was written.
#[derive(Debug, Default)]
pub(super) struct Provisioning(BTreeMap<PodKey, (Selection, u64)>);

impl Provisioning {
    pub fn hold(&mut self, selection: Selection, revision: u64) {
        self.0.insert(selection.pod.clone(), (selection, revision));
    }

    /// Removes the Pods that need not wait any longer.
    pub(crate) fn take_finished(&mut self, cache: &Cache) -> Vec<Selection> {
        let finished = self.0.extract_if(.., |(namespace, name), (Selection { uid, node, .. }, revision)| {
            let pod = cache.get::<PodSummary>(namespace, name).filter(|pod| pod.uid() == &**uid);
            let waits = pod.is_some_and(|pod| is_provisioning(cache, pod, node)) && !cache.is_node_lost(node);
            cache.revision() >= *revision && !waits
        });
        finished.map(|(_, (selection, _))| selection).collect()
    }
}
