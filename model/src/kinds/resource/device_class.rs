//! DeviceClass.

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::DeviceClass;
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::common::{at_most, each};
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("AGE")];

impl Strategy for DeviceClass {
    const INFO: ResourceInfo = ResourceInfo { has_generation: true, ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS) };

    fn set_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        let path = Path::new("spec");
        super::selectors(&spec.selectors, &path, out);
        at_most(out, &path.child("config"), spec.config.iter().flatten().count(), super::MAX_ITEMS);
        for (_, path) in each(&spec.config, &path.child("config")).filter(|(config, _)| config.opaque.is_none()) {
            out.push(FieldError::required(&path.child("opaque"), ""));
        }
        if let Some(name) = spec.extended_resource_name.as_deref()
            && (!name.contains('/') || name.contains("kubernetes.io/") || !names::check_qualified_name(name).is_empty())
        {
            let why = "must be a valid extended resource name";
            out.push(FieldError::invalid(&path.child("extendedResourceName"), name, why));
        }
    }

    fn warnings(_: &Value, out: &mut Vec<String>) {
        out.push(super::NO_EFFECT.to_owned());
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), table::age_of(&self.metadata, now)]
    }
}
