//! Decides when each packet leaves, if at all. It has no clock and no I/O.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::{Deserialize, Serialize};

use crate::faults::state::WHOLE;

/// Packets beyond this are dropped, as by a full router.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// A bandwidth limit drops a packet that would wait longer.
const MAX_BACKLOG: Duration = Duration::from_millis(200);

/// What a link does to its packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Shape {
    Delay(Duration),
    /// In hundredths of a percent.
    Loss(u32),
    BitsPerSecond(u64),
}

#[derive(Debug)]
pub(super) struct Queue {
    shape: Shape,
    packets: VecDeque<(Instant, Vec<u8>)>,
    bytes: usize,
    random: StdRng,
}

impl Queue {
    pub fn new(shape: Shape, seed: u64) -> Self {
        Self { shape, packets: VecDeque::new(), bytes: 0, random: StdRng::seed_from_u64(seed) }
    }

    pub fn push(&mut self, packet: &[u8], now: Instant) {
        if self.bytes + packet.len() > MAX_QUEUED_BYTES {
            return;
        }
        if let Some(due) = self.departure(packet.len(), now) {
            self.bytes += packet.len();
            self.packets.push_back((due, packet.to_vec()));
        }
    }

    fn departure(&mut self, bytes: usize, now: Instant) -> Option<Instant> {
        match self.shape {
            Shape::Delay(delay) => Some(now + delay),
            Shape::Loss(share) => (self.random.random_range(0..WHOLE) >= share).then_some(now),
            Shape::BitsPerSecond(rate) => {
                let link_free = self.packets.back().map_or(now, |(due, _)| now.max(*due));
                let transmission = Duration::from_nanos(bytes as u64 * 8_000_000_000 / rate.max(1));
                (link_free - now <= MAX_BACKLOG).then_some(link_free + transmission)
            }
        }
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.packets.front().map(|(due, _)| *due)
    }

    pub fn pop(&mut self, now: Instant) -> Option<Vec<u8>> {
        let (_, packet) = self.packets.pop_front_if(|(due, _)| *due <= now)?;
        self.bytes -= packet.len();
        Some(packet)
    }

    pub(crate) fn into_packets(self) -> impl Iterator<Item = Vec<u8>> {
        self.packets.into_iter().map(|(_, packet)| packet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn delayed_packets_leave_in_order_and_not_early() {
        let (mut queue, start) = (Queue::new(Shape::Delay(100 * MILLISECOND), 1), Instant::now());
        queue.push(b"a", start);
        queue.push(b"b", start + MILLISECOND);
        assert_eq!(queue.pop(start + 99 * MILLISECOND), None);
        assert_eq!(queue.pop(start + 100 * MILLISECOND), Some(b"a".to_vec()));
        assert_eq!(queue.next_due(), Some(start + 101 * MILLISECOND));
    }

    #[test]
    fn loss_drops_its_share() {
        for (share, expected) in [(0, 10_000..10_001), (2500, 7300..7700), (WHOLE, 0..1)] {
            let mut queue = Queue::new(Shape::Loss(share), 1);
            (0..10_000).for_each(|_| queue.push(b"a", Instant::now()));
            assert!(expected.contains(&queue.into_packets().count()), "{share}");
        }
    }

    #[test]
    fn a_bandwidth_limit_holds_under_overload_with_a_bounded_backlog() {
        let (mut queue, start) = (Queue::new(Shape::BitsPerSecond(800_000), 1), Instant::now());
        let mut sent_bytes = 0;
        for now in (0..=1000).map(|tick| start + tick * MILLISECOND) {
            queue.push(&[0; 1000], now);
            sent_bytes += queue.pop(now).map_or(0, |packet| packet.len());
        }
        assert_eq!(sent_bytes, 100_000);
        // One packet is being sent, and 200 ms of them wait.
        assert_eq!(queue.into_packets().count(), 21);
    }

    #[test]
    fn memory_is_bounded() {
        let mut queue = Queue::new(Shape::Delay(Duration::from_secs(60)), 1);
        let packet = vec![0; 1 << 20];
        (0..100).for_each(|_| queue.push(&packet, Instant::now()));
        assert_eq!(queue.into_packets().count(), 64);
    }
}
