//! Distributes endpoints over EndpointSlices with as few writes as possible: every write goes to every node.
//!
//! An endpoint stays in its slice. New endpoints go first to slices that change anyway, then to one unchanged slice
//! with room for all of them, and otherwise to new slices. Slices are not rebalanced.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trellis_model::{Resource, names};

use super::backends::Group;
use crate::reconcile::{Cache, Index, Item, ObjectKey, Plan, Watch, Write};

pub(super) const MAX_ENDPOINTS: usize = 100;
pub(super) const SERVICE_NAME: &str = "kubernetes.io/service-name";
pub(super) const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";

const BY_SERVICE: Index<EndpointSlice> = Index::new("service", |slice| {
    slice.label(SERVICE_NAME).map(|name| format!("{}/{name}", slice.namespace())).into_iter().collect()
});

type Slice = Arc<Item<EndpointSlice>>;

/// The watches that [`existing`] needs. A changed slice enqueues its Service.
pub(super) fn watches() -> [Watch; 2] {
    let by_label = Watch::mapped::<EndpointSlice>(|slice, _| {
        let service = slice.label(SERVICE_NAME);
        service.map(|name| ObjectKey::new(Resource::Service, slice.namespace(), name)).into_iter().collect()
    });
    [by_label, Watch::indexed(&BY_SERVICE)]
}

/// All slices of a Service, whoever maintains them.
pub(super) fn of_service<'a>(cache: &'a Cache, service: &ObjectKey) -> impl Iterator<Item = &'a Slice> + use<'a> {
    cache.indexed(&BY_SERVICE, &format!("{}/{}", service.namespace, service.name))
}

/// The slices that `manager` maintains for a Service.
pub(super) fn existing<'a>(cache: &'a Cache, service: &ObjectKey, manager: &str) -> Vec<&'a Slice> {
    let all = of_service(cache, service);
    all.filter(|slice| slice.label(MANAGED_BY) == Some(manager) && !slice.deleting()).collect()
}

/// Deletes slices that are no longer wanted, except those that were orphaned on purpose.
pub(super) fn delete_all(existing: &[&Slice]) -> Plan {
    Plan::new(existing.iter().filter(|slice| slice.controller().is_some()).map(|slice| slice.delete())).splittable()
}

/// What a Service's slices should contain.
pub(super) struct Desired<'a> {
    pub service: &'a ObjectKey,
    pub manager: &'static str,
    pub owner: OwnerReference,
    pub labels: BTreeMap<String, String>,
    /// A group without endpoints gets one empty slice.
    pub groups: Vec<Group>,
    /// An unused name that one of the slices must get instead of a generated one.
    pub fixed_name: Option<&'a str>,
}

/// An existing slice and its next endpoints.
struct Draft<'a> {
    slice: &'a Slice,
    endpoints: Vec<Endpoint>,
    changed: bool,
}

/// Pods in the host network share an address, so the target is part of an endpoint's identity.
fn identity(endpoint: &Endpoint) -> (Option<String>, Option<String>) {
    (endpoint.addresses.first().cloned(), endpoint.target_ref.as_ref().and_then(|target| target.name.clone()))
}

/// Plans the writes that turn `existing` into `desired`. `random` gives the suffixes of new names.
pub(super) fn plan(desired: Desired<'_>, existing: &[&Slice], random: &mut dyn FnMut() -> u64) -> Plan {
    let Desired { service, manager, owner, mut labels, groups, mut fixed_name } = desired;
    labels.insert(SERVICE_NAME.into(), service.name.to_string());
    labels.insert(MANAGED_BY.into(), manager.into());
    let is_owned = |slice: &&Slice| slice.controller().is_some_and(|c| c.uid == owner.uid);
    let (mut unclaimed, foreign): (Vec<&Slice>, Vec<&Slice>) = existing.iter().copied().partition(is_owned);
    let build = |metadata: &ObjectMeta, group: &Group, endpoints| EndpointSlice {
        metadata: ObjectMeta { labels: Some(labels.clone()), ..metadata.clone() },
        address_type: group.address_type.name().into(),
        ports: (!group.ports.is_empty()).then(|| group.ports.clone()),
        endpoints: Some(endpoints),
    };

    let (mut writes, mut new) = (Vec::new(), Vec::new());
    for group in &groups {
        let fits = |s: &mut &Slice| {
            s.object.address_type == group.address_type.name()
                && s.object.ports.as_deref().unwrap_or_default() == group.ports
        };
        let (drafts, left) = distribute(group, unclaimed.extract_if(.., fits).collect(), &labels);
        for (i, Draft { slice, endpoints, changed }) in drafts.into_iter().enumerate() {
            let placeholder = i == 0 && group.endpoints.is_empty();
            if endpoints.is_empty() && !placeholder {
                unclaimed.push(slice);
            } else if changed {
                writes.push(slice.update(build(&slice.object.metadata, group, endpoints)));
            }
        }
        new.extend(left.into_iter().map(|endpoints| (group, endpoints)));
    }

    let prefix = format!("{}-", service.name);
    let mut new_metadata = |name: Option<&str>| ObjectMeta {
        name: Some(name.map_or_else(|| names::generated_name(&prefix, random()), str::to_owned)),
        generate_name: name.is_none().then(|| prefix.clone()),
        namespace: Some(service.namespace.to_string()),
        labels: Some(labels.clone()),
        owner_references: Some(vec![owner.clone()]),
        ..ObjectMeta::default()
    };
    for (group, endpoints) in new {
        // One update instead of a deletion and a creation. The address type is immutable.
        if let Some(i) = unclaimed.iter().position(|slice| slice.object.address_type == group.address_type.name()) {
            let slice = unclaimed.swap_remove(i);
            writes.push(slice.update(build(&slice.object.metadata, group, endpoints)));
            continue;
        }
        let metadata = new_metadata(fixed_name.take());
        writes.push(Write::Create(build(&metadata, group, endpoints).into()));
    }
    writes.extend(unclaimed.iter().chain(&foreign).map(|slice| slice.delete()));
    // Renaming comes last, so that a refusal blocks no update, and is atomic, so that the Service keeps its endpoints.
    if let Some(slice) = existing.first().filter(|_| fixed_name.is_some() && writes.is_empty()) {
        let renamed = EndpointSlice { metadata: new_metadata(fixed_name), ..slice.object.clone() };
        return Plan::new([Write::Create(renamed.into()), slice.delete()]);
    }
    Plan::new(writes).splittable()
}

/// Spreads a group over its existing slices. Also returns the contents of the additional slices that it needs.
fn distribute<'a>(
    group: &Group,
    slices: Vec<&'a Slice>,
    labels: &BTreeMap<String, String>,
) -> (Vec<Draft<'a>>, Vec<Vec<Endpoint>>) {
    if group.endpoints.is_empty() && slices.is_empty() {
        return (Vec::new(), vec![Vec::new()]);
    }
    let mut unplaced: BTreeMap<_, &Endpoint> = group.endpoints.iter().map(|e| (identity(e), e)).collect();
    let draft = |slice: &'a Slice| {
        let current = slice.object.endpoints.as_deref().unwrap_or_default();
        let kept = current.iter().filter_map(|endpoint| unplaced.remove(&identity(endpoint)));
        let endpoints: Vec<Endpoint> = kept.take(MAX_ENDPOINTS).cloned().collect();
        let changed = endpoints != current || slice.object.metadata.labels.as_ref() != Some(labels);
        Draft { slice, endpoints, changed }
    };
    let mut drafts: Vec<Draft<'a>> = slices.into_iter().map(draft).collect();
    drafts.sort_by_key(|draft| std::cmp::Reverse(draft.endpoints.len()));

    let mut unplaced = unplaced.into_values().cloned();
    for draft in drafts.iter_mut().filter(|draft| draft.changed) {
        let room = MAX_ENDPOINTS - draft.endpoints.len();
        draft.endpoints.extend(unplaced.by_ref().take(room));
    }
    let mut additional = Vec::new();
    while unplaced.len() > 0 {
        let count = unplaced.len().min(MAX_ENDPOINTS);
        let endpoints = unplaced.by_ref().take(count);
        match drafts.iter_mut().find(|draft| draft.endpoints.len() + count <= MAX_ENDPOINTS) {
            Some(draft) => {
                draft.endpoints.extend(endpoints);
                draft.changed = true;
            }
            None => additional.push(endpoints.collect()),
        }
    }
    (drafts, additional)
}
