//! The real shim with real containers.
#![allow(clippy::unwrap_used, missing_docs)]

mod common;
mod exec;
mod figures;
mod filter;
mod real;
mod start;
mod sub_paths;
