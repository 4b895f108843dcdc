//! The released paths of the API server's modules.
#![allow(missing_docs)]

pub use trellis_apiserver::{backend, names, ops, reviews, token_request};
pub use trellis_transport::grpc::{agents, images, nodes, oversize, pods, resources, status};
pub use trellis_transport::{cluster, grpc, limits};

// A `use` cannot be deprecated, but a module can.
#[deprecated = "use `grpc::request_limiter`"]
pub mod intake {
    pub use trellis_transport::grpc::request_limiter::*;
}

#[deprecated = "use `grpc::response_buffer`"]
pub mod unsent {
    pub use trellis_transport::grpc::response_buffer::*;
}

#[deprecated = "use `limits`"]
pub mod session {
    pub use trellis_transport::limits::*;
}
