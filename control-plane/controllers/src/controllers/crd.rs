//! CustomResourceDefinitions: accepts their names, establishes them, and deletes their resources before they go.
//!
//! Names must be unique within an API group, so a whole group has one reconcile key and each transaction changes one
//! definition. A definition keeps the names that it holds; older ones get free names first.

use std::collections::HashSet;
use std::sync::Arc;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinitionCondition, CustomResourceDefinitionNames, CustomResourceDefinitionStatus,
};
use trellis_apiserver::crd::{CustomResourceDefinition, is_established};
use trellis_model::{CRD_FINALIZER, Resource, conditions};

use super::gc;
use crate::reconcile::{Cache, Change, Context, Controller, Index, Item, MetaEdit, Now, ObjectKey, Plan, Watch, Write};

type Crd = Item<CustomResourceDefinition>;

const CRD: Resource = Resource::CustomResourceDefinition;
/// Resources deleted in one transaction.
const BURST: usize = 250;
/// The namespace of the keys that stand for API groups.
const GROUP_KEY: &str = "group";

const BY_GROUP: Index<CustomResourceDefinition> = Index::new("group", |crd| vec![crd.object.spec.group.clone()]);
/// Established definitions by `KIND.GROUP`.
pub const BY_KIND: Index<CustomResourceDefinition> = Index::new("kind", |crd| {
    let spec = &crd.object.spec;
    Vec::from_iter(is_established(&crd.object).then(|| format!("{}.{}", spec.names.kind, spec.group)))
});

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
pub struct CrdController;

impl Controller for CrdController {
    fn name(&self) -> &'static str {
        "crd-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        let group = |crd: &Crd, _: &Cache| vec![ObjectKey::new(CRD, GROUP_KEY, crd.object.spec.group.as_str())];
        vec![
            Watch::primary::<CustomResourceDefinition>(),
            Watch::mapped::<CustomResourceDefinition>(group),
            Watch::indexed(&BY_GROUP),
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
        let deleted = cx.cache.by_key::<CustomResourceDefinition>(key).filter(|crd| crd.deleting());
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
    let kind = Resource::of_stored(&spec.group, &spec.names.kind).filter(|_| is_established(&crd.object));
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
    let mut all: Vec<&Arc<Crd>> = cache.indexed(&BY_GROUP, group).collect();
    all.sort_by_cached_key(|crd| cache.meta(&crd.key()).map(|meta| meta.created));
    all.iter().find_map(|crd| {
        let others = all.iter().filter(|other| other.name() != crd.name());
        let status = status(crd, others.filter_map(|other| other.object.status.as_ref()?.accepted_names.as_ref()), now);
        (Some(&status) != crd.object.status.as_ref())
            .then(|| crd.update(CustomResourceDefinition { status: Some(status), ..crd.object.clone() }))
    })
}

fn status<'a>(
    crd: &Crd,
    others: impl Iterator<Item = &'a CustomResourceDefinitionNames>,
    now: &Now,
) -> CustomResourceDefinitionStatus {
    let mut status = crd.object.status.clone().unwrap_or_default();
    let conflict = accept(&crd.object.spec.names, status.accepted_names.get_or_insert_default(), others);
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
fn accept<'a>(
    wanted: &CustomResourceDefinitionNames,
    accepted: &mut CustomResourceDefinitionNames,
    others: impl Iterator<Item = &'a CustomResourceDefinitionNames>,
) -> Option<(&'static str, String)> {
    let (mut resources, mut kinds) = (HashSet::new(), HashSet::new());
    for other in others {
        resources.extend([&other.plural].into_iter().chain(&other.singular).chain(other.short_names.iter().flatten()));
        kinds.extend([&other.kind].into_iter().chain(&other.list_kind));
    }
    let mut conflict = None;
    let mut is_free = |reason, taken: &HashSet<&String>, names: &[String]| {
        let used = names.iter().find(|name| taken.contains(name));
        conflict = used.map(|name| (reason, name.clone())).or(conflict.take());
        used.is_none()
    };
    if is_free("PluralConflict", &resources, std::slice::from_ref(&wanted.plural)) {
        accepted.plural.clone_from(&wanted.plural);
    }
    if is_free("SingularConflict", &resources, wanted.singular.as_slice()) {
        accepted.singular.clone_from(&wanted.singular);
    }
    if is_free("ShortNamesConflict", &resources, wanted.short_names.as_deref().unwrap_or_default()) {
        accepted.short_names.clone_from(&wanted.short_names);
    }
    if is_free("KindConflict", &kinds, std::slice::from_ref(&wanted.kind)) {
        accepted.kind.clone_from(&wanted.kind);
    }
    if is_free("ListKindConflict", &kinds, wanted.list_kind.as_slice()) {
        accepted.list_kind.clone_from(&wanted.list_kind);
    }
    accepted.categories.clone_from(&wanted.categories);
    conflict
}

#[cfg(test)]
#[path = "crd_tests.rs"]
mod tests;
