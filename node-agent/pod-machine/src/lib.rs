//! The lifecycle of one Pod, without I/O or a clock. The node agent drives it.
//!
//! A [`machine::Machine`] starts from a [`plan::PodPlan`], takes each [`event::Event`] with the current time, and returns
//! the [`event::Effect`]s to perform. [`status::build`] turns it into the Pod's status.
#![forbid(unsafe_code)]

pub mod backoff;
pub mod event;
pub mod machine;
pub mod plan;
pub mod probe;
pub mod status;
pub mod terminations;
