//! What the words of the API mean: object types, defaults, validation, selectors, quantities,
//! merging, and the NetworkPolicy decision.
//!
//! Nothing here does I/O, looks at a clock or runs a task: every function answers from its
//! arguments alone, so that the control plane, the daemons and the command line all decide the
//! same. Randomness and time are given by the caller. The one exception is [`batch::time_zone`].
//!
//! The rules followed are those of Kubernetes 1.37 for the kinds that [`Resource`] lists.
#![forbid(unsafe_code)]

pub mod accessors;
pub mod apply;
pub mod autoscaling;
pub mod backup;
pub mod backup_location;
pub mod batch;
pub mod canonical;
pub mod capabilities;
pub mod cni;
pub mod conditions;
pub mod defaults;
pub mod devices;
pub mod disk_io;
pub mod dual_stack;
pub mod duration;
pub mod ephemeral;
mod equality;
pub mod evacuation;
pub mod failover;
pub mod field;
pub mod forwarding;
pub mod hash;
pub mod host_data;
pub mod images;
pub mod jsonpath;
mod kinds;
pub mod linux_capabilities;
pub mod lost_pods;
pub mod merge;
pub mod message;
pub mod names;
mod newer_fields;
pub mod node_affinity;
pub mod node_labels;
pub mod node_loss;
pub mod note;
pub mod patch;
pub mod pod_resources;
pub mod pod_security;
pub mod policy;
pub mod quantity;
pub mod quota;
pub mod rbac;
pub mod resource;
pub mod resources;
pub mod restart;
pub mod s3;
pub mod schema;
pub mod selector;
pub mod service;
pub mod service_account;
pub mod settings;
pub mod storage;
pub mod strict;
mod struct_fields;
pub mod table;
pub mod taints;
pub mod thresholds;
pub mod tunnel;
pub mod validate;
pub mod virtual_ip;
pub mod volume_move;
pub mod warnings;
pub mod workload;
pub mod yaml;

pub use equality::semantically_equal;
pub use field::FieldError;
pub use k8s_openapi;
pub use kinds::apiextensions::custom_resource_definition::CRD_FINALIZER;
pub use kinds::scheduling::priority_class::SYSTEM_PRIORITY_CLASSES;
pub use names::{NodeName, PodUid, Revision};
pub use quantity::Quantity;
pub use resource::{AnyObject, ObjectError, Resource, Subresource, Typed};
