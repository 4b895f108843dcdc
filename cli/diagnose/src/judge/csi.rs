//! Why a Pod waits for a CSI driver or for the attachment of a volume, and why a volume stays on a lost node.

use trellis_model::k8s_openapi::api::core::v1::{Container, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use trellis_model::k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeAttachment};
use trellis_model::node_loss::{self, FENCE_AFTER};
use trellis_model::storage::detach::{self, Disk, Fencing, Obstacle, Outlook};
use trellis_model::storage::{self, csi};
use trellis_proto::csi::attachment_name;

use super::{failover, node};
use crate::context::{Context, Found};
use crate::object::{Named, Parts, items, text};
use crate::report::{Finding, Reason};
use crate::text::quoted;

/// A container's start is dated by its node, and a VolumeAttachment by a member.
const CLOCK_SKEW_SECONDS: i64 = 5;

/// For a Pod on a Ready node that has not started, or is terminating.
pub(super) fn examine(cx: Context<'_>, pod: &Pod) -> Option<Finding> {
    let node = text(&pod.spec().node_name);
    let inline = items(&pod.spec().volumes).filter_map(|volume| Some(volume.csi.as_ref()?.driver.as_str()));
    let volumes = volumes_of(cx, pod);
    let persistent = volumes.iter().filter_map(|volume| Some(csi::source(volume)?.driver.as_str()));
    let drivers: Vec<&str> = inline.chain(persistent).collect();
    if let Some(driver) = missing_driver(cx, node, &drivers) {
        let cause = format!("CSI driver {driver} is not registered on node {node}");
        let fix = format!("check the driver's Pod on {node}, and the log of its node-driver-registrar container");
        return Some(Finding::new(Reason::WaitingForDriver, cause, fix));
    }
    for volume in volumes.iter().filter(|_| !pod.is_deleted()) {
        let finding = match csi::Assignment::of(volume).filter(|assignment| assignment.node != node) {
            Some(assignment) => Some(held_by(cx, pod, volume, &assignment.node)),
            None => not_attached(cx, volume, node),
        };
        if finding.is_some() {
            return finding;
        }
    }
    None
}

/// For a Pod on a node that is not Ready: the volume that keeps it there.
pub(super) fn on_lost_node(cx: Context<'_>, pod: &Pod, node: &Node) -> Option<Finding> {
    let is_held = |volume: &&PersistentVolume| {
        let name = csi::source(volume).map(|source| csi::unique_name(&source.driver, &source.volume_handle));
        csi::is_single_node(volume) && name.is_some_and(|name| csi::volumes_in_use(node).contains(&name))
    };
    let held = volumes_of(cx, pod).into_iter().filter(is_held);
    let volume = held.min_by_key(|volume| fencing_on(cx, volume, node.name()))?;
    node_loss::is_lost(pod).then(|| held_by(cx, pod, volume, node.name()))
}

pub(super) fn volumes_of<'a>(cx: Context<'a>, pod: &Pod) -> Vec<&'a PersistentVolume> {
    storage::claims_of(pod).filter_map(|(_, claim)| volume_of(cx, &claim)).collect()
}

fn volume_of<'a>(cx: Context<'a>, claim: &str) -> Option<&'a PersistentVolume> {
    cx.get(storage::volume_name(cx.get(claim).object()?)?).object()
}

/// `None` if the CSIDriver cannot be read.
fn fencing(cx: Context<'_>, volume: &PersistentVolume) -> Option<Fencing> {
    let name = &csi::source(volume)?.driver;
    match cx.get::<CSIDriver>(name) {
        Found::Unknown => None,
        found => Some(Fencing::of(name, found.object())),
    }
}

/// What the declaration is worth on a node. An attachment that cannot be read is not blamed.
fn fencing_on(cx: Context<'_>, volume: &PersistentVolume, node: &str) -> Option<Fencing> {
    let declared = fencing(cx, volume)?;
    let source = csi::source(volume)?;
    let name = csi::unique_name(&source.driver, &source.volume_handle);
    match cx.get::<VolumeAttachment>(&attachment_name(&source.driver, &source.volume_handle, node)) {
        Found::Unknown => Some(declared),
        found => Some(declared.on(cx.get::<Node>(node).object(), &name, found.object())),
    }
}

/// For a claim that is not bound.
pub(super) fn provisioning(claim: &PersistentVolumeClaim) -> Option<Finding> {
    let provisioner = claim.annotation(csi::STORAGE_PROVISIONER[0])?;
    let cause = format!("the provisioner {provisioner} has not created a volume for the claim");
    Some(Finding::new(
        Reason::WaitingForDriver,
        cause,
        "check that the provisioner is installed and running, or recreate the claim with another class",
    ))
}

fn missing_driver<'a>(cx: Context<'_>, node: &str, drivers: &[&'a str]) -> Option<&'a str> {
    drivers.iter().copied().find(|driver| match cx.get::<CSINode>(node) {
        Found::Object(registered) => registered.spec.drivers.iter().all(|entry| entry.name != *driver),
        found => found.is_missing(),
    })
}

fn held_by(cx: Context<'_>, pod: &Pod, volume: &PersistentVolume, holder: &str) -> Finding {
    let name = volume.name();
    let prefix = format!("volume {name} can be used by one node only, and node {holder}");
    if let Some(attachment) = attachment(cx, volume, holder)
        && attachment.is_deleted()
    {
        let error = attachment.status.as_ref().and_then(|status| status.detach_error.as_ref()?.message.clone());
        let cause = format!("{prefix} is still being detached");
        return Finding::new(Reason::WaitingForAttachment, cause, "check the driver's attacher").with(error);
    }
    if cx.get::<Node>(holder).object().is_none_or(node::is_ready) {
        let fix = format!(
            "stop the claim's Pods on {holder}, or run this Pod there if they are made to share their files. A \
             Deployment needs strategy Recreate"
        );
        return Finding::new(Reason::WaitingForAttachment, format!("{prefix} is using it"), fix);
    }
    let cause = format!("{prefix} is down and may still be writing to it");
    let mut fix = format!("start the node, or make sure that it is off and run {}", failover::declare_down(holder));
    // Nothing is concluded about a driver that cannot be read.
    if fencing(cx, volume).is_none() {
        return Finding::new(Reason::WaitingForAttachment, cause, fix);
    }
    let disks = disks_of(cx, pod, holder);
    if let Some(Obstacle::UnfencedDriver(disk)) = detach::obstacle(pod.spec(), &disks) {
        fix += &format!(". {}", detach::advice(&quoted(disk.driver)));
    }
    let explanation = match detach::outlook(pod, &disks) {
        Outlook::Stays(reason) => reason,
        Outlook::LeavesAfterTimer => {
            format!("it moves once every Pod that uses it there has been lost for its {FENCE_AFTER}")
        }
        Outlook::Leaves => obstacle_to_leaving(cx),
    };
    Finding::new(Reason::WaitingForAttachment, cause, fix).with([explanation])
}

/// A claim whose volume or driver cannot be read is taken for a disk that a detach cuts off, so it is not blamed.
fn disks_of<'a>(cx: Context<'a>, pod: &'a Pod, node: &str) -> Vec<Disk<'a>> {
    let disk = |claim: &'a str| {
        let Some(volume) = volume_of(cx, claim) else {
            return Some(Disk { claim, driver: "", fencing: Fencing::Detach });
        };
        let driver = &csi::source(volume)?.driver;
        let fencing = fencing_on(cx, volume, node).unwrap_or(Fencing::Detach);
        csi::is_single_node(volume).then_some(Disk { claim, driver, fencing })
    };
    let claims = items(&pod.spec().volumes).filter_map(|volume| volume.persistent_volume_claim.as_ref());
    claims.filter_map(|source| disk(&source.claim_name)).collect()
}

/// For a Pod that could leave with its disks.
fn obstacle_to_leaving(cx: Context<'_>) -> String {
    let takes_pods = |node: &&Node| node::is_ready(node) && node.spec().unschedulable != Some(true);
    if cx.list::<Node>().is_some_and(|nodes| !nodes.iter().any(takes_pods)) {
        "no other node can run the Pod: all are cordoned or not Ready. It moves once one of them takes Pods".to_owned()
    } else {
        "it is detached only from a dead node, if every Pod that uses it there belongs to a Deployment or a \
         StatefulSet, has no host data and no toleration without a time limit, and fits on one other node"
            .to_owned()
    }
}

/// For a running Pod: a volume that has been detached from under one of its containers, and attached again.
pub(super) fn stale_mount(cx: Context<'_>, pod: &Pod) -> Option<Finding> {
    let node = text(&pod.spec().node_name);
    storage::claims_of(pod).find_map(|(used, claim)| {
        let volume = volume_of(cx, &claim)?;
        let attached_at = attachment(cx, volume, node)?.metadata.creation_timestamp.as_ref()?.0;
        let mounts_it = |container: &&Container| items(&container.volume_mounts).any(|mount| mount.name == used.name);
        let users: Vec<&str> = pod.spec().containers.iter().filter(mounts_it).map(|user| user.name.as_str()).collect();
        let statuses = items(&pod.status().container_statuses).filter(|status| users.contains(&status.name.as_str()));
        let mut starts = statuses.filter_map(|status| status.state.as_ref()?.running.as_ref()?.started_at.as_ref());
        let is_older = starts.any(|start| attached_at.duration_since(start.0).as_secs() > CLOCK_SKEW_SECONDS);
        if !is_older || fencing_on(cx, volume, node) != Some(Fencing::Detach) {
            return None;
        }
        let cause = format!("volume {} was detached while the Pod ran, so its mount has lost the disk", volume.name());
        let fix = "delete the Pod, not its claim: a new Pod mounts the volume again, with the data that was synced";
        let detail = format!("its VolumeAttachment was created at {attached_at}, after the container had started");
        Some(Finding::new(Reason::WaitingForAttachment, cause, fix).likely().with([detail]))
    })
}

fn not_attached(cx: Context<'_>, volume: &PersistentVolume, node: &str) -> Option<Finding> {
    let attachment = attachment(cx, volume, node)?;
    if attachment.status.as_ref().is_some_and(|status| status.attached) {
        return None;
    }
    let (driver, name) = (&attachment.spec.attacher, volume.name());
    let cause = format!("CSI driver {driver} has not attached volume {name} to node {node}");
    let fix = "check the driver's attacher. A driver without one needs a CSIDriver object with attachRequired: false";
    let error = attachment.status.as_ref().and_then(|status| status.attach_error.as_ref()?.message.clone());
    Some(Finding::new(Reason::WaitingForAttachment, cause, fix).with(error))
}

fn attachment<'a>(cx: Context<'a>, volume: &PersistentVolume, node: &str) -> Option<&'a VolumeAttachment> {
    let source = csi::source(volume)?;
    cx.get(&attachment_name(&source.driver, &source.volume_handle, node)).object()
}
