//! The served kinds: one strategy file each, under its API group.

mod apps;
mod autoscaling;
mod batch;
mod core;
mod discovery;
mod networking;
mod policy;
pub(crate) mod scheduling;
mod storage;

// In the order in which objects are best created.
crate::resource::registry::registry! {
    core::v1::Namespace,
    core::v1::Node,
    scheduling::v1::PriorityClass,
    core::v1::ResourceQuota,
    core::v1::LimitRange,
    storage::v1::StorageClass,
    core::v1::PersistentVolume,
    core::v1::PersistentVolumeClaim,
    core::v1::ServiceAccount,
    core::v1::ConfigMap,
    core::v1::Secret,
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
    core::v1::Service,
    core::v1::Endpoints,
    discovery::v1::EndpointSlice,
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
    core::v1::Event,
}
