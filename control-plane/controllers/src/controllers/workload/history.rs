//! A workload's ControllerRevisions: one per distinct Pod template, numbered in order of last use.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{PodTemplate, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use trellis_model::Typed as _;
use trellis_model::apply::LAST_APPLIED;
use trellis_model::hash::pod_template_hash;
use trellis_model::selector::LabelSelector;
use trellis_model::{semantically_equal, workload};

use super::{BURST, Owner};
use crate::reconcile::{Cache, Item, Write, controller_ref};

/// Leaves room for the hash in a name of 253 bytes.
const MAX_PREFIX_BYTES: usize = 223;

/// The revisions that one workload controls.
#[derive(Debug)]
pub struct History<'a> {
    owner: Owner<'a>,
    cache: &'a Cache,
    /// The label in which the owner's kind stores a revision's hash.
    hash_label: &'static str,
    /// Oldest first.
    revisions: Vec<Arc<Item<ControllerRevision>>>,
}

/// The revision of the workload's template.
#[derive(Debug)]
pub struct Latest {
    /// The ControllerRevision's name.
    pub name: String,
    /// The template's hash.
    pub hash: String,
    /// The new `status.collisionCount`.
    pub collisions: Option<i32>,
    /// Creates the revision, or renumbers it after a rollback.
    pub write: Option<Write>,
}

impl<'a> History<'a> {
    /// Reads the owner's revisions from the cache.
    pub fn of(owner: Owner<'a>, cache: &'a Cache, hash_label: &'static str) -> Self {
        let mut revisions = cache.owned_by::<ControllerRevision>(owner.uid());
        revisions.retain(|revision| revision.namespace() == owner.namespace());
        revisions.sort_by_key(|revision| revision.object.revision);
        Self { owner, cache, hash_label, revisions }
    }

    /// Adopts the revisions that an orphaning deletion left, so that their Pods do not count as outdated.
    pub fn adopt(&self, selector: &LabelSelector) -> Vec<Write> {
        let orphans = self.cache.in_namespace(self.owner.namespace()).filter(|item| item.controller().is_none());
        self.owner.claim(orphans, |item: &Item<ControllerRevision>| {
            selector.matches(&item.object.metadata.labels) && item.label(self.hash_label).is_some()
        })
    }

    /// The template that the named revision records.
    pub fn template(&self, name: &str) -> Option<PodTemplateSpec> {
        template_of(self.revisions.iter().find(|revision| revision.name() == name)?)
    }

    /// Finds or creates the revision of `template`, and makes it the newest.
    pub fn latest(&self, template: &PodTemplateSpec, mut collisions: Option<i32>) -> Latest {
        let newest = self.revisions.last();
        let next = newest.map_or(1, |revision| revision.object.revision.unwrap_or(0).saturating_add(1));
        let same = |revision: &&Arc<Item<ControllerRevision>>| {
            template_of(revision).is_some_and(|recorded| semantically_equal(&recorded, template))
        };
        let owner = self.owner.name();
        let prefix = owner[..owner.floor_char_boundary(MAX_PREFIX_BYTES)].trim_end_matches('.');
        // A revision's data is immutable, so one with this template's name was changed by admission, as the next would be.
        let admitted = || {
            let name = format!("{prefix}-{}", pod_template_hash(template, collisions));
            self.revisions.iter().find(|revision| revision.name() == name)
        };
        if let Some(found) = self.revisions.iter().rev().find(same).or_else(admitted) {
            let hash = found.label(self.hash_label).map_or_else(|| pod_template_hash(template, None), str::to_owned);
            let superseded = newest.is_some_and(|newest| newest.object.revision > found.object.revision);
            let write =
                superseded.then(|| found.update(ControllerRevision { revision: Some(next), ..found.object.clone() }));
            return Latest { name: found.name().to_owned(), hash, collisions, write };
        }
        loop {
            let hash = pod_template_hash(template, collisions);
            let name = format!("{prefix}-{hash}");
            if self.cache.get::<ControllerRevision>(self.owner.namespace(), &name).is_none() {
                let write = Some(Write::Create(self.new_revision(&name, &hash, template, next).into()));
                return Latest { name, hash, collisions, write };
            }
            collisions = Some(collisions.unwrap_or(0).wrapping_add(1));
        }
    }

    /// Deletes the oldest unused revisions beyond `limit`. `in_use` gets a revision's name and hash.
    pub fn prune(&self, limit: Option<i32>, in_use: impl Fn(&str, &str) -> bool) -> Vec<Write> {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { return Vec::new() };
        let unused = self.revisions.iter().rev().filter(|revision| {
            !revision.deleting() && !in_use(revision.name(), revision.label(self.hash_label).unwrap_or_default())
        });
        unused.skip(limit).take(BURST).map(|revision| revision.delete()).collect()
    }

    fn new_revision(&self, name: &str, hash: &str, template: &PodTemplateSpec, revision: i64) -> ControllerRevision {
        let mut labels = template.metadata.as_ref().and_then(|m| m.labels.clone()).unwrap_or_default();
        labels.insert(self.hash_label.to_owned(), hash.to_owned());
        // For `kubernetes.io/change-cause`. The applied manifest would double the revision's size.
        let mut annotations = self.owner.meta.annotations.clone().unwrap_or_default();
        annotations.remove(LAST_APPLIED);
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: self.owner.meta.namespace.clone(),
            labels: Some(labels),
            annotations: (!annotations.is_empty()).then_some(annotations),
            owner_references: Some(vec![controller_ref(self.owner.kind, self.owner.meta)]),
            ..ObjectMeta::default()
        };
        ControllerRevision { metadata, revision: Some(revision), data: RawExtension(workload::revision_data(template)) }
    }
}

fn template_of(revision: &Item<ControllerRevision>) -> Option<PodTemplateSpec> {
    let template = workload::revision_template(&revision.object.data.0)?;
    let json = serde_json::json!({"template": template}).to_string();
    PodTemplate::from_json(json.as_bytes()).ok()?.template
}
