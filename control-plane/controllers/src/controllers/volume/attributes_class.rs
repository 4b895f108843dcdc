//! Keeps a VolumeAttributesClass while a claim or volume refers to it. The driver's sidecars apply its parameters.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use trellis_model::Resource;
use trellis_model::defaults::add_finalizer;

use super::remove_finalizer;
use crate::reconcile::{Context, Controller, Index, Item, ObjectKey, Plan, Watch};

const PROTECTION: &str = "kubernetes.io/vac-protection";
const CLAIMS_BY_CLASS: Index<PersistentVolumeClaim> = Index::new("attributes-class", classes_of_claim);
const VOLUMES_BY_CLASS: Index<PersistentVolume> = Index::new("attributes-class", classes_of_volume);

fn classes_of_claim(claim: &Item<PersistentVolumeClaim>) -> Vec<String> {
    trellis_model::storage::attributes_classes(&claim.object).into_iter().map(str::to_owned).collect()
}

fn classes_of_volume(volume: &Item<PersistentVolume>) -> Vec<String> {
    volume.object.spec.iter().filter_map(|spec| spec.volume_attributes_class_name.clone()).collect()
}

fn keys(names: Vec<String>) -> Vec<ObjectKey> {
    names.into_iter().map(|name| ObjectKey::new(Resource::VolumeAttributesClass, "", name)).collect()
}

/// See the module.
#[derive(Debug)]
pub(crate) struct AttributesClassController;

impl Controller for AttributesClassController {
    fn name(&self) -> &'static str {
        "volumeattributesclass-protection-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::primary::<VolumeAttributesClass>(),
            Watch::indexed(&CLAIMS_BY_CLASS),
            Watch::indexed(&VOLUMES_BY_CLASS),
            Watch::mapped::<PersistentVolumeClaim>(|claim, _| keys(classes_of_claim(claim))),
            Watch::mapped::<PersistentVolume>(|volume, _| keys(classes_of_volume(volume))),
        ]
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let Some(class) = cx.cache.by_key::<VolumeAttributesClass>(key) else { return Plan::default() };
        let claims = cx.cache.count_indexed(&CLAIMS_BY_CLASS, class.name());
        let is_used = claims + cx.cache.count_indexed(&VOLUMES_BY_CLASS, class.name()) > 0;
        let mut new = class.object.clone();
        // An unused class has no finalizer, so that its creation and deletion cost one write each.
        if !is_used {
            remove_finalizer(&mut new.metadata, PROTECTION);
        } else if !class.deleting() {
            add_finalizer(&mut new.metadata, PROTECTION);
        }
        Plan::new((new != class.object).then(|| class.update(new)))
    }
}
