//! What a report keeps so that its run can be repeated, as a whole or with fewer faults.

use serde::{Deserialize, Serialize};
use toml::Table;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Recording {
    /// The scenario without its faults.
    pub scenario: Table,
    pub control_planes: usize,
    pub workers: usize,
    /// In the order in which they started.
    pub faults: Vec<RecordedFault>,
    /// The most serious first.
    pub failures: Vec<Failure>,
}

/// One occurrence of a fault, as `[[fault]]` tables with its exact duration.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecordedFault {
    pub label: String,
    /// It names the nodes, unless the scenario asked for the node of a Pod that another run can find again.
    pub by_node: Table,
    /// It follows the Pod or the role that was on the node, which may be elsewhere in another run.
    pub by_role: Table,
}

/// One way in which a check failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Failure {
    pub check: String,
    /// Such as `lost writes`, or the limit that was exceeded.
    pub kind: String,
    /// Whether it is a check of Trellis itself.
    pub cluster: bool,
    /// The indexes of the faults near its violations, likeliest first.
    pub suspects: Vec<usize>,
}

impl Failure {
    pub fn is_same_as(&self, other: &Self) -> bool {
        (&self.check, &self.kind, self.cluster) == (&other.check, &other.kind, other.cluster)
    }
}
