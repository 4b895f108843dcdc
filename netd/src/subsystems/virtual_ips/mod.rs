//! Virtual IPs: one node of each LAN answers ARP for an address.
//!
//! ```text
//!   engine ─► candidacy ─► speaker ─► election ─► frame ─► packet sockets
//!                             └─► report ─► the Service's status
//! ```
//! No interface has the address. Every node has the Service rules for it, so ARP only decides where packets arrive.

mod candidacy;
mod election;
mod frame;
mod handover;
mod report;
mod speaker;

pub use candidacy::Candidacies;
pub(crate) use candidacy::Planner;
pub(crate) use handover::open_table;
pub(crate) use report::Reporter;
pub(crate) use speaker::Speaker;
