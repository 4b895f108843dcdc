//! The cached form of a CustomResourceDefinition. Decoded schemas take twenty times the size of their JSON.

use std::ops::Deref;

use bytes::Bytes;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_apiserver::crd::CustomResourceDefinition;
use trellis_apiserver::ops::ownership::without_managed_fields;
use trellis_model::{AnyObject, Typed as _};

use crate::Cached;

/// Dereferences to the definition without its schemas. [`Cached::to_object`] decodes the whole of it.
#[derive(Debug)]
pub struct CrdSummary {
    without_schemas: CustomResourceDefinition,
    /// Shares its memory with the store.
    json: Bytes,
}

impl CrdSummary {
    pub(super) fn new(mut crd: CustomResourceDefinition, json: Bytes) -> Self {
        crd.spec.versions.iter_mut().for_each(|version| version.schema = None);
        // The clone drops the spare capacity of decoded lists.
        Self { without_schemas: crd.clone(), json }
    }
}

impl Deref for CrdSummary {
    type Target = CustomResourceDefinition;

    fn deref(&self) -> &Self::Target {
        &self.without_schemas
    }
}

impl Cached for CrdSummary {
    type Object = CustomResourceDefinition;

    fn object_meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn to_object(&self) -> Self::Object {
        let json = without_managed_fields(self.json.clone());
        CustomResourceDefinition::from_json(&json).expect("the summary was decoded from this JSON")
    }

    fn from_object(crd: Self::Object) -> Self {
        let json = AnyObject::from(crd.clone()).encode().into();
        Self::new(crd, json)
    }
}
