//! One Namespace and what it depends on, decoded from a backup's store or from the cluster's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use k8s_openapi::api::storage::v1::StorageClass;
use trellis_apiserver::admission::stored_in;
use trellis_apiserver::crd::CustomResourceDefinition;
use trellis_apiserver::ops::encode::{decode, key_of, kind_of};
use trellis_apiserver::ops::{ApiError, Ops, Sealer};
use trellis_model::{AnyObject, Resource, Typed, conditions};
use trellis_store::{Key, Store, Versioned};

pub(super) type Objects = BTreeMap<Key, AnyObject>;

/// Objects have their `resourceVersion`.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub name: String,
    /// The Namespace in the backup, if these are the contents of a [copy](super::copy).
    pub copy_of: Option<String>,
    pub revision: u64,
    pub namespace: Option<AnyObject>,
    /// Everything in the Namespace but Events.
    pub objects: Objects,
    /// The revision that created each Pod, by name.
    pub pod_revisions: BTreeMap<String, u64>,
    /// Of all Namespaces.
    pub volumes: BTreeMap<String, PersistentVolume>,
    pub definitions: Vec<CustomResourceDefinition>,
    /// Every cluster-scoped object, not decoded.
    pub cluster: BTreeMap<Key, Arc<Versioned>>,
    pub ready_nodes: BTreeSet<String>,
    pub cordoned_nodes: BTreeSet<String>,
}

impl Contents {
    /// Reads the cluster's Namespace on a blocking thread.
    pub async fn load(ops: &Ops, name: &str) -> Result<Self, ApiError> {
        let (ops, name) = (ops.clone(), name.to_owned());
        super::blocking(move || Self::read(ops.store(), ops.admission().sealer(), &name)).await
    }

    pub fn read(store: &Store, sealer: &Sealer, name: &str) -> Result<Self, ApiError> {
        let built_in = Resource::ALL.into_iter().filter(|kind| *kind != Resource::Event);
        let domain_kinds = store.domain_kinds();
        let mut kinds: BTreeSet<(&str, &str)> = built_in.map(|kind| (kind.group(), kind.name())).collect();
        kinds.extend(domain_kinds.iter().map(|(group, kind)| (group.as_str(), kind.as_str())));
        let (listed, revision) = store.list_kinds(&Vec::from_iter(kinds));

        let mut contents = Self { name: name.to_owned(), revision, ..Self::default() };
        for stored in listed.iter().flatten() {
            let key = &stored.key;
            if key.namespace == name {
                let object = decode(stored, sealer)?;
                if object.kind() == Resource::Pod {
                    contents.pod_revisions.insert(key.name.clone(), stored.create_revision);
                }
                contents.objects.insert(key.clone(), object);
            } else if key.namespace.is_empty() {
                contents.cluster.insert(key.clone(), Arc::clone(stored));
                match kind_of(key)? {
                    Resource::Namespace if key.name == name => contents.namespace = Some(decode(stored, sealer)?),
                    Resource::PersistentVolume => {
                        let volume = PersistentVolume::from_owned(decode(stored, sealer)?);
                        contents.volumes.extend(volume.map(|volume| (key.name.clone(), volume)));
                    }
                    Resource::CustomResourceDefinition => {
                        contents.definitions.extend(CustomResourceDefinition::from_owned(decode(stored, sealer)?));
                    }
                    _ => {}
                }
            }
        }
        for (_, node) in stored_in::<Node>(store, "")? {
            if node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)) {
                contents.cordoned_nodes.extend(node.metadata.name.clone());
            }
            if conditions::is_true(node.status.as_ref().and_then(|status| status.conditions.as_ref()), "Ready") {
                contents.ready_nodes.extend(node.metadata.name);
            }
        }
        Ok(contents)
    }

    pub fn get<T: Typed>(&self, name: &str) -> Option<&T> {
        self.objects.get(&key_of(T::RESOURCE, &self.name, name))?.downcast_ref()
    }

    pub fn all<'a, T: Typed + 'a>(&'a self) -> impl Iterator<Item = &'a T> {
        self.objects.values().filter_map(AnyObject::downcast_ref)
    }

    pub(crate) fn cluster_uid(&self, kind: Resource, name: &str) -> Option<&String> {
        self.cluster.get(&key_of(kind, "", name)).map(|stored| &stored.object.index.uid)
    }

    pub(crate) fn storage_class(&self, name: &str) -> Option<StorageClass> {
        let stored = self.cluster.get(&key_of(Resource::StorageClass, "", name))?;
        StorageClass::from_json(&stored.object.json).ok()
    }

    pub fn definition(&self, kind: Resource) -> Option<&CustomResourceDefinition> {
        self.definitions.iter().find(|crd| crd.spec.group == kind.group() && crd.spec.names.kind == kind.name())
    }
}

pub(super) fn key(object: &AnyObject) -> Key {
    key_of(object.kind(), object.namespace(), object.name())
}

pub(super) fn name_of(object: &impl Typed) -> &str {
    object.meta().name.as_deref().unwrap_or_default()
}
