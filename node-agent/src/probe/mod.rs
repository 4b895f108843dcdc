//! Probes: [`machine`] counts and times them without I/O, [`run`] tries them.
mod exec;
mod http;
mod response;
pub mod run;

pub use trellis_pod_machine::probe as machine;
