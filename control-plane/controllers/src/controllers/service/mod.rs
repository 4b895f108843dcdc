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

pub(crate) use addresses::{InitialRange, IpAddressController, ServiceCidrController};
pub(crate) use dns::DnsServiceController;
pub(crate) use dns_endpoints::DnsEndpointsController;
pub(crate) use endpoint_slice::EndpointSliceController;
pub(crate) use endpoints::EndpointsController;
pub(crate) use load_balancer::LoadBalancerController;
pub(crate) use mirroring::MirroringController;
use trellis_model::{Resource, Typed};
pub(crate) use virtual_ips::VirtualIpController;

use crate::reconcile::{Item, ObjectKey};

/// The key of the Service that has the same name as `item`.
fn service_key<T: Typed>(item: &Item<T>) -> ObjectKey {
    ObjectKey::new(Resource::Service, item.namespace(), item.name())
}
