//! Inputs to controllers that are not objects in the store, such as leases or metrics samples.

use std::any::Any;

use futures::stream::{self, BoxStream};

use super::Cache;

/// Provides snapshots of one type to [`Controller::input`](super::Controller::input).
///
/// The driver reads a source before the first reconcile, when it signals a change, when a controller
/// [requests](super::Context::request_input) its type, when a controller starts, and at least every five seconds.
pub trait InputSource: Send + Sync {
    /// The current value, always of the same type. Must not block.
    fn read(&self, cache: &Cache) -> Box<dyn Any + Send>;

    /// Yields whenever the value should be read at once.
    fn changes(&self) -> BoxStream<'static, ()> {
        Box::pin(stream::pending())
    }

    /// This member has become the leader.
    fn begin(&self, _term: u64) {}

    /// This member is no longer the leader.
    fn end(&self) {}
}

/// A source that calls a function and never signals a change.
pub struct Polled<F>(pub F);

impl<T: Any + Send, F: Fn() -> T + Send + Sync> InputSource for Polled<F> {
    fn read(&self, _: &Cache) -> Box<dyn Any + Send> {
        Box::new((self.0)())
    }
}
