//! VolumeAttributesClass.

use jiff::Timestamp;
use k8s_openapi::api::storage::v1::VolumeAttributesClass;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::common::{at_most, required_name};
use crate::{names, table};

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("DRIVERNAME"), Column::new("AGE")];
const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETER_BYTES: usize = 256 * 1024;

impl Strategy for VolumeAttributesClass {
    const INFO: ResourceInfo = ResourceInfo { short_names: &["vac"], ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS) };

    fn validate(&self, out: &mut Vec<FieldError>) {
        let check = |name: &str| names::check_qualified_name(&name.to_ascii_lowercase());
        required_name(out, &Path::new("driverName"), &self.driver_name, check);
        let path = Path::new("parameters");
        let Some(parameters) = self.parameters.as_ref().filter(|all| !all.is_empty()) else {
            return out.push(FieldError::required(&path, "must contain at least one key/value pair"));
        };
        at_most(out, &path, parameters.len(), MAX_PARAMETERS);
        if parameters.contains_key("") {
            out.push(FieldError::invalid(&path, "", "a key cannot be empty"));
        }
        if parameters.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > MAX_PARAMETER_BYTES {
            out.push(FieldError::too_long(&path, MAX_PARAMETER_BYTES));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let changed =
            [("driverName", self.driver_name != old.driver_name), ("parameters", self.parameters != old.parameters)];
        for (field, _) in changed.into_iter().filter(|(_, changed)| *changed) {
            out.push(FieldError::forbidden(&Path::new(field), &format!("updates to {field} are forbidden.")));
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![table::name(&self.metadata), self.driver_name.clone(), table::age_of(&self.metadata, now)]
    }
}
