//! ConfigMap.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::common::at_most_bytes;
use crate::validate::config::{DATA_MAX_BYTES, immutable};
use crate::validate::{complain, volume};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("DATA"), Column::new("AGE")];

impl Strategy for ConfigMap {
    const INFO: ResourceInfo =
        ResourceInfo { short_names: &["cm"], ..ResourceInfo::new(Scope::Namespaced, 1, COLUMNS) };

    fn validate(&self, out: &mut Vec<FieldError>) {
        let mut total = 0;
        for (k, v) in self.data.iter().flatten() {
            let p = Path::new("data").key(k);
            complain(out, &p, k, volume::check_config_key(k));
            if self.binary_data.as_ref().is_some_and(|b| b.contains_key(k)) {
                out.push(FieldError::invalid(&p, k.as_str(), "duplicate of key present in binaryData"));
            }
            total += v.len();
        }
        for (k, v) in self.binary_data.iter().flatten() {
            complain(out, &Path::new("binaryData").key(k), k, volume::check_config_key(k));
            total += v.0.len();
        }
        at_most_bytes(out, &Path::new("data"), total, DATA_MAX_BYTES);
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let changed = [("data", old.data != self.data), ("binaryData", old.binary_data != self.binary_data)];
        immutable(old.immutable, self.immutable, &changed, out);
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let keys = self.data.iter().flatten().count() + self.binary_data.iter().flatten().count();
        vec![table::name(&self.metadata), keys.to_string(), table::age_of(&self.metadata, now)]
    }
}
