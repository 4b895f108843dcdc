//! Services and host ports.

pub mod catalog;

pub use catalog::{Catalog, DNS_SERVICE, EndpointRecord, PortRecord, ServiceRecord, SliceRecord};

/// The port of the cluster DNS address.
pub const DNS_PORT: u16 = 53;
/// The port of the node's DNS server, on the Pods' gateway address. Port 53 is left to the node's own resolver.
pub const DNS_SERVER_PORT: u16 = 553;
/// The packet mark bit on the first packet of a Pod's connection to itself through a Service.
pub const HAIRPIN_MARK: u32 = 0x2000;
