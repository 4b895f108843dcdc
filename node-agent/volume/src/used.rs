//! Which of a Pod's volumes its containers use. The others are not set up, and cannot hold up the Pod.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};

/// The volumes that a container mounts or maps as devices.
pub fn by_container(container: &Container) -> impl Iterator<Item = &String> {
    let devices = container.volume_devices.iter().flatten().map(|device| &device.name);
    container.volume_mounts.iter().flatten().map(|mount| &mount.name).chain(devices)
}

/// The volumes that are set up before the Pod starts.
pub fn at_start(pod: &Pod) -> BTreeSet<String> {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    containers.flat_map(by_container).cloned().collect()
}

/// The volumes that only ephemeral containers use.
pub fn later(pod: &Pod) -> BTreeSet<String> {
    let containers = pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let mounted: BTreeSet<String> = mounts.map(|mount| mount.name.clone()).collect();
    if mounted.is_empty() { mounted } else { &mounted - &at_start(pod) }
}

/// The Pod without its other volumes.
pub fn only(pod: &Arc<Pod>, names: &BTreeSet<String>) -> Arc<Pod> {
    let mut narrowed = Arc::clone(pod);
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    if volumes.any(|volume| !names.contains(&volume.name))
        && let Some(volumes) = Arc::make_mut(&mut narrowed).spec.as_mut().and_then(|spec| spec.volumes.as_mut())
    {
        volumes.retain(|volume| names.contains(&volume.name));
    }
    narrowed
}
