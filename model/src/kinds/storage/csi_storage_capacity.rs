//! CSIStorageCapacity.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::common::{immutable, required_name};
use crate::validate::meta;
use crate::{Quantity, names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("STORAGECLASSNAME"), Column::new("CAPACITY")];

impl Strategy for CSIStorageCapacity {
    const INFO: ResourceInfo = ResourceInfo::new(Scope::Namespaced, 3, COLUMNS);

    fn validate(&self, out: &mut Vec<FieldError>) {
        meta::optional_selector(&self.node_topology, &Path::new("nodeTopology"), out);
        required_name(out, &Path::new("storageClassName"), &self.storage_class_name, names::check_dns1123_subdomain);
        for (field, text) in [("capacity", &self.capacity), ("maximumVolumeSize", &self.maximum_volume_size)] {
            let Some(text) = text else { continue };
            if !Quantity::try_from(text).is_ok_and(|amount| !amount.is_negative()) {
                let why = "must be a quantity greater than or equal to 0";
                out.push(FieldError::invalid(&Path::new(field), text.0.as_str(), why));
            }
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("nodeTopology"), &self.node_topology, &old.node_topology);
        immutable(out, &Path::new("storageClassName"), &self.storage_class_name, &old.storage_class_name);
    }

    fn row(&self, _: Timestamp) -> Vec<String> {
        let capacity = self.capacity.as_ref().map_or(table::UNSET, |capacity| &capacity.0);
        vec![table::name(&self.metadata), self.storage_class_name.clone(), capacity.to_owned()]
    }
}
