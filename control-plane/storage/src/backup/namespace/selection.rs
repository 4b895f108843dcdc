//! Decides which of the backup's objects come back, and which owners they have then.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trellis_model::service_account::ROOT_CA_CONFIG_MAP;
use trellis_model::{AnyObject, Resource};
use trellis_store::Key;

use super::contents::{Contents, Objects};
use super::plan::Input;
use super::pods;
use super::writes::Write;

const SLICE_MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const SLICE_MANAGERS: [&str; 2] = ["endpointslice-controller.k8s.io", "endpointslicemirroring-controller.k8s.io"];

/// Whether a controller derives the object from the cluster's present state. A restore neither writes nor deletes it.
pub(super) fn is_derived(object: &AnyObject, contents: &Contents) -> bool {
    let is_api_service = (object.namespace(), object.name()) == ("default", "kubernetes");
    match object.kind() {
        Resource::ConfigMap => object.name() == ROOT_CA_CONFIG_MAP,
        Resource::CSIStorageCapacity => true,
        Resource::Service => is_api_service,
        Resource::Endpoints => {
            let selector = contents.get::<Service>(object.name()).and_then(|s| s.spec.as_ref()?.selector.as_ref());
            is_api_service || selector.is_some_and(|selector| !selector.is_empty())
        }
        Resource::EndpointSlice => {
            let manager = object.meta().labels.as_ref().and_then(|labels| labels.get(SLICE_MANAGER_LABEL));
            is_api_service || manager.is_some_and(|manager| SLICE_MANAGERS.contains(&manager.as_str()))
        }
        _ => false,
    }
}

pub(super) fn owners(meta: &ObjectMeta) -> &[OwnerReference] {
    meta.owner_references.as_deref().unwrap_or_default()
}

pub(super) fn is_pod(owner: &OwnerReference) -> bool {
    owner.api_version == "v1" && owner.kind == Resource::Pod.name()
}

pub(super) fn retain_owners(meta: &mut ObjectMeta, keep: impl FnMut(&mut OwnerReference) -> bool) {
    if let Some(owners) = &mut meta.owner_references {
        owners.retain_mut(keep);
    }
    meta.owner_references.take_if(|owners| owners.is_empty());
}

fn owner_key(owner: &OwnerReference, namespace: &str) -> Key {
    let group = owner.api_version.rsplit_once('/').map_or("", |(group, _)| group);
    Key::new(group, owner.kind.as_str(), namespace, owner.name.as_str())
}

/// Such a claim comes back even if it was being deleted, because it has data.
fn is_durable_claim(object: &AnyObject) -> bool {
    object.kind() == Resource::PersistentVolumeClaim && !owners(object.meta()).iter().any(is_pod)
}

/// The objects to restore. The garbage collector deletes none of them once all exist.
pub(super) fn select(input: &Input<'_>, warnings: &mut Vec<String>) -> Objects {
    let Input { saved, current, .. } = *input;
    let mut wanted = saved.objects.clone();
    wanted.retain(|_, object| match &*object {
        object if object.meta().deletion_timestamp.is_some() => is_durable_claim(object),
        AnyObject::Pod(pod) => pods::is_restored(pod, input),
        object => !is_derived(object, saved),
    });
    loop {
        let uids: BTreeSet<String> = wanted.values().map(|object| object.uid().to_owned()).collect();
        let before = wanted.len();
        wanted.retain(|_, object| {
            let (had_owners, is_durable) = (!owners(object.meta()).is_empty(), is_durable_claim(object));
            retain_owners(object.meta_mut(), |owner| uids.contains(&owner.uid) || !is_namespaced(owner, saved));
            is_durable || !had_owners || !owners(object.meta()).is_empty()
        });
        if wanted.len() == before {
            break;
        }
    }
    for object in wanted.values_mut() {
        follow_cluster_owners(object, saved, current, warnings);
    }
    wanted
}

fn is_namespaced(owner: &OwnerReference, saved: &Contents) -> bool {
    let built_in = Resource::from_api_version_kind(&owner.api_version, &owner.kind);
    built_in.is_ok_and(Resource::namespaced) || saved.objects.contains_key(&owner_key(owner, &saved.name))
}

/// A cluster-scoped owner may have been deleted, or created again with another UID.
pub(super) fn follow_cluster_owners(
    object: &mut AnyObject,
    saved: &Contents,
    current: &Contents,
    warnings: &mut Vec<String>,
) {
    let label = format!("{} {}", object.kind().name(), object.name());
    let namespace_uid = saved.namespace.as_ref().map(AnyObject::uid);
    retain_owners(object.meta_mut(), |owner| {
        let key = owner_key(owner, "");
        if let Some(stored) = current.cluster.get(&key) {
            owner.uid.clone_from(&stored.object.index.uid);
        } else if saved.cluster.contains_key(&key) && namespace_uid != Some(&owner.uid) {
            warnings.push(format!("{label} loses its owner {} {}, which no longer exists", owner.kind, owner.name));
            return false;
        }
        true
    });
}

/// Adds the owner references that were left out because their owners did not exist yet. Removes those that an operator
/// has added meanwhile, to an owner that the restore has replaced since.
pub(super) fn relink(wanted: &Objects, current: &Contents, include: fn(&OwnerReference) -> bool) -> Vec<Write> {
    let cluster_uids = current.cluster.values().map(|stored| stored.object.index.uid.as_str());
    let live: BTreeSet<&str> = current.objects.values().map(AnyObject::uid).chain(cluster_uids).collect();
    let mut writes = Vec::new();
    for (key, saved) in wanted {
        let Some(existing) = current.objects.get(key) else { continue };
        let mut linked = existing.clone();
        if existing.kind() != Resource::Pod {
            retain_owners(linked.meta_mut(), |owner| {
                let is_saved = owners(saved.meta()).iter().any(|other| other.uid == owner.uid);
                is_saved || live.contains(owner.uid.as_str())
            });
        }
        for owner in owners(saved.meta()).iter().filter(|owner| include(owner)) {
            let Some(found) = current.objects.get(&owner_key(owner, &current.name)) else { continue };
            let conflicts = |other: &OwnerReference| {
                other.uid == found.uid() || (other.controller == Some(true) && owner.controller == Some(true))
            };
            if found.meta().deletion_timestamp.is_none() && !owners(linked.meta()).iter().any(conflicts) {
                let reference = OwnerReference { uid: found.uid().to_owned(), ..owner.clone() };
                linked.meta_mut().owner_references.get_or_insert_default().push(reference);
            }
        }
        if linked != *existing {
            writes.push(Write::Update(linked));
        }
    }
    writes
}
