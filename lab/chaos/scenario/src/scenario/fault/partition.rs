//! The shapes of partitions, and flapping.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::{Action, DEFAULT_DURATION, FaultTable};
use crate::{
    Result,
    scenario::{
        Target,
        source::{Source, Time},
    },
};

const MIN_FLAP: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// Each group reaches only itself.
    Split,
    /// What the first group sends is dropped.
    OneWay,
    /// Nodes outside the groups reach everyone.
    Partial(PartitionShape),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PartitionShape {
    /// The middle group reaches both halves, which do not reach each other.
    Bridge,
    /// Each group reaches just enough of its neighbors on both sides to see a majority.
    Ring,
}

impl PartitionShape {
    /// Whether it separates the groups with these indexes.
    pub fn cuts(self, a: usize, b: usize, groups: usize) -> bool {
        match self {
            Self::Bridge => a.min(b) < groups / 2 && groups / 2 < a.max(b),
            Self::Ring => a.abs_diff(b).min(groups - a.abs_diff(b)) > (groups / 2).div_ceil(2),
        }
    }

    pub(super) fn min_groups(self) -> usize {
        match self {
            Self::Bridge => 3,
            Self::Ring => 4,
        }
    }

    /// Gives each node of a list a group of its own. Without a list, the lab's other nodes fill the places.
    pub(super) fn arrange(self, written: Vec<Vec<Target>>, nodes: usize) -> Vec<Vec<Target>> {
        let mut all = vec![vec![Target::Any]; nodes];
        match &written[..] {
            [] => {}
            [one] if one.len() == 1 => all[nodes / 2].clone_from(one),
            [list] => return list.chunks(1).map(<[Target]>::to_vec).collect(),
            _ => return written,
        }
        all
    }
}

impl fmt::Display for PartitionShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Partition {
    one_way: bool,
    shape: Option<Spanned<PartitionShape>>,
    flap: Option<Spanned<Time>>,
}

impl Source<'_> {
    pub(super) fn partition(&self, fields: &Partition, table: &FaultTable) -> Result<Action> {
        let shape = self.validated(&fields.shape, |_| !fields.one_way, "a one-way partition cannot have a shape")?;
        let layout = if fields.one_way { Layout::OneWay } else { shape.map_or(Layout::Split, Layout::Partial) };
        let duration = table.duration.map_or(DEFAULT_DURATION, |duration| duration.min);
        let why = "flap must be at least 200ms, and shorter than the fault's duration";
        let flap = self.validated(&fields.flap, |flap| (MIN_FLAP..duration).contains(&flap.0), why)?;
        Ok(Action::Partition { layout, flap: flap.map(|flap| flap.0) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::PartitionShape::{self, Bridge, Ring};

    fn views(shape: PartitionShape, nodes: usize) -> Vec<Vec<usize>> {
        (0..nodes).map(|a| (0..nodes).filter(|b| !shape.cuts(a, *b, nodes)).collect()).collect()
    }

    #[test]
    fn only_the_bridge_sees_both_halves() {
        assert_eq!(views(Bridge, 3), [vec![0, 1], vec![0, 1, 2], vec![1, 2]]);
        assert_eq!(views(Bridge, 5)[1..4], [vec![0, 1, 2], vec![0, 1, 2, 3, 4], vec![2, 3, 4]]);
    }

    #[test]
    fn in_a_ring_every_node_sees_a_different_majority() {
        for nodes in Ring.min_groups()..20 {
            let views = BTreeSet::from_iter(views(Ring, nodes));
            assert!(views.len() == nodes && views.iter().all(|view| view.len() > nodes / 2), "{views:?}");
        }
    }
}
