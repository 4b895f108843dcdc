//! The `apps` API group.

mod deployment;
mod replica_set;
