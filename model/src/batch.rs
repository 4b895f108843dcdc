//! What the API server, the controllers and the CLI share about Jobs and CronJobs.

mod indexes;
mod schedule;

use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec};

pub use indexes::Indexes;
pub use schedule::{Schedule, time_zone};

use crate::conditions;

/// Keeps a Pod until its Job has counted it.
pub const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// The label and annotation with a Pod's index in an Indexed Job.
pub const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The value of `spec.managedBy` that means the built-in controller.
pub const BUILT_IN_CONTROLLER: &str = "kubernetes.io/job-controller";

/// Whether each Pod has a completion index.
pub fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// The Job's condition of this type, if it is True.
pub fn true_condition<'a>(job: &'a Job, type_: &str) -> Option<&'a JobCondition> {
    conditions::find(job.status.as_ref()?.conditions.as_ref(), type_).filter(|c| c.status == "True")
}

/// The Complete or Failed condition of a finished Job.
pub fn finished(job: &Job) -> Option<&JobCondition> {
    true_condition(job, "Complete").or_else(|| true_condition(job, "Failed"))
}
