//! PriorityClass.

use jiff::Timestamp;
use k8s_openapi::api::scheduling::v1::PriorityClass;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::common::forbid;
use crate::validate::one_of;

/// The names and values of the PriorityClasses that every cluster has.
pub const SYSTEM_PRIORITY_CLASSES: [(&str, i32); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];
const MAX_USER_PRIORITY: i32 = 1_000_000_000;
const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("VALUE"),
    Column::new("GLOBAL-DEFAULT"),
    Column::new("AGE"),
    Column::new("PREEMPTIONPOLICY"),
];

impl Strategy for PriorityClass {
    const INFO: ResourceInfo = ResourceInfo { short_names: &["pc"], ..ResourceInfo::new(Scope::Cluster, 2, COLUMNS) };

    fn set_defaults(&mut self) {
        self.value.get_or_insert(0);
        self.preemption_policy.get_or_insert_with(|| "PreemptLowerPriority".to_owned());
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        let name = self.metadata.name.as_deref().unwrap_or_default();
        let value = self.value.unwrap_or(0);
        if name.starts_with("system-") {
            if !SYSTEM_PRIORITY_CLASSES.contains(&(name, value)) {
                let why = "priority class names with 'system-' prefix are reserved for system use only";
                out.push(FieldError::forbidden(&Path::new("metadata.name"), why));
            }
        } else if value > MAX_USER_PRIORITY {
            let why = format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
            out.push(FieldError::forbidden(&Path::new("value"), &why));
        }
        one_of(
            out,
            &Path::new("preemptionPolicy"),
            self.preemption_policy.as_deref(),
            &["Never", "PreemptLowerPriority"],
        );
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        let changed =
            [("value", self.value != old.value), ("preemptionPolicy", self.preemption_policy != old.preemption_policy)];
        forbid(out, &Path::default(), &changed, "may not be changed in an update.");
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        vec![
            table::name(&self.metadata),
            self.value.unwrap_or(0).to_string(),
            self.global_default.unwrap_or(false).to_string(),
            table::age_of(&self.metadata, now),
            table::text(&self.preemption_policy),
        ]
    }
}
