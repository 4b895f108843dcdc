//! The controllers behind Services.
//!
//! ```text
//!   Service with a selector + Pods ──> EndpointSlices, Endpoints
//!   Service without one + Endpoints ──> EndpointSlices (mirrored)
//!   LoadBalancer Service + Nodes, EndpointSlices, host ports ──> status.loadBalancer
//! ```
//!
//! netd reads only Services and EndpointSlices.

mod addresses;
mod backends;
mod dns;
mod dns_endpoints;
#[cfg(test)]
mod dual_stack_tests;
mod endpoint_slice;
mod endpoints;
mod load_balancer;
mod mirroring;
mod selection;
mod slices;
#[cfg(test)]
mod tests;
mod virtual_ips;

pub use addresses::{InitialRange, IpAddressController, ServiceCidrController};
pub use dns::DnsServiceController;
pub use dns_endpoints::DnsEndpointsController;
pub use endpoint_slice::EndpointSliceController;
pub use endpoints::EndpointsController;
pub use load_balancer::LoadBalancerController;
pub use mirroring::MirroringController;
use trellis_model::{Resource, Typed};
pub use virtual_ips::VirtualIpController;

use crate::reconcile::{Item, ObjectKey};

/// The key of the Service that has the same name as `item`.
fn service_key<T: Typed>(item: &Item<T>) -> ObjectKey {
    ObjectKey::new(Resource::Service, item.namespace(), item.name())
}
