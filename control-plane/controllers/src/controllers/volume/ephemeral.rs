//! Creates the claim of each generic ephemeral volume. The Pod owns it, so it is deleted with the Pod.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;
use trellis_model::storage::claims_of;

use crate::controllers::pods::active;
use crate::reconcile::{
    Context, Controller, EventRecord, ObjectKey, Plan, PodSummary, Watch, Write, Written, controller_ref,
};
use crate::storage::PODS_BY_CLAIM;

/// See the module.
#[derive(Debug)]
pub(crate) struct EphemeralVolumeController;

impl Controller for EphemeralVolumeController {
    fn name(&self) -> &'static str {
        "ephemeral-volume-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::indexed(&PODS_BY_CLAIM),
            Watch::mapped::<PodSummary>(|pod, _| has_ephemeral(&pod.object).then(|| pod.key()).into_iter().collect()),
            Watch::mapped::<PersistentVolumeClaim>(|claim, cache| {
                let users = cache.indexed(&PODS_BY_CLAIM, &format!("{}/{}", claim.namespace(), claim.name()));
                users.map(|pod| pod.key()).collect()
            }),
        ]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(pod) = cx.cache.by_key::<PodSummary>(key).filter(|pod| active(pod) && has_ephemeral(&pod.object))
        else {
            return Plan::default();
        };
        let whole = pod.object.decode();
        let missing = claims_of(&whole)
            .filter(|(_, name)| cx.cache.get::<PersistentVolumeClaim>(pod.namespace(), name).is_none());
        Plan::new(missing.filter_map(|(volume, name)| {
            let template = volume.ephemeral.as_ref()?.volume_claim_template.clone()?;
            let given = template.metadata.unwrap_or_default();
            let metadata = ObjectMeta {
                name: Some(name),
                namespace: Some(pod.namespace().to_owned()),
                labels: given.labels,
                annotations: given.annotations,
                owner_references: Some(vec![controller_ref(Resource::Pod, &pod.object.metadata)]),
                ..ObjectMeta::default()
            };
            Some(Write::Create(PersistentVolumeClaim { metadata, spec: Some(template.spec), status: None }.into()))
        }))
    }

    fn completed(&mut self, key: &ObjectKey, result: &Written, cx: &mut Context<'_>) {
        if let (Written::Failed(error), Some(pod)) = (result, cx.cache.by_key::<PodSummary>(key))
            && result.refusal().is_some()
        {
            let message = format!("cannot create the claim of an ephemeral volume: {error}");
            cx.record(
                EventRecord::new(Resource::Pod, &pod.object.metadata, self.name(), "FailedBinding", message).warning(),
            );
        }
    }
}

fn has_ephemeral(pod: &PodSummary) -> bool {
    pod.claims.iter().any(|claim| claim.ephemeral)
}
