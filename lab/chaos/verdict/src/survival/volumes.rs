//! Whether a Pod's persistent volumes let it leave a dead node.

use trellis_model::{
    failover::{Replica, WaitReason},
    k8s_openapi::api::{
        core::v1::{Node, PersistentVolume, Pod, Volume},
        storage::v1::CSIDriver,
    },
    storage::{
        csi,
        detach::{self, Fencing},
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
        objects::volumes(pod).find_map(|volume| {
            let (claim, bound) = self.bound_to(pod, volume)?;
            let driver = &csi::source(bound)?.driver;
            if !csi::is_single_node(bound) {
                return None;
            }
            let object = self.driver_of(bound);
            let claim = claim.to_owned();
            match Fencing::of(driver, object) {
                Fencing::None => {
                    let needs_fence_after = !has_fence_after && !csi::requires_attach(object);
                    Some(Anchor::UnfencedDriver { claim, driver: driver.clone(), needs_fence_after })
                }
                _ if has_fence_after => None,
                Fencing::Detach => {
                    let other = self.still_writable(pod)?.name.clone();
                    Some(Anchor::OtherVolume { claim, other })
                }
                _ => Some(Anchor::NoFenceAfter(claim)),
            }
        })
    }

    fn are_all_cut_off(&self, pod: &Pod) -> bool {
        detach::writable_volumes(objects::pod_spec(pod)).next().is_some() && self.still_writable(pod).is_none()
    }

    /// A volume to which the old node could still write after a detach.
    fn still_writable<'p>(&self, pod: &'p Pod) -> Option<&'p Volume> {
        let is_cut_off = |volume: &Volume| {
            self.bound_to(pod, volume).is_some_and(|(_, bound)| detach::is_cut_off(bound, self.driver_of(bound)))
        };
        detach::writable_volumes(objects::pod_spec(pod)).find(|volume| !is_cut_off(volume))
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

    fn driver_of(&self, volume: &PersistentVolume) -> Option<&CSIDriver> {
        let name = &csi::source(volume)?.driver;
        self.drivers.iter().flatten().find(|driver| driver.name() == name)
    }
}
