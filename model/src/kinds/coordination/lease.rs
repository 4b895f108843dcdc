//! Lease, which clients use for leader election. Node heartbeats do not use it.

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::common::within;
use crate::validate::not_negative;

const COLUMNS: &[Column] = &[Column::new("NAME"), Column::new("HOLDER"), Column::new("AGE")];

impl Strategy for Lease {
    const INFO: ResourceInfo = ResourceInfo::new(Scope::Namespaced, 2, COLUMNS);

    fn set_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        // Coordinated leader election is off by default in Kubernetes, which drops its fields.
        (spec.strategy, spec.preferred_holder) = (None, None);
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (Some(spec), path) = (&self.spec, Path::new("spec")) else { return };
        within(out, &path.child("leaseDurationSeconds"), spec.lease_duration_seconds, 1.., "must be greater than 0");
        not_negative(out, &path.child("leaseTransitions"), spec.lease_transitions.map(i64::from));
    }

    fn warnings(manifest: &serde_json::Value, out: &mut Vec<String>) {
        let present = ["strategy", "preferredHolder"].into_iter().filter(|field| manifest["spec"][field].is_string());
        out.extend(present.map(|field| crate::warnings::unsupported(&format!("spec.{field}"))));
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let holder = self.spec.as_ref().and_then(|spec| spec.holder_identity.clone()).unwrap_or_default();
        vec![table::name(&self.metadata), holder, table::age_of(&self.metadata, now)]
    }
}
