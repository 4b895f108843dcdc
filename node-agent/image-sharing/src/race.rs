//! Copying an image and pulling it at once, so that the slower source does not hold up a Pod.
//!
//! ```text
//!  Copy ── the peers are slow ──► Both ── the registry keeps up with them ──► Pull
//! ```
//! Fast peers spare the registry every request. The last step frees a link that both sources may share.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use trellis_proto::patience::stretched;

use crate::Sharing;

const WINDOW: Duration = Duration::from_secs(1);
const FAST_BYTES_PER_WINDOW: u64 = 32 << 20;
/// A registry's layers are compressed by about this factor, and a peer's are not.
const COMPRESSION: u64 = 2;

/// The source that delivered first.
#[derive(Debug, PartialEq, Eq)]
pub enum Winner<C, P> {
    /// Another node.
    Copy(C),
    /// The registry.
    Pull(P),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Copy,
    Both,
    Pull,
}

#[derive(Clone, Copy, Default)]
struct Bytes {
    copied: u64,
    pulled: u64,
}

impl Phase {
    /// From the totals at a window's start and end.
    fn next(self, start: Bytes, end: Bytes) -> Self {
        let (copied, pulled) = (end.copied.saturating_sub(start.copied), end.pulled.saturating_sub(start.pulled));
        match self {
            Self::Copy if copied < FAST_BYTES_PER_WINDOW => Self::Both,
            // A pull's first figure includes the layers that the node already has.
            Self::Both if start.pulled > 0 && pulled > copied / COMPRESSION => Self::Pull,
            same => same,
        }
    }
}

impl Sharing {
    /// Runs `copy`, and `pull` as well if that is slow or fails. The pull counts its progress in `pulled_bytes`.
    pub async fn race<C, P, E, F: Future<Output = Option<C>>>(
        &self,
        copy: impl Fn() -> F,
        pull: impl Future<Output = Result<P, E>>,
        pulled_bytes: &AtomicU64,
    ) -> Result<Winner<C, P>, E> {
        let totals = || Bytes {
            copied: self.traffic.received_bytes.load(Ordering::Relaxed),
            pulled: pulled_bytes.load(Ordering::Relaxed),
        };
        let winner = race(copy, pull, totals, stretched(WINDOW)).await?;
        if totals().pulled > 0 {
            self.remove_unused_layers();
        }
        Ok(winner)
    }
}

async fn race<C, P, E, F: Future<Output = Option<C>>>(
    copy: impl Fn() -> F,
    pull: impl Future<Output = Result<P, E>>,
    totals: impl Fn() -> Bytes,
    window: Duration,
) -> Result<Winner<C, P>, E> {
    let (mut copying, mut pull, mut phase) = (Box::pin(copy()), pin!(pull), Phase::Copy);
    while phase != Phase::Pull {
        let start = totals();
        tokio::select! {
            biased;
            pulled = &mut pull, if phase == Phase::Both => return match pulled {
                Ok(pulled) => Ok(Winner::Pull(pulled)),
                Err(error) => copying.await.map(Winner::Copy).ok_or(error),
            },
            copied = &mut copying => return match copied {
                Some(copied) => Ok(Winner::Copy(copied)),
                None => pull.await.map(Winner::Pull),
            },
            () = tokio::time::sleep(window) => phase = phase.next(start, totals()),
        }
    }
    drop(copying);
    match pull.await {
        Ok(pulled) => Ok(Winner::Pull(pulled)),
        Err(error) => copy().await.map(Winner::Copy).ok_or(error),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use tokio::sync::{Mutex, Notify};

    use super::*;

    type Outcome = Result<Winner<(), ()>, &'static str>;

    async fn run<F: Future<Output = Option<()>>>(
        copy: impl Fn() -> F,
        pull: impl Future<Output = Result<(), &'static str>>,
        totals: impl Fn() -> Bytes,
    ) -> Outcome {
        let race = race(copy, pull, totals, Duration::from_millis(1));
        tokio::time::timeout(Duration::from_secs(60), race).await.unwrap_or(Err("it hangs"))
    }

    #[test]
    fn the_rates_decide_which_sources_run() {
        let after = |phase: Phase, copied, pulled: u64| {
            phase.next(Bytes { copied: 0, pulled: 1 }, Bytes { copied, pulled: pulled + 1 })
        };
        assert_eq!(after(Phase::Copy, 100 << 20, 0), Phase::Copy);
        assert_eq!(after(Phase::Copy, 10 << 20, 0), Phase::Both);
        assert_eq!(after(Phase::Both, 0, 0), Phase::Both);
        assert_eq!(after(Phase::Both, 10 << 20, 1 << 20), Phase::Both);
        assert_eq!(after(Phase::Both, 1 << 20, 1 << 20), Phase::Pull);
    }

    #[tokio::test]
    async fn either_source_makes_up_for_the_other() {
        assert_eq!(run(|| ready(Some(())), ready(Ok(())), Bytes::default).await, Ok(Winner::Copy(())));
        assert_eq!(run(pending, ready(Ok(())), Bytes::default).await, Ok(Winner::Pull(())));
        assert_eq!(run(|| ready(None), ready(Err("down")), Bytes::default).await, Err("down"));
        for is_silent in [true, false] {
            let asked = Notify::new();
            let slow_copy = || async {
                asked.notified().await;
                Some(())
            };
            let pull = async {
                asked.notify_one();
                if is_silent { pending().await } else { Err("down") }
            };
            assert_eq!(run(slow_copy, pull, Bytes::default).await, Ok(Winner::Copy(())));
        }
    }

    #[tokio::test]
    async fn an_overtaken_copy_stops_and_starts_again_if_the_pull_fails() {
        let (link, has_failed, pulled) = (Mutex::new(()), Cell::new(false), Cell::new(0));
        let copy = || async {
            let _link = link.lock().await;
            if has_failed.get() { Some(()) } else { pending().await }
        };
        let pull = async {
            let _link = link.lock().await;
            has_failed.set(true);
            Err("broken")
        };
        let totals = || Bytes { copied: 0, pulled: pulled.replace(pulled.get() + 1) };
        assert_eq!(run(copy, pull, totals).await, Ok(Winner::Copy(())));
    }
}
