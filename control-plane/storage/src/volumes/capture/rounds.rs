//! Decides how often the volumes of a capture get a pass before the freeze.

use std::collections::VecDeque;

const MAX_ROUNDS: usize = 4;
/// After a round that read less, another would not shorten the freeze noticeably.
const SMALL_ROUND_BYTES: u64 = 64 << 20;

/// A round has one pass over each volume. Rounds follow each other for as long as their work halves.
#[derive(Default)]
pub(super) struct Rounds {
    /// The names of the volumes that are left in this round.
    queue: VecDeque<String>,
    begun: usize,
    bytes: u64,
    previous_bytes: Option<u64>,
}

impl Rounds {
    /// The volume that is next. `volumes` lists those of a new round.
    pub fn next_volume(&mut self, volumes: impl FnOnce() -> VecDeque<String>) -> Option<String> {
        if self.queue.is_empty() && self.is_another_useful() {
            if self.begun > 0 {
                self.previous_bytes = Some(std::mem::take(&mut self.bytes));
            }
            self.begun += 1;
            self.queue = volumes();
        }
        self.queue.pop_front()
    }

    /// Counts what a pass has read.
    pub fn count(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
    }

    fn is_another_useful(&self) -> bool {
        let has_halved = self.previous_bytes.is_none_or(|previous| self.bytes <= previous / 2);
        self.begun == 0 || (self.begun < MAX_ROUNDS && self.bytes >= SMALL_ROUND_BYTES && has_halved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_end_when_they_are_small_stop_halving_or_reach_the_limit() {
        let cases: [&[u64]; 4] = [&[10], &[1000, 10], &[1000, 400, 300], &[8000, 4000, 2000, 1000]];
        for mib_of_each_round in cases {
            let mut rounds = Rounds::default();
            let volumes = || VecDeque::from(["a".to_owned(), "b".to_owned()]);
            for mib in mib_of_each_round {
                for expected in ["a", "b"] {
                    assert_eq!(rounds.next_volume(volumes).as_deref(), Some(expected), "{mib_of_each_round:?}");
                    rounds.count((mib << 20) / 2);
                }
            }
            assert_eq!(rounds.next_volume(volumes), None, "{mib_of_each_round:?}");
        }
    }
}
