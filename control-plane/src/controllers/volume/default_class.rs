//! Gives a cluster that has no StorageClass a default one, served by the built-in provisioner.

use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;
use trellis_model::storage::{IS_DEFAULT_CLASS, LOCAL_PROVISIONER};

use crate::reconcile::{Context, Controller, ObjectKey, Plan, Watch, Write};

/// The name that manifests written for k3s use.
const NAME: &str = "local-path";

/// See the module.
#[derive(Debug)]
pub struct DefaultClassController;

impl Controller for DefaultClassController {
    fn name(&self) -> &'static str {
        "default-storageclass-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<StorageClass>()]
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        cx.enqueue(ObjectKey::new(Resource::StorageClass, "", NAME));
    }

    fn reconcile(&mut self, _: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        if cx.cache.count::<StorageClass>() > 0 {
            return Plan::default();
        }
        let annotations = Some([(IS_DEFAULT_CLASS.to_owned(), "true".to_owned())].into());
        let class = StorageClass {
            metadata: ObjectMeta { name: Some(NAME.to_owned()), annotations, ..ObjectMeta::default() },
            provisioner: LOCAL_PROVISIONER.to_owned(),
            volume_binding_mode: Some("WaitForFirstConsumer".to_owned()),
            allow_volume_expansion: Some(true),
            ..StorageClass::default()
        };
        Plan::new([Write::Create(class.into())])
    }
}
