//! Runs requests for blocking callers. With a thread of its own, hashing and TLS take no time from a member's API.

use std::sync::mpsc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::error::Error;

pub(crate) struct Executor {
    runtime: Option<Runtime>,
    handle: Handle,
    cancelled: watch::Sender<bool>,
}

impl Executor {
    pub fn new() -> Result<Self, Error> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("s3").enable_all().build();
        let runtime = runtime.map_err(|error| Error::Setup(error.to_string()))?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime), cancelled: watch::Sender::new(false) })
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Task<T> {
        self.spawn_with_grace(Duration::ZERO, request)
    }

    /// The request may go on for `grace` after a cancellation.
    pub(crate) fn spawn_with_grace<T: Send + 'static>(
        &self,
        grace: Duration,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Task<T> {
        let mut cancelled = self.cancelled.subscribe();
        let ended = async move {
            drop(cancelled.wait_for(|cancelled| *cancelled).await);
            if !grace.is_zero() {
                tokio::time::sleep(grace).await;
            }
        };
        self.spawn_cleanup(async move {
            tokio::select! {
                biased;
                () = ended => Err(Error::Cancelled),
                result = request => result.map_err(Error::from),
            }
        })
    }

    /// Runs even after a cancellation.
    pub(crate) fn spawn_cleanup<T: Send + 'static>(
        &self,
        request: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Task<T> {
        let (sender, result) = mpsc::sync_channel(1);
        let task = self.handle.spawn(async move {
            let outcome = request.await;
            drop(sender.send(outcome));
        });
        Task { result, abort: task.abort_handle() }
    }

    pub fn cancel_on_drop(&self) -> CancelOnDrop {
        CancelOnDrop(self.cancelled.clone())
    }
}

impl Drop for Executor {
    fn drop(&mut self) {
        // Dropping a runtime waits for name lookups, and panics in asynchronous code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A request in flight. Dropping it ends the request.
pub(crate) struct Task<T> {
    result: mpsc::Receiver<Result<T, Error>>,
    abort: AbortHandle,
}

impl<T> Task<T> {
    pub fn wait(self) -> Result<T, Error> {
        self.result.recv().unwrap_or(Err(Error::Cancelled))
    }

    /// `None` if the request is still in flight after `limit`.
    pub fn wait_for(&self, limit: Duration) -> Option<Result<T, Error>> {
        match self.result.recv_timeout(limit) {
            Ok(result) => Some(result),
            Err(mpsc::RecvTimeoutError::Timeout) => None,
            Err(mpsc::RecvTimeoutError::Disconnected) => Some(Err(Error::Cancelled)),
        }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

/// When this is dropped, all current and later calls on its bucket fail. An upload is still aborted.
#[must_use]
pub struct CancelOnDrop(watch::Sender<bool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}
