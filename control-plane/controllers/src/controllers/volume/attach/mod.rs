//! Decides which nodes may use a CSI volume; [`trellis_model::storage::csi`] describes the protocol with the agents.
//!
//! A node keeps a volume for as long as it has a Pod or a transfer for it, or lists it in `volumesInUse`. There is no timeout. This
//! controller removes the volume from that list only when the node's Pods can no longer write to it: the node is
//! declared out of service, the driver has detached the volume, or they all had `fence-after`, that time has passed, and
//! the driver's fencing allows it.

mod disk;
mod plan;

use std::any::Any;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use trellis_model::settings::{FENCE_MARGIN, Settings};
use trellis_model::storage::{csi, volume_name};
use trellis_model::{Resource, taints};
use trellis_proto::patience::stretched;

pub(crate) use self::disk::{Disk, holds_attachment};
use self::plan::CsiVolume;
use crate::reconcile::builtin::{node_of, ready_status};
use crate::reconcile::{Cache, Change, Context, Controller, Index, Item, ObjectKey, Plan, PodSummary, Priority, Watch};
use crate::storage::{PODS_BY_CLAIM, volume_of};

const COMPONENT: &str = "attachdetach-controller";
/// The annotation of a VolumeAttachment with its volume's unique name, which outlasts the PersistentVolume.
const VOLUME_ANNOTATION: &str = "trellis.dev/volume";

const VOLUMES_BY_NAME: Index<PersistentVolume> =
    Index::new("csi-name", |volume| unique_name(&volume.object).into_iter().collect());
/// By unique name and by PersistentVolume. The two cannot collide, because only the first has a slash.
const ATTACHMENTS_BY_VOLUME: Index<VolumeAttachment> = Index::new("volume", |attachment| {
    let persistent = attachment.object.spec.source.persistent_volume_name.clone();
    annotated_name(attachment).into_iter().chain(persistent).collect()
});
/// By the unique names in `volumesInUse` and `volumesAttached`.
const NODES_BY_VOLUME: Index<Node> = Index::new("csi-volume", listed_volumes);

fn unique_name(volume: &PersistentVolume) -> Option<String> {
    csi::source(volume).map(|source| csi::unique_name(&source.driver, &source.volume_handle))
}

fn annotated_name(attachment: &Item<VolumeAttachment>) -> Option<String> {
    attachment.object.metadata.annotations.as_ref()?.get(VOLUME_ANNOTATION).cloned()
}

fn listed_volumes(node: &Item<Node>) -> Vec<String> {
    let attached = node.object.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    let mut names = csi::volumes_in_use(&node.object).to_vec();
    names.extend(attached.map(|volume| volume.name.clone()));
    names.sort();
    names.dedup();
    names
}

/// The unique names of the Pod's CSI volumes.
fn volumes_of(pod: &Item<PodSummary>, cache: &Cache) -> Vec<String> {
    let claims = pod.object.claim_names().filter_map(|name| cache.get(pod.namespace(), name));
    claims.filter_map(|claim| unique_name(&volume_of(cache, claim)?.object)).collect()
}

fn persistent_volume_name(name: Option<&str>, cache: &Cache) -> Option<String> {
    unique_name(&cache.get::<PersistentVolume>("", name?)?.object)
}

/// A reconcile key holds a unique name.
fn keys(names: impl IntoIterator<Item = String>) -> Vec<ObjectKey> {
    names.into_iter().map(|name| ObjectKey::new(Resource::VolumeAttachment, "", name)).collect()
}

/// Whether the Pod's agent can still extend its fencing deadline.
fn is_confirmed(pod: &Item<PodSummary>) -> bool {
    !pod.object.lost && !pod.object.is_finished()
}

fn is_ready(node: &Item<Node>) -> bool {
    ready_status(&node.object) == Some("True")
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct AttachController {
    settings: Settings,
    /// By node and volume: since when this leader has seen the node not Ready and no confirmed Pod of the volume on it.
    unconfirmed_since: HashMap<String, HashMap<String, Instant>>,
}

impl Controller for AttachController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    /// A failover waits for it.
    fn priority(&self) -> Priority {
        Priority::High
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::indexed(&VOLUMES_BY_NAME),
            Watch::indexed(&ATTACHMENTS_BY_VOLUME),
            Watch::indexed(&NODES_BY_VOLUME),
            Watch::indexed(&PODS_BY_CLAIM),
            Watch::mapped::<PodSummary>(|pod, cache| keys(volumes_of(pod, cache))),
            Watch::mapped::<Node>(|node, _| keys(listed_volumes(node))),
            Watch::mapped::<PersistentVolume>(|volume, _| keys(unique_name(&volume.object))),
            Watch::mapped::<PersistentVolumeClaim>(|claim, cache| {
                keys(persistent_volume_name(volume_name(&claim.object), cache))
            }),
            Watch::mapped::<VolumeAttachment>(|attachment, cache| {
                let persistent = attachment.object.spec.source.persistent_volume_name.as_deref();
                keys(annotated_name(attachment).into_iter().chain(persistent_volume_name(persistent, cache)))
            }),
            Watch::mapped::<CSIDriver>(|driver, cache| {
                let prefix = csi::unique_name(driver.name(), "");
                keys(cache.index_values(&VOLUMES_BY_NAME).filter(|name| name.starts_with(&prefix)).map(str::to_owned))
            }),
        ]
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        cx.request_input::<Settings>(cx.now.mono);
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        if let Some(settings) = input.downcast_ref::<Settings>().filter(|new| **new != self.settings) {
            self.settings = settings.clone();
            let waiting = self.unconfirmed_since.values().flat_map(HashMap::keys).cloned();
            keys(waiting).into_iter().for_each(|key| cx.enqueue(key));
        }
    }

    /// Restarts the fencing timers, also for a confirmation that is over before the next reconcile.
    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let cache = cx.cache;
        if change.is::<Node>() {
            if change.after::<Node>().is_none() || change.versions::<Node>().any(|node| is_ready(node)) {
                self.unconfirmed_since.remove(&*change.key.name);
            }
            if change.before::<Node>().is_none() {
                let names = cache.pods_on(&change.key.name).flat_map(|pod| volumes_of(pod, cache));
                keys(names).into_iter().for_each(|key| cx.enqueue(key));
            }
        }
        for pod in change.versions::<PodSummary>().filter(|pod| is_confirmed(pod)) {
            if let Some(timers) = node_of(pod).and_then(|node| self.unconfirmed_since.get_mut(node)) {
                let used = volumes_of(pod, cache);
                timers.retain(|name, _| !used.contains(name));
            }
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let volume = CsiVolume::read(cx.cache, &key.name);
        for (node, timers) in &mut self.unconfirmed_since {
            if !volume.is_in_use(node) {
                timers.remove(volume.name);
            }
        }
        let stopped: Vec<_> =
            volume.users().filter_map(|node| Some((node, self.stopped_at(&volume, node, cx)?))).collect();
        // A Pod that still exists would be restarted on its old mount if the node returned.
        let mut without_pods = stopped.iter().filter(|(node, _)| volume.pods_on(node.name()).next().is_none());
        let mut plan = match without_pods.find(|(_, at)| *at <= cx.now.mono) {
            Some((node, _)) => volume.release(node),
            None => volume.next_step(),
        };
        for (_, at) in stopped.iter().filter(|(_, at)| *at > cx.now.mono) {
            plan.requeue(*at);
        }
        for node in volume.users().filter(|node| stopped.iter().all(|(other, _)| other.name() != node.name())) {
            volume.report_unproven_detach(node, cx);
        }
        volume.report_failures(&mut plan, cx);
        plan
    }
}

impl AttachController {
    /// From when on no Pod can be using the volume on a node that lists it; `None` if that is unknown.
    fn stopped_at(&mut self, volume: &CsiVolume<'_>, node: &Item<Node>, cx: &Context<'_>) -> Option<Instant> {
        if is_ready(node) {
            return None;
        }
        let mut node_taints = node.object.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        if node_taints.any(|taint| taint.key == taints::OUT_OF_SERVICE) || volume.is_detached_from(node) {
            return Some(cx.now.mono);
        }
        let seconds = csi::fenced_volumes(&node.object).remove(volume.name)?;
        if volume.pods_on(node.name()).any(is_confirmed) {
            return None;
        }
        let timers = self.unconfirmed_since.entry(node.name().to_owned()).or_default();
        let since = *timers.entry(volume.name.to_owned()).or_insert(cx.now.mono);
        let fenced_at = since + Duration::from_secs(seconds.into()) + stretched(self.settings.get(&FENCE_MARGIN));
        volume.fencing_on(node).allows_timer().then_some(fenced_at)
    }
}
