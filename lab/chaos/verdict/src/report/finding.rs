//! A weakness that a test has shown.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::{objects::Workload, weakness::Weakness};

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    pub weakness: Weakness,
    /// The one to change.
    pub workload: Workload,
    pub what_broke: String,
    pub cause: String,
    pub fix: String,
    /// The index of the fault that showed it.
    pub fault: usize,
    /// The workloads whose checks hung, if that is the only evidence. Their own retries would explain it too.
    #[serde(skip)]
    pub inferred_from: BTreeSet<Workload>,
    /// A second run must show it too.
    #[serde(skip)]
    pub needs_confirmation: bool,
}
