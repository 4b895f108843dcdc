//! What many judges read from a Pod: its readiness, owner and container statuses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use trellis_model::dual_stack::{IpFamily, pod_ip};
use trellis_model::k8s_openapi::api::core::v1::{ContainerStatus, Pod, Volume};
use trellis_model::resources::is_finished;
use trellis_model::{conditions, storage};

use crate::object::{Named, Parts, items};
use crate::text::some_of;

pub(crate) fn is_ready(pod: &Pod) -> bool {
    conditions::is_true(pod.status().conditions.as_ref(), "Ready") && !pod.is_deleted()
}

/// The Pod's own UID if it has no controller.
pub(super) fn has_address(pod: &Pod, address: IpAddr) -> bool {
    pod_ip(pod.status(), IpFamily::of(address)) == Some(address)
}

pub(super) fn controller_uid(pod: &Pod) -> &str {
    pod.controller().map_or(pod.uid(), |owner| &owner.uid)
}

pub(super) fn statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    items(&pod.status().init_container_statuses).chain(items(&pod.status().container_statuses))
}

/// Such as `deployment/web`, or `pod/web` for a Pod without a controller.
pub(super) fn workload_name(pod: &Pod) -> String {
    let Some(owner) = pod.controller() else { return format!("pod/{}", pod.name()) };
    let hash = pod.labels().get("pod-template-hash");
    match hash.and_then(|hash| owner.name.strip_suffix(hash)?.strip_suffix('-')) {
        Some(deployment) => format!("deployment/{deployment}"),
        None => format!("{}/{}", owner.kind.to_ascii_lowercase(), owner.name),
    }
}

/// Takes up to `limit` Pods, from each group in turn, so that a large group hides no small one.
pub(super) fn sample<'p, K: Ord>(pods: Vec<&'p Pod>, limit: usize, group: impl Fn(&'p Pod) -> K) -> Vec<&'p Pod> {
    let mut seen: BTreeMap<K, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for pod in pods {
        let rank = seen.entry(group(pod)).or_default();
        ranked.push((*rank, pod));
        *rank += 1;
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().take(limit).map(|(_, pod)| pod).collect()
}

pub(super) fn active(pods: &[&Pod]) -> usize {
    pods.iter().filter(|pod| !is_finished(pod)).count()
}

/// The volumes that are deleted with the Pod.
pub(super) fn temporary_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    items(&pod.spec().volumes).filter(|volume| volume.empty_dir.is_some() || volume.ephemeral.is_some())
}

/// Ends a fix that replaces this Pod.
pub(crate) fn data_loss_warning(pod: &Pod) -> String {
    let names: Vec<&str> = temporary_volumes(pod).map(|volume| volume.name.as_str()).collect();
    if !names.is_empty() {
        format!(". That deletes the data in the temporary volume {}: copy it out first if you need it", some_of(names))
    } else if storage::claims_of(pod).next().is_none() {
        ". The Pod has no persistent volume, so that deletes any data that it has written".to_owned()
    } else {
        String::new()
    }
}
