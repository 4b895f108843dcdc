//! ReplicaSet.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;

use crate::defaults::pod::pod_spec;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy, Subresource};
use crate::table;
use crate::validate::common::immutable;
use crate::validate::not_negative;
use crate::validate::workload::workload_template;

pub(crate) const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("DESIRED"),
    Column::new("CURRENT"),
    Column::new("READY"),
    Column::new("AGE"),
    Column::wide("CONTAINERS"),
    Column::wide("IMAGES"),
    Column::wide("SELECTOR"),
];

impl Strategy for ReplicaSet {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["rs"],
        subresources: &[Subresource::Status, Subresource::Scale],
        selectable_fields: &["status.replicas"],
        ..ResourceInfo::workload(1, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.replicas.get_or_insert(1);
        if let Some(s) = spec.template.as_mut().and_then(|t| t.spec.as_mut()) {
            pod_spec(s);
        }
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("spec");
        let s = &self.spec;
        not_negative(out, &path.child("replicas"), s.replicas.map(i64::from));
        not_negative(out, &path.child("minReadySeconds"), s.min_ready_seconds.map(i64::from));
        match &s.template {
            Some(t) => workload_template(&s.selector, t, "replicaset", &path, out),
            None => out.push(FieldError::required(&path.child("template"), "")),
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        immutable(out, &Path::new("spec.selector"), &self.spec.selector, &old.spec.selector);
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("status.replicas", self.status.as_ref().map_or(0, |s| s.replicas).to_string())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let (spec, status) = (&self.spec, self.status.as_ref());
        let [containers, images] = table::containers(spec.template.as_ref());
        vec![
            table::name(&self.metadata),
            spec.replicas.unwrap_or(1).to_string(),
            status.map_or(0, |s| s.replicas).to_string(),
            status.and_then(|s| s.ready_replicas).unwrap_or(0).to_string(),
            table::age_of(&self.metadata, now),
            containers,
            images,
            table::selector(&spec.selector),
        ]
    }
}
