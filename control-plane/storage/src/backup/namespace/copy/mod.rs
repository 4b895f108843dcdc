//! Turns a Namespace of a backup into a copy under another name, which is then restored like any other.
//!
//! The copy must not share anything with the original, take its traffic or act on it. Every step of a restore derives
//! the copy again, so UIDs and volume names are functions of the originals and of the copy's Namespace UID. That one is
//! random, so a copy shares no token, volume or trash entry with a deleted copy of the same name.

mod helm;
mod pods;
mod references;
mod traffic;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::ByteString;
use k8s_openapi::api::rbac::v1::RoleBinding;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use trellis_apiserver::admission::{HELD_RELEASE_PREFIX, random_uid};
use trellis_apiserver::ops::ApiError;
use trellis_apiserver::ops::encode::key_of;
use trellis_base::token_secret;
use trellis_model::apply::LAST_APPLIED;
use trellis_model::defaults::NAMESPACE_NAME_LABEL;
use trellis_model::{AnyObject, Resource};
use trellis_proto::api::namespace_restore_options::Step;
use trellis_proto::api::{NamespaceRestoreClaim, NamespaceRestoreOptions, NamespaceRestorePlan};
use trellis_store::Store;

use super::contents::{Contents, key};
use super::selection::{is_derived, retain_owners};
use super::{dependencies, writes};

/// The annotation of a copied Namespace; the value is the name of the original.
const COPY_OF: &str = "trellis.dev/copy-of";
const POD_SECURITY_LABELS: &str = "pod-security.kubernetes.io/";
/// The controllers of these groups apply and prune manifests that are not in the backup, and so cannot be redirected.
const DEPLOYING_GROUPS: [&str; 4] =
    ["kustomize.toolkit.fluxcd.io", "helm.toolkit.fluxcd.io", "helm.cattle.io", "kappctrl.k14s.io"];

/// What the plans of a copy must say in addition.
#[derive(Debug, Default)]
pub(super) struct Notes {
    warnings: BTreeSet<String>,
    /// The backup's name of each of the copy's volumes.
    archives: BTreeMap<String, String>,
    claims_without_data: Vec<NamespaceRestoreClaim>,
    /// The Namespace is created by a later step, so the volumes will get other names.
    is_provisional: bool,
}

impl Notes {
    pub(crate) fn add_to(&self, report: &mut NamespaceRestorePlan) {
        for claim in &mut report.claims {
            if let Some(archive) = self.archives.get(&claim.archive) {
                claim.archive.clone_from(archive);
            }
            if self.is_provisional {
                claim.volume.clear();
            }
        }
        report.claims.extend(self.claims_without_data.iter().cloned());
        report.warnings.extend(self.warnings.iter().cloned());
    }
}

/// A restore deletes what the backup does not have, so it only writes to a Namespace that it has made.
pub(super) fn blocker(saved: &Contents, current: &Contents) -> Option<String> {
    let (original, existing) = (saved.copy_of.as_ref()?, current.namespace.as_ref()?);
    let copy_of = existing.meta().annotations.as_ref().and_then(|all| all.get(COPY_OF));
    if copy_of != Some(original) {
        return Some(format!("Namespace {} exists, and is not a copy of {original}; choose another name", saved.name));
    }
    (saved.namespace.as_ref()?.uid() != existing.uid())
        .then(|| format!("another run has created Namespace {} meanwhile", saved.name))
}

struct Copier<'a> {
    original: &'a str,
    name: &'a str,
    /// From the original's UIDs to the copy's.
    uids: BTreeMap<String, String>,
    /// The Helm releases whose charts would tie the copy to the original again.
    held_releases: BTreeSet<String>,
    notes: Notes,
}

/// Replaces `saved` by its copy, and the volumes in `options` by the copy's.
pub(super) fn derive(
    store: &Store,
    saved: &mut Contents,
    options: &mut NamespaceRestoreOptions,
    name: &str,
) -> Result<Notes, ApiError> {
    let original = saved.name.clone();
    let existing = store.get(&key_of(Resource::Namespace, "", name)).map(|stored| stored.object.index.uid.clone());
    let notes = Notes { is_provisional: existing.is_none() && options.step() == Step::Plan, ..Notes::default() };
    let namespace_uid = existing.unwrap_or_else(|| random_uid().to_string());
    let old_uids = saved.objects.values().map(AnyObject::uid);
    let mut uids: BTreeMap<_, _> = old_uids.map(|uid| (uid.to_owned(), derive_uid(&namespace_uid, uid))).collect();
    uids.extend(saved.namespace.as_ref().map(|namespace| (namespace.uid().to_owned(), namespace_uid.clone())));
    let mut copier = Copier { original: &original, name, uids, held_releases: BTreeSet::new(), notes };

    let cluster_uids: BTreeSet<&str> = saved.cluster.values().map(|stored| stored.object.index.uid.as_str()).collect();
    let (mut objects, mut volumes) = (BTreeMap::new(), BTreeMap::new());
    for object in saved.objects.values().filter(|object| !is_derived(object, saved)) {
        if let Some(why) = why_left_out(object.kind().group(), object.kind().name()) {
            copier.warn(object, &format!("is left out, because {why}"));
            continue;
        }
        let mut copy = copier.rewrite(object)?;
        // A cluster-scoped owner manages the original.
        retain_owners(copy.meta_mut(), |owner| !cluster_uids.contains(owner.uid.as_str()));
        if let Err(why) = copier.move_release(&mut copy, saved) {
            copier.warn(object, &format!("is left out, because Helm would act on the original: {why}"));
            continue;
        }
        for change in copier.adapt(&mut copy).into_iter().chain(traffic::adapt_endpoints(&mut copy, saved)) {
            copier.warn(object, &change);
        }
        copier.warn_of_remaining_ties(&copy);
        if let (AnyObject::PersistentVolumeClaim(claim), Some(old)) = (&mut copy, object.downcast_ref()) {
            volumes.extend(copier.give_own_volume(claim, old, saved, options));
        }
        objects.insert(key(&copy), copy);
    }
    if let Some(namespace) = &mut saved.namespace {
        copier.rename(namespace, namespace_uid);
    }
    options.archives = volumes.keys().cloned().collect();
    options.unused_volumes.clear();
    (saved.name, saved.objects, saved.volumes) = (name.to_owned(), objects, volumes);
    saved.copy_of = Some(original.clone());
    Ok(copier.notes)
}

fn why_left_out(group: &str, kind: &str) -> Option<&'static str> {
    if traffic::ROUTING_GROUPS.contains(&group) {
        return Some("it would take the original's traffic");
    }
    let is_argo_cd = group == "argoproj.io" && matches!(kind, "Application" | "ApplicationSet");
    (is_argo_cd || DEPLOYING_GROUPS.contains(&group)).then_some("it could change or delete the original's objects")
}

/// In the form of a UUID of version 8.
fn derive_uid(namespace_uid: &str, uid: &str) -> String {
    let hex = trellis_proto::pki::hex(&Sha256::digest(format!("{namespace_uid}/{uid}"))[..]);
    format!("{}-{}-8{}-8{}-{}", &hex[..8], &hex[8..12], &hex[12..15], &hex[15..18], &hex[18..30])
}

impl Copier<'_> {
    fn warn(&mut self, object: &AnyObject, text: &str) {
        self.notes.warnings.insert(format!("{} {} {text}", object.kind().name(), object.name()));
    }

    fn rename(&mut self, namespace: &mut AnyObject, uid: String) {
        let meta = namespace.meta_mut();
        (meta.name, meta.uid, meta.owner_references) = (Some(self.name.to_owned()), Some(uid), None);
        meta.creation_timestamp = Some(Time(writes::now()));
        let annotations = meta.annotations.get_or_insert_default();
        annotations.remove(LAST_APPLIED);
        annotations.insert(COPY_OF.to_owned(), self.original.to_owned());
        annotations
            .extend(self.held_releases.iter().map(|name| (format!("{HELD_RELEASE_PREFIX}{name}"), String::new())));
        let labels = meta.labels.get_or_insert_default();
        labels.insert(NAMESPACE_NAME_LABEL.to_owned(), self.name.to_owned());
        let shared = labels.keys().filter(|key| *key != NAMESPACE_NAME_LABEL && !key.starts_with(POD_SECURITY_LABELS));
        let shared = Vec::from_iter(shared.map(String::as_str)).join(", ");
        if !shared.is_empty() {
            self.warn(namespace, &format!("has the original's labels, so the same policies select it: {shared}"));
        }
    }

    /// The changes that apply to any kind, and to the Pod template of any workload.
    fn rewrite(&mut self, object: &AnyObject) -> Result<AnyObject, ApiError> {
        let mut value = object.to_value();
        value["metadata"]["namespace"] = self.name.into();
        self.redirect(&mut value);
        self.redirect_last_applied(&mut value);
        for change in pods::isolate(object.kind(), &mut value) {
            if pods::is_top_level(object) {
                self.warn(object, &change);
            }
        }
        AnyObject::decode(object.kind(), value.to_string().as_bytes()).map_err(|error| {
            ApiError::Internal(format!("cannot copy {} {}: {error}", object.kind().name(), object.name()))
        })
    }

    /// The changes for single kinds. Returns what the user must be told.
    fn adapt(&self, object: &mut AnyObject) -> Option<String> {
        match object {
            AnyObject::Service(service) => traffic::adapt_service(service, self.original, self.name),
            AnyObject::Ingress(ingress) => Some(traffic::adapt_ingress(ingress, self.name)),
            AnyObject::RoleBinding(binding) => {
                self.rebind(binding);
                None
            }
            AnyObject::CronJob(cron) => {
                let was_suspended = cron.spec.suspend.replace(true) == Some(true);
                (!was_suspended).then(|| "is suspended, so that it does not repeat the original's work".to_owned())
            }
            AnyObject::Secret(secret) if token_secret::is_token(secret) => {
                secret.data.get_or_insert_default().insert("namespace".to_owned(), ByteString(self.name.into()));
                None
            }
            _ => None,
        }
    }

    fn warn_of_remaining_ties(&mut self, object: &AnyObject) {
        self.warn_of_references(object);
        if object.kind().is_custom() {
            let kind = object.kind().name();
            self.notes.warnings.insert(format!(
                "the operator of {kind} acts on the copy too, with the same external resources, such as buckets"
            ));
        }
    }

    /// The original's ServiceAccounts get no rights in the copy, also as a user or a group.
    fn rebind(&self, binding: &mut RoleBinding) {
        for subject in binding.subjects.iter_mut().flatten().filter(|s| dependencies::is_of(s, self.original)) {
            // system:serviceaccount:NAMESPACE:NAME, or system:serviceaccounts:NAMESPACE
            subject.name = subject
                .name
                .split(':')
                .enumerate()
                .map(|(index, part)| if index == 2 { self.name } else { part })
                .collect::<Vec<_>>()
                .join(":");
        }
    }
}

/// The elements of an array field, without creating it.
fn items<'a>(value: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    value.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
}

fn remove(value: &mut Value, field: &str) -> Option<Value> {
    value.as_object_mut()?.remove(field)
}
