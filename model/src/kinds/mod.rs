//! The served kinds: one strategy file each, under its API group.

/// Defines the named methods of a [`Strategy`](crate::resource::Strategy) as most kinds need them: a new object has
/// an empty status, the status is the field `status`, and any change of `spec` is a new generation.
macro_rules! standard_methods {
    (prepare_create) => {
        fn prepare_create(&mut self) {
            self.status = Some(Default::default());
        }
    };
    (copy_status) => {
        fn copy_status(&mut self, from: &Self) {
            self.status.clone_from(&from.status);
        }
    };
    (spec_changed) => {
        fn spec_changed(&self, old: &Self) -> bool {
            self.spec != old.spec
        }
    };
    ($first:ident, $($rest:ident),+) => {
        standard_methods!($first);
        standard_methods!($($rest),+);
    };
}

mod admissionregistration;
pub(crate) mod apiextensions;
mod apiregistration;
mod apps;
mod autoscaling;
mod batch;
mod certificates;
mod coordination;
mod core;
mod discovery;
mod flowcontrol;
mod networking;
mod node;
mod policy;
mod rbac;
mod resource;
pub(crate) mod scheduling;
mod storage;

/// The generated types, by group and version.
mod api {
    pub use k8s_openapi::api::*;
    pub use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions;
    pub use k8s_openapi::kube_aggregator::pkg::apis::apiregistration;
}

// In the order in which objects are best created. `make tables` reads this list.
crate::resource::registry::registry! {
    core::v1::Namespace,
    core::v1::Node,
    apiextensions::v1::CustomResourceDefinition,
    scheduling::v1::PriorityClass,
    node::v1::RuntimeClass,
    flowcontrol::v1::PriorityLevelConfiguration,
    flowcontrol::v1::FlowSchema,
    resource::v1::DeviceClass,
    resource::v1::ResourceSlice,
    resource::v1::ResourceClaimTemplate,
    resource::v1::ResourceClaim,
    core::v1::ResourceQuota,
    core::v1::LimitRange,
    storage::v1::CSIDriver,
    storage::v1::CSINode,
    storage::v1::StorageClass,
    storage::v1::VolumeAttributesClass,
    storage::v1::CSIStorageCapacity,
    core::v1::PersistentVolume,
    core::v1::PersistentVolumeClaim,
    storage::v1::VolumeAttachment,
    core::v1::ServiceAccount,
    rbac::v1::ClusterRole,
    rbac::v1::ClusterRoleBinding,
    rbac::v1::Role,
    rbac::v1::RoleBinding,
    certificates::v1::CertificateSigningRequest,
    core::v1::ConfigMap,
    core::v1::Secret,
    networking::v1::NetworkPolicy,
    policy::v1::PodDisruptionBudget,
    networking::v1::ServiceCIDR,
    networking::v1::IPAddress,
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
    apiregistration::v1::APIService,
    admissionregistration::v1::MutatingAdmissionPolicy,
    admissionregistration::v1::MutatingAdmissionPolicyBinding,
    admissionregistration::v1::ValidatingAdmissionPolicy,
    admissionregistration::v1::ValidatingAdmissionPolicyBinding,
    admissionregistration::v1::MutatingWebhookConfiguration,
    admissionregistration::v1::ValidatingWebhookConfiguration,
}

#[cfg(test)]
mod tests;
