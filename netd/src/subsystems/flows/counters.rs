//! Turns the kernel's counters, which expire and start again, into increments. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::kernel::table::Counter;
use crate::subsystems::policy::recording::TIMEOUT_SECONDS;

const TIMEOUT: Duration = Duration::from_secs(TIMEOUT_SECONDS as u64);
/// Covers the time that reading a set takes.
const TOLERANCE: Duration = Duration::from_secs(2);

/// The packet count and the time of the last packet, by set and key.
#[derive(Debug, Default)]
pub(super) struct Counters(BTreeMap<(&'static str, Vec<u8>), (u64, Instant)>);

impl Counters {
    /// The new packets, if any, and when the last one came. If an element expired and overtook its old count between
    /// two reads, the result is too low.
    pub(super) fn increment(&mut self, set: &'static str, counter: Counter, now: Instant) -> Option<(u64, Instant)> {
        let last = now.checked_sub(TIMEOUT.saturating_sub(counter.expires_in)).unwrap_or(now);
        let packets = match self.0.insert((set, counter.key), (counter.packets, last)) {
            Some((before, _)) if before < counter.packets => counter.packets - before,
            Some((before, at)) if before == counter.packets && last + TOLERANCE < at + TIMEOUT => 0,
            _ => counter.packets,
        };
        (packets > 0).then_some((packets, last))
    }

    /// Goes by time, because a dump can miss elements while the kernel resizes the set.
    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, last)| now < *last + TIMEOUT + TOLERANCE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_packet_counts_once_although_elements_expire_between_reads() {
        let (mut counters, start) = (Counters::default(), Instant::now());
        // The time of the read, the element's packets and remaining seconds, and the increment.
        for (time, packets, left, new) in
            [(5, 2, 14, 2), (10, 2, 9, 0), (15, 5, 12, 3), (25, 5, 2, 0), (30, 5, 13, 5), (35, 1, 15, 1)]
        {
            let now = start + Duration::from_secs(time);
            let counter = Counter { key: vec![1], packets, expires_in: Duration::from_secs(left) };
            assert_eq!(counters.increment("set", counter, now).map_or(0, |(new, _)| new), new, "at {time} s");
            counters.expire(now);
        }
        counters.expire(start + Duration::from_secs(60));
        assert!(counters.0.is_empty());
    }
}
