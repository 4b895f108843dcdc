//! The cluster checks. Each file collects its evidence and judges it with a pure function, `check`.

pub(crate) mod acknowledged_writes;
pub(crate) mod activity;

pub(crate) mod api_clients;
pub(crate) mod canary;
pub(crate) mod convergence;
pub(crate) mod identity;
pub(crate) mod linearizability;
pub(crate) mod member_state;
pub(crate) mod policy;
pub(crate) mod watches;

pub(crate) use trellis_lab_history::outcome::{Outcome, Status, Violation};
