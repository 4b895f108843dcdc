//! Work that only the leader does.
//!
//! A member learns late that it was deposed, and its writes would be forwarded to the new leader. So a leader's task
//! writes through an [`Ops`] whose commands carry its term, and the store refuses them in any other term. Calls to
//! agents are not fenced by this: they must carry the revision of a write, as those of a volume move do.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::watch;
use trellis_apiserver::ops::{ApiError, Backend, Ops};
use trellis_store::raft::Leadership;
use trellis_store::{Command, Outcome, Store};

/// Runs `task` once in each term in which this member leads, and drops it when the term ends. The task gets operations
/// that are fenced by that term, and must write through no others. Returns when Raft stops.
pub async fn while_leading<F: Future<Output = ()>>(
    ops: &Ops,
    mut leadership: watch::Receiver<Leadership>,
    mut task: impl FnMut(Ops) -> F,
) {
    loop {
        let Ok(term) = leadership.wait_for(|now| now.is_leader).await.map(|now| now.term) else { return };
        let work = task(fenced(ops, term));
        let work = async {
            work.await;
            std::future::pending::<()>().await;
        };
        let term_ended = async { leadership.wait_for(|now| !now.is_leader || now.term != term).await.is_ok() };
        tokio::select! {
            biased;
            raft_runs = term_ended => if !raft_runs { return },
            () = work => {}
        }
    }
}

/// Operations whose writes fail with [`ApiError::Unavailable`] unless they enter the log in `term`.
pub fn fenced(ops: &Ops, term: u64) -> Ops {
    Ops::with_admission(Arc::new(Fenced { inner: ops.clone(), term }), ops.admission().clone())
}

struct Fenced {
    inner: Ops,
    term: u64,
}

impl Backend for Fenced {
    fn store(&self) -> &Store {
        self.inner.store()
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ApiError>> {
        Box::pin(async move {
            match self.inner.backend().propose(command.fenced(self.term)).await? {
                // An error, so that no caller takes it for a conflict or for success.
                Outcome::FencedOut { term } => Err(ApiError::Unavailable {
                    why: format!("this member led in term {}, and the cluster is now in term {term}", self.term),
                    leader: None,
                }),
                outcome => Ok(outcome),
            }
        })
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<(), ApiError>> {
        self.inner.backend().read_barrier()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;
    use std::rc::Rc;

    use futures::poll;
    use trellis_apiserver::ops::{InMemory, Sealer};
    use trellis_proto::pki::Key;

    use super::*;

    #[tokio::test]
    async fn a_task_lives_as_long_as_its_term() {
        let ops = Ops::new(Arc::new(InMemory::new()), Sealer::new(Key::generate()));
        let (raft, leadership) = watch::channel(Leadership::default());
        let starts = Rc::new(Cell::new(0));
        let mut running = Box::pin(while_leading(&ops, leadership, |_| {
            let starts = Rc::clone(&starts);
            async move {
                starts.set(starts.get() + 1);
                if starts.get() != 3 {
                    std::future::pending::<()>().await;
                }
            }
        }));
        for (term, is_leader, started, alive, case) in [
            (1, false, 0, 0, "a follower"),
            (2, true, 1, 1, "elected"),
            (2, true, 1, 1, "the same term"),
            (4, true, 2, 1, "elected again before it noticed the loss"),
            (4, false, 2, 0, "deposed"),
            (5, true, 3, 0, "a task that ends"),
            (5, true, 3, 0, "is not repeated in its term"),
            (6, true, 4, 1, "but in the next"),
        ] {
            raft.send_replace(Leadership { term, is_leader, ..Leadership::default() });
            assert!(poll!(&mut running).is_pending());
            assert_eq!((starts.get(), Rc::strong_count(&starts) - 1), (started, alive), "{case}");
        }
        drop(raft);
        assert!(poll!(&mut running).is_ready());
        assert_eq!(Rc::strong_count(&starts), 1);
    }
}
