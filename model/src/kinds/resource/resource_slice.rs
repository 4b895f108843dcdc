//! ResourceSlice.

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::ResourceSlice;
use serde_json::Value;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::common::{at_most, check_driver_name, each, immutable, required_name, unique, within};
use crate::validate::not_negative;
use crate::{names, table};

const COLUMNS: &[Column] =
    &[Column::new("NAME"), Column::new("NODE"), Column::new("DRIVER"), Column::new("POOL"), Column::new("AGE")];
const MAX_DEVICES: usize = 128;

impl Strategy for ResourceSlice {
    const INFO: ResourceInfo = ResourceInfo {
        has_generation: true,
        selectable_fields: &["spec.nodeName", "spec.driver"],
        ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS)
    };

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (spec, path) = (&self.spec, Path::new("spec"));
        required_name(out, &path.child("driver"), &spec.driver, check_driver_name);
        let check_pool = |name: &str| name.split('/').flat_map(names::check_dns1123_subdomain).take(1).collect();
        required_name(out, &path.child("pool.name"), &spec.pool.name, check_pool);
        let slices = Some(spec.pool.resource_slice_count);
        within(out, &path.child("pool.resourceSliceCount"), slices, 1.., "must be greater than zero");
        not_negative(out, &path.child("pool.generation"), Some(spec.pool.generation));
        if let Some(name) = &spec.node_name {
            required_name(out, &path.child("nodeName"), name, names::check_dns1123_subdomain);
        }
        let placements = [
            spec.node_name.is_some(),
            spec.node_selector.is_some(),
            spec.all_nodes == Some(true),
            spec.per_device_node_selection == Some(true),
        ];
        if placements.into_iter().filter(|set| *set).count() != 1 {
            let why = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
            out.push(FieldError::required(&path, why));
        }
        let list = path.child("devices");
        at_most(out, &list, spec.devices.iter().flatten().count(), MAX_DEVICES);
        unique(out, &list, "name", spec.devices.iter().flatten().map(|device| &device.name));
        for (device, path) in each(&spec.devices, &list) {
            required_name(out, &path.child("name"), &device.name, names::check_dns1123_label);
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("spec.pool.name"), &self.spec.pool.name, &old.spec.pool.name);
        immutable(out, &Path::new("spec.driver"), &self.spec.driver, &old.spec.driver);
        immutable(out, &Path::new("spec.nodeName"), &self.spec.node_name, &old.spec.node_name);
    }

    fn warnings(_: &Value, out: &mut Vec<String>) {
        out.push(super::NO_EFFECT.to_owned());
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("spec.nodeName", table::text(&self.spec.node_name)), ("spec.driver", self.spec.driver.clone())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![
            table::name(&self.metadata),
            table::text(&self.spec.node_name),
            self.spec.driver.clone(),
            self.spec.pool.name.clone(),
            table::age_of(&self.metadata, now),
        ]
    }
}
