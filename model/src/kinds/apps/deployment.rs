//! Deployment.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStrategy, RollingUpdateDeployment};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::defaults;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy, Subresource};
use crate::table;
use crate::validate::common::immutable;
use crate::validate::workload::{amount, is_zero, workload_template};
use crate::validate::{not_negative, shown};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("READY"),
    Column::new("UP-TO-DATE"),
    Column::new("AVAILABLE"),
    Column::new("AGE"),
    Column::wide("CONTAINERS"),
    Column::wide("IMAGES"),
    Column::wide("SELECTOR"),
];

impl Strategy for Deployment {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["deploy"],
        subresources: &[Subresource::Status, Subresource::Scale],
        ..ResourceInfo::workload(1, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.replicas.get_or_insert(1);
        spec.revision_history_limit.get_or_insert(10);
        spec.progress_deadline_seconds.get_or_insert(600);
        default_strategy(spec.strategy.get_or_insert_default());
        defaults::pod::template(&mut spec.template);
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("spec");
        let s = &self.spec;
        not_negative(out, &path.child("replicas"), s.replicas.map(i64::from));
        not_negative(out, &path.child("minReadySeconds"), s.min_ready_seconds.map(i64::from));
        not_negative(out, &path.child("revisionHistoryLimit"), s.revision_history_limit.map(i64::from));
        if let Some(d) = s.progress_deadline_seconds {
            let p = path.child("progressDeadlineSeconds");
            not_negative(out, &p, Some(i64::from(d)));
            if d <= s.min_ready_seconds.unwrap_or(0) {
                out.push(FieldError::invalid(&p, d, "must be greater than minReadySeconds"));
            }
        }
        workload_template(&s.selector, &s.template, "deployment", &path, out);
        if let Some(st) = &s.strategy {
            validate_strategy(st, &path.child("strategy"), out);
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("spec.selector"), &self.spec.selector, &old.spec.selector);
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let (spec, status) = (&self.spec, self.status.clone().unwrap_or_default());
        let [containers, images] = table::containers(Some(&spec.template));
        vec![
            table::name(&self.metadata),
            format!("{}/{}", status.ready_replicas.unwrap_or(0), spec.replicas.unwrap_or(1)),
            status.updated_replicas.unwrap_or(0).to_string(),
            status.available_replicas.unwrap_or(0).to_string(),
            table::age_of(&self.metadata, now),
            containers,
            images,
            table::selector(&spec.selector),
        ]
    }
}

fn default_strategy(s: &mut DeploymentStrategy) {
    defaults::text(&mut s.type_, "RollingUpdate");
    if s.type_.as_deref() == Some("RollingUpdate") {
        let r = s.rolling_update.get_or_insert_with(RollingUpdateDeployment::default);
        let quarter = || IntOrString::String("25%".to_owned());
        r.max_surge.get_or_insert_with(quarter);
        r.max_unavailable.get_or_insert_with(quarter);
    }
}

fn validate_strategy(s: &DeploymentStrategy, path: &Path, out: &mut Vec<FieldError>) {
    let rolling = path.child("rollingUpdate");
    match s.type_.as_deref() {
        Some("Recreate") => {
            if s.rolling_update.is_some() {
                out.push(FieldError::forbidden(&rolling, "may not be specified when strategy `type` is 'Recreate'"));
            }
        }
        Some("RollingUpdate") => {
            let Some(r) = &s.rolling_update else { return };
            let zero = IntOrString::Int(0);
            let unavailable = r.max_unavailable.as_ref().unwrap_or(&zero);
            let surge = r.max_surge.as_ref().unwrap_or(&zero);
            amount(unavailable, &rolling.child("maxUnavailable"), true, out);
            amount(surge, &rolling.child("maxSurge"), false, out);
            if is_zero(unavailable) && is_zero(surge) {
                out.push(FieldError::invalid(
                    &rolling.child("maxUnavailable"),
                    shown(unavailable),
                    "may not be 0 when `maxSurge` is 0",
                ));
            }
        }
        other => out.push(FieldError::not_supported(
            &path.child("type"),
            other.unwrap_or_default(),
            &["Recreate", "RollingUpdate"],
        )),
    }
}
