//! ReplicationController: a ReplicaSet whose selector is a plain, mutable map of labels.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::defaults;
use crate::field::{FieldError, Path};
use crate::kinds::apps::replica_set::COLUMNS;
use crate::resource::{ResourceInfo, Strategy, Subresource};
use crate::table;
use crate::validate::not_negative;
use crate::validate::workload::workload_template;

impl Strategy for ReplicationController {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["rc"],
        subresources: &[Subresource::Status, Subresource::Scale],
        selectable_fields: &["status.replicas"],
        ..ResourceInfo::workload(2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let Some(spec) = self.spec.as_mut() else { return };
        spec.replicas.get_or_insert(1);
        let Some(template) = spec.template.as_mut() else { return };
        if let Some(labels) = template.metadata.as_ref().and_then(|m| m.labels.as_ref()) {
            for field in [&mut spec.selector, &mut self.metadata.labels] {
                if field.as_ref().is_none_or(|map| map.is_empty()) {
                    *field = Some(labels.clone());
                }
            }
        }
        defaults::pod::template(template);
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("spec");
        let Some(s) = &self.spec else {
            out.push(FieldError::required(&path, ""));
            return;
        };
        not_negative(out, &path.child("replicas"), s.replicas.map(i64::from));
        not_negative(out, &path.child("minReadySeconds"), s.min_ready_seconds.map(i64::from));
        let match_labels = s.selector.clone().filter(|selector| !selector.is_empty());
        if match_labels.is_none() {
            out.push(FieldError::required(&path.child("selector"), ""));
        }
        match &s.template {
            None => out.push(FieldError::required(&path.child("template"), "")),
            Some(template) if match_labels.is_some() => {
                let selector = LabelSelector { match_labels, match_expressions: None };
                workload_template(&selector, template, "replicationcontroller", &path, out);
            }
            Some(_) => {}
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("status.replicas", self.status.as_ref().map_or(0, |s| s.replicas).to_string())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let (spec, status) = (self.spec.as_ref(), self.status.as_ref());
        let [containers, images] = table::containers(spec.and_then(|s| s.template.as_ref()));
        vec![
            table::name(&self.metadata),
            spec.and_then(|s| s.replicas).unwrap_or(1).to_string(),
            status.map_or(0, |s| s.replicas).to_string(),
            status.and_then(|s| s.ready_replicas).unwrap_or(0).to_string(),
            table::age_of(&self.metadata, now),
            containers,
            images,
            table::labels(spec.and_then(|s| s.selector.as_ref())),
        ]
    }
}
