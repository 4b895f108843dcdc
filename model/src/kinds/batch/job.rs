//! Job.

pub(super) mod validation;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec};
use serde_json::Value;

use crate::batch::{self, BUILT_IN_CONTROLLER};
use crate::defaults;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Strategy, Subresource};
use crate::table;

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("STATUS"),
    Column::new("COMPLETIONS"),
    Column::new("DURATION"),
    Column::new("AGE"),
    Column::wide("CONTAINERS"),
    Column::wide("IMAGES"),
    Column::wide("SELECTOR"),
];

/// The label that a generated selector matches.
const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";

/// The labels that go with a generated selector.
fn generated_labels(job: &Job) -> [(&'static str, String); 4] {
    let (name, uid) = (table::text(&job.metadata.name), table::text(&job.metadata.uid));
    [
        ("batch.kubernetes.io/job-name", name.clone()),
        ("job-name", name),
        (UID_LABEL, uid.clone()),
        ("controller-uid", uid),
    ]
}

/// The defaults that a CronJob's template gets too.
pub(super) fn template_defaults(spec: &mut JobSpec) {
    defaults::pod::template(&mut spec.template);
    let rules = spec.pod_failure_policy.iter_mut().flat_map(|policy| &mut policy.rules);
    for pattern in rules.flat_map(|rule| rule.on_pod_conditions.iter_mut().flatten()) {
        defaults::text(&mut pattern.status, "True");
    }
}

impl Strategy for Job {
    const INFO: ResourceInfo = ResourceInfo {
        subresources: &[Subresource::Status],
        selectable_fields: &["status.successful"],
        ..ResourceInfo::workload(2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let Some(spec) = self.spec.as_mut() else { return };
        if spec.parallelism.is_none() {
            spec.parallelism = Some(1);
            spec.completions.get_or_insert(1);
        }
        spec.backoff_limit.get_or_insert(if spec.backoff_limit_per_index.is_some() { i32::MAX } else { 6 });
        spec.completion_mode.get_or_insert_with(|| "NonIndexed".to_owned());
        spec.suspend.get_or_insert(false);
        spec.manual_selector.get_or_insert(false);
        let replacement = if spec.pod_failure_policy.is_some() { "Failed" } else { "TerminatingOrFailed" };
        spec.pod_replacement_policy.get_or_insert_with(|| replacement.to_owned());
        template_defaults(spec);
        if self.metadata.labels.as_ref().is_none_or(|labels| labels.is_empty()) {
            self.metadata.labels = spec.template.metadata.as_ref().and_then(|meta| meta.labels.clone());
        }
    }

    fn prepare_create(&mut self) {
        self.status = Some(Default::default());
        let (generated, uid) = (generated_labels(self), table::text(&self.metadata.uid));
        let Some(spec) = self.spec.as_mut().filter(|spec| spec.manual_selector != Some(true)) else { return };
        let labels = &mut spec.template.metadata.get_or_insert_default().labels;
        let inherited = self.metadata.labels == *labels;
        for (key, value) in generated {
            labels.get_or_insert_default().entry(key.to_owned()).or_insert(value);
        }
        if inherited {
            self.metadata.labels.clone_from(labels);
        }
        let selector = spec.selector.get_or_insert_default();
        selector.match_labels.get_or_insert_default().entry(UID_LABEL.to_owned()).or_insert(uid);
    }

    standard_methods!(copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let path = Path::new("spec");
        let Some(spec) = &self.spec else { return out.push(FieldError::required(&path, "")) };
        validation::spec(spec, &path, out);
        validation::identity(self, spec, out);
        validation::status(self, out);
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        validation::update(self, old, out);
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        if let Some(manager) = manifest["spec"]["managedBy"].as_str().filter(|name| *name != BUILT_IN_CONTROLLER) {
            out.push(format!("spec.managedBy: Trellis leaves this Job to the controller {manager:?}"));
        }
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("status.successful", self.status.as_ref().and_then(|s| s.succeeded).unwrap_or(0).to_string())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let (spec, status) = (self.spec.as_ref(), self.status.as_ref());
        let finished = batch::finished(self);
        let interim = ["Suspended", "FailureTarget", "SuccessCriteriaMet"];
        let state = match finished {
            Some(condition) => condition.type_.as_str(),
            None if self.metadata.deletion_timestamp.is_some() => "Terminating",
            None => interim.into_iter().find(|type_| batch::true_condition(self, type_).is_some()).unwrap_or("Running"),
        };
        let succeeded = status.and_then(|s| s.succeeded).unwrap_or(0);
        let completions = match (spec.and_then(|s| s.completions), spec.and_then(|s| s.parallelism)) {
            (Some(completions), _) => format!("{succeeded}/{completions}"),
            (None, Some(parallelism @ 2..)) => format!("{succeeded}/1 of {parallelism}"),
            (None, _) => format!("{succeeded}/1"),
        };
        let end = finished.and_then(|c| c.last_transition_time.as_ref()).map_or(now, |time| time.0);
        let start = status.and_then(|s| s.start_time.as_ref());
        let [containers, images] = table::containers(spec.map(|s| &s.template));
        vec![
            table::name(&self.metadata),
            state.to_owned(),
            completions,
            start.map(|start| table::elapsed(Some(start.0), end)).unwrap_or_default(),
            table::age_of(&self.metadata, now),
            containers,
            images,
            table::selector(&spec.and_then(|s| s.selector.clone()).unwrap_or_default()),
        ]
    }
}
