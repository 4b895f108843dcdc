//! Decides what to probe, and which paths are broken. Pure. Time is counted in ticks, so a pause breaks no path.
//!
//! ```text
//!   working ── a loss ──► suspect ── BREAK_AFTER losses in a row ──► broken
//!      ▲◄──── an answer ─────┘                                         │
//!      └───────────────── answers for RESTORE_TICKS ───────────────────┘
//! ```

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use trellis_model::forwarding::Forwarding;

use super::echo::Path;
use super::{Peers, Plan, Verdict};

/// With 20% loss each way, ten in a row would be lost every few hours.
const BREAK_AFTER: u32 = 25;
const RESTORE_TICKS: u64 = 10;
/// Losses in a row that restart a recovery.
const RELAPSE_AFTER: u32 = 4;
/// Per tick, for all paths and for one. With the two routine probes, a tick sends at most ten.
const RETRIES: usize = 8;
const BURST: usize = 4;
/// So many paths that break without any answer in between isolate a node, however large the cluster is.
const ISOLATE_AFTER: u32 = 4;

#[derive(Default)]
struct State {
    unanswered: u32,
    is_broken: bool,
    /// The path recovers later than its cause.
    excused_until: u64,
    last_sent: u64,
    answered_since: Option<u64>,
}

pub(super) struct Detector {
    own: Ipv4Addr,
    /// Gives each node its own order of peers.
    seed: u32,
    pub ticks: u64,
    /// Only those that are not known to work.
    paths: BTreeMap<Path, State>,
    /// The peers that are left in this round.
    round: Vec<Ipv4Addr>,
    masquerades: bool,
    breaks_since_answer: u32,
}

/// The probes of one tick.
pub(super) struct Probes {
    pub full_size: Option<Path>,
    pub small: Vec<Path>,
}

impl Detector {
    pub(super) fn new(own: Ipv4Addr, seed: u32) -> Self {
        Self {
            own,
            seed,
            ticks: 0,
            paths: BTreeMap::new(),
            round: Vec::new(),
            masquerades: true,
            breaks_since_answer: 0,
        }
    }

    pub(super) fn on_answer(&mut self, path: Path) {
        if path.to != self.own {
            self.breaks_since_answer = 0;
        }
        let Some(state) = self.paths.get_mut(&path) else { return };
        state.unanswered = 0;
        if !state.is_broken || self.ticks >= *state.answered_since.get_or_insert(self.ticks) + RESTORE_TICKS {
            self.paths.remove(&path);
        }
    }

    pub(super) fn on_tick(&mut self, plan: &Plan) -> Probes {
        self.ticks += 1;
        self.judge(plan);
        let mut small = self.retries(&plan.peers);
        small.push(Path::plain(self.own));
        let full_size = self.next_in_round(&plan.peers);
        for path in small.iter().chain(&full_size) {
            let state = self.paths.entry(*path).or_default();
            (state.unanswered, state.last_sent) = (state.unanswered.saturating_add(1), self.ticks);
        }
        Probes { full_size, small }
    }

    fn judge(&mut self, plan: &Plan) {
        self.paths.retain(|path, state| {
            path.to == self.own || plan.peers.get(&path.to).is_some_and(|peer| peer.is_alive || state.is_broken)
        });
        let mut also_suspect = Vec::new();
        for (path, state) in &mut self.paths {
            state.answered_since.take_if(|_| state.unanswered >= RELAPSE_AFTER);
            if plan.peers.get(&path.to).is_some_and(|peer| peer.is_excused || !peer.is_alive) {
                state.excused_until = self.ticks + RESTORE_TICKS + 2;
            }
            if path.masqueraded && state.unanswered == 1 && state.last_sent + 1 == self.ticks {
                also_suspect.push(Path::plain(path.to));
            }
            if state.unanswered >= BREAK_AFTER && !state.is_broken && !plan.is_stalled {
                state.is_broken = true;
                self.breaks_since_answer += u32::from(counts(*path, &plan.peers));
            }
        }
        for path in also_suspect {
            self.paths.entry(path).or_default();
        }
    }

    /// The suspects that are closest to a verdict come first, and then the broken paths in turn.
    fn retries(&self, peers: &Peers) -> Vec<Path> {
        let due = self.paths.iter().filter(|(path, state)| {
            let is_explained = path.masqueraded && !state.is_broken && self.paths.contains_key(&Path::plain(path.to));
            !is_explained && peers.get(&path.to).is_none_or(|peer| peer.is_alive)
        });
        let (mut broken, mut suspects): (Vec<_>, Vec<_>) = due.partition(|(_, state)| state.is_broken);
        suspects.sort_by_key(|(_, state)| std::cmp::Reverse(state.unanswered));
        broken.sort_by_key(|(_, state)| state.last_sent);
        let bursts = suspects.into_iter().flat_map(|(path, _)| [*path; BURST]);
        bursts.chain(broken.into_iter().map(|(path, _)| *path)).take(RETRIES).collect()
    }

    fn next_in_round(&mut self, peers: &Peers) -> Option<Path> {
        if self.round.is_empty() {
            self.round.extend(peers.iter().filter(|(_, peer)| peer.is_alive).map(|(to, _)| *to));
            self.round.sort_by_key(|to| to.to_bits().wrapping_mul(self.seed | 1));
            self.masquerades = !self.masquerades;
        }
        let to = self.round.pop()?;
        Some(Path { to, masqueraded: self.masquerades && !self.paths.contains_key(&Path::plain(to)) })
    }

    pub(super) fn verdict(&self, peers: &Peers) -> Verdict {
        let broken = || self.paths.iter().filter(|(_, state)| state.is_broken).map(|(path, _)| *path);
        let lost = broken().filter(|path| counts(*path, peers) && self.paths[path].excused_until < self.ticks).count();
        let all = || peers.keys().filter(|to| counts(Path::plain(**to), peers)).count();
        let forwarding = if broken().any(|path| path.to == self.own) {
            Forwarding::Blocked
        } else if lost >= 2 && (lost * 2 > all() || self.breaks_since_answer >= ISOLATE_AFTER) {
            Forwarding::Isolated
        } else {
            Forwarding::Working
        };
        let unreachable = broken().filter_map(|path| Some(peers.get(&path.to)?.name.clone())).collect();
        Verdict { forwarding: Some(forwarding), unreachable }
    }
}

/// Whether the path's failure is evidence against this node.
fn counts(path: Path, peers: &Peers) -> bool {
    !path.masqueraded && peers.get(&path.to).is_some_and(|peer| peer.is_alive && !peer.is_excused)
}
