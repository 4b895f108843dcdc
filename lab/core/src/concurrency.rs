//! Runtimes and locks, as the lab's programs use them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::runtime::{Builder, Runtime};

use crate::{Error, Result};

/// A runtime whose tasks run only inside its `block_on`.
pub fn local_runtime() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().map_err(Error::io("start a runtime"))
}

/// A runtime whose tasks run on threads of its own.
pub fn threaded_runtime(threads: usize) -> Result<Runtime> {
    Builder::new_multi_thread().worker_threads(threads).enable_all().build().map_err(Error::io("start a runtime"))
}

/// Locks `mutex`, even if a thread has panicked while it held it.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
