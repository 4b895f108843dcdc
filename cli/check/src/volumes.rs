//! Follows volumes to their claims, classes and drivers. A workload inherits what those need.

use std::collections::BTreeMap;

use trellis_model::k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, Volume,
};
use trellis_model::k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use trellis_model::selector::LabelSelector;
use trellis_model::warnings::rules::{self as shared, Finding, Impact};
use trellis_model::{AnyObject, storage};

use crate::inventory::Inventory;
use crate::object::Object;
use crate::volume_index::{Index, StaticVolumes};
use crate::{placement, rules};

const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The findings of one claim, volume or class that are repeated for each of its users.
const MAX_INHERITED: usize = 8;

impl Index {
    fn of<'a>(inventory: &'a Inventory<'_>) -> &'a Self {
        inventory.volumes.get_or_init(|| Self::new(inventory))
    }

    fn new(inventory: &Inventory<'_>) -> Self {
        let is_default = |class: &StorageClass| {
            let annotations = class.metadata.annotations.as_ref();
            annotations.and_then(|all| all.get(storage::IS_DEFAULT_CLASS)).is_some_and(|is| is == "true")
        };
        // Kubernetes takes the newest default class, which is the input's.
        let defaults = inventory.all::<StorageClass>().filter(|(_, class)| is_default(class));
        let newest = defaults.max_by_key(|(object, _)| !object.origin.is_empty());
        let worst = |findings: &[Finding]| findings.iter().map(|finding| finding.rule.impact).max();
        let mut by_class: BTreeMap<String, StaticVolumes> = BTreeMap::new();
        for (object, volume) in inventory.all::<PersistentVolume>() {
            let class = by_class.entry(storage::volume_class(volume).to_owned()).or_default();
            let needs = of_volume("", (object, volume), inventory);
            if worst(&needs) >= worst(&class.needs) {
                class.needs = needs;
            }
            for label in volume.metadata.labels.clone().into_iter().flatten() {
                class.by_label.entry(label).or_default().push(class.labels.len());
            }
            class.labels.push(volume.metadata.labels.clone());
        }
        Self { default_class: newest.map(|(object, _)| object.name.clone()), by_class }
    }
}

impl StaticVolumes {
    fn has_match(&self, selector: &LabelSelector, required: BTreeMap<String, String>) -> bool {
        let with_label = |label: (String, String)| self.by_label.get(&label).map(Vec::as_slice).unwrap_or_default();
        match required.into_iter().map(with_label).min_by_key(|found| found.len()) {
            Some(found) => found.iter().any(|i| selector.matches(&self.labels[*i])),
            None => self.labels.iter().any(|labels| selector.matches(labels)),
        }
    }
}

pub(crate) fn of(object: &AnyObject, inventory: &Inventory<'_>, out: &mut Vec<Finding>) {
    let mut replaced = Vec::new();
    match object {
        AnyObject::PersistentVolumeClaim(claim) => out.extend(binding(claim, inventory)),
        AnyObject::PersistentVolume(volume) => out.extend(source(volume, inventory)),
        AnyObject::StorageClass(class) => out.extend(provisioner(class, inventory)),
        AnyObject::StatefulSet(set) => {
            let templates = set.spec.volume_claim_templates.iter().flatten();
            for (i, template) in templates.enumerate() {
                replaced.extend(template.metadata.name.as_ref());
                let field = format!("spec.volumeClaimTemplates[{i}]");
                out.extend(claim(template, inventory).into_iter().map(|finding| moved(finding, &field, "")));
            }
        }
        _ => {}
    }
    let volumes = object.pod_spec().into_iter().flat_map(|spec| spec.volumes.iter().flatten());
    for (i, volume) in volumes.enumerate().filter(|(_, volume)| !replaced.contains(&&volume.name)) {
        let field = format!("{}.volumes[{i}]", object.kind().info().pod_spec_path.join("."));
        out.extend(pod_volume(volume, &field, object.namespace(), inventory));
    }
}

/// A finding about another object, at the field that leads to it.
fn moved(finding: Finding, field: &str, through: &str) -> Finding {
    match through {
        "" => finding.rule.at(field, finding.message),
        _ => finding.rule.at(field, format!("{through}: {}", finding.message)),
    }
}

/// A message without the claims, volumes and classes through which it was inherited.
pub(crate) fn root_cause(message: &str) -> &str {
    ["claim ", "StorageClass ", "PersistentVolume "].into_iter().fold(message, |message, kind| {
        match message.strip_prefix(kind).and_then(|rest| rest.split_once(' ')) {
            Some((name, rest)) if name.ends_with(':') => rest,
            _ => message,
        }
    })
}

/// What keeps an object from working, whatever else exists.
fn obstacles(object: &Object) -> impl Iterator<Item = Finding> {
    let with = move |impact: Impact| object.findings.iter().filter(move |finding| finding.rule.impact == impact);
    with(Impact::Blocker).chain(with(Impact::Step)).take(MAX_INHERITED).cloned()
}

fn pod_volume(volume: &Volume, field: &str, namespace: &str, inventory: &Inventory<'_>) -> Vec<Finding> {
    if volume.nfs.is_some() {
        return vec![nfs(field)];
    }
    if let Some(inline) = &volume.csi {
        return driver(field, &inline.driver, inventory).into_iter().collect();
    }
    if let Some(template) = volume.ephemeral.as_ref().and_then(|source| source.volume_claim_template.as_ref()) {
        let generated = PersistentVolumeClaim { spec: Some(template.spec.clone()), ..Default::default() };
        return claim(&generated, inventory).into_iter().map(|finding| moved(finding, field, "")).collect();
    }
    let Some(source) = &volume.persistent_volume_claim else { return Vec::new() };
    let name = format!("claim {}", source.claim_name);
    match inventory.get::<PersistentVolumeClaim>(namespace, &source.claim_name) {
        Some((object, found)) => {
            obstacles(object).chain(binding(found, inventory)).map(|finding| moved(finding, field, &name)).collect()
        }
        None if inventory.has_cluster() => vec![rules::MISSING_VOLUME.at(field, inventory.lacks(&name))],
        None => vec![rules::UNVERIFIED.at(field, inventory.lacks(&name))],
    }
}

/// For a claim that a controller will create, so that it has no findings of its own.
fn claim(template: &PersistentVolumeClaim, inventory: &Inventory<'_>) -> Vec<Finding> {
    let is_block = |spec: &PersistentVolumeClaimSpec| spec.volume_mode.as_deref() == Some("Block");
    if template.spec.as_ref().is_some_and(is_block) {
        return vec![shared::BLOCK_VOLUME.at("", "block volumes are not supported")];
    }
    binding(template, inventory)
}

/// What a claim needs to get its volume.
fn binding(claim: &PersistentVolumeClaim, inventory: &Inventory<'_>) -> Vec<Finding> {
    if let Some(name) = storage::volume_name(claim) {
        let field = "spec.volumeName";
        return match inventory.get::<PersistentVolume>("", name) {
            Some(volume) => of_volume(field, volume, inventory),
            None => vec![rules::MISSING_VOLUME.at(field, inventory.lacks(&format!("PersistentVolume {name}")))],
        };
    }
    let field = "spec.storageClassName";
    let of_class = |name: &str| {
        let mut findings = storage_class(field, name, inventory);
        findings.extend(unprovisioned(claim, name, inventory));
        findings
    };
    match storage::claim_class(claim).or(Index::of(inventory).default_class.as_deref()) {
        Some(name) => of_class(name),
        None => vec![rules::STORAGE_CLASS.at(field, inventory.lacks("a default StorageClass"))],
    }
}

/// What the built-in provisioner refuses.
fn unprovisioned(claim: &PersistentVolumeClaim, class_name: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    let (_, class) = inventory.get::<StorageClass>("", class_name)?;
    let spec = claim.spec.as_ref().filter(|_| storage::is_local_provisioner(&class.provisioner))?;
    if let Some(selector) = &spec.selector {
        let required = selector.match_labels.clone().unwrap_or_default();
        let selector = LabelSelector::from_k8s(selector).ok()?;
        let volumes = Index::of(inventory).by_class.get(class_name);
        let has_match = volumes.is_some_and(|volumes| volumes.has_match(&selector, required));
        let why = inventory.lacks("a PersistentVolume that the claim selects");
        return (!has_match).then(|| rules::MISSING_VOLUME.at("spec.selector", why));
    }
    let why = storage::data_source::source_claim(claim).err()?;
    let field = if spec.data_source.is_some() { "spec.dataSource" } else { "spec.dataSourceRef" };
    Some(rules::CLAIM_SOURCE.at(field, why.to_string()))
}

/// What a claim of this class needs. An empty name asks for a volume without a class.
pub(crate) fn storage_class(field: &str, name: &str, inventory: &Inventory<'_>) -> Vec<Finding> {
    let class = inventory.get::<StorageClass>("", name);
    if let Some((object, class)) = class.filter(|(_, class)| class.provisioner != NO_PROVISIONER) {
        let all = obstacles(object).chain(provisioner(class, inventory));
        return all.map(|finding| moved(finding, field, &format!("StorageClass {name}"))).collect();
    }
    if let Some(volumes) = Index::of(inventory).by_class.get(name) {
        return volumes.needs.iter().map(|finding| moved(finding.clone(), field, "")).collect();
    }
    vec![match class {
        None if !name.is_empty() => inventory.missing(rules::STORAGE_CLASS, field, "StorageClass", name),
        _ => rules::MISSING_VOLUME.at(field, inventory.lacks(&format!("a PersistentVolume of the class {name:?}"))),
    }]
}

fn of_volume(field: &str, (object, volume): (&Object, &PersistentVolume), inventory: &Inventory<'_>) -> Vec<Finding> {
    let through = format!("PersistentVolume {}", object.name);
    obstacles(object).chain(source(volume, inventory)).map(|finding| moved(finding, field, &through)).collect()
}

/// What a volume needs from the nodes.
fn source(volume: &PersistentVolume, inventory: &Inventory<'_>) -> Vec<Finding> {
    let Some(spec) = &volume.spec else { return Vec::new() };
    let client = spec.nfs.as_ref().map(|_| nfs("spec.nfs"));
    let driver = spec.csi.as_ref().and_then(|csi| driver("spec.csi.driver", &csi.driver, inventory));
    let required = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
    let nodes = required.and_then(|selector| placement::of_volume(selector, inventory));
    [client, driver, nodes].into_iter().flatten().collect()
}

fn provisioner(class: &StorageClass, inventory: &Inventory<'_>) -> Option<Finding> {
    let name = &class.provisioner;
    if !storage::csi::is_external_provisioner(name) {
        return None;
    }
    // A CSI driver's name has no slash. Other provisioners leave no trace in the API.
    match name.contains('/') {
        true => Some(rules::UNVERIFIED.at("provisioner", format!("needs the provisioner {name}"))),
        false => driver("provisioner", name, inventory),
    }
}

fn driver(field: &str, name: &str, inventory: &Inventory<'_>) -> Option<Finding> {
    let is_missing = inventory.get::<CSIDriver>("", name).is_none();
    is_missing.then(|| inventory.missing(rules::CSI_DRIVER, field, "CSIDriver", name))
}

pub(crate) fn nfs(field: &str) -> Finding {
    rules::NFS.at(field, "the node mounts an NFS volume with its own mount.nfs")
}
