//! The volumes and classes of an inventory, as `volumes` arranges them on first use.

use std::collections::BTreeMap;

use trellis_model::warnings::rules::Finding;

/// What every claim would otherwise search all volumes and classes for.
pub(crate) struct Index {
    pub default_class: Option<String>,
    pub by_class: BTreeMap<String, StaticVolumes>,
}

#[derive(Default)]
pub(crate) struct StaticVolumes {
    /// A claim may get any volume of its class, so the most demanding one counts.
    pub needs: Vec<Finding>,
    pub labels: Vec<Option<BTreeMap<String, String>>>,
    /// Positions in `labels`.
    pub by_label: BTreeMap<(String, String), Vec<usize>>,
}
