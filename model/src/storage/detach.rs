//! When a single-node CSI volume may leave a dead node.
//!
//! Only the storage can cut a node off from a disk. Killing the Pod's processes is not enough, because the node keeps
//! its mount, and writes its cached pages when it returns. So the administrator declares what each driver does.
//!
//! The declaration counts only for a VolumeAttachment that its attacher [holds](is_held). Any other vanishes when it is
//! deleted, without a call to the driver. Once the object is gone, only the Node's [record](was_held) tells the two apart.

use k8s_openapi::api::core::v1::{AttachedVolume, Node, Pod, PodSpec, Taint, Volume};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};

use super::csi;
use crate::accessors::{Named, Parts, items};
use crate::node_loss::{self, FENCE_AFTER};
use crate::taints::{self, Eviction};
use crate::{conditions, host_data};

/// The annotation of a CSIDriver, with the value `true`, which declares that a detach cuts the old node off.
pub const DETACH_FENCES: &str = "trellis.dev/detach-fences";
/// The reason of the `DisruptionTarget` condition of a Pod that is removed once its volumes are detached.
pub const DISRUPTION_REASON: &str = "DetachingVolumes";
/// Its volumes move with `fence-after` even without [`DETACH_FENCES`].
const LONGHORN: &str = "driver.longhorn.io";
/// The start of the finalizer that external-attacher removes after the driver has detached the volume.
const ATTACHER_FINALIZER: &str = "external-attacher/";
/// The kinds whose Pods leave a dead node with their volumes.
const REPLICA_OWNERS: [&str; 3] = ["ReplicaSet", "ReplicationController", "StatefulSet"];

/// What lets a driver's single-node volume leave a dead node without an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Fencing {
    /// Nothing.
    None,
    /// Nothing, although the driver is declared to fence: no attacher is known to have held this attachment.
    Unproven,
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

    /// What the driver's declaration is worth for the volume with this [`csi::unique_name`] on one node. `attachment`
    /// is its VolumeAttachment there.
    #[must_use]
    pub fn on(self, node: Option<&Node>, volume: &str, attachment: Option<&VolumeAttachment>) -> Self {
        let is_mounted = |node: &Node| csi::volumes_in_use(node).iter().any(|name| name == volume);
        let is_proven = match attachment.and_then(is_held) {
            Some(is_held) => is_held,
            None => node.is_none_or(|node| !is_mounted(node) || was_held(node, volume)),
        };
        if self == Self::Detach && !is_proven { Self::Unproven } else { self }
    }

    /// Whether the volume follows a Pod that is removed for its `fence-after`.
    pub fn allows_timer(self) -> bool {
        self >= Self::Timer
    }
}

/// Whether an attacher keeps the object until its driver has detached the volume. `None` if the object cannot tell,
/// because the attacher may not have seen it yet, or may have finished with it.
pub fn is_held(attachment: &VolumeAttachment) -> Option<bool> {
    if items(&attachment.metadata.finalizers).any(|name| name.starts_with(ATTACHER_FINALIZER)) {
        return Some(true);
    }
    let is_attached = attachment.status.as_ref().is_some_and(|status| status.attached);
    (is_attached && !attachment.is_deleted()).then_some(false)
}

/// The entry of a Node's `status.volumesAttached` for the volume with this unique name. CSI has no use for the device
/// path, so that names the VolumeAttachment if it is held, and is empty otherwise.
pub fn record(volume: &str, held_attachment: Option<&str>) -> AttachedVolume {
    AttachedVolume { name: volume.to_owned(), device_path: held_attachment.unwrap_or_default().to_owned() }
}

/// Whether the Node has the [`record`] of a held attachment, whose end then proves a detach.
pub fn was_held(node: &Node, volume: &str) -> bool {
    items(&node.status().volumes_attached).any(|entry| entry.name == volume && !entry.device_path.is_empty())
}

/// A Pod's claim that is bound to a single-node CSI volume, and that its successor would use too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk<'a> {
    /// The name of the claim.
    pub claim: &'a str,
    /// The name of the volume's driver.
    pub driver: &'a str,
    /// See [`Fencing::on`].
    pub fencing: Fencing,
}

/// Why a detach does not let a Pod leave a dead node with its disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle<'a> {
    /// This disk stays, even if the Pod has `fence-after`.
    UnfencedDriver(Disk<'a>),
    /// So does this one, because its attachment would end, or has ended, without proof of a detach.
    UnprovenDetach(Disk<'a>),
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
        Some(disk) if disk.fencing == Fencing::Unproven => return Some(Obstacle::UnprovenDetach(disk)),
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

/// What the death of its node means for a Pod's disks, as far as the Pod and the disks decide that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outlook {
    /// They are detached, if another node has room and their other Pods can leave too.
    Leaves,
    /// They follow once the Pod's `fence-after` has passed.
    LeavesAfterTimer,
    /// They stay, for the reason in this clause.
    Stays(String),
}

/// The [`obstacle`] in words, or what else keeps the Pod. `why` and the dashboard show it.
pub fn outlook(pod: &Pod, disks: &[Disk<'_>]) -> Outlook {
    let reason = match obstacle(pod.spec(), disks) {
        Some(Obstacle::UnfencedDriver(Disk { driver, .. })) => {
            format!("CSI driver {driver} lacks {DETACH_FENCES}, so not even {FENCE_AFTER} moves its volumes")
        }
        Some(Obstacle::UnprovenDetach(disk)) => unproven(disk.driver),
        _ if node_loss::fence_after(&pod.metadata).is_some() => return Outlook::LeavesAfterTimer,
        Some(Obstacle::NeedsFenceAfter(_)) => {
            format!("this driver's volumes move only with Pods that have {FENCE_AFTER}")
        }
        Some(Obstacle::WritableVolume(name)) => {
            format!("a detach would not keep the Pod from writing to its volume {name:?}")
        }
        None => return reason_to_stay(pod).map_or(Outlook::Leaves, Outlook::Stays),
    };
    Outlook::Stays(reason)
}

/// For a Pod whose disks could follow it.
fn reason_to_stay(pod: &Pod) -> Option<String> {
    if !pod.controller().is_some_and(|owner| REPLICA_OWNERS.contains(&owner.kind.as_str())) {
        return Some("only the Pods of Deployments and StatefulSets leave a dead node with their volumes".to_owned());
    }
    if let Some(volume) = host_data::volumes(pod.spec()).next() {
        return Some(format!(
            "the Pod waits for its node, which has the data of its hostPath volume {:?}",
            volume.name
        ));
    }
    let lost = Taint { key: taints::UNREACHABLE.into(), effect: taints::NO_EXECUTE.into(), ..Taint::default() };
    let eviction = taints::eviction(&[lost], items(&pod.spec().tolerations).as_slice());
    matches!(eviction, Eviction::Stay).then(|| "the Pod tolerates a lost node without a time limit".to_owned())
}

/// Why a volume with [`Fencing::Unproven`] stays, as a clause.
pub fn unproven(driver: &str) -> String {
    format!(
        "no attacher of CSI driver {driver} is known to have held its VolumeAttachment, so nothing proves a detach, and \
         {DETACH_FENCES} does not apply"
    )
}

/// Whether the Pod has been evicted from a dead node, and only waits for the detach of its volumes.
pub fn is_awaited_by(pod: &Pod) -> bool {
    let all = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let reason = conditions::find(all, "DisruptionTarget").and_then(|condition| condition.reason.as_deref());
    reason == Some(DISRUPTION_REASON) && pod.metadata.deletion_timestamp.is_some()
}

/// The Pod's writable volumes whose data another Pod would share or continue with: claims, and inline volumes of remote
/// storage.
pub(crate) fn writable_volumes(spec: &PodSpec) -> impl Iterator<Item = &Volume> {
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
    fn a_declaration_counts_only_for_an_attachment_that_is_or_was_held() -> serde_json::Result<()> {
        let attachment = |metadata: serde_json::Value, attached: bool| {
            let spec = json!({"attacher": "disk.test", "nodeName": "n1", "source": {}});
            json!({"metadata": metadata, "spec": spec, "status": {"attached": attached}})
        };
        let held = attachment(json!({"finalizers": ["external-attacher/disk-test"]}), true);
        let foreign = attachment(json!({"finalizers": ["example.com/audit"]}), true);
        for (attachment, is_mounted, recorded, expected) in [
            (held, true, None, Fencing::Detach),
            (attachment(json!({}), true), true, Some("a"), Fencing::Unproven),
            (foreign, true, None, Fencing::Unproven),
            (attachment(json!({}), false), false, None, Fencing::Detach),
            (json!(null), true, Some("a"), Fencing::Detach),
            (json!(null), true, None, Fencing::Unproven),
        ] {
            let status =
                json!({"volumesInUse": is_mounted.then_some(["v"]), "volumesAttached": [record("v", recorded)]});
            let node: Node = serde_json::from_value(json!({"status": status}))?;
            let attachment: Option<VolumeAttachment> = serde_json::from_value(attachment)?;
            assert_eq!(
                Fencing::Detach.on(Some(&node), "v", attachment.as_ref()),
                expected,
                "{attachment:?} {recorded:?}"
            );
            assert_eq!(Fencing::Timer.on(Some(&node), "v", attachment.as_ref()), Fencing::Timer);
        }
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
