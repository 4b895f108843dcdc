//! The PersistentVolumeClaims from `volumeClaimTemplates`.
//!
//! Retention works through owner references, and the garbage collector does the deleting: with `whenDeleted: Delete` the
//! StatefulSet owns a claim, and with `whenScaled: Delete` a Pod that is being scaled away does.

use std::collections::HashSet;

use k8s_openapi::api::apps::v1::StatefulSetSpec;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodSpec, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trellis_model::Resource;

use crate::controllers::workload::Owner;
use crate::reconcile::{Cache, Item, Plan, PodSummary, Write, controller_ref};

#[derive(Debug, Clone, Copy)]
pub(super) struct Claims<'a> {
    pub owner: Owner<'a>,
    pub spec: &'a StatefulSetSpec,
    pub cache: &'a Cache,
}

impl<'a> Claims<'a> {
    /// Each template with the name of its claim for this ordinal.
    fn named(self, ordinal: u32) -> impl Iterator<Item = (&'a PersistentVolumeClaim, String)> {
        let templates = self.spec.volume_claim_templates.iter().flatten();
        templates.map(move |template| (template, format!("{}-{}-{ordinal}", volume_name(template), self.owner.name())))
    }

    fn get(self, name: &str) -> Option<&'a Item<PersistentVolumeClaim>> {
        self.cache.get(self.owner.namespace(), name).map(|claim| &**claim)
    }

    /// Whether claims are deleted with the StatefulSet, and when their Pod is scaled away.
    fn policy(self) -> (bool, bool) {
        let deletes = |policy: &Option<String>| policy.as_deref() == Some("Delete");
        let retention = self.spec.persistent_volume_claim_retention_policy.as_ref();
        retention.map_or((false, false), |r| (deletes(&r.when_deleted), deletes(&r.when_scaled)))
    }

    /// Whether a reference names the StatefulSet or this ordinal's Pod, of any UID.
    fn is_managed(self, reference: &OwnerReference, ordinal: u32) -> bool {
        match reference.kind.as_str() {
            "StatefulSet" => reference.name == self.owner.name(),
            "Pod" => reference.name == format!("{}-{ordinal}", self.owner.name()),
            _ => false,
        }
    }

    /// Whether the claim is terminating, or the garbage collector is about to delete it.
    fn is_doomed(self, claim: &Item<PersistentVolumeClaim>, ordinal: u32) -> bool {
        let mut owners = claim.object.metadata.owner_references.iter().flatten();
        claim.deleting() || owners.any(|owner| self.is_managed(owner, ordinal) && !self.cache.uid_exists(&owner.uid))
    }

    /// Why this ordinal's Pod cannot be created yet.
    pub fn obstacle(self, ordinal: u32) -> Option<String> {
        let doomed = |name: &String| self.get(name).is_some_and(|claim| self.is_doomed(claim, ordinal));
        let name = self.named(ordinal).map(|(_, name)| name).find(doomed)?;
        Some(format!("waiting for its previous claim {name} to be deleted"))
    }

    /// Adds a volume for each claim, in place of any volume of that name.
    pub(crate) fn add_volumes(self, ordinal: u32, pod: &mut PodSpec) {
        for (template, claim_name) in self.named(ordinal) {
            let name = volume_name(template).to_owned();
            let volumes = pod.volumes.get_or_insert_default();
            volumes.retain(|volume| volume.name != name);
            let source = PersistentVolumeClaimVolumeSource { claim_name, read_only: None };
            volumes.push(Volume { name, persistent_volume_claim: Some(source), ..Volume::default() });
        }
    }

    pub(crate) fn create_missing(self, ordinal: u32, plan: &mut Plan) {
        let (set, (with_set, _)) = (self.owner.name(), self.policy());
        for (template, name) in self.named(ordinal).filter(|(_, name)| self.get(name).is_none()) {
            let message = format!("create Claim {name} Pod {set}-{ordinal} in StatefulSet {set} success");
            let mut labels = template.metadata.labels.clone().unwrap_or_default();
            labels.extend(self.spec.selector.match_labels.clone().unwrap_or_default());
            let metadata = ObjectMeta {
                name: Some(name),
                namespace: self.owner.meta.namespace.clone(),
                labels: (!labels.is_empty()).then_some(labels),
                annotations: template.metadata.annotations.clone(),
                finalizers: template.metadata.finalizers.clone(),
                owner_references: with_set.then(|| vec![controller_ref(self.owner.kind, self.owner.meta)]),
                ..ObjectMeta::default()
            };
            let claim = PersistentVolumeClaim { metadata, spec: template.spec.clone(), status: None };
            plan.writes.push(Write::Create(claim.into()));
            plan.events.push(self.owner.event("SuccessfulCreate", message));
        }
    }

    /// The writes that make the claims' owners match the retention policy. `pods` yields each ordinal, its Pod, and
    /// whether that is being scaled away.
    pub(crate) fn apply_retention(self, pods: impl Iterator<Item = (u32, &'a Item<PodSummary>, bool)>) -> Vec<Write> {
        let (with_set, with_pod) = self.policy();
        let (mut writes, mut seen) = (Vec::new(), HashSet::new());
        for (ordinal, pod, surplus) in pods {
            let wanted = if surplus && with_pod {
                Some(controller_ref(Resource::Pod, &pod.object.metadata))
            } else {
                with_set.then(|| controller_ref(self.owner.kind, self.owner.meta))
            };
            for claim in self.named(ordinal).filter_map(|(_, name)| self.get(&name)) {
                seen.insert(claim.name());
                writes.extend(self.set_owner(claim, ordinal, wanted.as_ref()));
            }
        }
        if !with_set {
            // A change to Retain also protects the claims of Pods that were scaled away earlier.
            let owned = self.cache.owned_by::<PersistentVolumeClaim>(self.owner.uid());
            writes.extend(owned.iter().filter(|claim| !seen.contains(claim.name())).map(|c| self.owner.release(c)));
        }
        writes
    }

    fn set_owner(
        self,
        claim: &Item<PersistentVolumeClaim>,
        ordinal: u32,
        wanted: Option<&OwnerReference>,
    ) -> Option<Write> {
        let before = claim.object.metadata.owner_references.as_deref().unwrap_or_default();
        let (managed, mut owners): (Vec<_>, Vec<_>) = before.iter().cloned().partition(|o| self.is_managed(o, ordinal));
        // Another controller's claim follows that controller.
        let wanted = wanted.filter(|_| owners.iter().all(|owner| owner.controller != Some(true)));
        if managed.iter().eq(wanted) || self.is_doomed(claim, ordinal) {
            return None;
        }
        owners.extend(wanted.cloned());
        let mut object = claim.object.clone();
        object.metadata.owner_references = (!owners.is_empty()).then_some(owners);
        Some(claim.update(object))
    }
}

fn volume_name(template: &PersistentVolumeClaim) -> &str {
    template.metadata.name.as_deref().unwrap_or_default()
}
