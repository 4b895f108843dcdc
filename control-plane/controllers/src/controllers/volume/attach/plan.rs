//! The next transaction for one CSI volume.
//!
//! A single-node volume moves in separate transactions: detach, unassign, assign, attach. Assigning and unassigning
//! write its PersistentVolumes, and attaching checks their revisions. A transaction that was planned earlier and commits
//! late, as after a timeout, therefore cannot give it a second node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;
use trellis_model::accessors::{Parts, items};
use trellis_model::backup::awaits_restore;
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::storage::awaits_deletion;
use trellis_model::storage::csi::{self, Assignment};
use trellis_model::storage::detach::{self, Fencing};
use trellis_model::taints::OUT_OF_SERVICE;
use trellis_proto::csi::attachment_name;

use super::{ATTACHMENTS_BY_VOLUME, COMPONENT, NODES_BY_VOLUME, VOLUME_ANNOTATION, VOLUMES_BY_NAME, is_ready};
use crate::reconcile::builtin::{is_dead, node_of};
use crate::reconcile::{Cache, Context, EventRecord, Item, Plan, PodSummary, Write};
use crate::storage::{self, Volume};

/// How long an attacher may stay silent before the Pod gets an Event.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(120);

fn is_pending(attachment: &Item<VolumeAttachment>) -> bool {
    !attachment.deleting() && !attachment.object.status.as_ref().is_some_and(|status| status.attached)
}

/// A Pod that is bound to a node and may need the volume there.
#[derive(Clone, Copy)]
struct User<'a> {
    pod: &'a Item<PodSummary>,
    node: &'a str,
    volume: &'a Volume,
}

/// Everything in the cache that concerns one driver and handle.
pub(super) struct CsiVolume<'a> {
    cache: &'a Cache,
    /// The unique name.
    pub name: &'a str,
    /// Usually one.
    objects: Vec<&'a Volume>,
    attachments: Vec<&'a Item<VolumeAttachment>>,
    /// In the order in which they get a single-node volume.
    pods: Vec<User<'a>>,
    /// The nodes that list it in `volumesInUse`.
    in_use: BTreeMap<&'a str, &'a Item<Node>>,
}

impl<'a> CsiVolume<'a> {
    pub fn read(cache: &'a Cache, name: &'a str) -> Self {
        let objects: Vec<&Volume> = cache.indexed(&VOLUMES_BY_NAME, name).collect();
        let mut attachments = BTreeMap::new();
        for value in objects.iter().map(|volume| volume.name()).chain([name]) {
            attachments.extend(cache.indexed(&ATTACHMENTS_BY_VOLUME, value).map(|item| (item.name(), &**item)));
        }
        let mut pods = Vec::new();
        for volume in objects.iter().copied() {
            let claim = storage::claim_of(cache, &volume.object);
            let bound =
                claim.filter(|claim| storage::volume_of(cache, claim).is_some_and(|v| v.name() == volume.name()));
            for pod in bound.map(|claim| storage::users(cache, claim)).unwrap_or_default() {
                // Only finalizers keep a Pod whose grace period is 0.
                let is_over = pod.object.is_finished() || pod.object.metadata.deletion_grace_period_seconds == Some(0);
                pods.extend(node_of(pod).filter(|_| !is_over).map(|node| User { pod, node, volume }));
            }
        }
        pods.sort_by_key(|User { pod, .. }| {
            (pod.object.lost, pod.object.metadata.creation_timestamp.clone(), pod.key())
        });
        let listing = cache.indexed(&NODES_BY_VOLUME, name);
        let using = listing.filter(|node| csi::volumes_in_use(&node.object).iter().any(|used| used == name));
        let in_use = using.map(|node| (node.name(), &**node)).collect();
        Self { cache, name, objects, attachments: attachments.into_values().collect(), pods, in_use }
    }

    pub fn users(&self) -> impl Iterator<Item = &'a Item<Node>> {
        self.in_use.values().copied()
    }

    pub fn is_in_use(&self, node: &str) -> bool {
        self.in_use.contains_key(node)
    }

    pub(crate) fn pods_on(&self, node: &str) -> impl Iterator<Item = &'a Item<PodSummary>> {
        self.pods.iter().filter(move |user| user.node == node).map(|user| user.pod)
    }

    /// Whether the VolumeAttachment of a node that uses the volume was deleted, and the attacher has let it go.
    /// `volumesAttached` proves that there was one, and that the attacher held it.
    pub(crate) fn is_detached_from(&self, node: &Item<Node>) -> bool {
        self.has_lost_attachment(node) && detach::was_held(&node.object, self.name)
    }

    fn has_lost_attachment(&self, node: &Item<Node>) -> bool {
        self.is_listed_as_attached(node) && self.attachment_on(node.name()).is_none()
    }

    fn is_listed_as_attached(&self, node: &Item<Node>) -> bool {
        items(&node.object.status().volumes_attached).any(|volume| volume.name == self.name)
    }

    fn attachment_on(&self, node: &str) -> Option<&'a Item<VolumeAttachment>> {
        self.attachments.iter().copied().find(|attachment| attachment.object.spec.node_name == node)
    }

    /// What its driver declares, as far as that holds on this node.
    pub(crate) fn fencing_on(&self, node: &Item<Node>) -> Fencing {
        let Some(source) = self.objects.first().and_then(|volume| csi::source(&volume.object)) else {
            return Fencing::None;
        };
        let driver = self.cache.get::<CSIDriver>("", &source.driver);
        let declared = Fencing::of(&source.driver, driver.map(|driver| &driver.object));
        declared.on(Some(&node.object), self.name, self.attachment_on(node.name()).map(|item| &item.object))
    }

    /// Warns the Pods whose attachment has failed or is overdue, and requeues for one that is not due yet.
    pub(crate) fn report_failures(&self, plan: &mut Plan, cx: &mut Context<'_>) {
        for item in self.attachments.iter().filter(|item| is_pending(item)) {
            let VolumeAttachment { metadata, spec, status } = &item.object;
            let age = metadata.creation_timestamp.as_ref().map(|created| cx.now.wall.duration_since(created.0));
            let age = age.and_then(|age| Duration::try_from(age).ok()).unwrap_or_default();
            let remaining = ATTACH_TIMEOUT.saturating_sub(age);
            let why = match status.as_ref().and_then(|status| status.attach_error.as_ref()?.message.clone()) {
                Some(message) => message,
                None if remaining.is_zero() => {
                    format!("timed out waiting for the attacher of CSI driver {}", spec.attacher)
                }
                None => {
                    plan.requeue(cx.now.mono + remaining);
                    continue;
                }
            };
            for user in self.waiting().filter(|user| user.node == spec.node_name) {
                let message = format!("AttachVolume.Attach failed for volume {:?} : {why}", user.volume.name());
                let pod = &user.pod.object.metadata;
                cx.record(EventRecord::new(Resource::Pod, pod, COMPONENT, "FailedAttachVolume", message).warning());
            }
        }
    }

    /// Tells the Pods that wait for a lost node why the driver's declaration does not take the volume from it.
    pub(crate) fn report_unproven_detach(&self, node: &Item<Node>, cx: &mut Context<'_>) {
        if is_ready(node) || self.fencing_on(node) != Fencing::Unproven || !self.is_single_node() {
            return;
        }
        for user in self.pods.iter().filter(|user| user.pod.object.lost || user.node != node.name()) {
            let Some(source) = csi::source(&user.volume.object) else { continue };
            let message = format!(
                "Volume {} stays on node {}, which may still write to it: {}. Start the node, or make sure that it is \
                 off and give it the {OUT_OF_SERVICE} taint",
                user.volume.name(),
                node.name(),
                detach::unproven(&source.driver)
            );
            let pod = &user.pod.object.metadata;
            cx.record(EventRecord::new(Resource::Pod, pod, COMPONENT, "VolumeCannotMove", message).warning());
        }
    }

    /// Removes the volume from the `volumesInUse` of a node whose Pods can no longer write to it.
    pub fn release(&self, node: &Item<Node>) -> Plan {
        let mut new = node.object.clone();
        let listed = &mut new.status.get_or_insert_default().volumes_in_use;
        listed.iter_mut().for_each(|names| names.retain(|name| name != self.name));
        listed.take_if(|names| names.is_empty());
        let mut plan = Plan::new([node.update(new)]);
        let reason = if self.is_detached_from(node) {
            "from which its driver has detached it"
        } else {
            "whose Pods have stopped"
        };
        for volume in &self.objects {
            let message = format!("Releasing the volume from node {}, {reason}", node.name());
            let meta = &volume.object.metadata;
            plan.events.push(
                EventRecord::new(Resource::PersistentVolume, meta, COMPONENT, "ForcedRelease", message).warning(),
            );
        }
        plan
    }

    pub fn next_step(&self) -> Plan {
        let writes = self.detach().or_else(|| self.assign()).or_else(|| self.attach()).or_else(|| self.update_status());
        Plan::new(writes.unwrap_or_default())
    }

    /// A replaced Pod that never mounted the volume does not keep it from its replacement.
    fn keeps(&self, node: &str) -> bool {
        let is_requested = self.transfer().is_some_and(|(requested, _)| requested == node);
        self.is_in_use(node) || self.pods_on(node).any(|pod| !is_parked(pod)) || is_requested
    }

    /// The Pods that may be given the volume.
    fn waiting(&self) -> impl Iterator<Item = User<'a>> {
        self.pods.iter().copied().filter(|user| {
            let Some(node) = self.cache.get::<Node>("", user.node) else { return false };
            // An agent of release 0.9 would start the Pod on a disk that lacks its data.
            let ignores_restore = awaits_restore(&user.volume.object)
                && !Capabilities::of_node(&node.object).contains(Capability::CsiTransfer);
            !ignores_restore && !user.pod.deleting() && !is_parked(user.pod)
        })
    }

    /// The node on which a transfer may have the volume. Pods come first.
    fn transfer(&self) -> Option<(&'a str, &'a Volume)> {
        let requested = |volume: &'a Volume| Some((csi::transfer_node(&volume.object)?, volume));
        let (name, volume) = self.objects.iter().copied().find_map(requested)?;
        let node = self.cache.get::<Node>("", name)?;
        let is_contested = self.is_single_node() && self.waiting().any(|user| user.node != name);
        (is_ready(node) && !is_contested && !awaits_deletion(&volume.object)).then_some((name, volume))
    }

    /// The nodes that may be given the volume, in order, each with the PersistentVolume that it asks for.
    fn candidates(&self) -> impl Iterator<Item = (&'a str, &'a Volume)> {
        self.waiting().map(|user| (user.node, user.volume)).chain(self.transfer())
    }

    fn attached_nodes(&self) -> impl Iterator<Item = &str> {
        self.attachments.iter().map(|attachment| attachment.object.spec.node_name.as_str())
    }

    fn is_on_other_node(&self, node: &str) -> bool {
        self.attached_nodes().any(|other| other != node) || self.in_use.keys().any(|other| *other != node)
    }

    fn assignment(&self) -> Option<Assignment> {
        self.objects.iter().find_map(|volume| Assignment::of(&volume.object))
    }

    fn is_single_node(&self) -> bool {
        self.assignment().is_some() || self.objects.iter().any(|volume| csi::is_single_node(&volume.object))
    }

    /// Fails the transaction if the node has begun to use the volume since it was planned.
    fn check_node(&self, name: &str) -> Option<Write> {
        self.cache.get::<Node>("", name).map(|node| node.check())
    }

    fn requires_attach(&self, driver: &str) -> bool {
        csi::requires_attach(self.cache.get::<CSIDriver>("", driver).map(|driver| &driver.object))
    }

    /// Whether an attachment predates a CSIDriver that needs none. One that has ever succeeded stays while its node uses
    /// the volume, because detaching could cut off a mounted file system.
    fn is_obsolete(&self, attachment: &Item<VolumeAttachment>) -> bool {
        let spec = &attachment.object.spec;
        is_pending(attachment)
            && !self.requires_attach(&spec.attacher)
            && !self.cache.get::<Node>("", &spec.node_name).is_some_and(|node| self.is_listed_as_attached(node))
    }

    /// Whether a detach is to cut a dead node off from a volume that it may have mounted. The node controller decides
    /// that, by evicting the volume's Pods.
    fn is_to_be_cut_off(&self, name: &str) -> bool {
        let Some(node) = self.cache.get::<Node>("", name).filter(|node| is_dead(&node.object)) else { return false };
        let is_enabled = self.fencing_on(node) == Fencing::Detach;
        // Without that record, nothing would prove the detach afterwards.
        let is_provable = detach::was_held(&node.object, self.name) || !self.is_in_use(name);
        is_enabled && is_provable && self.is_single_node() && self.pods_on(name).all(|pod| pod.object.awaits_detach)
    }

    fn detach(&self) -> Option<Vec<Write>> {
        let mut live = self.attachments.iter().filter(|item| !item.deleting());
        let unused = live.find(|item| {
            let node = &item.object.spec.node_name;
            !self.keeps(node) || self.is_obsolete(item) || self.is_to_be_cut_off(node)
        })?;
        Some([unused.delete()].into_iter().chain(self.check_node(&unused.object.spec.node_name)).collect())
    }

    fn assign(&self) -> Option<Vec<Write>> {
        let Some(current) = self.assignment() else {
            let (first, _) =
                self.candidates().find(|(node, _)| self.is_single_node() && !self.is_on_other_node(node))?;
            return Some(self.write_assignment(Some(&Assignment::new(first, self.cache.revision()))));
        };
        if self.keeps(&current.node) || self.attached_nodes().any(|node| node == current.node) {
            // A second PersistentVolume for the same handle may be new.
            let is_everywhere =
                self.objects.iter().all(|volume| Assignment::of(&volume.object).as_ref() == Some(&current));
            return (!is_everywhere).then(|| self.write_assignment(Some(&current)));
        }
        Some(self.write_assignment(None).into_iter().chain(self.check_node(&current.node)).collect())
    }

    fn write_assignment(&self, assignment: Option<&Assignment>) -> Vec<Write> {
        let write = |volume: &&Volume| {
            let mut new = volume.object.clone();
            csi::assign(&mut new, assignment);
            volume.update(new)
        };
        self.objects.iter().map(write).collect()
    }

    fn attach(&self) -> Option<Vec<Write>> {
        let source = csi::source(&self.objects.first()?.object)?;
        if !self.requires_attach(&source.driver) {
            return None;
        }
        let (assignment, is_single_node) = (self.assignment(), self.is_single_node());
        let is_permitted = |node: &str| {
            !is_single_node || (assignment.as_ref().is_some_and(|a| a.node == node) && !self.is_on_other_node(node))
        };
        let name_on = |node: &str| attachment_name(&source.driver, &source.volume_handle, node);
        let is_missing = |node: &str| self.cache.get::<VolumeAttachment>("", &name_on(node)).is_none();
        // A new attachment would undo the driver's fencing of a lost node.
        let is_fenced =
            |name: &str| self.in_use.get(name).is_some_and(|node| !is_ready(node) && self.has_lost_attachment(node));
        let (node, volume) =
            self.candidates().find(|&(node, _)| is_permitted(node) && is_missing(node) && !is_fenced(node))?;
        let attachment = VolumeAttachment {
            metadata: ObjectMeta {
                name: Some(name_on(node)),
                annotations: Some([(VOLUME_ANNOTATION.to_owned(), self.name.to_owned())].into()),
                ..ObjectMeta::default()
            },
            spec: VolumeAttachmentSpec {
                attacher: source.driver.clone(),
                node_name: node.to_owned(),
                source: VolumeAttachmentSource {
                    persistent_volume_name: Some(volume.name().to_owned()),
                    inline_volume_spec: None,
                },
            },
            status: None,
        };
        Some([Write::Create(attachment.into())].into_iter().chain(self.objects.iter().map(|v| v.check())).collect())
    }

    /// Keeps `volumesAttached` of the Nodes, which tools that drain a node wait on. An entry stays while the volume is
    /// in use, for [`Self::is_detached_from`].
    fn update_status(&self) -> Option<Vec<Write>> {
        let finished = self.attachments.iter().filter(|item| item.object.status.as_ref().is_some_and(|s| s.attached));
        // An obsolete attachment may succeed while it is deleted. Its end must not look like fencing by the driver.
        let finished = finished.filter(|item| !item.deleting() || self.requires_attach(&item.object.spec.attacher));
        let attached: BTreeSet<&str> = finished.map(|item| item.object.spec.node_name.as_str()).collect();
        let listing = self.cache.indexed(&NODES_BY_VOLUME, self.name);
        let mut nodes = listing.chain(attached.iter().filter_map(|name| self.cache.get::<Node>("", name)));
        nodes.find_map(|node| {
            let mut volumes = node.object.status.as_ref().and_then(|s| s.volumes_attached.clone()).unwrap_or_default();
            let attachment = self.attachment_on(node.name());
            let is_held = attachment.and_then(|item| detach::is_held(&item.object));
            let held = attachment.filter(|_| is_held == Some(true));
            let record = detach::record(self.name, held.map(|item| item.name()));
            match (volumes.iter().position(|volume| volume.name == self.name), attached.contains(node.name())) {
                (Some(index), false) if !self.is_in_use(node.name()) => drop(volumes.remove(index)),
                (None, true) => volumes.push(record),
                (Some(index), true) if is_held.is_some() && volumes[index] != record => volumes[index] = record,
                _ => return None,
            }
            let mut new = node.object.clone();
            new.status.get_or_insert_default().volumes_attached = Some(volumes).filter(|volumes| !volumes.is_empty());
            Some(vec![node.update(new)])
        })
    }
}

/// Whether the Pod is replaced, and has not been told to start again.
fn is_parked(pod: &Item<PodSummary>) -> bool {
    pod.object.replaced && pod.object.start_allowed != Some(true)
}
