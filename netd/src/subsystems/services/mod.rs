//! Services and host ports, implemented as DNAT in one nftables table for each family.
//!
//! ```text
//!   catalog ─► frontends ─► planner ─► ruleset ─► sync ─► kernel
//!   records    per Service  conflicts,  elements   transactions, drift,
//!              or Pod       differences and chains stale UDP and affinity entries
//! ```
//! A *frontend* is an address, protocol and port that clients connect to. Everything up to `sync` is pure.

mod affinity;
mod frontends;
mod health;
mod loopback;
mod planner;
mod ruleset;
mod sync;
#[cfg(test)]
mod tests;

pub(crate) use health::serve_health_checks;
pub(crate) use health::serve_health_checks_of;
pub use health::{HealthCheck, HealthChecks};
pub(crate) use loopback::serve_loopback_ports;
pub use loopback::{LoopbackPort, LoopbackPorts};
pub(crate) use ruleset::TABLE;
pub(crate) use sync::{Listeners, Proxy};

use crate::kernel::KernelError;
use crate::kernel::family::Address;
use crate::kernel::table::{Family, Table};

/// The port of the node's DNS server, on the Pods' gateway address. Port 53 is left to the node's own resolver.
pub const DNS_SERVER_PORT: u16 = trellis_proto::ports::DNS_SERVER;
/// The packet mark bit that identifies a Pod's new connection to itself through a Service.
pub const HAIRPIN_MARK: u32 = 0x2000;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Opens a handle for the Service table in the calling thread's network namespace.
pub fn open_table() -> Result<Table, KernelError> {
    open_twin()
}

/// As [`open_table`], for either family.
pub(crate) fn open_twin<A: Address>() -> Result<Table<A>, KernelError> {
    Table::open_twin(Family::Ip, TABLE)
}
