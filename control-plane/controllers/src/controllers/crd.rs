//! CustomResourceDefinitions: accepts their names, establishes them, and deletes their resources before they go.
//!
//! Names must be unique within an API group, so a whole group has one reconcile key and each transaction changes one
//! definition. A definition keeps the names that it holds; older ones get free names first. Indexes keep the work
//! independent of the number of definitions whose status is final.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinitionCondition, CustomResourceDefinitionNames, CustomResourceDefinitionStatus,
};
use trellis_apiserver::crd::{CustomResourceDefinition, is_established};
use trellis_model::{CRD_FINALIZER, Resource, conditions};

use super::gc;
use crate::reconcile::{
    Cache, Cached as _, Change, Context, Controller, CrdSummary, Index, Item, MetaEdit, Now, ObjectKey, Plan, Watch,
    Write,
};

type Crd = Item<CrdSummary>;

const CRD: Resource = Resource::CustomResourceDefinition;
/// Resources deleted in one transaction.
const BURST: usize = 250;
/// The namespace of the keys that stand for API groups.
const GROUP_KEY: &str = "group";

/// By group, the definitions whose status may have to change.
const UNSETTLED: Index<CrdSummary> =
    Index::new("unsettled", |crd| Vec::from_iter((!is_settled(crd)).then(|| crd.object.spec.group.clone())));
/// By each name that a definition holds, see [`NameClass::key`].
const BY_ACCEPTED_NAME: Index<CrdSummary> = Index::new("accepted-name", |crd| {
    let Some(names) = accepted_names(crd) else { return Vec::new() };
    let group = &crd.object.spec.group;
    let resources = [&names.plural].into_iter().chain(&names.singular).chain(names.short_names.iter().flatten());
    let kinds = [&names.kind].into_iter().chain(&names.list_kind).map(|name| NameClass::Kind.key(group, name));
    let keys: BTreeSet<String> = resources.map(|name| NameClass::Resource.key(group, name)).chain(kinds).collect();
    keys.into_iter().collect()
});
/// Established definitions by `KIND.GROUP`.
pub(crate) const BY_KIND: Index<CrdSummary> = Index::new("kind", |crd| {
    let spec = &crd.object.spec;
    Vec::from_iter(is_established(&crd.object).then(|| format!("{}.{}", spec.names.kind, spec.group)))
});

/// Names conflict within their class.
#[derive(Debug, Clone, Copy)]
enum NameClass {
    /// Plural, singular and short names.
    Resource,
    /// Kinds and list kinds.
    Kind,
}

impl NameClass {
    fn key(self, group: &str, name: &str) -> String {
        format!("{group}/{self:?}/{name}")
    }
}

fn accepted_names(crd: &Crd) -> Option<&CustomResourceDefinitionNames> {
    crd.object.status.as_ref()?.accepted_names.as_ref()
}

/// Whether it holds all its names and its conditions say so. No other definition can then change its status.
fn is_settled(crd: &Crd) -> bool {
    let holds = |type_| conditions::is_true(crd.object.status.as_ref().and_then(|s| s.conditions.as_ref()), type_);
    accepted_names(crd) == Some(&crd.object.spec.names)
        && holds("NamesAccepted")
        && holds("Established")
        && (holds("Terminating") || !crd.deleting())
}

/// The established definition of a custom kind.
pub(super) fn definition_of(cache: &Cache, kind: Resource) -> Option<&Arc<Crd>> {
    if !kind.is_custom() {
        return None;
    }
    cache.indexed(&BY_KIND, &format!("{kind}.{}", kind.group())).next()
}

/// Whether this is a custom kind whose definition is gone. Its objects remain if that was removed by force.
pub(super) fn is_undefined(cache: &Cache, kind: Resource) -> bool {
    kind.is_custom() && definition_of(cache, kind).is_none()
}

/// See the module.
#[derive(Debug)]
pub(crate) struct CrdController;

impl Controller for CrdController {
    fn name(&self) -> &'static str {
        "crd-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let group = |crd: &Crd, _: &Cache| vec![ObjectKey::new(CRD, GROUP_KEY, crd.object.spec.group.as_str())];
        vec![
            Watch::primary::<CrdSummary>(),
            Watch::mapped::<CrdSummary>(group),
            Watch::indexed(&UNSETTLED),
            Watch::indexed(&BY_ACCEPTED_NAME),
            Watch::indexed(&BY_KIND),
            Watch::all_metadata(),
        ]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let (kind, cache) = (change.key.kind, cx.cache);
        if kind.is_custom() {
            let definitions = cache.indexed(&BY_KIND, &format!("{kind}.{}", kind.group()));
            definitions.filter(|crd| crd.deleting()).for_each(|crd| cx.enqueue(crd.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        if *key.namespace == *GROUP_KEY {
            return Plan::new(next_status(cx.cache, &key.name, cx.now));
        }
        let deleted = cx.cache.by_key::<CrdSummary>(key).filter(|crd| crd.deleting());
        deleted.map(|crd| finalize(cx.cache, crd, cx.now)).unwrap_or_default()
    }
}

/// Deletes the next resources of a deleted definition, or releases it once they are gone.
fn finalize(cache: &Cache, crd: &Crd, now: &Now) -> Plan {
    if !crd.object.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == CRD_FINALIZER) {
        return Plan::default();
    }
    let spec = &crd.object.spec;
    // One that was never established may name the kind of another.
    // One of an earlier release may name a kind that is built in now.
    let kind = Resource::of_stored(&spec.group, &spec.names.kind);
    let kind = kind.filter(|kind| kind.is_custom() && is_established(&crd.object));
    let mut resources = kind.into_iter().flat_map(|kind| cache.meta_of_kind(kind)).peekable();
    if resources.peek().is_some() {
        return Plan::new(resources.filter_map(|(key, meta)| gc::delete(cache, key, meta, now)).take(BURST))
            .splittable();
    }
    let edit = MetaEdit { drop_owners: Vec::new(), drop_finalizer: Some(CRD_FINALIZER.to_owned()) };
    Plan::new([Write::EditMeta { key: crd.key(), revision: crd.revision, edit }])
}

/// The update of the oldest definition in the group whose status is outdated.
fn next_status(cache: &Cache, group: &str, now: &Now) -> Option<Write> {
    let mut all: Vec<&Arc<Crd>> = cache.indexed(&UNSETTLED, group).collect();
    all.sort_by_cached_key(|crd| cache.meta(&crd.key()).map(|meta| meta.created));
    all.iter().find_map(|crd| {
        let is_taken = |class: NameClass, name: &str| {
            cache.indexed(&BY_ACCEPTED_NAME, &class.key(group, name)).any(|holder| holder.name() != crd.name())
        };
        let status = status(crd, is_taken, now);
        (Some(&status) != crd.object.status.as_ref())
            .then(|| crd.update(CustomResourceDefinition { status: Some(status), ..crd.object.to_object() }))
    })
}

fn status(crd: &Crd, is_taken: impl Fn(NameClass, &str) -> bool, now: &Now) -> CustomResourceDefinitionStatus {
    let mut status = crd.object.status.clone().unwrap_or_default();
    let conflict = accept(&crd.object.spec.names, status.accepted_names.get_or_insert_default(), is_taken);
    let mut set = |type_: &str, holds: bool, reason: &str, message: &str| {
        let condition = CustomResourceDefinitionCondition {
            type_: type_.to_owned(),
            status: if holds { "True" } else { "False" }.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            ..Default::default()
        };
        conditions::set(&mut status.conditions, condition, now.time());
    };
    match &conflict {
        None => set("NamesAccepted", true, "NoConflicts", "no conflicts found"),
        Some((reason, name)) => set("NamesAccepted", false, reason, &format!("{name:?} is already in use")),
    }
    // A deleted definition is not established late: its finalizer would then delete resources that are not its own.
    if is_established(&crd.object) || (conflict.is_none() && !crd.deleting()) {
        set("Established", true, "InitialNamesAccepted", "the initial names have been accepted");
    } else {
        set("Established", false, "NotAccepted", "not all names are accepted");
    }
    if crd.deleting() {
        set("Terminating", true, "InstanceDeletionInProgress", "CustomResource deletion is in progress");
    }
    status
}

/// Accepts each wanted name that no other definition holds. Returns the reason and name of the last conflict.
fn accept(
    wanted: &CustomResourceDefinitionNames,
    accepted: &mut CustomResourceDefinitionNames,
    is_taken: impl Fn(NameClass, &str) -> bool,
) -> Option<(&'static str, String)> {
    let mut conflict = None;
    let mut is_free = |reason, class, names: &[String]| {
        let used = names.iter().find(|name| is_taken(class, name));
        conflict = used.map(|name| (reason, name.clone())).or(conflict.take());
        used.is_none()
    };
    if is_free("PluralConflict", NameClass::Resource, std::slice::from_ref(&wanted.plural)) {
        accepted.plural.clone_from(&wanted.plural);
    }
    if is_free("SingularConflict", NameClass::Resource, wanted.singular.as_slice()) {
        accepted.singular.clone_from(&wanted.singular);
    }
    if is_free("ShortNamesConflict", NameClass::Resource, wanted.short_names.as_deref().unwrap_or_default()) {
        accepted.short_names.clone_from(&wanted.short_names);
    }
    if is_free("KindConflict", NameClass::Kind, std::slice::from_ref(&wanted.kind)) {
        accepted.kind.clone_from(&wanted.kind);
    }
    if is_free("ListKindConflict", NameClass::Kind, wanted.list_kind.as_slice()) {
        accepted.list_kind.clone_from(&wanted.list_kind);
    }
    accepted.categories.clone_from(&wanted.categories);
    conflict
}

#[cfg(test)]
#[path = "crd_tests.rs"]
mod tests;
