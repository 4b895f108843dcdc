//! When a node sends a heartbeat, and when it gives a member up. No I/O and no clock.

use std::time::{Duration, Instant};

use crate::patience::stretched;

/// The lease of a small cluster, which is assumed until the leader names one.
const BASE_TTL: Duration = Duration::from_millis(1_200);
/// Two heartbeats may be lost.
const HEARTBEATS_PER_LEASE: u32 = 3;
/// Bounds the period, whatever TTL a member names.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(200);
/// The longest period while a fenced Pod waits for a confirmation.
const FENCING_PERIOD: Duration = Duration::from_millis(500);
/// A running member answers within 200 ms, with or without the leader.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Outlasts most elections. A member that has lost the leader is left before the node turns NotReady.
const GRANT_TIMEOUT: Duration = Duration::from_millis(1_100);
/// For connecting, until the first reply.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// For a confirmation, which also waits for the member to apply the log.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// A timer that is later than this shows that the node itself was not listening.
const STALL: Duration = Duration::from_millis(50);
const MAX_DOUBLINGS: u32 = 2;

/// Doubles the timeouts after each member that was too slow, so that a slow cluster still gets the heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    doublings: u32,
}

impl Backoff {
    fn apply(self, timeout: Duration) -> Duration {
        stretched(timeout) * (1 << self.doublings)
    }

    pub(super) fn grant_timeout(self) -> Duration {
        self.apply(GRANT_TIMEOUT)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    Send,
    GiveUp(&'static str),
}

/// The timers of one stream.
#[derive(Debug)]
pub(super) struct Pace<'a> {
    backoff: &'a mut Backoff,
    period: Duration,
    last_sent: Instant,
    next_send: Instant,
    reply_due: Option<Instant>,
    grant_due: Option<Instant>,
    confirmation_due: Option<Instant>,
}

fn period(ttl: Duration) -> Duration {
    (ttl / HEARTBEATS_PER_LEASE).clamp(PERIOD_MIN, PERIOD_MAX)
}

impl<'a> Pace<'a> {
    pub(super) fn new(backoff: &'a mut Backoff, now: Instant) -> Self {
        Self {
            period: period(stretched(BASE_TTL)),
            last_sent: now,
            next_send: now,
            reply_due: Some(now + backoff.apply(OPEN_TIMEOUT)),
            grant_due: None,
            confirmation_due: None,
            backoff,
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        [self.reply_due, self.grant_due, self.confirmation_due].into_iter().flatten().fold(self.next_send, Instant::min)
    }

    pub(super) fn on_timer(&mut self, now: Instant) -> Step {
        let late = now.saturating_duration_since(self.deadline());
        if late > stretched(STALL) {
            // The answers may be waiting in the socket.
            for due in [&mut self.reply_due, &mut self.grant_due, &mut self.confirmation_due].into_iter().flatten() {
                *due += late + stretched(STALL);
            }
        }
        let timeouts = [
            (self.reply_due, "the member did not answer in time"),
            (self.grant_due, "the member did not reach the leader in time"),
            (self.confirmation_due, "the member did not confirm fenced Pods in time"),
        ];
        if let Some((_, why)) = timeouts.into_iter().find(|(due, _)| due.is_some_and(|due| due <= now)) {
            self.backoff.doublings = (self.backoff.doublings + 1).min(MAX_DOUBLINGS);
            return Step::GiveUp(why);
        }
        if now < self.next_send {
            return Step::Wait;
        }
        self.last_sent = now;
        self.next_send = now + self.period;
        self.reply_due.get_or_insert(now + self.backoff.apply(REPLY_TIMEOUT));
        self.grant_due.get_or_insert(now + self.backoff.grant_timeout());
        Step::Send
    }

    pub(super) fn on_reply(&mut self) {
        self.reply_due = None;
    }

    pub(super) fn on_grant(&mut self, ttl: Duration, now: Instant) {
        let waited =
            self.grant_due.take().map(|due| (now + self.backoff.grant_timeout()).saturating_duration_since(due));
        if waited.is_some_and(|waited| waited < stretched(REPLY_TIMEOUT) / 2) {
            self.backoff.doublings = 0;
        }
        let was_regular = self.next_send == self.last_sent + self.period;
        self.period = period(ttl);
        let next = self.last_sent + self.period;
        self.next_send = if was_regular { next } else { self.next_send.min(next) };
    }

    pub(super) fn send_now(&mut self, now: Instant) {
        self.next_send = self.next_send.min(now);
    }

    /// A fenced Pod waits for the next heartbeat.
    pub(super) fn send_soon(&mut self, now: Instant) {
        self.next_send = self.next_send.min(now.max(self.last_sent + stretched(FENCING_PERIOD)));
    }

    /// The number of heartbeats that wait for a confirmation has changed.
    pub(super) fn awaits_confirmations(&mut self, count: usize, now: Instant) {
        self.confirmation_due =
            (count > 0).then(|| self.confirmation_due.unwrap_or(now + self.backoff.apply(CONFIRM_TIMEOUT)));
    }

    pub(super) fn on_confirmation(&mut self) {
        self.confirmation_due = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    /// A stream whose first heartbeat was granted at once.
    fn granted(backoff: &mut Backoff, ttl: Duration, now: Instant) -> Pace<'_> {
        let mut pace = Pace::new(backoff, now);
        assert_eq!(pace.on_timer(now), Step::Send);
        pace.on_reply();
        pace.on_grant(ttl, now);
        pace
    }

    /// When the member is given up. `replies`: it answers, but grants nothing.
    fn given_up(pace: &mut Pace<'_>, replies: bool) -> Instant {
        loop {
            let now = pace.deadline();
            if let Step::GiveUp(_) = pace.on_timer(now) {
                return now;
            }
            if replies {
                pace.on_reply();
            }
        }
    }

    #[test]
    fn the_period_follows_the_ttl_unless_a_pod_or_a_probe_waits() {
        let (start, mut backoff) = (Instant::now(), Backoff::default());
        assert_eq!(granted(&mut backoff, BASE_TTL, start).deadline(), start + ms(400));
        let mut pace = granted(&mut backoff, ms(12_000), start);
        assert_eq!(pace.deadline(), start + ms(4_000));
        pace.send_soon(start);
        pace.on_grant(ms(12_000), start);
        assert_eq!(pace.deadline(), start + FENCING_PERIOD);
        pace.send_now(start + ms(10));
        assert_eq!(pace.on_timer(start + ms(10)), Step::Send);
    }

    #[test]
    fn a_dead_member_is_left_within_the_lease_and_one_without_a_leader_before_not_ready() {
        let start = Instant::now();
        assert_eq!(given_up(&mut granted(&mut Backoff::default(), BASE_TTL, start), false), start + ms(900));
        assert_eq!(given_up(&mut granted(&mut Backoff::default(), BASE_TTL, start), true), start + ms(1_500));
    }

    #[test]
    fn timeouts_back_off_until_a_grant_is_quick() {
        let (start, mut backoff) = (Instant::now(), Backoff::default());
        for expected in [1_000, 2_000, 4_000, 4_000] {
            assert_eq!(given_up(&mut Pace::new(&mut backoff, start), false), start + ms(expected));
        }
        assert_eq!(given_up(&mut granted(&mut backoff, BASE_TTL, start), false), start + ms(900));
    }

    #[test]
    fn a_stalled_node_does_not_blame_the_member() {
        let (start, mut backoff) = (Instant::now(), Backoff::default());
        let mut pace = granted(&mut backoff, BASE_TTL, start);
        assert_eq!(pace.on_timer(start + ms(400)), Step::Send);
        assert_eq!(pace.on_timer(start + ms(30_000)), Step::Send);
        assert!(given_up(&mut pace, false) > start + ms(30_000));
    }

    #[test]
    fn a_member_that_grants_but_does_not_confirm_is_left() {
        let (start, mut backoff) = (Instant::now(), Backoff::default());
        let mut pace = granted(&mut backoff, ms(60_000), start);
        pace.awaits_confirmations(1, start);
        pace.awaits_confirmations(2, start + ms(500));
        assert_eq!(given_up(&mut pace, true), start + CONFIRM_TIMEOUT);
    }
}
