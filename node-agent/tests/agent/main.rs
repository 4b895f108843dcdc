//! The real agent and shim, with a fake control plane and a fake netd.
#![allow(clippy::unwrap_used, missing_docs)]

mod access;
mod common;
mod dual_stack;
mod events;
mod inside;
mod lifecycle;
mod mounts;
mod outlive;
mod pods;
mod restore;
mod volumes;
