//! Operations on the cluster as a whole, which involve other members or the node agents.
//!
//! A transport authorizes the caller, calls an operation here, and maps its typed error. Any member serves these calls.
//! An operation that outlasts its request is recorded in the store, and a loop under
//! [`while_leading`](trellis_base::leader::while_leading) carries it out, so that the next leader can resume it.
#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "items are public only for the transports and the start-up code")]

pub mod aggregation;
mod cluster;
pub mod flows;
pub mod images;
pub mod locator;
pub mod membership;
pub mod outbound;
pub mod pki;
pub mod refusals;
pub mod revocations;
pub mod rotation;
pub mod samples;
pub mod token;
pub mod upgrade;
pub mod webhooks;

pub use cluster::ClusterOps;
