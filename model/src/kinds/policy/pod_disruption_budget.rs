//! PodDisruptionBudget.

use jiff::Timestamp;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::table;
use crate::validate::workload::amount;
use crate::validate::{meta, one_of, shown};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("MIN AVAILABLE"),
    Column::new("MAX UNAVAILABLE"),
    Column::new("ALLOWED DISRUPTIONS"),
    Column::new("AGE"),
];

impl Strategy for PodDisruptionBudget {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["pdb"],
        subresources: &[Subresource::Status],
        has_generation: true,
        selector_path: &["spec", "selector"],
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    fn prepare_create(&mut self) {
        self.status = Some(PodDisruptionBudgetStatus {
            current_healthy: Some(0),
            desired_healthy: Some(0),
            disruptions_allowed: Some(0),
            expected_pods: Some(0),
            ..Default::default()
        });
    }

    standard_methods!(copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let Some(spec) = &self.spec else { return };
        let path = Path::new("spec");
        if spec.min_available.is_some() && spec.max_unavailable.is_some() {
            out.push(FieldError::invalid(&path, shown(spec), "minAvailable and maxUnavailable cannot be both set"));
        }
        for (field, value) in [("minAvailable", &spec.min_available), ("maxUnavailable", &spec.max_unavailable)] {
            value.iter().for_each(|value| amount(value, &path.child(field), true, out));
        }
        meta::optional_selector(&spec.selector, &path.child("selector"), out);
        let policy = spec.unhealthy_pod_eviction_policy.as_deref();
        one_of(out, &path.child("unhealthyPodEvictionPolicy"), policy, &["AlwaysAllow", "IfHealthyBudget"]);
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let spec = self.spec.clone().unwrap_or_default();
        let cell = |value| match value {
            Some(IntOrString::Int(number)) => number.to_string(),
            Some(IntOrString::String(percent)) => percent,
            None => "N/A".to_owned(),
        };
        vec![
            table::name(&self.metadata),
            cell(spec.min_available),
            cell(spec.max_unavailable),
            self.status.as_ref().and_then(|status| status.disruptions_allowed).unwrap_or(0).to_string(),
            table::age_of(&self.metadata, now),
        ]
    }
}
