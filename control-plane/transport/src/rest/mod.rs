//! The Kubernetes REST API, over the same operations, authorization and limits as gRPC.
//!
//! [`mod@router`] authenticates a request, parses its path into a [`Route`], authorizes it and picks the handler. Handlers
//! decode options, call [`Ops`] and render the result through a [`view::View`]. Every failure is an [`Error`], which is
//! sent as a `Status` object.

mod access;
mod aggregated;
mod api_metrics;
mod autoscaling_v1;
mod body;
mod connect;
mod deadline;
mod delete;
mod discovery;
mod error;
mod events;
mod health;
mod list_options;
mod metrics;
mod node_proxy;
pub(crate) mod openapi;
mod openid;
#[doc(hidden)] // Public for the fuzz targets.
pub mod protobuf;
mod queuing;
mod read;
mod registry;
mod request;
pub(crate) mod response;
mod reviews;
mod route;
mod router;
pub(crate) mod streams;
mod subresources;
mod versions;
mod view;
mod watch;
mod write;

use std::sync::Arc;

pub(crate) use axum::response::Response;
pub(crate) use error::{Error, Result, Terminated};
pub(crate) use request::{Query, Request};
pub(crate) use route::Route;
pub use router::router;
#[doc(hidden)] // Public for the fuzz targets.
pub use streams::spdy::frame as spdy_frame;
use tokio_util::sync::CancellationToken;
use trellis_apiserver::ops::Ops;
use trellis_base::agents::Agents;
use trellis_management::aggregation::Aggregator;
use trellis_proto::monitoring::Metrics;
use trellis_store::raft::Consensus;
pub use versions::ALTERNATE_VERSIONS;
pub use versions::built_in_versions;

use super::limits::Limits;

/// What all handlers share.
#[derive(Clone)]
pub struct State {
    pub ops: Ops,
    pub limits: Limits,
    pub agents: Agents,
    pub aggregator: Aggregator,
    pub consensus: Consensus,
    /// Adds the metrics of requests and of the audit log to `/metrics`.
    pub collect_requests: Arc<dyn Fn(&mut Metrics) + Send + Sync>,
    /// Cancelled when the member stops. Long-running requests must end then.
    pub stop: CancellationToken,
}
