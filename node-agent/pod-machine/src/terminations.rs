//! Counts container exits for `kubelet_terminated_containers_total`.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use super::machine::Ended;
use super::plan::Role;

/// The labels of one series. There are 256 exit codes and a few reasons, which bounds their number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Termination {
    /// `container`, `init_container` or `ephemeral_container`.
    pub container_type: &'static str,
    /// As in the container's status.
    pub exit_code: i32,
    /// Such as `Completed` or `OOMKilled`.
    pub reason: String,
}

impl Termination {
    pub(crate) fn new(role: Role, ended: &Ended) -> Self {
        let container_type = match role {
            Role::Init | Role::Sidecar => "init_container",
            Role::Main => "container",
            Role::Ephemeral => "ephemeral_container",
        };
        Self { container_type, exit_code: ended.exit.code, reason: ended.reason.clone() }
    }
}

/// The exits of all Pods since the agent started.
#[derive(Debug, Default)]
pub struct Terminations(Mutex<BTreeMap<Termination, u64>>);

impl Terminations {
    /// Adds one exit.
    pub fn count(&self, termination: Termination) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(termination).or_default() += 1;
    }

    /// The count of each series.
    pub fn totals(&self) -> BTreeMap<Termination, u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
