//! Which images a node has, and the writes that assign spare copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use trellis_model::Resource;
use trellis_model::capabilities::{Capabilities, Capability};
use trellis_model::images::{self, DECLINED_IMAGES, SPARE_IMAGES};
use trellis_model::settings::{self, Settings};

use super::Scheduler;
use super::pod::PodInfo;
use crate::reconcile::{Cache, Context, Item, ObjectKey, Plan};
use crate::storage::Requirements;

/// From a change until spare copies are planned again. Planning reads every Pod, so larger clusters wait longer.
const DELAY: Duration = Duration::from_secs(1);
const DELAY_PER_POD: Duration = Duration::from_millis(1);
const MAX_NODES_PER_WRITE: usize = 16;

/// Full names of images, from a Node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NodeImages {
    /// With the ID that each name stands for on this node.
    pub(super) present: BTreeMap<String, Arc<str>>,
    /// Assigned to it, and perhaps not copied yet.
    pub(super) spare: BTreeSet<String>,
    pub(super) declined: BTreeSet<String>,
}

impl NodeImages {
    pub(super) fn read(node: &Node) -> Self {
        let spare = images::listed(node, SPARE_IMAGES);
        // An older agent leaves the list of a newer one in place.
        if !Capabilities::of_node(node).contains(Capability::ImageSharing) {
            return Self { spare, ..Self::default() };
        }
        let is_id = |name: &&String| name.starts_with("sha256:");
        let mut present = BTreeMap::new();
        for image in images::of_node(node).iter().take(images::MAX_PER_NODE) {
            let names = || image.names.iter().flatten();
            let id: Arc<str> = names().find(is_id).map_or("", String::as_str).into();
            present.extend(names().filter(|name| !is_id(name)).map(|name| (name.clone(), Arc::clone(&id))));
        }
        Self { present, spare, declined: images::listed(node, DECLINED_IMAGES) }
    }

    pub(super) fn missing(&self, names: &BTreeSet<String>) -> usize {
        names.iter().filter(|name| !self.present.contains_key(*name)).count()
    }
}

/// Decides when to plan spare copies, and writes the plan to the Nodes.
#[derive(Debug, Default)]
pub(super) struct Spares {
    /// `None` until the settings are read.
    enabled: Option<bool>,
    due: Option<Instant>,
    is_writing: bool,
}

impl Spares {
    fn key() -> ObjectKey {
        ObjectKey::new(Resource::Node, "", "spare-images")
    }

    pub(super) fn changed(&mut self, scheduler: &Scheduler, cx: &mut Context<'_>) {
        if self.due.is_none() && scheduler.knows_images() {
            cx.request_input::<Settings>(cx.now.mono);
            self.due =
                Some(cx.now.mono + DELAY + DELAY_PER_POD * u32::try_from(scheduler.pod_count()).unwrap_or(u32::MAX));
        }
    }

    pub(super) fn configure(&mut self, settings: &Settings, scheduler: &Scheduler, cx: &mut Context<'_>) {
        let enabled = settings.get(&settings::IMAGE_SHARING) && settings.get(&settings::SPARE_IMAGES);
        if self.enabled.replace(enabled) != Some(enabled) {
            self.changed(scheduler, cx);
        }
    }

    /// Plans again after its own transaction, which may have failed or been partial.
    pub(super) fn completed(&mut self, key: &ObjectKey, scheduler: &Scheduler, cx: &mut Context<'_>) {
        if self.is_writing && *key == Self::key() {
            self.is_writing = false;
            self.changed(scheduler, cx);
        }
    }

    /// Returns when it needs another call.
    pub(super) fn poll(&mut self, scheduler: &Scheduler, cx: &mut Context<'_>) -> Option<Instant> {
        let (due, enabled) = (self.due.filter(|_| !self.is_writing)?, self.enabled?);
        if due > cx.now.mono {
            return Some(due);
        }
        self.due = None;
        let wanted = if enabled { scheduler.plan_spares(|pod| replacement(pod, cx.cache)) } else { Default::default() };
        let writes = scheduler.outdated_spares(&wanted).take(MAX_NODES_PER_WRITE).filter_map(|name| {
            let item = cx.cache.get::<Node>("", name)?;
            let mut node = item.object.clone();
            images::set_listed(&mut node, SPARE_IMAGES, wanted.get(name).unwrap_or(&BTreeSet::new()));
            Some(item.update(node))
        });
        let plan = Plan::new(writes);
        if !plan.writes.is_empty() {
            self.is_writing = true;
            cx.submit(Self::key(), plan);
        }
        None
    }
}

/// The summary of a bound Pod lacks its node affinity, so this decodes the Pod.
pub(super) fn unbound(pod: &PodInfo) -> PodInfo {
    let mut object = pod.item.object.decode();
    object.spec.get_or_insert_default().node_name = None;
    let mut info = PodInfo::new(&Arc::new(Item { revision: pod.item.revision, object }));
    (info.replaces, info.is_replacement) = (None, false);
    info
}

pub(super) fn replacement(pod: &PodInfo, cache: &Cache) -> PodInfo {
    let mut info = unbound(pod);
    info.volumes = Requirements::of(cache, &info.item);
    info
}
