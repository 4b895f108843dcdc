//! The Pods that a fault with `on` watches.

use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::{PodTarget, SelectError, Targets, View};
use crate::{
    objects::{self, PodState, Workload},
    scenario::{Event, Fault, Target},
};

pub(super) const MAX_PODS: usize = 32;

impl<'a> View<'a> {
    pub(super) fn watched_pods(&self, fault: &Fault, targets: &Targets) -> Result<Vec<PodTarget>, SelectError> {
        let Some(trigger) = &fault.trigger else { return Ok(Vec::new()) };
        let mut pods: Vec<&Pod> = match &trigger.pod {
            Some(target) => self.pods().filter(|pod| self.selects(target, pod)).collect(),
            None => self.affected_pods(fault, targets),
        };
        pods.retain(|pod| !self.stopped.iter().any(|node| node == objects::node_of(pod)));
        let needs = match &trigger.event {
            Event::Sync { volume, .. } => {
                pods.retain(|pod| objects::data_volumes(pod, volume.as_deref()).is_some());
                volume.as_ref().map_or(" with a volume".to_owned(), |name| format!(" with a volume {name:?}"))
            }
            Event::Log { container: Some(name), .. } => {
                pods.retain(|pod| objects::containers(objects::pod_spec(pod)).any(|container| container.name == *name));
                format!(" with a container {name:?}")
            }
            Event::Log { container: None, .. } => String::new(),
        };
        match pods.len() {
            0 => Err(SelectError::NoWatchedPod(needs)),
            1..=MAX_PODS => Ok(pods.into_iter().map(PodTarget::of).collect()),
            count => Err(SelectError::TooManyWatchedPods(count)),
        }
    }

    /// The fault's Pods, or else those by which it chose its nodes, or else the application's Pods on its nodes.
    fn affected_pods(&self, fault: &Fault, targets: &Targets) -> Vec<&'a Pod> {
        if !targets.pods.is_empty() {
            return targets.pods.iter().filter_map(|pod| self.objects.pod(&pod.uid)).collect();
        }
        let nodes = targets.nodes();
        let is_near = |pod: &&Pod| nodes.is_empty() || nodes.iter().any(|node| node == objects::node_of(pod));
        let near: Vec<&Pod> = self.pods().filter(|pod| PodState::of(pod) == PodState::Ready).filter(is_near).collect();
        let pod_targets = fault.groups.iter().flatten().filter(|target| match target {
            Target::Command(command) => matches!(self.resolve(command), Ok(super::Named::Pod(_))),
            other => matches!(other, Target::Pod { .. }),
        });
        let pod_targets: Vec<&Target> = pod_targets.collect();
        let is_affected = |pod: &&Pod| match pod_targets[..] {
            [] => self.application.contains(&Workload::of(pod)),
            _ => pod_targets.iter().any(|target| self.selects(target, pod)),
        };
        near.into_iter().filter(is_affected).collect()
    }
}
