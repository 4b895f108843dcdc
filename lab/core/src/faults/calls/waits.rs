//! Times how long a caller's connections wait during a port fault. That shows a missing timeout in any protocol.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use super::Counts;

/// A connection that closes this early in a fault may have got its answer just before.
const SETTLING_TIME: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Waits {
    start: Option<Instant>,
    /// By local address: the unacknowledged bytes, and since when there have been as many.
    waiting: BTreeMap<SocketAddr, (u32, Instant)>,
    has_given_up: bool,
}

impl Waits {
    /// `waiting` has the unacknowledged bytes of each connection on which the caller sent last.
    pub fn update(&mut self, waiting: BTreeMap<SocketAddr, u32>, now: Instant) -> Counts {
        let mut counts = Counts::default();
        let closed = self.waiting.extract_if(.., |local, _| !waiting.contains_key(local)).count();
        if now - *self.start.get_or_insert(now) > SETTLING_TIME && closed > 0 {
            (counts.gave_up, self.has_given_up) = (closed as u64, true);
        }
        for (local, bytes) in waiting {
            let (known, since) = self.waiting.entry(local).or_insert((bytes, now));
            // A caller that multiplexes may time out and send the next request on the same connection. And an
            // acknowledged message, which may expect no answer, counts only if the caller never times out.
            if *known != bytes || (bytes == 0 && self.has_given_up) {
                (*known, *since) = (bytes, now);
            }
            counts.longest_wait = counts.longest_wait.max(now - *since);
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `open` has the ports and unacknowledged bytes in each of 13 seconds. Returns the closes and the longest wait.
    fn follow(open: impl Fn(u16) -> Vec<(u16, u32)>) -> (u64, u64) {
        let (mut waits, mut total, start) = (Waits::default(), Counts::default(), Instant::now());
        for second in 0..=13 {
            let sockets =
                open(second).into_iter().map(|(port, bytes)| (SocketAddr::from(([10, 0, 0, 1], port)), bytes));
            total += waits.update(sockets.collect(), start + Duration::from_secs(second.into()));
        }
        (total.gave_up, total.longest_wait.as_secs())
    }

    #[test]
    fn a_wait_ends_when_the_caller_closes_or_writes_again() {
        assert_eq!(follow(|_| vec![(1, 0)]), (0, 13), "a blocking read");
        assert_eq!(follow(|second| vec![(second / 4, 1)]), (3, 3), "a timeout");
        assert_eq!(follow(|second| vec![(second / 4, 1), (9, 0)]), (3, 3), "and an idle connection");
        assert_eq!(follow(|second| vec![(second / 4, 1), (9, 20)]), (3, 13), "only a connect timeout");
        assert_eq!(follow(|second| vec![(1, (second / 4).into())]), (0, 3), "multiplexing");
    }
}
