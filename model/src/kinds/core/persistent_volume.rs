//! PersistentVolume.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeSpec, PersistentVolumeStatus};
use serde_json::{Map, Value};

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::storage::{csi, deletion, expansion, node_path};
use crate::validate::{IMMUTABLE, claim, one_of, shown, volume};
use crate::warnings::{items, unsupported};
use crate::{defaults, storage, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("CAPACITY"),
    Column::new("ACCESS MODES"),
    Column::new("RECLAIM POLICY"),
    Column::new("STATUS"),
    Column::new("CLAIM"),
    Column::new("STORAGECLASS"),
    Column::new("AGE"),
    Column::wide("VOLUMEMODE"),
    Column::wide("NODE"),
];
/// Every other field of the spec is a volume source.
const NOT_SOURCES: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

impl Strategy for PersistentVolume {
    /// `spec.nodeName` is no field of the object: it selects the volumes provisioned on a node, as it does its Pods.
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["pv"],
        subresources: &[Subresource::Status],
        selectable_fields: &["spec.nodeName"],
        indexed_fields: &["spec.nodeName"],
        ..ResourceInfo::new(Scope::Cluster, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        defaults::text(&mut spec.persistent_volume_reclaim_policy, "Retain");
        spec.volume_mode.get_or_insert_with(|| "Filesystem".to_owned());
        if let Some(source) = &mut spec.host_path {
            source.type_.get_or_insert_default();
        }
    }

    fn prepare_create(&mut self) {
        self.status = Some(PersistentVolumeStatus {
            phase: Some("Pending".to_owned()),
            last_phase_transition_time: self.metadata.creation_timestamp.clone(),
            ..Default::default()
        });
        defaults::add_finalizer(&mut self.metadata, storage::VOLUME_PROTECTION);
        csi::assign(self, None);
        // An agent of release 9d31ef9 would otherwise create an empty directory with the volume's name.
        if storage::provisioned_on(self).is_some() && !storage::has_own_directory(self) {
            self.status.get_or_insert_default().reason = Some(storage::DIRECTORY_ADOPTED.to_owned());
        }
    }

    /// The phase is the controller's verdict on one claim and policy, and agents delete data on it. An edit voids it.
    fn prepare_update(&mut self, old: &Self) {
        csi::assign(self, csi::Assignment::of(old).as_ref());
        if storage::provisioned_on(old).is_none() && !csi::is_reclaimed_externally(old) {
            return;
        }
        let starts_deletion = storage::awaits_deletion(self) && !storage::awaits_deletion(old);
        if claim_identity(self) != claim_identity(old) || starts_deletion {
            let status = self.status.get_or_insert_default();
            status.phase = Some("Pending".to_owned());
            status.message = deletion::message_with_note(old, None);
        }
        if storage::capacity(self) > storage::capacity(old) || expansion::size_before(old).is_some() {
            expansion::begin(self, old);
        }
    }

    standard_methods!(copy_status);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        let path = Path::new("spec");
        claim::access_modes(spec.access_modes.as_deref(), &path.child("accessModes"), out);
        claim::size(spec.capacity.as_ref(), &path.child("capacity"), out);
        claim::class_and_mode(spec.storage_class_name.as_deref(), spec.volume_mode.as_deref(), &path, out);
        let policy = spec.persistent_volume_reclaim_policy.as_deref();
        one_of(out, &path.child("persistentVolumeReclaimPolicy"), policy, &["Delete", "Recycle", "Retain"]);
        match sources(&shown(spec)).len() {
            0 => out.push(FieldError::required(&path, "must specify a volume type")),
            1 => {}
            _ => out.push(FieldError::forbidden(&path, "may not specify more than 1 volume type")),
        }
        if let Some(source) = &spec.host_path {
            volume::host_path(source, &path.child("hostPath"), out);
        }
        if let Some(source) = &spec.nfs {
            volume::nfs(source, &path.child("nfs"), out);
        }
        if let Some(source) = &spec.csi {
            crate::validate::csi::persistent_source(source, &path.child("csi"), out);
        }
        if let Some(source) = &spec.local {
            if !source.path.starts_with('/') || source.path.split('/').any(|part| part == "..") {
                let why = "must be an absolute path without '..'";
                out.push(FieldError::invalid(&path.child("local.path"), source.path.as_str(), why));
            }
            if spec.node_affinity.is_none() {
                out.push(FieldError::required(&path.child("nodeAffinity"), "Local volume requires node affinity"));
            }
        }
        node_affinity(spec, &path.child("nodeAffinity.required"), out);
        if let Some(text) = node_path::annotation(&self.metadata)
            && let Err(why) = node_path::parse(text)
        {
            out.push(FieldError::invalid(
                &Path::new("metadata.annotations").child(node_path::ANNOTATION),
                text,
                &why.to_string(),
            ));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let (before, after) = (shown(&old.spec), shown(&self.spec));
        if immutable_sources(&before, old) != immutable_sources(&after, old) {
            let why = "spec.persistentvolumesource is immutable after creation";
            out.push(FieldError::forbidden(&Path::new("spec.persistentvolumesource"), why));
        }
        for field in ["volumeMode", "nodeAffinity"] {
            if !before[field].is_null() && before[field] != after[field] {
                out.push(FieldError::invalid(&Path::new("spec").child(field), after[field].clone(), IMMUTABLE));
            }
        }
        if storage::provisioned_on(old) != storage::provisioned_on(self) {
            let why = "the annotations that name the provisioner and the node of a volume are immutable";
            out.push(FieldError::forbidden(&Path::new("metadata.annotations"), why));
        } else if node_path::of_volume(old) != node_path::of_volume(self) {
            let why = format!("the annotation {} is immutable", node_path::ANNOTATION);
            out.push(FieldError::forbidden(&Path::new("metadata.annotations"), &why));
        } else if storage::is_size_limited(old) != storage::is_size_limited(self) {
            let why = format!("the annotation {} is immutable", storage::ENFORCE_SIZE);
            out.push(FieldError::forbidden(&Path::new("metadata.annotations"), &why));
        }
        if storage::is_size_limited(old) && storage::capacity(self) < storage::capacity(old) {
            out.push(FieldError::forbidden(&Path::new("spec.capacity"), "a size-limited volume cannot shrink"));
        }
        if deletion::has_begun(old) && storage::awaits_deletion(old) {
            let why = "the node has begun to delete this volume's data, so it can no longer be bound or retained";
            let policy = "persistentVolumeReclaimPolicy";
            if claim_identity(self) != claim_identity(old) {
                out.push(FieldError::forbidden(&Path::new("spec.claimRef"), why));
            } else if before[policy] != after[policy] {
                out.push(FieldError::forbidden(&Path::new("spec").child(policy), why));
            }
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        let spec = &manifest["spec"];
        for source in
            sources(spec).keys().filter(|source| !["csi", "hostPath", "local", "nfs"].contains(&source.as_str()))
        {
            out.push(format!(
                "spec.{source}: no Pod can mount this volume; Trellis supports csi, nfs, local and hostPath"
            ));
        }
        if spec["persistentVolumeReclaimPolicy"] == "Recycle" {
            out.push("spec.persistentVolumeReclaimPolicy: Recycle is not supported; the data is retained".to_owned());
        }
        if spec["hostPath"].is_object() && spec["nodeAffinity"].is_null() {
            out.push("spec.hostPath: without nodeAffinity, Pods on different nodes see different data".to_owned());
        }
        if spec["volumeMode"] == "Block" {
            out.push("spec.volumeMode: block volumes are not supported; no Pod can use this volume".to_owned());
        }
        if spec["csi"].is_null() && spec["nfs"].is_null() && items(&spec["mountOptions"]).next().is_some() {
            out.push(unsupported("spec.mountOptions"));
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("spec.nodeName", storage::provisioned_on(self).unwrap_or_default().to_owned())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.clone().unwrap_or_default();
        let phase = self.status.as_ref().and_then(|status| status.phase.clone()).unwrap_or_default();
        let claim =
            spec.claim_ref.map(|claim| format!("{}/{}", table::text(&claim.namespace), table::text(&claim.name)));
        vec![
            table::name(&self.metadata),
            storage::capacity(self).to_string(),
            table::access_modes(spec.access_modes.as_deref()),
            table::text(&spec.persistent_volume_reclaim_policy),
            if self.metadata.deletion_timestamp.is_some() { "Terminating".to_owned() } else { phase },
            claim.unwrap_or_default(),
            storage::volume_class(self).to_owned(),
            table::age_of(&self.metadata, now),
            table::text(&spec.volume_mode),
            storage::provisioned_on(self).unwrap_or(table::NONE).to_owned(),
        ]
    }
}

fn claim_identity(volume: &PersistentVolume) -> Option<[&str; 3]> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some([&claim.namespace, &claim.name, &claim.uid].map(|part| part.as_deref().unwrap_or_default()))
}

fn sources(spec: &Value) -> Map<String, Value> {
    let fields = spec.as_object().into_iter().flatten();
    let sources = fields.filter(|(name, value)| value.is_object() && !NOT_SOURCES.contains(&name.as_str()));
    sources.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// A CSI volume can get the Secret for its expansion later.
fn immutable_sources(spec: &Value, old: &PersistentVolume) -> Map<String, Value> {
    let mut sources = sources(spec);
    if csi::source(old).is_some_and(|source| source.controller_expand_secret_ref.is_none())
        && let Some(Value::Object(source)) = sources.get_mut("csi")
    {
        source.remove("controllerExpandSecretRef");
    }
    sources
}

fn node_affinity(spec: &PersistentVolumeSpec, path: &Path, out: &mut Vec<FieldError>) {
    let Some(affinity) = &spec.node_affinity else { return };
    let Some(required) = affinity.required.as_ref().filter(|required| !required.node_selector_terms.is_empty()) else {
        return out.push(FieldError::required(path, "must have at least one node selector term"));
    };
    for (i, term) in required.node_selector_terms.iter().enumerate() {
        for (j, expression) in term.match_expressions.iter().flatten().enumerate() {
            let path = path.child("nodeSelectorTerms").index(i).child("matchExpressions").index(j).child("operator");
            one_of(out, &path, Some(&expression.operator), &["DoesNotExist", "Exists", "Gt", "In", "Lt", "NotIn"]);
        }
    }
}
