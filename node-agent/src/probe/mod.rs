//! Probes: [`machine`] counts and times them without I/O, [`run`] tries them.
mod exec;
mod http;
pub mod machine;
mod response;
pub mod run;
