//! Threads with a runtime of their own, for work that must not wait for the rest of a daemon, the lag of a runtime,
//! and the tick that housekeeping shares.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::monitoring::Metrics;

/// The stack size that the standard library gives a thread.
pub const DEFAULT_STACK_BYTES: usize = 2 << 20;
const SAMPLE_PERIOD: Duration = Duration::from_millis(250);
/// A sample is reported for one to two windows, so that a scrape every 15 s misses none.
const WINDOW: Duration = Duration::from_secs(15);

/// Sleeps until the next multiple of `period` on a clock that the whole process shares, so for at most `period`.
///
/// An idle daemon's CPU time follows its wakeups, and loops that use this instead of `sleep` wake their runtime together.
/// It is not for timeouts or backoff, which need a minimum delay.
pub fn tick(period: Duration) -> tokio::time::Sleep {
    tokio::time::sleep_until(next_tick(tokio::time::Instant::now().into_std(), period).into())
}

fn next_tick(now: Instant, period: Duration) -> Instant {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    let elapsed_nanos = now.saturating_duration_since(*EPOCH).as_nanos() % period.as_nanos().max(1);
    now + period.saturating_sub(Duration::from_nanos(elapsed_nanos as u64))
}

/// A thread that runs a single-threaded runtime. Dropping it cancels the runtime's tasks.
#[derive(Debug)]
pub struct RuntimeThread {
    handle: Handle,
    name: &'static str,
    lag: OnceLock<Lag>,
    stop: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

impl RuntimeThread {
    /// Starts the thread.
    ///
    /// # Errors
    /// The system refuses another thread or file descriptor.
    pub async fn start(name: &'static str, stack_bytes: usize) -> io::Result<Self> {
        let (send_handle, handle) = oneshot::channel();
        let (stop, stop_requested) = oneshot::channel::<()>();
        let (running, stopped) = oneshot::channel::<()>();
        std::thread::Builder::new().name(name.to_owned()).stack_size(stack_bytes).spawn(move || {
            let _running = running;
            match Builder::new_current_thread().thread_stack_size(stack_bytes).enable_all().build() {
                Ok(runtime) => {
                    drop(send_handle.send(Ok(runtime.handle().clone())));
                    let _ = runtime.block_on(stop_requested);
                    runtime.shutdown_background();
                }
                Err(error) => drop(send_handle.send(Err(error))),
            }
        })?;
        let handle = handle.await.map_err(io::Error::other)??;
        Ok(Self { name, lag: OnceLock::new(), handle, stop, stopped })
    }

    /// For spawning tasks on the thread.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// How late the thread runs its tasks. The first call starts the sampling, which wakes an idle thread.
    #[must_use]
    pub fn lag(&self) -> Lag {
        self.lag.get_or_init(|| Lag::measure(self.name, &self.handle)).clone()
    }

    /// Runs `work` on the thread, and ends the thread afterwards. `None` if `work` panicked.
    pub async fn run<T: Send + 'static>(self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        self.handle.spawn(work).await.ok()
    }

    /// Cancels the tasks, and returns when they have been dropped.
    pub async fn stop(self) {
        drop(self.stop);
        let _ = self.stopped.await;
    }
}

/// How late a runtime's timers fire, which is how long any of its tasks waits for its turn.
#[derive(Debug, Clone)]
pub struct Lag {
    thread: &'static str,
    samples: Arc<Mutex<Samples>>,
}

impl Lag {
    /// Samples `runtime` until it stops or the last clone is dropped.
    #[must_use]
    pub fn measure(thread: &'static str, runtime: &Handle) -> Self {
        let samples = Samples::new(Instant::now());
        let mut due = samples.due;
        let samples = Arc::new(Mutex::new(samples));
        let weak = Arc::downgrade(&samples);
        runtime.spawn(async move {
            loop {
                tokio::time::sleep(due.saturating_duration_since(Instant::now())).await;
                let Some(samples) = weak.upgrade() else { return };
                due = samples.lock().unwrap_or_else(PoisonError::into_inner).record(Instant::now());
            }
        });
        Self { thread, samples }
    }

    /// Adds the metric `trellis_runtime_lag_seconds`.
    pub fn export(threads: &[Self], metrics: &mut Metrics) {
        let family = Family::<[(&'static str, &'static str); 1], Gauge<f64, AtomicU64>>::default();
        for Self { thread, samples } in threads {
            let lag = samples.lock().unwrap_or_else(PoisonError::into_inner).longest(Instant::now());
            family.get_or_create(&[("thread", *thread)]).set(lag.as_secs_f64());
        }
        let help = "The longest that a task waited for its thread in the last 15 to 30 seconds";
        metrics.add("trellis_runtime_lag_seconds", help, family);
    }
}

#[derive(Debug)]
struct Samples {
    due: Instant,
    window_start: Instant,
    current: Duration,
    previous: Duration,
}

impl Samples {
    fn new(now: Instant) -> Self {
        Self { due: now + SAMPLE_PERIOD, window_start: now, current: Duration::ZERO, previous: Duration::ZERO }
    }

    /// Returns when the next sample is due.
    fn record(&mut self, now: Instant) -> Instant {
        if now >= self.window_start + WINDOW {
            self.window_start = now;
            self.previous = std::mem::take(&mut self.current);
        }
        self.current = self.current.max(now.saturating_duration_since(self.due));
        self.due = next_tick(now, SAMPLE_PERIOD);
        self.due
    }

    /// Includes a stall that has not ended yet.
    fn longest(&self, now: Instant) -> Duration {
        self.current.max(self.previous).max(now.saturating_duration_since(self.due))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_stall_is_reported_while_it_lasts_and_for_two_windows() {
        let (start, stall) = (Instant::now(), Duration::from_secs(3));
        let mut samples = Samples::new(start);
        let mut now = start + SAMPLE_PERIOD + stall;
        assert_eq!(samples.longest(now), stall);
        let ended = now;
        samples.record(now);
        while samples.longest(now) == stall {
            now = samples.due;
            samples.record(now);
        }
        assert!((WINDOW..=WINDOW * 2).contains(&(now - ended)));
        assert_eq!(samples.longest(now), Duration::ZERO);
    }

    #[test]
    fn loops_with_different_periods_and_starts_wake_together() {
        let (second, quarter) = (Duration::from_secs(1), Duration::from_millis(250));
        let start = next_tick(Instant::now() + second * 60, second);
        for millis in [0, 1, 400, 999] {
            assert_eq!(next_tick(start + Duration::from_millis(millis), second), start + second);
        }
        assert_eq!(next_tick(start + Duration::from_millis(760), quarter), start + second);
        assert_eq!(next_tick(start, Duration::ZERO), start);
    }

    #[tokio::test]
    async fn tasks_run_on_the_thread_until_it_stops() {
        let thread = RuntimeThread::start("test", DEFAULT_STACK_BYTES).await.unwrap();
        let name = thread.handle().spawn(async { std::thread::current().name().map(str::to_owned) });
        assert_eq!(name.await.unwrap().as_deref(), Some("test"));
        let endless = thread.handle().spawn(std::future::pending::<()>());
        thread.stop().await;
        assert!(endless.await.unwrap_err().is_cancelled());
    }
}
