//! The `apps` API group.

mod controller_revision;
mod daemon_set;
mod deployment;
pub(super) mod replica_set;
mod stateful_set;
#[cfg(test)]
mod tests;
