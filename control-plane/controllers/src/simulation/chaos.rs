//! Seeded random interleavings, with the leader lost at arbitrary points.

use std::time::Duration;

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use trellis_model::AnyObject;

use super::Sim;
use crate::reconcile::Write;

impl Sim {
    /// Takes `steps` random steps and calls `each` after every one, to check an invariant or to change the cluster.
    ///
    /// A step delivers watch events, reconciles, commits any pending transaction, lets an agent act, or loses the
    /// leader, in which case any subset of its pending transactions is committed.
    pub fn chaos(&mut self, seed: u64, steps: usize, mut each: impl FnMut(&mut Sim)) {
        // The test harness shows this only for a failure.
        println!("chaos seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..steps {
            match rng.random_range(0..25) {
                0..6 => drop(self.deliver()),
                6..12 => drop(self.plan()),
                12..20 if !self.pending.is_empty() => self.commit_pending(rng.random_range(0..self.pending.len())),
                24 => {
                    for transaction in std::mem::take(&mut self.pending) {
                        if rng.random() {
                            self.commit(transaction.writes);
                        }
                    }
                    self.restart_leader();
                }
                _ => {
                    let work = self.agent_work();
                    if !work.is_empty() {
                        self.agent(&work[rng.random_range(0..work.len())]);
                    }
                }
            }
            self.pass(Duration::from_millis(2));
            each(self);
        }
    }

    /// Runs until controllers and agents are idle, and asserts that a new leader finds nothing to write either.
    pub fn converge(&mut self) {
        // Two seconds outlast short backoffs and the scheduler's delay for condition updates.
        for _ in 0..2 {
            self.run();
            self.pass(Duration::from_secs(1));
        }
        self.run();
        self.restart_leader();
        while self.plan() {
            // Each leader says once why a claim waits.
            self.pending.retain(|transaction| !transaction.writes.iter().all(is_claim_event));
            assert!(self.pending.is_empty(), "a new leader writes to a converged cluster: {:?}", self.pending);
        }
    }
}

fn is_claim_event(write: &Write) -> bool {
    let Write::Record(AnyObject::Event(event)) = write else { return false };
    event.involved_object.kind.as_deref() == Some("PersistentVolumeClaim")
}
