//! The life of a Pod: a pure machine ([`machine::Machine`]) that is told what happened and
//! answers what to do, the words of its status ([`status`]), and the drivers that do it
//! ([`worker`] for one Pod, [`manager`] for the set of them).
pub mod admission;
pub(crate) mod clock;
pub(crate) mod devices;
pub mod eviction;
mod handback;
mod heap;
mod identity;
pub mod keeper;
pub mod log_layout;
pub(crate) mod mailbox;
pub mod manager;
pub(crate) mod metrics;
pub mod persist;
pub mod registry;
pub(crate) mod reserve;
pub(crate) mod shutdown;
pub mod steps;
pub(crate) mod stop_report;
mod termination_message;
pub(crate) mod transfers;
pub mod worker;

pub use trellis_pod_machine::{backoff, event, machine, plan, status};
