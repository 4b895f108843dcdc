//! Reads the optional fields of typed objects, for which absent and empty mean the same.
#![allow(missing_docs, reason = "each reads the field of its name")]

use std::collections::BTreeMap;
use std::sync::LazyLock;

use k8s_openapi::api::apps::v1 as apps;
use k8s_openapi::api::autoscaling::v2 as autoscaling;
use k8s_openapi::api::batch::v1 as batch;
use k8s_openapi::api::core::v1::{self as core, Container, PodSpec, PodTemplateSpec};
use k8s_openapi::api::networking::v1 as networking;
use k8s_openapi::api::policy::v1 as policy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::{AnyObject, Typed};

pub type Labels = BTreeMap<String, String>;

pub fn text(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or_default()
}

pub fn items<T>(list: &Option<Vec<T>>) -> std::slice::Iter<'_, T> {
    list.as_deref().unwrap_or_default().iter()
}

pub fn map(labels: &Option<Labels>) -> &Labels {
    static EMPTY: Labels = Labels::new();
    labels.as_ref().unwrap_or(&EMPTY)
}

pub fn int_or_string(value: &IntOrString) -> String {
    match value {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(text) => text.clone(),
    }
}

/// Whether a plain selector matches these labels. An empty one matches nothing.
pub fn selects(selector: &Labels, labels: &Labels) -> bool {
    !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

/// Init containers, then the others.
pub fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> + Clone {
    items(&spec.init_containers).chain(&spec.containers)
}

pub fn template(workload: &AnyObject) -> Option<&PodTemplateSpec> {
    match workload {
        AnyObject::Deployment(object) => Some(&object.spec().template),
        AnyObject::StatefulSet(object) => Some(&object.spec().template),
        AnyObject::DaemonSet(object) => Some(&object.spec().template),
        AnyObject::Job(object) => Some(&object.spec().template),
        AnyObject::CronJob(object) => Some(&object.spec().job_template.spec.as_ref()?.template),
        AnyObject::ReplicaSet(object) => object.spec().template.as_ref(),
        AnyObject::ReplicationController(object) => object.spec().template.as_ref(),
        _ => None,
    }
}

pub fn template_labels(template: &PodTemplateSpec) -> &Labels {
    map(template.metadata.as_ref().map_or(&None, |meta| &meta.labels))
}

/// An absent name, Namespace or UID reads as empty.
pub trait Named: Typed {
    fn name(&self) -> &str {
        text(&self.meta().name)
    }

    fn namespace(&self) -> &str {
        text(&self.meta().namespace)
    }

    fn uid(&self) -> &str {
        text(&self.meta().uid)
    }

    fn labels(&self) -> &Labels {
        map(&self.meta().labels)
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.labels().get(key).map(String::as_str)
    }

    /// Whether the object has all of the labels. No labels select nothing.
    fn has_labels(&self, labels: &Labels) -> bool {
        selects(labels, self.labels())
    }

    fn annotation(&self, key: &str) -> Option<&str> {
        map(&self.meta().annotations).get(key).map(String::as_str)
    }

    fn controller(&self) -> Option<&OwnerReference> {
        items(&self.meta().owner_references).find(|owner| owner.controller == Some(true))
    }

    fn is_deleted(&self) -> bool {
        self.meta().deletion_timestamp.is_some()
    }

    /// The store's revision of the last write, which orders the writes of all objects.
    fn revision(&self) -> Option<u64> {
        text(&self.meta().resource_version).parse().ok()
    }
}

impl<T: Typed> Named for T {}

/// An absent spec or status reads as an empty one.
pub trait Parts {
    type Spec;
    type Status;
    fn spec(&self) -> &Self::Spec;
    fn status(&self) -> &Self::Status;
}

macro_rules! parts {
    ($($group:ident: $kind:ident, $spec:ident, $status:ident;)*) => {$(
        impl Parts for $group::$kind {
            type Spec = $group::$spec;
            type Status = $group::$status;

            fn spec(&self) -> &Self::Spec {
                static EMPTY: LazyLock<$group::$spec> = LazyLock::new(Default::default);
                // Some kinds have an optional spec, and others a required one.
                Option::<&Self::Spec>::from(&self.spec).unwrap_or(&EMPTY)
            }

            fn status(&self) -> &Self::Status {
                static EMPTY: LazyLock<$group::$status> = LazyLock::new(Default::default);
                self.status.as_ref().unwrap_or(&EMPTY)
            }
        }
    )*};
}

parts! {
    core: Namespace, NamespaceSpec, NamespaceStatus;
    core: Node, NodeSpec, NodeStatus;
    core: PersistentVolume, PersistentVolumeSpec, PersistentVolumeStatus;
    core: PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeClaimStatus;
    core: Pod, PodSpec, PodStatus;
    core: ReplicationController, ReplicationControllerSpec, ReplicationControllerStatus;
    core: ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus;
    core: Service, ServiceSpec, ServiceStatus;
    apps: DaemonSet, DaemonSetSpec, DaemonSetStatus;
    apps: Deployment, DeploymentSpec, DeploymentStatus;
    apps: ReplicaSet, ReplicaSetSpec, ReplicaSetStatus;
    apps: StatefulSet, StatefulSetSpec, StatefulSetStatus;
    autoscaling: HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus;
    batch: CronJob, CronJobSpec, CronJobStatus;
    batch: Job, JobSpec, JobStatus;
    networking: Ingress, IngressSpec, IngressStatus;
    policy: PodDisruptionBudget, PodDisruptionBudgetSpec, PodDisruptionBudgetStatus;
}
