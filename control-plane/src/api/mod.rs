//! The API server. [`ops`] implements the operations for any kind and transport; [`grpc`] and `rest` carry them.

pub mod backend;
pub mod cluster;
pub mod grpc;
pub mod limits;
pub mod names;
pub mod ops;
pub(crate) mod rest;
pub mod reviews;
pub mod token_request;
pub(crate) mod volumes;

// Paths of release 0.1.
pub use grpc::{agents, images, nodes, oversize, pods, resources, status};
pub use grpc::{request_limiter as intake, response_buffer as unsent};
pub use limits as session;
