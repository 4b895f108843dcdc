//! The life of a Pod: a pure machine ([`machine::Machine`]) that is told what happened and
//! answers what to do, the words of its status ([`status`]), and the drivers that do it
//! ([`worker`] for one Pod, [`manager`] for the set of them).
pub mod admission;
pub mod backoff;
pub(crate) mod clock;
pub(crate) mod devices;
pub mod event;
pub mod eviction;
mod handback;
mod heap;
mod identity;
pub mod keeper;
pub mod log_layout;
pub mod machine;
pub(crate) mod mailbox;
pub mod manager;
pub(crate) mod metrics;
pub mod persist;
pub mod plan;
pub mod registry;
pub(crate) mod reserve;
pub(crate) mod shutdown;
pub mod status;
pub mod steps;
pub(crate) mod stop_report;
mod termination_message;
pub(crate) mod terminations;
pub(crate) mod transfers;
pub mod worker;
