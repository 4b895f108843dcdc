//! Gives a new cluster a default StorageClass, served by the built-in provisioner. That happens once, so that an
//! administrator can delete or replace the class.

use std::any::Any;

use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;
use trellis_model::storage::{IS_DEFAULT_CLASS, LOCAL_PROVISIONER};
use trellis_store::Store;

use crate::reconcile::{Context, Controller, ObjectKey, Plan, Watch, Write, Written};

/// The name that manifests written for k3s use.
const NAME: &str = "local-path";

/// A counter in the system keyspace that exists once the cluster has had a class.
const RECORD: &str = "default-storage-class";

/// Whether the cluster has ever had a StorageClass.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DefaultClassRecord(bool);

impl DefaultClassRecord {
    /// Reads it from the system keyspace.
    pub fn read(store: &Store) -> Self {
        Self(store.sys_get(RECORD).is_some())
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct DefaultClassController {
    /// The record was absent when last read, and nothing has been planned since.
    is_due: bool,
}

impl Controller for DefaultClassController {
    fn name(&self) -> &'static str {
        "default-storageclass-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::observed::<StorageClass>()]
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        cx.request_input::<DefaultClassRecord>(cx.now.mono);
    }

    fn input(&mut self, input: &dyn Any, cx: &mut Context<'_>) {
        let Some(DefaultClassRecord(exists)) = input.downcast_ref() else { return };
        self.is_due = !exists;
        if self.is_due {
            cx.enqueue(ObjectKey::new(Resource::StorageClass, "", NAME));
        }
    }

    fn completed(&mut self, _: &ObjectKey, _: &Written, cx: &mut Context<'_>) {
        cx.request_input::<DefaultClassRecord>(cx.now.mono);
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        if !std::mem::take(&mut self.is_due) {
            return Plan::default();
        }
        let record = Write::Raise { key: key.clone(), counter: RECORD.to_owned(), above: 0, to: 1 };
        if cx.cache.count::<StorageClass>() > 0 {
            return Plan::new([record]);
        }
        let annotations = Some([(IS_DEFAULT_CLASS.to_owned(), "true".to_owned())].into());
        let class = StorageClass {
            metadata: ObjectMeta { name: Some(NAME.to_owned()), annotations, ..ObjectMeta::default() },
            provisioner: LOCAL_PROVISIONER.to_owned(),
            volume_binding_mode: Some("WaitForFirstConsumer".to_owned()),
            allow_volume_expansion: Some(true),
            ..StorageClass::default()
        };
        Plan::new([Write::Create(class.into()), record])
    }
}
