//! The controllers. Each is one module that implements [`Controller`], and one line in [`all`].
//!
//! A controller gathers its input from the cache and calls a pure planner. They run on the leader only.

pub mod admission_policy;
pub mod api_service;
pub mod autoscaler;
mod backoff;
mod certificate_cleanup;
mod counts;
pub mod crd;
pub mod cronjob;
pub mod daemonset;
pub mod deployment;
pub mod disruption;
pub mod extension_auth;
pub mod gc;
pub mod job;
pub mod local_api_services;
mod lost_connections;
pub mod namespace;
pub mod node;
pub mod pod_gc;
pub mod pod_network;
pub mod pods;
pub mod priority_class;
pub mod quota;
pub mod rbac;
pub mod replicaset;
pub mod retention;
pub mod root_ca;
pub mod service;
pub mod service_account;
pub mod statefulset;
mod system_namespaces;
pub mod volume;
pub mod workload;

use std::sync::Arc;
use std::time::Duration;

pub use node::cidr::PodRange;
use trellis_store::Store;

use crate::reconcile::{Controller, InputSource, Polled};

/// Fresh instances of every controller.
pub fn all(config: &Config) -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(node::NodeController::default()),
        Box::new(lost_connections::LostConnectionsController::default()),
        Box::new(node::ExclusivePodController::default()),
        Box::new(replicaset::ReplicaSetController::default()),
        Box::new(replicaset::ReplicationManager::default()),
        Box::new(deployment::DeploymentController::default()),
        Box::new(job::JobController::default()),
        Box::new(cronjob::CronJobController::default()),
        Box::new(autoscaler::AutoscalerController::default()),
        Box::new(service::EndpointSliceController),
        Box::new(service::EndpointsController::default()),
        Box::new(service::MirroringController),
        Box::new(service::LoadBalancerController::default()),
        Box::new(service::VirtualIpController::default()),
        Box::new(service::DnsServiceController),
        Box::new(service::IpAddressController),
        Box::new(service::ServiceCidrController::default()),
        Box::new(service::DnsEndpointsController),
        Box::new(system_namespaces::SystemNamespaceController),
        Box::new(certificate_cleanup::CertificateCleanupController),
        Box::new(pod_network::PodNetworkController::default()),
        Box::new(api_service::ApiServiceController::default()),
        Box::new(service_account::ServiceAccountController),
        Box::new(root_ca::RootCaController::default()),
        Box::new(rbac::RbacController::default()),
        Box::new(volume::ClaimController::default()),
        Box::new(volume::VolumeController::default()),
        Box::new(volume::AttachController::default()),
        Box::new(volume::AttributesClassController),
        Box::new(volume::EphemeralVolumeController),
        Box::new(volume::DefaultClassController::default()),
        Box::new(priority_class::SystemPriorityController),
        Box::new(disruption::DisruptionController),
        Box::new(quota::QuotaController),
        Box::new(statefulset::StatefulSetController::default()),
        Box::new(daemonset::DaemonSetController::default()),
        Box::new(crd::CrdController),
        Box::new(local_api_services::LocalApiServices::default()),
        Box::new(extension_auth::ExtensionAuthController::default()),
        Box::new(admission_policy::PolicyStatusController),
        Box::new(namespace::NamespaceController::default()),
        Box::new(gc::GarbageCollector::default()),
        Box::new(pod_gc::PodGcController::new(config.max_finished_pods)),
        Box::new(retention::EventRetention { ttl: config.event_ttl, max: config.max_events }),
    ]
}

/// Reads the current configuration from the store.
pub type ConfigReader = Arc<dyn Fn(&Store) -> Config + Send + Sync>;

/// The inputs that come from the store's system keyspace.
pub fn inputs(store: &Store, config: ConfigReader) -> Vec<Box<dyn InputSource>> {
    let (for_nodes, for_gc, for_settings) = (store.clone(), store.clone(), store.clone());
    let for_classes = store.clone();
    let for_services = store.clone();
    vec![
        Box::new(Polled(move || volume::DefaultClassRecord::read(&for_classes))),
        Box::new(Polled(move || trellis_apiserver::settings::read(&for_settings))),
        Box::new(Polled(move || node::PodRanges::read(&for_nodes, config(&for_nodes).pod_ranges))),
        Box::new(Polled(move || service::InitialRange::read(&for_services))),
        Box::new(Polled(move || gc::ServedSince::read(&for_gc))),
    ]
}

/// The controllers' settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// The cluster's Pod CIDRs, and how they are divided among Nodes.
    pub pod_ranges: Vec<PodRange>,
    /// How long Events are kept.
    pub event_ttl: Duration,
    /// How many Events are kept.
    pub max_events: usize,
    /// How many finished Pods are kept; Kubernetes' `--terminated-pod-gc-threshold`.
    pub max_finished_pods: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            pod_ranges: Vec::new(),
            event_ttl: retention::EVENT_TTL,
            max_events: retention::MAX_EVENTS,
            max_finished_pods: 12_500,
        }
    }
}
