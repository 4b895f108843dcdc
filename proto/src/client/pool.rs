//! Connections that carry one stream at a time, and wait briefly for the next.
//!
//! Streams that share an HTTP/2 connection also share its flow-control window, so slow readers would stall the others.
//! A new connection for each stream costs a TLS handshake, which takes longer than a short request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

/// Short, because a stream on a connection whose peer has lost power fails later than a new connection does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_IDLE: usize = 32;
/// An HTTP/2 server closes a connection on which 1,024 frames have arrived for streams that it has forgotten.
const MAX_STREAMS: u32 = 256;

#[derive(Clone)]
struct Entry<K, T> {
    peer: K,
    connection: T,
    /// How many streams it has been leased for.
    streams: u32,
}

/// Each with the time at which it is closed.
type Idle<K, T> = Mutex<Vec<(Entry<K, T>, Instant)>>;

/// Idle connections `T` to peers `K`. Clones share them.
#[derive(Clone)]
pub struct Pool<K, T>(Arc<Idle<K, T>>);

impl<K, T> Default for Pool<K, T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Clone + PartialEq + Send + 'static, T: Clone + Send + 'static> Pool<K, T> {
    /// The connection to `peer` that became idle last, or else a new one.
    ///
    /// # Errors
    /// Those of `connect`.
    pub fn lease<E>(&self, peer: K, connect: impl FnOnce() -> Result<T, E>) -> Result<Lease<K, T>, E> {
        let mut entry = match self.take(&peer) {
            Some(entry) => entry,
            None => Entry { peer, connection: connect()?, streams: 0 },
        };
        entry.streams += 1;
        Ok(Lease { entry, is_reusable: AtomicBool::new(false), pool: Arc::downgrade(&self.0) })
    }

    fn take(&self, peer: &K) -> Option<Entry<K, T>> {
        let mut idle = lock(&self.0);
        let index = idle.iter().rposition(|(entry, _)| entry.peer == *peer)?;
        Some(idle.remove(index).0)
    }
}

/// The exclusive use of a connection. Keep it until both directions of the stream are dropped.
pub struct Lease<K: Clone + Send + 'static, T: Clone + Send + 'static> {
    entry: Entry<K, T>,
    is_reusable: AtomicBool,
    pool: Weak<Idle<K, T>>,
}

impl<K: Clone + Send + 'static, T: Clone + Send + 'static> Lease<K, T> {
    /// The leased connection.
    pub fn connection(&self) -> &T {
        &self.entry.connection
    }

    /// Returns the connection to the pool when the lease is dropped. Call it once the peer has ended its direction.
    pub fn allow_reuse(&self) {
        self.is_reusable.store(true, Ordering::Relaxed);
    }
}

impl<K: Clone + Send + 'static, T: Clone + Send + 'static> Drop for Lease<K, T> {
    fn drop(&mut self) {
        if !*self.is_reusable.get_mut() || self.entry.streams >= MAX_STREAMS {
            return;
        }
        let Some(pool) = self.pool.upgrade() else { return };
        let Ok(runtime) = Handle::try_current() else { return };
        let deadline = Instant::now() + IDLE_TIMEOUT;
        let mut idle = lock(&pool);
        if idle.len() < MAX_IDLE {
            idle.push((self.entry.clone(), deadline));
            runtime.spawn(expire(self.pool.clone(), deadline));
        }
    }
}

async fn expire<K, T>(pool: Weak<Idle<K, T>>, deadline: Instant) {
    tokio::time::sleep_until(deadline).await;
    if let Some(pool) = pool.upgrade() {
        lock(&pool).retain(|(_, closes_at)| *closes_at > deadline);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    type Numbers = Pool<&'static str, usize>;

    fn lease(pool: &Numbers, peer: &'static str, new: usize) -> Lease<&'static str, usize> {
        pool.lease(peer, || Ok::<_, ()>(new)).unwrap()
    }

    /// Returns the connection that a stream has used to its end.
    fn finish(lease: Lease<&'static str, usize>) -> usize {
        lease.allow_reuse();
        *lease.connection()
    }

    #[tokio::test]
    async fn a_connection_is_reused_only_for_its_peer_and_after_its_stream() {
        let pool = Numbers::default();
        let first = lease(&pool, "a", 1);
        first.allow_reuse();
        assert_eq!(*lease(&pool, "a", 2).connection(), 2, "the first is in use");
        drop(first);
        assert_eq!(*lease(&pool, "b", 3).connection(), 3);
        assert_eq!(*lease(&pool, "a", 4).connection(), 1);
        assert_eq!(*lease(&pool, "a", 5).connection(), 5, "the last stream was broken off");
    }

    #[tokio::test]
    async fn idle_connections_and_their_streams_are_limited() {
        let pool = Numbers::default();
        assert_eq!(finish(lease(&pool, "a", 1)), 1);
        for _ in 1..MAX_STREAMS {
            assert_eq!(finish(lease(&pool, "a", 2)), 1);
        }
        assert_eq!(finish(lease(&pool, "a", 2)), 2);

        let many: Vec<_> = (0..MAX_IDLE * 2).map(|new| lease(&pool, "b", new)).collect();
        for lease in many {
            finish(lease);
        }
        assert_eq!(lock(&pool.0).len(), MAX_IDLE);
    }

    #[tokio::test]
    async fn an_idle_connection_is_closed() {
        let pool = Pool::default();
        let (connection, mut closed) = tokio::sync::mpsc::channel::<()>(1);
        pool.lease("a", || Ok::<_, ()>(connection)).unwrap().allow_reuse();
        assert_eq!(lock(&pool.0).len(), 1);
        assert_eq!(tokio::time::timeout(IDLE_TIMEOUT * 30, closed.recv()).await, Ok(None));
    }
}
