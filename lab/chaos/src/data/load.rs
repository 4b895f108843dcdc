//! Keeps the reads of a growing set from overloading the application, and notices when they do all the same.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use futures::future::join;
use tokio::time::sleep;

use super::{
    clients::Clients,
    history::{Completion, History, Operation, Phase, Read},
    link::Link,
};
use crate::{clock::Seconds, scenario::DataClient};

/// The application is busy with reads for at most a third of the time.
const IDLE_FACTOR: u32 = 3;
/// So many reads must agree, because a fault makes single ones slow.
const RECENT_READS: usize = 3;
/// Reads that have slowed down by more are sent one at a time.
const NOTICEABLE_GROWTH: Duration = Duration::from_millis(300);
/// Looking up all values takes at most this fraction of the time in which they were written.
const LOOKUPS_PER_WRITE: u32 = 4;

/// A verdict would blame the application for the test's reads.
#[derive(Debug, thiserror::Error)]
#[error(
    "the test's own load is too much: a read takes {read:.1?} and {effect}; give it a read that looks up $VALUE, or a \
     longer interval or timeout"
)]
pub(super) struct Overload {
    read: Duration,
    effect: &'static str,
}

const HOLDS_UP_WRITES: &str = "holds up the writes";
const KEEPS_GROWING: &str = "gets slower with each value";

/// What the successful reads of a user's command have shown.
#[derive(Default)]
pub(super) struct Load {
    recent: VecDeque<Duration>,
    fastest: Option<Duration>,
    /// The application serves one request at a time.
    is_serial: bool,
    next_read: Option<Instant>,
}

impl Load {
    pub(crate) fn add_read(&mut self, time: Duration) {
        self.fastest = Some(self.fastest.map_or(time, |fastest| fastest.min(time)));
        self.recent.push_front(time);
        self.recent.truncate(RECENT_READS);
    }

    fn read_time(&self) -> Duration {
        self.recent.iter().min().copied().unwrap_or_default()
    }

    fn growth(&self) -> Duration {
        self.read_time() - self.fastest.unwrap_or_default()
    }

    /// Whether reads at the same time would queue up, and keep the application from other requests.
    pub(crate) fn is_contended(&self) -> bool {
        self.is_serial || self.growth() > NOTICEABLE_GROWTH
    }

    /// Whether a reader may take its turn during the faults.
    pub(crate) fn admits_read(&mut self, now: Instant) -> bool {
        if self.next_read.is_some_and(|next| now < next) {
            return false;
        }
        self.next_read = Some(now + self.read_time() * IDLE_FACTOR);
        true
    }

    /// After a failure, a long pause would count as part of the outage.
    pub(crate) fn hurry(&mut self) {
        self.next_read = None;
    }
}

/// Whether the check's reads are paced by their latency. A preset's are known to be cheap.
pub(super) fn is_paced(clients: &Clients) -> bool {
    matches!(clients.check.client, DataClient::Commands(_)) && !clients.check.looks_up_values()
}

/// The least time between two writes of one client. Each value makes the reads longer.
pub(super) fn write_period(clients: &Clients) -> Duration {
    let load = &clients.record.lock().load;
    let period = if clients.check.looks_up_values() { load.read_time() * LOOKUPS_PER_WRITE } else { load.growth() };
    period.min(clients.check.timeout)
}

/// Before the first fault, tries whether a slow read makes a write wait.
pub(super) async fn probe(clients: &Clients, link: &Link) -> Result<(), Overload> {
    let read = clients.record.lock().load.read_time();
    if !is_paced(clients) || read < clients.check.timeout / 6 {
        return Ok(());
    }
    let timed_write = |delay| async move {
        sleep(delay).await;
        let began = Instant::now();
        let _ = clients.write(link).await;
        began.elapsed()
    };
    for _ in 0..RECENT_READS {
        let alone = timed_write(Duration::ZERO).await;
        let (_, beside) = join(clients.read(link, Phase::Before), timed_write(read / 10)).await;
        if beside < alone + read.min(clients.check.timeout) / 2 {
            return Ok(());
        }
    }
    clients.record.lock().load.is_serial = true;
    if read < clients.check.timeout / 2 { Ok(()) } else { Err(Overload { read, effect: HOLDS_UP_WRITES }) }
}

/// Fails while the reads are still too short to make a request time out.
pub(super) fn check(clients: &Clients) -> Result<(), Overload> {
    let record = clients.record.lock();
    let read = record.load.read_time();
    if record.load.growth() > clients.slow_timeout() / 2 {
        return Err(Overload { read, effect: KEEPS_GROWING });
    }
    if read >= clients.check.timeout / 2 && reads_hold_up_writes(&record.history) {
        return Err(Overload { read, effect: HOLDS_UP_WRITES });
    }
    Ok(())
}

/// Whether a write waited during each of the latest reads, although writes were quick between them.
fn reads_hold_up_writes(history: &History) -> bool {
    let answered = history.reads.iter().rev().filter(|read| read.phase == Phase::During && read.failure.is_none());
    let latest_first: Vec<&Read> = answered.take(RECENT_READS).collect();
    let latency =
        |write: &Operation| if write.returned > write.called { write.end - write.start } else { Seconds::MAX };
    let writes = |from: Seconds, until: Seconds| {
        let recent = history.operations.iter().rev().take_while(move |write| write.start >= from);
        recent.filter(move |write| write.start < until)
    };
    let has_delayed =
        |read: &&Read| writes(read.start, read.end).any(|one| latency(one) >= (read.end - read.start) / 2.0);
    let has_quick_write = |pair: &[&Read]| {
        let limit = (pair[0].end - pair[0].start) / 4.0;
        writes(pair[1].end, pair[0].start).any(|one| one.result == Completion::Ok && latency(one) < limit)
    };
    latest_first.len() == RECENT_READS
        && latest_first.iter().all(has_delayed)
        && latest_first.windows(2).all(has_quick_write)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::{super::history::Kind, *};

    #[test]
    fn reads_are_paced_by_their_usual_latency() {
        let mut load = Load::default();
        for millis in [10, 1000, 9000, 1000] {
            load.add_read(Duration::from_millis(millis));
        }
        let now = Instant::now();
        let admitted = [0, 2, 3].map(|seconds| load.admits_read(now + Duration::from_secs(seconds)));
        assert_eq!(admitted, [true, false, true]);
        assert!(load.is_contended());
        load.hurry();
        assert!(load.admits_read(now));
    }

    #[test]
    fn only_writes_that_are_slow_during_reads_alone_show_an_overload() {
        let is_overloaded = |during: u64, between: u64| {
            let mut history = History::default();
            for start in [0, 100, 200] {
                let difference = super::super::difference::Difference::default();
                let read = json!({"node": "n1", "phase": "during", "called": start, "start": start, "end": start + 20,
                    "pods": [], "unreachable": [], "difference": difference});
                history.reads.push(serde_json::from_value(read).unwrap());
                for (called, latency) in [(start + 1, during), (start + 50, between)] {
                    history.operations.push(Operation::synthetic(
                        Kind::Write,
                        1,
                        Completion::Ok,
                        called,
                        called + latency,
                    ));
                }
            }
            reads_hold_up_writes(&history)
        };
        assert!(is_overloaded(19, 1));
        assert!(!is_overloaded(1, 1) && !is_overloaded(19, 19));
    }
}
