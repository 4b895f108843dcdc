//! When a single-node CSI volume may leave a dead node.
//!
//! Only the storage can cut a node off from a disk. Killing the Pod's processes is not enough, because the node keeps
//! its mount, and writes its cached pages when it returns. So the administrator declares what each driver does.

use k8s_openapi::api::core::v1::{Pod, PodSpec, Volume};
use k8s_openapi::api::storage::v1::CSIDriver;

use super::csi;
use crate::conditions;

/// The annotation of a CSIDriver, with the value `true`, which declares that a detach cuts the old node off.
pub const DETACH_FENCES: &str = "trellis.dev/detach-fences";
/// The reason of the `DisruptionTarget` condition of a Pod that is removed once its volumes are detached.
pub const DISRUPTION_REASON: &str = "DetachingVolumes";
/// Its volumes move with `fence-after` even without [`DETACH_FENCES`].
const LONGHORN: &str = "driver.longhorn.io";

/// What lets a driver's single-node volume leave a dead node without an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fencing {
    /// Nothing.
    None,
    /// The `fence-after` of its Pods.
    Timer,
    /// That, or a detach.
    Detach,
}

impl Fencing {
    /// `object` is the CSIDriver named `driver`, if there is one.
    pub fn of(driver: &str, object: Option<&CSIDriver>) -> Self {
        let annotation = object.and_then(|object| object.metadata.annotations.as_ref()?.get(DETACH_FENCES));
        match annotation.map(String::as_str) {
            Some("true") if csi::requires_attach(object) => Self::Detach,
            Some("true") => Self::Timer,
            None if driver == LONGHORN => Self::Timer,
            _ => Self::None,
        }
    }
}

/// A Pod's claim that is bound to a single-node CSI volume, and that its successor would use too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk<'a> {
    /// The name of the claim.
    pub claim: &'a str,
    /// The name of the volume's driver.
    pub driver: &'a str,
    /// That of the driver.
    pub fencing: Fencing,
}

/// Why a detach does not let a Pod leave a dead node with its disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle<'a> {
    /// This disk stays, even if the Pod has `fence-after`.
    UnfencedDriver(Disk<'a>),
    /// This disk moves only with a Pod that has `fence-after`.
    NeedsFenceAfter(Disk<'a>),
    /// The name of a volume to which the old node could still write after the detach.
    WritableVolume(&'a str),
}

/// `None` if detaching the Pod's `disks` frees each of them, and leaves it no volume that it could write to.
pub fn obstacle<'a>(spec: &'a PodSpec, disks: &[Disk<'a>]) -> Option<Obstacle<'a>> {
    let weakest = disks.iter().copied().min_by_key(|disk| disk.fencing);
    match weakest {
        Some(disk) if disk.fencing == Fencing::None => return Some(Obstacle::UnfencedDriver(disk)),
        Some(disk) if disk.fencing == Fencing::Timer => return Some(Obstacle::NeedsFenceAfter(disk)),
        _ => {}
    }
    let is_disk = |volume: &Volume| {
        let source = volume.persistent_volume_claim.as_ref();
        source.is_some_and(|source| disks.iter().any(|disk| disk.claim == source.claim_name))
    };
    let other = writable_volumes(spec).find(|volume| !is_disk(volume))?;
    Some(Obstacle::WritableVolume(&other.name))
}

/// Whether the Pod has been evicted from a dead node, and only waits for the detach of its volumes.
pub fn is_awaited_by(pod: &Pod) -> bool {
    let all = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let reason = conditions::find(all, "DisruptionTarget").and_then(|condition| condition.reason.as_deref());
    reason == Some(DISRUPTION_REASON) && pod.metadata.deletion_timestamp.is_some()
}

/// The Pod's writable volumes whose data another Pod would share or continue with: claims, and inline volumes of remote
/// storage.
pub fn writable_volumes(spec: &PodSpec) -> impl Iterator<Item = &Volume> {
    spec.volumes.iter().flatten().filter(|volume| is_writable_storage(volume) && is_written(spec, volume))
}

fn is_writable_storage(volume: &Volume) -> bool {
    let read_only = if let Some(claim) = &volume.persistent_volume_claim {
        claim.read_only
    } else if let Some(nfs) = &volume.nfs {
        nfs.read_only
    } else if let Some(inline) = &volume.csi {
        inline.read_only
    } else {
        return false;
    };
    read_only != Some(true)
}

fn is_written(spec: &PodSpec, volume: &Volume) -> bool {
    spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(|container| {
        let mut mounts = container.volume_mounts.iter().flatten();
        let mut devices = container.volume_devices.iter().flatten();
        mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
            || devices.any(|device| device.name == volume.name)
    })
}

/// How to let the volumes of a driver with [`Fencing::None`] move, as a sentence without its full stop.
pub fn advice(driver: &str) -> String {
    format!(
        "If the driver's detach cuts a node off from the disk, declare that with \
         `trellis annotate csidriver {driver} {DETACH_FENCES}=true`"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_declaration_lets_a_volume_move() -> serde_json::Result<()> {
        for (name, annotation, attach_required, expected) in [
            ("disk.test", None, true, Fencing::None),
            ("disk.test", Some("false"), true, Fencing::None),
            ("disk.test", Some("true"), true, Fencing::Detach),
            ("disk.test", Some("true"), false, Fencing::Timer),
            (LONGHORN, None, true, Fencing::Timer),
            (LONGHORN, Some("false"), true, Fencing::None),
            (LONGHORN, Some("true"), true, Fencing::Detach),
        ] {
            let annotations = annotation.map(|value| json!({DETACH_FENCES: value}));
            let driver = json!({"metadata": {"annotations": annotations}, "spec": {"attachRequired": attach_required}});
            assert_eq!(Fencing::of(name, Some(&serde_json::from_value(driver)?)), expected, "{name} {annotation:?}");
        }
        assert_eq!(Fencing::of("disk.test", None), Fencing::None);
        assert_eq!(Fencing::of(LONGHORN, None), Fencing::Timer);
        Ok(())
    }

    #[test]
    fn the_weakest_disk_is_the_obstacle_and_then_any_other_writable_volume() -> serde_json::Result<()> {
        let mounts = ["a", "b"].map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
        let volumes = ["a", "b"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let spec = json!({"containers": [{"name": "c", "volumeMounts": mounts}], "volumes": volumes});
        let spec = serde_json::from_value(spec)?;
        let disk = |claim, fencing| Disk { claim, driver: "disk.test", fencing };
        let detached = disk("a", Fencing::Detach);
        let timed = disk("a", Fencing::Timer);
        let unfenced = disk("b", Fencing::None);
        assert_eq!(obstacle(&spec, &[detached, disk("b", Fencing::Detach)]), None);
        assert_eq!(obstacle(&spec, &[detached]), Some(Obstacle::WritableVolume("b")));
        assert_eq!(obstacle(&spec, &[timed]), Some(Obstacle::NeedsFenceAfter(timed)));
        assert_eq!(obstacle(&spec, &[timed, unfenced]), Some(Obstacle::UnfencedDriver(unfenced)));
        Ok(())
    }

    #[test]
    fn claims_and_remote_volumes_count_if_a_container_can_write_to_them() -> serde_json::Result<()> {
        let mounts = ["claim", "read-only-claim", "nfs", "inline", "scratch"]
            .map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
        let spec = serde_json::from_value(json!({
            "initContainers": [{"name": "i", "volumeDevices": [{"name": "block", "devicePath": "/dev/b"}],
                "volumeMounts": [{"name": "read-only-mount", "mountPath": "/r", "readOnly": true}]}],
            "containers": [{"name": "c", "volumeMounts": mounts}],
            "volumes": [
                {"name": "claim", "persistentVolumeClaim": {"claimName": "a"}},
                {"name": "block", "persistentVolumeClaim": {"claimName": "b"}},
                {"name": "read-only-claim", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}},
                {"name": "read-only-mount", "persistentVolumeClaim": {"claimName": "d"}},
                {"name": "unused", "persistentVolumeClaim": {"claimName": "e"}},
                {"name": "nfs", "nfs": {"server": "nas", "path": "/"}},
                {"name": "inline", "csi": {"driver": "share.test"}},
                {"name": "scratch", "emptyDir": {}}]}))?;
        let names: Vec<&str> = writable_volumes(&spec).map(|volume| volume.name.as_str()).collect();
        assert_eq!(names, ["claim", "block", "nfs", "inline"]);
        Ok(())
    }
}
