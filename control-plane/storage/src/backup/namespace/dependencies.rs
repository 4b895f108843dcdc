//! Finds the cluster-scoped objects that a Namespace used in the backup, and that the cluster no longer has. They are
//! named and not restored, because they affect other Namespaces too.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding, Subject};
use serde_json::Value;
use trellis_apiserver::ops::encode::key_of;
use trellis_model::resources::is_finished;
use trellis_model::{Resource, Typed as _, storage};
use trellis_proto::api::NamespaceRestorePlan;
use trellis_store::{Key, Versioned};

use super::claims::bound_volume;
use super::contents::{Contents, name_of};
use super::plan::Input;

const HELM_NAMESPACE: &str = "meta.helm.sh/release-namespace";
/// They call a Service.
const CALLERS: [&str; 4] =
    ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration", "APIService", "CustomResourceDefinition"];

pub(super) fn report(input: &Input<'_>, report: &mut NamespaceRestorePlan) {
    let Input { saved, current, .. } = *input;
    let is_gone = |key: &Key| saved.cluster.contains_key(key) && !current.cluster.contains_key(key);
    let mut used = referenced(saved);
    let original = saved.copy_of.as_deref().unwrap_or(&saved.name);
    for binding in bindings_for(saved, original) {
        let name = name_of(&binding);
        if saved.copy_of.is_some() {
            report
                .warnings
                .push(format!("ClusterRoleBinding {name} grants its rights to {original}, but not to the copy"));
            continue;
        }
        let key = key_of(Resource::ClusterRoleBinding, "", name);
        let present = current.cluster.get(&key).and_then(|stored| decode_binding(stored));
        if let Some(present) = present {
            let mut subjects = binding.subjects.iter().flatten().filter(|subject| is_of(subject, original));
            if let Some(lost) = subjects.find(|subject| !present.subjects.iter().flatten().any(|s| s == *subject)) {
                report.missing.push(format!("subject {} of ClusterRoleBinding {name}", lost.name));
            }
        }
        used.extend([key, key_of(Resource::ClusterRole, "", &binding.role_ref.name)]);
    }
    if saved.copy_of.is_none() {
        let gone = saved.cluster.values().filter(|stored| is_gone(&stored.key));
        used.extend(gone.filter(|stored| belongs_to(stored, saved)).map(|stored| stored.key.clone()));
    }
    report.missing.extend(used.iter().filter(|key| is_gone(key)).map(|key| format!("{} {}", key.kind, key.name)));

    let classes: BTreeSet<&str> = saved.all::<PersistentVolumeClaim>().filter_map(storage::claim_class).collect();
    for class in classes {
        let key = key_of(Resource::StorageClass, "", class);
        if is_gone(&key) && !used.contains(&key) {
            report.warnings.push(format!("StorageClass {class} no longer exists, so new claims of it get no volume"));
        }
    }
}

/// The cluster-scoped objects that the Namespace's objects name.
fn referenced(saved: &Contents) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    let mut add = |kind, name: Option<&str>| keys.extend(name.map(|name| key_of(kind, "", name)));
    for spec in saved.all::<Pod>().filter(|pod| !is_finished(pod)).filter_map(|pod| pod.spec.as_ref()) {
        add(Resource::PriorityClass, spec.priority_class_name.as_deref());
        add(Resource::RuntimeClass, spec.runtime_class_name.as_deref());
        for source in spec.volumes.iter().flatten().filter_map(|volume| volume.csi.as_ref()) {
            add(Resource::CSIDriver, Some(&source.driver));
        }
    }
    for claim in saved.all::<PersistentVolumeClaim>() {
        match bound_volume(claim, saved) {
            Some(volume) => add(Resource::CSIDriver, storage::csi::source(volume).map(|source| &*source.driver)),
            None => add(Resource::StorageClass, storage::claim_class(claim)),
        }
    }
    for binding in saved.all::<RoleBinding>().filter(|binding| binding.role_ref.kind == Resource::ClusterRole.name()) {
        add(Resource::ClusterRole, Some(&binding.role_ref.name));
    }
    for spec in saved.all::<Ingress>().filter_map(|ingress| ingress.spec.as_ref()) {
        add(Resource::IngressClass, spec.ingress_class_name.as_deref());
    }
    keys
}

fn decode_binding(stored: &Versioned) -> Option<ClusterRoleBinding> {
    ClusterRoleBinding::from_json(&stored.object.json).ok()
}

fn bindings_for(saved: &Contents, namespace: &str) -> Vec<ClusterRoleBinding> {
    let kind = Resource::ClusterRoleBinding;
    let stored =
        saved.cluster.values().filter(|stored| stored.key.group == kind.group() && stored.key.kind == kind.name());
    let bindings = stored.filter_map(|stored| decode_binding(stored));
    bindings.filter(|binding| binding.subjects.iter().flatten().any(|subject| is_of(subject, namespace))).collect()
}

/// Whether the subject stands for ServiceAccounts of the Namespace.
pub(super) fn is_of(subject: &Subject, namespace: &str) -> bool {
    match subject.kind.as_str() {
        "ServiceAccount" => subject.namespace.as_deref() == Some(namespace),
        "Group" => subject.name == format!("system:serviceaccounts:{namespace}"),
        _ => subject.name.starts_with(&format!("system:serviceaccount:{namespace}:")),
    }
}

/// Whether a cluster-scoped object calls a Service of the Namespace, or is part of a Helm release in it.
fn belongs_to(stored: &Versioned, saved: &Contents) -> bool {
    let is_restored = match stored.key.kind.as_str() {
        "Namespace" | "PersistentVolume" => true,
        "CustomResourceDefinition" => {
            let mut kinds = saved.objects.values().map(|object| object.kind()).filter(|kind| kind.is_custom());
            kinds.any(|kind| saved.definition(kind).is_some_and(|crd| name_of(crd) == stored.key.name))
        }
        _ => false,
    };
    if is_restored {
        return false;
    }
    let object: Value = serde_json::from_slice(&stored.object.json).unwrap_or_default();
    object["metadata"]["annotations"][HELM_NAMESPACE] == *saved.name
        || (CALLERS.contains(&stored.key.kind.as_str()) && calls_service_in(&object, &saved.name))
}

fn calls_service_in(value: &Value, namespace: &str) -> bool {
    match value {
        Value::Object(fields) => {
            value["service"]["namespace"] == *namespace || fields.values().any(|v| calls_service_in(v, namespace))
        }
        Value::Array(items) => items.iter().any(|item| calls_service_in(item, namespace)),
        _ => false,
    }
}
