//! Partitions that cut only some links, so that the nodes disagree about who is reachable.

use std::time::Duration;

use super::{
    Context, Injector, Observation,
    network::{FEW_PROBES, Path, no_path},
};
use crate::{Result, backend::ChaosTarget, record::FaultRecord, scenario::PartitionShape};

pub(super) struct PartialPartition {
    pub shape: PartitionShape,
    pub groups: Vec<Vec<String>>,
}

impl PartialPartition {
    /// The indexes of every two groups.
    fn pairs(&self) -> impl Iterator<Item = (usize, usize)> + use<> {
        (0..self.groups.len()).flat_map(|b| (0..b).map(move |a| (a, b)))
    }

    fn is_cut(&self, (a, b): (usize, usize)) -> bool {
        self.shape.cuts(a, b, self.groups.len())
    }

    /// Probes one link that is cut and one that stays from each group, as far as it has them to later groups.
    fn observe(&self, cx: &Context<'_>, is_in_effect: bool) -> Result<Observation> {
        let mut pairs: Vec<_> = self.pairs().filter(|pair| is_in_effect || self.is_cut(*pair)).collect();
        pairs.sort_by_key(|pair| (!self.is_cut(*pair), pair.0));
        pairs.dedup_by_key(|pair| (self.is_cut(*pair), pair.0));
        let path = |(a, b): (usize, usize)| Path::best(cx, &self.groups[a], &self.groups[b]);
        if !pairs.iter().any(|pair| self.is_cut(*pair) && path(*pair).is_some()) {
            return Ok(no_path(&self.groups.concat()));
        }
        Observation::of_each(pairs, |pair| {
            let Some(path) = path(pair) else { return Ok(no_path(&self.groups[pair.0])) };
            let echoes = path.probe(cx.lab, FEW_PROBES, Duration::ZERO)?;
            let expects_silence = is_in_effect && self.is_cut(pair);
            Ok(Observation::seen_if((echoes.answered == 0) == expects_silence, path.describe(&echoes)))
        })
    }
}

impl Injector for PartialPartition {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        lab.require_lab("a partition")?.cut_links(&[])
    }

    /// No node counts as impaired: each still reaches some of the others, so all requests count.
    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("{} partition {targets}", self.shape);
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        let mut links = Vec::new();
        for (a, b) in self.pairs().filter(|pair| self.is_cut(*pair)) {
            for one in &self.groups[a] {
                links.extend(self.groups[b].iter().map(|other| [one.clone(), other.clone()]));
            }
        }
        cx.lab.require_lab("a partition")?.cut_links(&links)
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, true)
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        cx.lab.require_lab("a partition")?.partition(&[])
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, false)
    }
}
