//! Runs long computations off the async threads.

use tokio::sync::Semaphore;

/// Computations wait for each other, so that they take at most this many cores and budgets of memory.
static RUNNING: Semaphore = Semaphore::const_new(2);

pub(crate) async fn run<T: Send + 'static>(compute: impl FnOnce() -> T + Send + 'static) -> T {
    // Simulations call the operations without a runtime.
    if tokio::runtime::Handle::try_current().is_err() {
        return compute();
    }
    let permit = RUNNING.acquire().await;
    // The permit moves along, because a cancelled request does not stop its thread.
    let task = tokio::task::spawn_blocking(move || (compute(), permit).0);
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}
