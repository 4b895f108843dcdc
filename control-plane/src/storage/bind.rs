//! The options of one unbound claim, and the writes that bind it.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectReference, PersistentVolume,
    PersistentVolumeClaim, PersistentVolumeSpec, VolumeNodeAffinity,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::node_affinity::NAME_FIELD;
use trellis_model::selector::LabelSelector;
use trellis_model::storage::{self, LOCAL_DIRECTORY, LOCAL_PROVISIONER, PROVISIONED_BY, SELECTED_NODE};

use super::{Claim, FREE_VOLUMES, Volume};
use crate::reconcile::{Cache, Item, Write};

/// Shown in `spec.local.path`. An agent with another data directory uses its own.
const AGENT_DATA_DIRECTORY: &str = "/var/lib/trellis/node-agent";

/// A claim without a volume.
#[derive(Debug, Clone, PartialEq)]
pub struct Unbound {
    /// The claim.
    pub claim: Claim,
    /// Existing volumes that fit it, smallest first.
    pub candidates: Vec<Volume>,
    /// Its class, if the built-in provisioner can make a volume for it.
    pub provisioner: Option<Arc<Item<StorageClass>>>,
    /// Whether the choice waits until a Pod's node is known.
    pub waits_for_pod: bool,
}

impl Unbound {
    /// Looks for volumes. O(free volumes of the claim's class).
    pub fn new(cache: &Cache, claim: &Claim) -> Self {
        let class_name = storage::claim_class(&claim.object).unwrap_or_default();
        let class = cache.get::<StorageClass>("", class_name);
        let wanted = storage::volume_name(&claim.object);
        let usable =
            |volume: &&Volume| wanted.is_none_or(|name| name == volume.name()) && fits(&claim.object, &volume.object);
        let reserved = cache.indexed(&FREE_VOLUMES, &format!("{}/{}", claim.namespace(), claim.name()));
        let mut candidates: Vec<Volume> = reserved.filter(usable).cloned().collect();
        let is_decided = wanted.is_some() || !candidates.is_empty();
        if candidates.is_empty() {
            let selected = |volume: &&Volume| wanted.is_some() || selects(&claim.object, &volume.object);
            candidates = cache.indexed(&FREE_VOLUMES, class_name).filter(usable).filter(selected).cloned().collect();
            candidates.sort_by_key(|volume| storage::capacity(&volume.object));
        }
        let provisioner = class.filter(|class| !is_decided && obstacle(&claim.object, Some(&class.object)).is_none());
        let delays =
            class.is_some_and(|class| class.object.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer"));
        let waits_for_pod = !is_decided && (delays || (provisioner.is_some() && candidates.is_empty()));
        Self { claim: claim.clone(), candidates, provisioner: provisioner.cloned(), waits_for_pod }
    }

    /// Why it has neither a candidate nor a provisioner.
    pub fn explain(&self, cache: &Cache) -> String {
        if let Some(name) = storage::volume_name(&self.claim.object) {
            return format!(
                "volume {name:?} does not exist, belongs to another claim, or differs in class, size or modes"
            );
        }
        let class = cache.get::<StorageClass>("", storage::claim_class(&self.claim.object).unwrap_or_default());
        let why = obstacle(&self.claim.object, class.map(|class| &class.object)).unwrap_or_default();
        format!("no existing volume matches, and {why}")
    }

    /// The writes that create a volume on `node` and bind it; `None` if the class cannot provision there.
    pub fn provision(&self, node: &str, labels: &BTreeMap<String, String>) -> Option<[Write; 2]> {
        let class = &self.provisioner.as_ref().filter(|_| self.can_provision(labels))?.object;
        let wanted = self.claim.object.spec.clone().unwrap_or_default();
        let name = format!("pvc-{}", self.claim.uid());
        let on_node =
            NodeSelectorRequirement { key: NAME_FIELD.into(), operator: "In".into(), values: Some(vec![node.into()]) };
        let term = NodeSelectorTerm { match_fields: Some(vec![on_node]), match_expressions: None };
        let annotations =
            [(PROVISIONED_BY, LOCAL_PROVISIONER), (SELECTED_NODE, node)].map(|(k, v)| (k.to_owned(), v.to_owned()));
        let spec = PersistentVolumeSpec {
            access_modes: wanted.access_modes,
            capacity: wanted.resources.and_then(|r| r.requests?.remove_entry("storage")).map(|size| [size].into()),
            claim_ref: Some(reference(&self.claim)),
            local: Some(LocalVolumeSource {
                path: format!("{AGENT_DATA_DIRECTORY}/{LOCAL_DIRECTORY}/{name}"),
                fs_type: None,
            }),
            node_affinity: Some(VolumeNodeAffinity {
                required: Some(NodeSelector { node_selector_terms: vec![term] }),
            }),
            persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
            storage_class_name: class.metadata.name.clone(),
            ..PersistentVolumeSpec::default()
        };
        let metadata = ObjectMeta { name: Some(name), annotations: Some(annotations.into()), ..ObjectMeta::default() };
        let volume = PersistentVolume { metadata, spec: Some(spec), status: None };
        Some([self.claim.update(bound_claim(&self.claim.object, &volume)), Write::Create(volume.into())])
    }

    /// Whether the class provisions on a node with these labels.
    pub fn can_provision(&self, labels: &BTreeMap<String, String>) -> bool {
        self.provisioner.as_ref().is_some_and(|class| {
            let allowed = class.object.allowed_topologies.as_deref().unwrap_or_default();
            allowed.is_empty()
                || allowed.iter().any(|term| {
                    let mut all = term.match_label_expressions.iter().flatten();
                    all.all(|wanted| labels.get(&wanted.key).is_some_and(|value| wanted.values.contains(value)))
                })
        })
    }
}

/// Why no volume can be provisioned for the claim.
fn obstacle(claim: &PersistentVolumeClaim, class: Option<&StorageClass>) -> Option<String> {
    let spec = claim.spec.as_ref()?;
    Some(match (storage::claim_class(claim).unwrap_or_default(), class) {
        ("", _) => "the claim has no storage class".to_owned(),
        (name, None) => format!("storageclass.storage.k8s.io {name:?} not found"),
        (name, Some(class)) if !storage::is_local_provisioner(&class.provisioner) => {
            format!("the provisioner {:?} of class {name:?} is not available", class.provisioner)
        }
        _ if spec.selector.is_some() => "a claim with a selector is not provisioned".to_owned(),
        _ if spec.data_source.is_some() || spec.data_source_ref.is_some() => "dataSource is not supported".to_owned(),
        _ if spec.volume_mode.as_deref() == Some("Block") => "block volumes are not supported".to_owned(),
        _ => return None,
    })
}

fn fits(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let (Some(wanted), Some(offered)) = (&claim.spec, &volume.spec) else { return false };
    storage::capacity(volume) >= storage::requested(claim)
        && wanted.volume_mode == offered.volume_mode
        && wanted.access_modes.iter().flatten().all(|mode| offered.access_modes.iter().flatten().any(|m| m == mode))
}

fn selects(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.is_none_or(|selector| LabelSelector::from_k8s(selector).is_ok_and(|s| s.matches(&volume.metadata.labels)))
}

fn reference(claim: &Claim) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("PersistentVolumeClaim".to_owned()),
        namespace: Some(claim.namespace().to_owned()),
        name: Some(claim.name().to_owned()),
        uid: Some(claim.uid().to_owned()),
        ..ObjectReference::default()
    }
}

/// The claim as it is when bound to the volume.
pub fn bound_claim(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> PersistentVolumeClaim {
    let (mut bound, offered) = (claim.clone(), volume.spec.as_ref());
    bound.spec.get_or_insert_default().volume_name.clone_from(&volume.metadata.name);
    let status = bound.status.get_or_insert_default();
    status.phase = Some("Bound".to_owned());
    status.access_modes = offered.and_then(|spec| spec.access_modes.clone());
    status.capacity = offered.and_then(|spec| spec.capacity.clone());
    bound
}

/// The writes that bind a claim to an existing volume.
pub fn bind(claim: &Claim, volume: &Volume) -> [Write; 2] {
    let mut bound = volume.object.clone();
    bound.spec.get_or_insert_default().claim_ref = Some(reference(claim));
    bound.status.get_or_insert_default().phase = Some("Bound".to_owned());
    [claim.update(bound_claim(&claim.object, &bound)), volume.update(bound)]
}
