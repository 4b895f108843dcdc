//! Questions about objects that admission and the controllers must answer in the same way.

use std::cmp::Reverse;

use k8s_openapi::api::core::v1::{Node, PodTemplateSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trellis_model::storage::IS_DEFAULT_CLASS;
use trellis_model::{AnyObject, conditions};

const BETA_IS_DEFAULT_CLASS: &str = "storageclass.beta.kubernetes.io/is-default-class";

/// The owner reference that says `controller: true`.
pub fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.iter().flatten().find(|o| o.controller == Some(true))
}

/// The status of a Node's Ready condition: "True", "False", "Unknown", or `None` before its agent's first report.
pub fn ready_status(node: &Node) -> Option<&str> {
    let list = node.status.as_ref().and_then(|s| s.conditions.as_ref());
    conditions::find(list, "Ready").map(|c| c.status.as_str())
}

/// Whether the node controller has declared the node dead.
pub fn is_dead(node: &Node) -> bool {
    ready_status(node) == Some("Unknown")
}

/// The name of the default class. Of several, the newest wins, and then the first by name.
pub fn default_class<'a>(classes: impl Iterator<Item = &'a StorageClass>) -> Option<String> {
    let is_default = |class: &&StorageClass| {
        let annotation = |key| class.metadata.annotations.as_ref().and_then(|all| all.get(key));
        [IS_DEFAULT_CLASS, BETA_IS_DEFAULT_CLASS].into_iter().filter_map(annotation).any(|value| value == "true")
    };
    let created = |class: &StorageClass| class.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let newest = classes.filter(is_default).max_by_key(|class| (created(class), Reverse(class.metadata.name.clone())));
    newest?.metadata.name.clone()
}

/// The Pod template of a workload or of a PodTemplate.
pub(crate) fn pod_template(object: &AnyObject) -> Option<&PodTemplateSpec> {
    match object {
        AnyObject::CronJob(cron_job) => Some(&cron_job.spec.job_template.spec.as_ref()?.template),
        AnyObject::DaemonSet(set) => Some(&set.spec.template),
        AnyObject::Deployment(deployment) => Some(&deployment.spec.template),
        AnyObject::Job(job) => Some(&job.spec.as_ref()?.template),
        AnyObject::PodTemplate(template) => template.template.as_ref(),
        AnyObject::ReplicaSet(set) => set.spec.template.as_ref(),
        AnyObject::ReplicationController(controller) => controller.spec.as_ref()?.template.as_ref(),
        AnyObject::StatefulSet(set) => Some(&set.spec.template),
        _ => None,
    }
}
