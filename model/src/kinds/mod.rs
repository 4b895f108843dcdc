//! The served kinds: one strategy file each, under its API group.

pub(crate) mod apiextensions;
mod apps;
mod autoscaling;
mod batch;
mod coordination;
mod core;
mod discovery;
mod networking;
mod policy;
mod rbac;
pub(crate) mod scheduling;
mod storage;

/// The generated types, by group and version.
mod api {
    pub use k8s_openapi::api::*;
    pub use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
}

// In the order in which objects are best created.
crate::resource::registry::registry! {
    core::v1::Namespace,
    core::v1::Node,
    apiextensions::v1::CustomResourceDefinition,
    scheduling::v1::PriorityClass,
    core::v1::ResourceQuota,
    core::v1::LimitRange,
    storage::v1::StorageClass,
    core::v1::PersistentVolume,
    core::v1::PersistentVolumeClaim,
    core::v1::ServiceAccount,
    rbac::v1::ClusterRole,
    rbac::v1::ClusterRoleBinding,
    rbac::v1::Role,
    rbac::v1::RoleBinding,
    core::v1::ConfigMap,
    core::v1::Secret,
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
    core::v1::Service,
    core::v1::Endpoints,
    discovery::v1::EndpointSlice,
    networking::v1::IngressClass,
    networking::v1::Ingress,
    core::v1::PodTemplate,
    core::v1::Pod,
    core::v1::ReplicationController,
    apps::v1::ReplicaSet,
    apps::v1::Deployment,
    apps::v1::ControllerRevision,
    apps::v1::StatefulSet,
    apps::v1::DaemonSet,
    batch::v1::Job,
    batch::v1::CronJob,
    autoscaling::v2::HorizontalPodAutoscaler,
    coordination::v1::Lease,
    core::v1::Event,
}
