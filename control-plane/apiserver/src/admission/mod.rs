//! Admission: from an object that a client or controller wants to write to what the store takes.
//!
//! ```text
//! set defaults → plugins mutate → [policies and webhooks mutate] → plugins allocate → validate → plugins validate
//!   → [policies and webhooks validate] → encode → plugins extend the transaction
//! ```
//!
//! The steps in brackets can wait for the network. They run only for requests that a rule names, and
//! `ops/review.rs` places them between the others, which are synchronous.
//!
//! Plugins read the local replica, which may lag. The operations repeat a rejected request behind a read barrier, and a
//! plugin that must not admit on stale data adds a precondition in [`Plugin::extend`].

mod attributes;
mod certificate_requests;
mod context;
mod conversion;
mod custom_resources;
mod default_tolerations;
mod dynamic;
mod expressions;
mod held_releases;
mod ingress_class;
mod k3s_addresses;
mod limit_range;
mod matching;
mod node_names;
mod node_path;
mod node_release;
mod outdated;
mod owner_references;
pub mod ownership;
mod pipeline;
mod pod_security;
mod policy;
mod priority;
mod replacements;
mod resize;
mod resource_quota;
mod review;
mod rollback;
mod runtime_class;
mod service_account;
mod service_allocation;
mod service_cidr;
mod spelling;
mod status;
mod storage_class;
mod stored_data_source;
mod strict_addresses;
mod topology_labels;
mod user_namespaces;
mod webhook;

pub(crate) use attributes::Attributes;
pub use attributes::{Notes, Operation, WriteOptions};
pub(crate) use context::Context;
pub(crate) use conversion::stored_api_version;
pub(crate) use dynamic::Hooks;
pub use held_releases::HELD_RELEASE_PREFIX;
pub use matching::AlternateVersion;
pub(crate) use matching::{Matcher, Version};
pub(crate) use pipeline::Rejection;
pub use pipeline::set_propagation;
pub use pipeline::{AGGREGATED_CONTENT, Admission, Change, FOREGROUND, ORPHAN, Prepared, has_finalizers};
pub(crate) use pipeline::{Fate, Settled};
pub use policy::type_warnings;
pub(crate) use review::{Payload, Review, View};
pub use service_allocation::restored as restored_services;
pub(crate) use status::{is_status_report, status_metadata, written_part};
pub(crate) use topology_labels::add_topology_labels;
pub use topology_labels::copy_topology_labels;
use trellis_model::{AnyObject, Subresource};
use trellis_store::{Op, Store};

use crate::auth::Caller;
use crate::error::ApiError;
use crate::stored::parse;
pub use crate::stored::{stored, stored_in};
pub use crate::uid::random_uid;

/// In the order in which they run.
const PLUGINS: &[&dyn Plugin] = &[
    &service_account::ServiceAccounts,
    &service_allocation::ServiceAllocation,
    &service_cidr::ServiceCidrs,
    &strict_addresses::StrictAddresses,
    &k3s_addresses::K3sAddresses,
    &storage_class::StorageClasses,
    &node_path::NodePaths,
    &ingress_class::IngressClasses,
    &topology_labels::TopologyLabels,
    &priority::Priorities,
    &runtime_class::RuntimeClasses,
    &limit_range::LimitRanges,
    &replacements::Replacements,
    &resize::Resize,
    &pod_security::PodSecurity,
    &node_release::NodeRelease,
    &user_namespaces::UserNamespaces,
    &node_names::NodeNames,
    &certificate_requests::CertificateRequests,
    &custom_resources::CustomResources,
    &held_releases::HeldReleases,
    &rollback::NewValues,
    &resource_quota::ResourceQuotas,
];

/// The write that a plugin is asked about.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The local replica.
    pub store: &'a Store,
    /// Who writes.
    pub caller: &'a Caller,
    /// The stored object; `None` for a create.
    pub old: Option<&'a AnyObject>,
    /// The part of the object that is written.
    pub subresource: Subresource,
}

/// One admission rule. It is called for every kind and returns early for those it does not concern.
///
/// `mutate` and `validate` see every create and the updates of clients. `extend` sees every transaction.
/// In a write to its status, a Pod may come without its spec; see [`crate::raw_spec`].
pub(crate) trait Plugin: Sync {
    /// Changes a defaulted object that has not been validated yet. It may be called again with its own result, and
    /// before a new object has its uid or its generated name.
    ///
    /// # Errors
    /// The reason for rejecting the request.
    fn mutate(&self, _request: &Request<'_>, _object: &mut AnyObject) -> Result<(), ApiError> {
        Ok(())
    }

    /// Assigns values from a shared range, after everything that can change what the object needs.
    ///
    /// # Errors
    /// The range is exhausted.
    fn allocate(&self, _request: &Request<'_>, _object: &mut AnyObject) -> Result<(), ApiError> {
        Ok(())
    }

    /// Checks a valid object, and may add warnings for the client.
    ///
    /// # Errors
    /// The reason for rejecting the request.
    fn validate(
        &self,
        _request: &Request<'_>,
        _object: &AnyObject,
        _warnings: &mut Vec<String>,
    ) -> Result<(), ApiError> {
        Ok(())
    }

    /// Appends operations that must commit together with `ops`. Existing ones keep their positions.
    ///
    /// # Errors
    /// The reason for rejecting the whole transaction.
    fn extend(&self, _admission: &Admission, _store: &Store, _ops: &mut Vec<Op>) -> Result<(), ApiError> {
        Ok(())
    }
}
