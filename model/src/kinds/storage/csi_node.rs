//! CSINode.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::CSINode;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::common::{at_most_bytes, check_driver_name, each, immutable, required, required_name, unique};
use crate::validate::not_negative;
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("DRIVERS"), Column::new("AGE")];
const MAX_NODE_ID_BYTES: usize = 256;

impl Strategy for CSINode {
    const INFO: ResourceInfo = ResourceInfo::new(Scope::Cluster, 3, COLUMNS);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let list = Path::new("spec.drivers");
        for (i, driver) in self.spec.drivers.iter().enumerate() {
            let path = list.index(i);
            required_name(out, &path.child("name"), &driver.name, check_driver_name);
            required(out, &path.child("nodeID"), &driver.node_id);
            at_most_bytes(out, &path.child("nodeID"), driver.node_id.len(), MAX_NODE_ID_BYTES);
            let count = driver.allocatable.as_ref().and_then(|allocatable| allocatable.count);
            not_negative(out, &path.child("allocatable.count"), count.map(i64::from));
            let keys = path.child("topologyKeys");
            for (key, path) in each(&driver.topology_keys, &keys) {
                required_name(out, &path, key, names::check_qualified_name);
            }
            unique(out, &keys, "", driver.topology_keys.iter().flatten());
        }
        unique(out, &list, "name", self.spec.drivers.iter().map(|driver| &driver.name));
    }

    /// Drivers come and go, but only the allocatable count of a listed one may change.
    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let before: BTreeMap<_, _> = old.spec.drivers.iter().map(|driver| (&driver.name, driver)).collect();
        for (i, new) in self.spec.drivers.iter().enumerate() {
            let Some(old) = before.get(&new.name) else { continue };
            let path = Path::new("spec.drivers").index(i);
            immutable(out, &path.child("nodeID"), &new.node_id, &old.node_id);
            let [new, old] = [new, old].map(|driver| driver.topology_keys.as_deref().unwrap_or_default());
            immutable(out, &path.child("topologyKeys"), &new, &old);
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), self.spec.drivers.len().to_string(), table::age_of(&self.metadata, now)]
    }
}
