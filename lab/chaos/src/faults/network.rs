//! Faults of the links between nodes. ICMP echo requests from node to node prove them.

use std::time::Duration;

use trellis_proto::patience::stretched;

use super::{Context, Injector, Observation, Overlap};
use crate::{
    Result,
    backend::ChaosTarget,
    fault::state::WHOLE,
    helper::{self, Request, echo::Echoes},
    record::FaultRecord,
    scenario::{Action, Layout},
    topology::Topology,
};

/// A probe that has no answer after this long, in addition to any injected delay, is lost.
pub(super) const ANSWER_TIME: Duration = Duration::from_millis(100);
/// No probe is waited for longer, so that a proof does not prolong a fault.
const MAX_WAIT: Duration = Duration::from_millis(500);
pub(super) const FEW_PROBES: u32 = 4;
/// The probes stop at the first loss. At the smallest share, 0.01%, this many lose four on average.
const LOSS_PROBES: u32 = 20_000;
const NO_LOSS_PROBES: u32 = 256;

/// The way from one node to another and back, under the other faults that are in effect.
pub(super) struct Path<'a> {
    from: &'a str,
    to: &'a str,
    blocked: bool,
    lossy: bool,
    delay: Duration,
}

impl<'a> Path<'a> {
    fn new(others: &[Overlap<'_>], from: &'a str, to: &'a str) -> Self {
        let mut path = Self { from, to, blocked: false, lossy: false, delay: Duration::ZERO };
        for other in others {
            let side = |node: &str| other.groups.iter().position(|group| group.iter().any(|own| own == node));
            let ends = u32::from(other.hits(from)) + u32::from(other.hits(to));
            match other.action {
                Action::Partition { layout: Layout::Partial(shape), .. } => {
                    path.blocked |= side(from).zip(side(to)).is_some_and(|(a, b)| shape.cuts(a, b, other.groups.len()));
                }
                Action::Partition { .. } => path.blocked |= side(from) != side(to),
                _ if ends == 0 => {}
                Action::Loss(WHOLE) => path.blocked = true,
                Action::Loss(_) => path.lossy = true,
                Action::Delay(by) => path.delay += *by * 2 * ends,
                action => path.blocked |= action.stops_nodes(),
            }
        }
        path.blocked |= path.delay > MAX_WAIT;
        path
    }

    /// The least disturbed path from one of `sources` to one of `destinations`, unless all are blocked.
    pub fn best(cx: &Context<'_>, sources: &'a [String], destinations: &'a [String]) -> Option<Self> {
        let pairs = sources.iter().flat_map(|from| destinations.iter().map(move |to| (from, to)));
        let paths = pairs.filter(|(from, to)| from != to).map(|(from, to)| Self::new(&cx.others, from, to));
        paths.filter(|path| !path.blocked).min_by_key(|path| (path.lossy, path.delay))
    }

    pub fn probe(&self, lab: &dyn ChaosTarget, count: u32, own_delay: Duration) -> Result<Echoes> {
        let wait = stretched(ANSWER_TIME) + self.delay + own_delay.min(MAX_WAIT);
        helper::ask(lab, self.from, &Request::Echo { to: lab.topology().node(self.to)?.address, count, wait })
    }

    pub fn describe(&self, echoes: &Echoes) -> String {
        format!("{} of {} probes from {} to {} were answered", echoes.answered, echoes.sent, self.from, self.to)
    }
}

pub(super) fn no_path(nodes: &[String]) -> Observation {
    Observation::Masked(format!("no undisturbed link is left to probe from {}", nodes.join(", ")))
}

/// Observes the link of each node, towards a node that the fault spares if there is one.
fn observe_links(
    cx: &Context<'_>,
    nodes: &[String],
    mut observe: impl FnMut(&Path<'_>) -> Result<Observation>,
) -> Result<Observation> {
    let spared = others(nodes, cx.lab.topology());
    Observation::of_each(nodes.chunks(1), |node| {
        match Path::best(cx, node, &spared).or_else(|| Path::best(cx, node, nodes)) {
            Some(path) => observe(&path),
            None => Ok(no_path(node)),
        }
    })
}

pub(super) struct Partition {
    pub groups: Vec<Vec<String>>,
    pub one_way: bool,
}

impl Partition {
    /// The nodes that the packets of `group` must not reach.
    fn beyond(&self, group: &[String], topology: &Topology) -> Vec<String> {
        match self.groups.get(1) {
            Some(second) if self.one_way => second.clone(),
            _ => others(group, topology),
        }
    }

    /// Probes across the partition, once from each group that it cuts off.
    fn observe(&self, cx: &Context<'_>, expect_answers: bool) -> Result<Observation> {
        let cut_off = if self.one_way { &self.groups[..1] } else { &self.groups[..] };
        Observation::of_each(cut_off, |group| {
            let beyond = self.beyond(group, cx.lab.topology());
            let Some(path) = Path::best(cx, group, &beyond) else { return Ok(no_path(group)) };
            let echoes = path.probe(cx.lab, FEW_PROBES, Duration::ZERO)?;
            Ok(Observation::seen_if((echoes.answered > 0) == expect_answers, path.describe(&echoes)))
        })
    }
}

impl Injector for Partition {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        if self.one_way {
            lab.require_lab("a partition")?.cut_one_way(&[], &[])
        } else {
            lab.require_lab("a partition")?.partition(&[])
        }
    }

    fn describe(&self, cx: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.impaired = minority(&self.groups, self.one_way, cx.lab.topology());
        if self.one_way {
            record.label = format!("one-way partition {targets}");
        }
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        if self.one_way {
            let senders = &self.groups[0];
            return cx.lab.require_lab("a partition")?.cut_one_way(senders, &self.beyond(senders, cx.lab.topology()));
        }
        cx.lab.require_lab("a partition")?.partition(&self.groups)
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, false)
    }

    /// Unlike `heal`, this keeps loss and delay.
    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        cx.lab.require_lab("a partition")?.partition(&[])
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, true)
    }
}

/// The nodes outside the side of a partition that has the most control-plane members, and then the most nodes.
fn minority(groups: &[Vec<String>], one_way: bool, topology: &Topology) -> Vec<String> {
    if one_way {
        return groups[0].clone();
    }
    let mut sides = groups.to_vec();
    sides.push(others(&groups.concat(), topology));
    let members = |side: &[String]| topology.control_planes().filter(|node| side.contains(&node.name)).count();
    let main = sides.iter().max_by_key(|side| (members(side), side.len()));
    others(main.map_or(&[], Vec::as_slice), topology)
}

fn others(than: &[String], topology: &Topology) -> Vec<String> {
    topology.nodes.iter().map(|node| node.name.clone()).filter(|name| !than.contains(name)).collect()
}

pub(super) struct Loss {
    pub nodes: Vec<String>,
    /// In hundredths of a percent.
    pub share: u32,
}

impl Loss {
    fn observe(&self, cx: &Context<'_>, expect_loss: bool) -> Result<Observation> {
        observe_links(cx, &self.nodes, |path| {
            if path.lossy {
                return Ok(no_path(&[path.from.to_owned()]));
            }
            let count = if expect_loss { LOSS_PROBES } else { NO_LOSS_PROBES };
            let echoes = path.probe(cx.lab, count, Duration::ZERO)?;
            Ok(Observation::seen_if((echoes.answered < echoes.sent) == expect_loss, path.describe(&echoes)))
        })
    }
}

impl Injector for Loss {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        lab.require_lab("packet loss on a node")?.lose(&lab.topology().nodes[0].name, 0)
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("{}% loss on {targets}", f64::from(self.share) / 100.0);
        record.only_degrades = self.share < WHOLE;
        record.impaired.clone_from(&self.nodes);
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| cx.lab.require_lab("packet loss on a node")?.lose(node, self.share))
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, true)
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| cx.lab.require_lab("packet loss on a node")?.lose(node, 0))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.observe(cx, false)
    }
}

pub(super) struct Delay {
    nodes: Vec<String>,
    by: Duration,
    /// The longest of the round trips that proved the effect.
    delayed_round_trip: Duration,
}

impl Delay {
    pub fn new(nodes: Vec<String>, by: Duration) -> Self {
        Self { nodes, by, delayed_round_trip: Duration::ZERO }
    }
}

fn describe_round_trip(path: &Path<'_>, time: Duration) -> String {
    format!("the fastest round trip from {} to {} took {:.1} ms", path.from, path.to, time.as_secs_f64() * 1e3)
}

impl Injector for Delay {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        let node = &lab.topology().nodes[0].name;
        lab.require_lab("a delay on a node")?.delay(node, Duration::from_millis(1))?;
        lab.require_lab("a delay on a node")?.delay(node, Duration::ZERO)
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("{:?} delay on {targets}", self.by);
        record.only_degrades = true;
        record.impaired.clone_from(&self.nodes);
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| cx.lab.require_lab("a delay on a node")?.delay(node, self.by))
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        observe_links(cx, &self.nodes, |path| {
            let ends = if self.nodes.iter().any(|node| node == path.to) { 2 } else { 1 };
            let expected = self.by * 2 * ends;
            let echoes = path.probe(cx.lab, FEW_PROBES, expected)?;
            let Some(fastest) = echoes.fastest else {
                let text = format!("{} within {MAX_WAIT:?}", path.describe(&echoes));
                return Ok(Observation::seen_if(expected > MAX_WAIT, text));
            };
            self.delayed_round_trip = self.delayed_round_trip.max(fastest.saturating_sub(path.delay));
            Ok(Observation::seen_if(fastest >= path.delay + self.by, describe_round_trip(path, fastest)))
        })
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.nodes.iter().try_for_each(|node| cx.lab.require_lab("a delay on a node")?.delay(node, Duration::ZERO))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        // An emulated VM's own round trip can be longer than a short delay.
        let limit = self.by.max(self.delayed_round_trip.saturating_sub(self.by));
        observe_links(cx, &self.nodes, |path| {
            if !path.delay.is_zero() {
                return Ok(no_path(&[path.from.to_owned()]));
            }
            let echoes = path.probe(cx.lab, FEW_PROBES, Duration::ZERO)?;
            Ok(match echoes.fastest {
                Some(fastest) => Observation::seen_if(fastest < limit, describe_round_trip(path, fastest)),
                None => Observation::NotYet(path.describe(&echoes)),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn group(names: &str) -> Vec<Vec<String>> {
        vec![names.split(' ').map(str::to_owned).collect()]
    }

    #[test]
    fn the_side_without_quorum_is_impaired_whichever_side_is_named() {
        let topology = Topology::simple("lab", 3, 2).unwrap();
        for (named, impaired) in [("n1", "n1"), ("n1 n2", "n3 n4 n5"), ("n3 n4 n5", "n3 n4 n5")] {
            assert_eq!(minority(&group(named), false, &topology).join(" "), impaired);
        }
    }

    #[test]
    fn probes_allow_for_overlapping_faults() {
        let delay = Duration::from_millis(30);
        let actions = [
            Action::Partition { layout: Layout::Split, flap: None },
            Action::Kill,
            Action::Loss(500),
            Action::Delay(delay),
        ];
        let overlap = |(action, nodes)| Overlap { action, groups: group(nodes) };
        let others: Vec<_> = actions.iter().zip(["n1 n2", "n3", "n4", "n4 n5"]).map(overlap).collect();
        let path = |from, to| {
            let path = Path::new(&others, from, to);
            (path.blocked, path.lossy, path.delay)
        };
        assert_eq!(path("n1", "n2"), (false, false, Duration::ZERO));
        assert_eq!(path("n4", "n5"), (false, true, delay * 4));
        assert!(path("n1", "n5").0 && path("n5", "n3").0);
    }
}
