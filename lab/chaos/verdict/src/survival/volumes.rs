//! Whether a Pod's persistent volumes let it leave a dead node.

use trellis_model::{
    failover::{Replica, WaitReason},
    k8s_openapi::api::{
        core::v1::{Node, PersistentVolume, Pod, Volume},
        storage::v1::{CSIDriver, VolumeAttachment},
    },
    storage::{
        csi,
        detach::{self, Disk, Fencing, Obstacle},
    },
};

use super::Anchor;
use crate::{
    impact::{self, Impact, PinnedBy},
    objects::{self, Metadata, Objects, text},
};

/// The cluster's storage before the first fault.
#[derive(Default)]
pub struct Volumes {
    pub persistent: Vec<PersistentVolume>,
    /// `None` on a cluster that is not Trellis, which has other rules for CSI volumes.
    pub drivers: Option<Vec<CSIDriver>>,
    pub attachments: Vec<VolumeAttachment>,
}

impl Volumes {
    /// Records whether the workload's Pods take their volumes along. Call it before the cluster deletes them.
    pub fn assess(&self, impact: &mut Impact, all: &Objects) {
        let may_move = matches!(impact.workload.kind.as_str(), "Deployment" | "StatefulSet");
        let mut lost = impact.hit.iter().filter_map(|uid| all.pod(uid));
        if may_move && impact.pinned_by == Some(PinnedBy::Claim) && lost.all(|pod| self.are_all_cut_off(pod)) {
            impact.has_network_disks = true;
            impact.pinned_by = None;
        }
        impact.wait_reason = self.wait_reason(impact, all);
    }

    /// Why Trellis does not replace the workload's Pods at once.
    fn wait_reason(&self, impact: &Impact, all: &Objects) -> Option<WaitReason> {
        if self.drivers.is_none() || impact.fenced {
            return None;
        }
        let pod = impact.hit.iter().find_map(|uid| all.pod(uid))?;
        let bound: Vec<_> = objects::volumes(pod).filter_map(|volume| Some(self.bound_to(pod, volume)?.1)).collect();
        let reason = Replica::of(objects::pod_spec(pod), all.workload(&impact.workload)?, &bound)?.wait_reason()?;
        // A detach stops an exclusive Pod.
        (reason.is_about_data() || !impact.has_network_disks).then_some(reason)
    }

    /// A claim of the Pod whose volume is bound to the `lost` nodes.
    pub(super) fn local_claim<'p>(&self, pod: &'p Pod, all: &Objects, lost: &[String]) -> Option<&'p str> {
        let is_lost = |node: &&Node| lost.iter().any(|name| name == node.name());
        let survivors: Vec<&Node> = all.of::<Node>().filter(|node| !is_lost(node)).collect();
        objects::volumes(pod).find_map(|volume| {
            let (claim, bound) = self.bound_to(pod, volume)?;
            let terms = &bound.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
            let can_move = survivors.iter().any(|node| terms.iter().any(|term| impact::may_match(term, node)));
            (!can_move).then_some(claim)
        })
    }

    /// Why one of the Pod's CSI volumes stays on its dead node.
    pub(super) fn attached_claim(&self, pod: &Pod, has_fence_after: bool) -> Option<Anchor> {
        self.drivers.as_ref()?;
        let disks = self.disks(pod);
        let first = disks.first()?;
        match detach::obstacle(objects::pod_spec(pod), &disks)? {
            Obstacle::UnfencedDriver(Disk { claim, driver, .. }) => Some(Anchor::UnfencedDriver {
                claim: claim.to_owned(),
                driver: driver.to_owned(),
                needs_fence_after: !has_fence_after && !csi::requires_attach(self.driver(driver)),
            }),
            Obstacle::UnprovenDetach(Disk { claim, driver, .. }) => {
                Some(Anchor::UnprovenDetach { claim: claim.to_owned(), driver: driver.to_owned() })
            }
            _ if has_fence_after => None,
            Obstacle::NeedsFenceAfter(disk) => Some(Anchor::NoFenceAfter(disk.claim.to_owned())),
            Obstacle::WritableVolume(other) => {
                Some(Anchor::OtherVolume { claim: first.claim.to_owned(), other: other.to_owned() })
            }
        }
    }

    fn are_all_cut_off(&self, pod: &Pod) -> bool {
        let disks = self.disks(pod);
        !disks.is_empty() && detach::obstacle(objects::pod_spec(pod), &disks).is_none()
    }

    fn disks<'a>(&'a self, pod: &'a Pod) -> Vec<Disk<'a>> {
        let disk = |volume: &'a Volume| {
            let (claim, bound) = self.bound_to(pod, volume)?;
            let source = csi::source(bound)?;
            let driver = &source.driver;
            let is_own = |attachment: &&VolumeAttachment| {
                text(&attachment.spec.source.persistent_volume_name) == bound.name()
                    && attachment.spec.node_name == text(&objects::pod_spec(pod).node_name)
            };
            let name = csi::unique_name(driver, &source.volume_handle);
            let attachment = self.attachments.iter().find(is_own);
            let fencing = Fencing::of(driver, self.driver(driver)).on(None, &name, attachment);
            csi::is_single_node(bound).then_some(Disk { claim, driver, fencing })
        };
        objects::volumes(pod).filter_map(disk).collect()
    }

    /// The name of the volume's claim, and what that is bound to.
    fn bound_to<'p>(&self, pod: &Pod, volume: &'p Volume) -> Option<(&'p str, &PersistentVolume)> {
        let claim = volume.persistent_volume_claim.as_ref()?.claim_name.as_str();
        let is_bound = |candidate: &&PersistentVolume| {
            // A retained volume still names the deleted claim, which a new one may have replaced.
            let is_released = candidate.status.as_ref().is_some_and(|status| text(&status.phase) == "Released");
            let owner = candidate.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
            !is_released && owner.is_some_and(|one| text(&one.name) == claim && text(&one.namespace) == pod.namespace())
        };
        Some((claim, self.persistent.iter().find(is_bound)?))
    }

    fn driver(&self, name: &str) -> Option<&CSIDriver> {
        self.drivers.iter().flatten().find(|driver| driver.name() == name)
    }
}
