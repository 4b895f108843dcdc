//! Converts between the times of a Pod's state machine and the agent's timers.
use jiff::Timestamp;
use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, Instant};
use trellis_pod_machine::event::Now;

/// Nobody waits longer at once: a grace period may have as many seconds as an i64, an `Instant` has not.
const WAIT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The two clocks of this machine.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Instant,
    /// What the machine's monotonic clock said then.
    reading: Duration,
}

impl Clock {
    /// Reads the machine's clock, and goes on from there.
    pub fn start() -> Self {
        let reading = clock_gettime(ClockId::Monotonic);
        let secs = u64::try_from(reading.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(reading.tv_nsec).unwrap_or(0);
        Self { started: Instant::now(), reading: Duration::new(secs, nanos) }
    }

    /// Both clocks.
    pub fn now(&self) -> Now {
        Now { mono: self.reading + self.started.elapsed(), wall: Timestamp::now() }
    }

    /// A monotonic time as tokio wants it; one that was over before this agent began is its beginning.
    pub(crate) fn instant(&self, at: Duration) -> Instant {
        self.started + at.saturating_sub(self.reading).min(WAIT_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trellis_pod_machine::plan::seconds;

    #[test]
    fn a_wait_of_any_length_is_an_instant() {
        let clock = Clock::start();
        let now = clock.now().mono;
        for wait in [0, 30, i64::MAX] {
            let wait = seconds(wait);
            let left = clock.instant(now + wait).saturating_duration_since(Instant::now());
            assert!(left <= wait && left + Duration::from_secs(20) >= wait.min(WAIT_MAX), "{wait:?}: {left:?}");
        }
    }
}
