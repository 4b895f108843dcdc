//! Volumes that are not mounted, or not as intended.

use trellis_model::k8s_openapi::api::core::v1::{Pod, PodSpec, Volume, VolumeMount};
use trellis_model::storage;

use super::references;
use super::references::Need;
use super::suspect::Suspect;
use crate::object::{Named, Parts, containers, items, text};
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
    if pod.controller().is_some_and(|owner| owner.kind == "StatefulSet") {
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
    if let Some(finding) = nfs_failure(pod, message) {
        return finding;
    }
    if message.contains("nodePath") && message.contains("is shared with other machines") {
        let fix = "use a hostPath volume, or copy any data to a claim whose StorageClass has a nodePath on the node's own disk";
        return Finding::new(Reason::CannotStart, message, fix);
    }
    let mut host_paths = items(&pod.spec().volumes).filter_map(|volume| volume.host_path.as_ref());
    let Some(host) = host_paths.find(|host| !text(&host.type_).is_empty() && message.contains(&host.path)) else {
        return Finding::unknown(Reason::CannotStart, message);
    };
    let (node, type_) = (text(&pod.spec().node_name), text(&host.type_));
    let cause = format!("the hostPath {} is not a {} on node {node}", host.path, type_.trim_end_matches("OrCreate"));
    let mut fix = format!("mount its disk or create it on {node}, or correct its path or type");
    if matches!(type_, "Directory" | "File") {
        fix += &format!("; {type_}OrCreate creates an empty one");
    }
    Finding::new(Reason::CannotStart, cause, fix).with([message.to_owned()])
}

/// The agent's message quotes `mount`, whose exit code is the same for all of these causes.
pub(super) fn nfs_failure(pod: &Pod, message: &str) -> Option<Finding> {
    let (_, rest) = message.split_once("NFS export ")?;
    let export = rest.split(' ').next()?.trim_end_matches(':');
    let node = text(&pod.spec().node_name);
    let has = |words: &[&str]| words.iter().any(|word| rest.contains(word));
    let (cause, fix) = if has(&["helper program", "cannot run mount", "unknown filesystem type", "No such device"]) {
        (format!("node {node} has no NFS client"), format!("install nfs-common or nfs-utils on {node}"))
    } else if has(&["access denied", "Operation not permitted"]) {
        let fix = format!("export that path to the address of node {node}, or correct the path");
        (format!("the server refuses to export {export} to node {node}"), fix)
    } else if has(&["No such file or directory"]) {
        (format!("the NFS export {export} does not exist"), "correct the path, or create it on the server".to_owned())
    } else if has(&["Failed to resolve"]) {
        let fix = "use an address, or a name that the node resolves; it does not use cluster DNS".to_owned();
        (format!("node {node} cannot resolve the server of {export}"), fix)
    } else if has(&["no answer within", "timed out", "Connection refused", "No route to host", "unreachable"]) {
        let fix = format!("start the server, or open port 2049 to node {node}; the Pod then starts by itself");
        (format!("the server of NFS export {export} does not answer"), fix)
    } else if has(&["mount option", "not supported"]) {
        let fix = "correct the PersistentVolume's mountOptions, and recreate the Pod".to_owned();
        (format!("{export} cannot be mounted with these options"), fix)
    } else {
        return None;
    };
    Some(Finding::new(Reason::CannotStart, cause, fix).with([message.to_owned()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nfs_failures_are_told_apart() {
        for (why, cause) in [
            (": no answer within 30 s", "the server of NFS export nas:/a does not answer"),
            (" is mounted, but does not respond: no answer within 10 s", "NFS export nas:/a does not answer"),
            (": bad option; you might need a /sbin/mount.<type> helper program.", "has no NFS client"),
            (": mount.nfs: access denied by server while mounting nas:/a", "refuses to export nas:/a"),
            (": mount.nfs: Failed to resolve server nas: Name or service not known", "cannot resolve"),
            (": mount.nfs: an incorrect mount option was specified", "with these options"),
        ] {
            let finding = failed(&Pod::default(), &format!("cannot mount NFS export nas:/a{why}"));
            assert!(finding.cause.contains(cause), "{why}: {}", finding.cause);
        }
    }

    #[test]
    fn a_shared_node_path_is_a_known_cause() {
        assert!(!failed(&Pod::default(), "nodePath /mnt/a is shared with other machines").is_unknown());
        assert!(failed(&Pod::default(), "input/output error").is_unknown());
    }
}
