//! Volumes that are not mounted, or not as intended.

use trellis_model::k8s_openapi::api::core::v1::{Pod, PodSpec, Volume, VolumeMount};
use trellis_model::storage;

use super::references::Need;
use super::suspect::Suspect;
use super::{pod_info, references};
use crate::object::{Parts, containers, items, text};
use crate::report::{Finding, Reason};

pub(super) fn of<'a>(container: &Suspect<'a>) -> Vec<(&'a VolumeMount, &'a Volume)> {
    let volume = |name: &str| items(&container.pod.spec().volumes).find(|volume| volume.name == name);
    items(&container.spec.volume_mounts).filter_map(|mount| Some((mount, volume(&mount.name)?))).collect()
}

pub(super) fn is_mounted(spec: &PodSpec, volume: &str) -> bool {
    containers(spec).any(|container| {
        items(&container.volume_mounts).any(|mount| mount.name == volume)
            || items(&container.volume_devices).any(|device| device.name == volume)
    })
}

/// A StatefulSet's claims are checked once, for the StatefulSet.
pub(super) fn unmounted_claims(pod: &Pod) -> Vec<Finding> {
    if pod_info::controller(pod).is_some_and(|owner| owner.kind == "StatefulSet") {
        return Vec::new();
    }
    let unmounted = storage::claims_of(pod).filter(|(volume, _)| !is_mounted(pod.spec(), &volume.name));
    let findings = unmounted.map(|(volume, claim)| {
        let cause = format!("no container mounts the claim {claim:?}, so no data is kept on it");
        let fix =
            format!("copy the data out, then add a volumeMount named {}: the update replaces the Pods", volume.name);
        Finding::new(Reason::VolumeNotMounted, cause, fix)
    });
    findings.collect()
}

/// A `subPath` that is no file of its ConfigMap or Secret.
pub(super) fn wrong_sub_path(container: &Suspect<'_>) -> Option<Finding> {
    of(container).into_iter().filter(|(_, volume)| volume.projected.is_none()).find_map(|(mount, volume)| {
        let sub_path = mount.sub_path.as_deref().filter(|path| !matches!(*path, "" | "." | "..data"))?;
        let source = references::of_volume(volume).pop().filter(|to| to.need == Need::Work && to.keys.is_empty())?;
        let target = container.cx.get_any(source.kind, source.name).object()?;
        let finding = references::missing_key(target, sub_path.trim_start_matches("./"), "subPath")?;
        Some(Finding { cause: format!("{}, which is the subPath of {}", finding.cause, mount.mount_path), ..finding })
    })
}

/// `message` is the agent's, which names the path at fault.
pub(super) fn failed(pod: &Pod, message: &str) -> Finding {
    if message.contains("nodePath") && message.contains("is shared with other machines") {
        let fix = "use a hostPath volume, or a StorageClass whose nodePath is on the node's own disk";
        return Finding::new(Reason::CannotStart, message, fix);
    }
    let mut host_paths = items(&pod.spec().volumes).filter_map(|volume| volume.host_path.as_ref());
    let Some(host) = host_paths.find(|host| !text(&host.type_).is_empty() && message.contains(&host.path)) else {
        return Finding::unknown(Reason::CannotStart, message);
    };
    let (node, type_) = (text(&pod.spec().node_name), text(&host.type_));
    let cause = format!("the hostPath {} is not a {} on node {node}", host.path, type_.trim_end_matches("OrCreate"));
    let mut fix = format!("create it on {node}, or correct its path or type");
    if matches!(type_, "Directory" | "File") {
        fix += &format!("; {type_}OrCreate creates an empty one");
    }
    Finding::new(Reason::CannotStart, cause, fix).with([message.to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_node_path_is_a_known_cause() {
        assert!(!failed(&Pod::default(), "nodePath /mnt/a is shared with other machines").is_unknown());
        assert!(failed(&Pod::default(), "input/output error").is_unknown());
    }
}
