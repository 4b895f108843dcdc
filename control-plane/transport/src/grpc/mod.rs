//! The gRPC transport. A handler decodes the request, calls an operation and maps the error.

pub mod access;
pub mod agents;
mod audited;
pub mod cluster;
pub mod discovery;
pub mod error_details;
pub mod evictions;
pub mod evidence;
pub mod image_catalog;
pub mod images;
pub mod login;
pub mod managed_writes;
pub mod metrics;
pub mod network;
pub mod nodes;
pub mod oversize;
mod paths;
pub mod pods;
mod proxy;
#[cfg(test)]
mod reference;
pub mod request_limiter;
pub mod resources;
pub mod response_buffer;
mod restores;
pub mod settings;
pub mod support;
mod trash;
pub mod volumes;
mod writes;

use crate::status;
