//! DaemonSet.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetUpdateStrategy};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::defaults;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy, Subresource};
use crate::table;
use crate::validate::common::immutable;
use crate::validate::workload::{amount, is_zero, workload_template};
use crate::validate::{not_negative, one_of, shown};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("DESIRED"),
    Column::new("CURRENT"),
    Column::new("READY"),
    Column::new("UP-TO-DATE"),
    Column::new("AVAILABLE"),
    Column::new("NODE SELECTOR"),
    Column::new("AGE"),
    Column::wide("CONTAINERS"),
    Column::wide("IMAGES"),
    Column::wide("SELECTOR"),
];

impl Strategy for DaemonSet {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["ds"],
        subresources: &[Subresource::Status],
        ..ResourceInfo::workload(2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.revision_history_limit.get_or_insert(10);
        let strategy = spec.update_strategy.get_or_insert_default();
        if matches!(strategy.type_.as_deref(), None | Some("" | "RollingUpdate")) {
            strategy.type_ = Some("RollingUpdate".to_owned());
            let rolling = strategy.rolling_update.get_or_insert_default();
            rolling.max_unavailable.get_or_insert(IntOrString::Int(1));
            rolling.max_surge.get_or_insert(IntOrString::Int(0));
        }
        defaults::pod::template(&mut spec.template);
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("spec");
        let s = &self.spec;
        not_negative(out, &path.child("minReadySeconds"), s.min_ready_seconds.map(i64::from));
        not_negative(out, &path.child("revisionHistoryLimit"), s.revision_history_limit.map(i64::from));
        workload_template(&s.selector, &s.template, "daemonset", &path, out);
        if let Some(strategy) = &s.update_strategy {
            validate_strategy(strategy, &path.child("updateStrategy"), out);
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
            status.desired_number_scheduled.to_string(),
            status.current_number_scheduled.to_string(),
            status.number_ready.to_string(),
            status.updated_number_scheduled.unwrap_or(0).to_string(),
            status.number_available.unwrap_or(0).to_string(),
            table::labels(spec.template.spec.as_ref().and_then(|pod| pod.node_selector.as_ref())),
            table::age_of(&self.metadata, now),
            containers,
            images,
            table::selector(&spec.selector),
        ]
    }
}

fn validate_strategy(strategy: &DaemonSetUpdateStrategy, path: &Path, out: &mut Vec<FieldError>) {
    one_of(out, &path.child("type"), strategy.type_.as_deref(), &["RollingUpdate", "OnDelete"]);
    let (Some("RollingUpdate"), Some(rolling)) = (strategy.type_.as_deref(), &strategy.rolling_update) else { return };
    let zero = IntOrString::Int(0);
    let [unavailable, surge] = [&rolling.max_unavailable, &rolling.max_surge].map(|v| v.as_ref().unwrap_or(&zero));
    let [unavailable_at, surge_at] = ["maxUnavailable", "maxSurge"].map(|f| path.child("rollingUpdate").child(f));
    amount(unavailable, &unavailable_at, true, out);
    amount(surge, &surge_at, true, out);
    match (is_zero(unavailable), is_zero(surge)) {
        (true, true) => out.push(FieldError::required(&unavailable_at, "cannot be 0 when maxSurge is 0")),
        (false, false) => {
            out.push(FieldError::invalid(&surge_at, shown(surge), "may not be set when maxUnavailable is non-zero"));
        }
        _ => {}
    }
}
