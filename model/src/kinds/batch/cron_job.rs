//! CronJob.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::CronJob;
use serde_json::Value;

use super::job;
use crate::batch::{Schedule, time_zone};
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy, Subresource};
use crate::table;
use crate::validate::{meta, not_negative, one_of, shown};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("SCHEDULE"),
    Column::new("TIMEZONE"),
    Column::new("SUSPEND"),
    Column::new("ACTIVE"),
    Column::new("LAST SCHEDULE"),
    Column::new("AGE"),
    Column::wide("CONTAINERS"),
    Column::wide("IMAGES"),
    Column::wide("SELECTOR"),
];

/// A Job's name is a label value, and adds up to 11 characters to this.
const MAX_NAME_BYTES: usize = 52;

impl Strategy for CronJob {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["cj"],
        categories: &["all"],
        subresources: &[Subresource::Status],
        has_generation: true,
        pod_spec_path: &["spec", "jobTemplate", "spec", "template", "spec"],
        ..ResourceInfo::new(Scope::Namespaced, 2, COLUMNS)
    };

    fn set_defaults(&mut self) {
        let spec = &mut self.spec;
        crate::defaults::text(&mut spec.concurrency_policy, "Allow");
        spec.suspend.get_or_insert(false);
        spec.successful_jobs_history_limit.get_or_insert(3);
        spec.failed_jobs_history_limit.get_or_insert(1);
        if let Some(job) = &mut spec.job_template.spec {
            job::template_defaults(job);
        }
    }

    standard_methods!(prepare_create, copy_status, spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        if let Some(name) = self.metadata.name.as_deref().filter(|name| name.len() > MAX_NAME_BYTES) {
            let why = format!("must be no more than {MAX_NAME_BYTES} characters");
            out.push(FieldError::invalid(&Path::new("metadata.name"), name, &why));
        }
        let path = Path::new("spec");
        let spec = &self.spec;
        if spec.schedule.is_empty() {
            out.push(FieldError::required(&path.child("schedule"), ""));
        } else if let Err(why) = Schedule::parse(&spec.schedule) {
            out.push(FieldError::invalid(&path.child("schedule"), spec.schedule.as_str(), &why));
        }
        if let Err(why) = time_zone(spec.time_zone.as_deref()) {
            out.push(FieldError::invalid(&path.child("timeZone"), shown(&spec.time_zone), &why));
        }
        let policy = spec.concurrency_policy.as_deref();
        one_of(out, &path.child("concurrencyPolicy"), policy, &["Allow", "Forbid", "Replace"]);
        not_negative(out, &path.child("startingDeadlineSeconds"), spec.starting_deadline_seconds);
        not_negative(out, &path.child("successfulJobsHistoryLimit"), spec.successful_jobs_history_limit.map(i64::from));
        not_negative(out, &path.child("failedJobsHistoryLimit"), spec.failed_jobs_history_limit.map(i64::from));
        if let Some(metadata) = &spec.job_template.metadata {
            meta::labels(metadata.labels.as_ref(), &path.child("jobTemplate.metadata.labels"), out);
            meta::annotations(metadata.annotations.as_ref(), &path.child("jobTemplate.metadata.annotations"), out);
        }
        let path = path.child("jobTemplate.spec");
        let Some(job) = &spec.job_template.spec else { return out.push(FieldError::required(&path, "")) };
        job::validation::spec(job, &path, out);
        if let Some(selector) = &job.selector {
            out.push(FieldError::invalid(
                &path.child("selector"),
                shown(selector),
                "`selector` will be auto-generated",
            ));
        }
        if job.manual_selector == Some(true) {
            out.push(FieldError::not_supported(&path.child("manualSelector"), "true", &["false"]));
        }
    }

    fn warnings(manifest: &Value, out: &mut Vec<String>) {
        let schedule = manifest["spec"]["schedule"].as_str().and_then(|text| Schedule::parse(text).ok());
        if schedule.is_some_and(|s| s.next_after(Timestamp::UNIX_EPOCH, &TimeZone::UTC).is_none()) {
            out.push("spec.schedule: no date matches this schedule, so it never runs".to_owned());
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let (spec, status) = (&self.spec, self.status.as_ref());
        let job = spec.job_template.spec.as_ref();
        let [containers, images] = table::containers(job.map(|job| &job.template));
        let last = status.and_then(|s| s.last_schedule_time.as_ref());
        vec![
            table::name(&self.metadata),
            spec.schedule.clone(),
            table::or_none(spec.time_zone.clone().unwrap_or_default()),
            if spec.suspend == Some(true) { "True" } else { "False" }.to_owned(),
            status.and_then(|s| s.active.as_ref()).map_or(0, Vec::len).to_string(),
            table::or_none(last.map(|time| table::elapsed(Some(time.0), now)).unwrap_or_default()),
            table::age_of(&self.metadata, now),
            containers,
            images,
            table::NONE.to_owned(),
        ]
    }
}
