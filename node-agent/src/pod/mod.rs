//! The life of a Pod: a pure machine ([`machine::Machine`]) that is told what happened and
//! answers what to do, the words of its status ([`status`]), and the drivers that do it
//! ([`worker`] for one Pod, [`manager`] for the set of them).
mod claims;
pub(crate) mod devices;
mod handback;
mod heap;
mod identity;
pub mod keeper;
pub mod manager;
pub(crate) mod shutdown;
pub mod steps;
pub(crate) mod stop_report;
mod termination_message;
pub mod worker;

pub use trellis_pod_machine::{backoff, event, machine, plan, status};
