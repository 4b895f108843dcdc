//! Runtimes and locks, as the lab's programs use them.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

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

/// Does `work` for each node on a thread of its own; the first error wins.
pub(crate) fn in_parallel<T: Copy + Sync>(nodes: &[T], work: impl Fn(T) -> Result<()> + Sync) -> Result<()> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(move || work(*node))).collect();
        let results: Vec<_> = threads.into_iter().map(|t| t.join()).collect();
        results.into_iter().try_for_each(|r| r.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked)))
    })
}
