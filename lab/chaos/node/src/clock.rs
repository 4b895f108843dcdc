//! The test's time axis, and shared state between its tasks.

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Instant,
};

pub use trellis_lab_history::Seconds;

/// Reads 0 until it is started, so that the state after setup is recorded as the initial state.
#[derive(Clone, Default)]
pub struct Clock(Arc<OnceLock<Instant>>);

impl Clock {
    pub fn start(&self) {
        self.0.get_or_init(Instant::now);
    }

    pub fn has_started(&self) -> bool {
        self.0.get().is_some()
    }

    pub fn now(&self) -> Seconds {
        self.0.get().map_or(0.0, |start| start.elapsed().as_secs_f64())
    }
}

/// A record that several tasks append to.
#[derive(Default)]
pub struct Shared<T>(Arc<Mutex<T>>);

impl<T> Shared<T> {
    pub fn new(value: T) -> Self {
        Self(Arc::new(Mutex::new(value)))
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}
