//! What the dials to a member share: timeouts that back off, and a way to close their connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::patience::stretched;

/// A member on a fast network answers a connect in milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// For a round trip of a second, and jitter.
const DISTANT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The fixed timeouts have room for a round trip below this.
const NEAR: Duration = Duration::from_millis(200);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 3;

/// Chooses the time for a TCP connect. It must be short to pass over a dead member quickly, and long to reach a distant one.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectBackoff {
    /// Since the last connect to a member that is near.
    timeouts: Arc<AtomicUsize>,
    /// After how many of them the long time applies; `None`: never.
    threshold: Option<usize>,
}

impl ConnectBackoff {
    /// Shares the count of timeouts, and waits longer once it has reached `threshold`.
    pub(super) fn after(&self, threshold: usize) -> Self {
        Self { timeouts: self.timeouts.clone(), threshold: Some(threshold) }
    }

    /// Counts as one timeout.
    pub(super) fn expect_distance(&self) {
        self.timeouts.fetch_add(1, Ordering::Relaxed);
    }

    fn is_distant(&self) -> bool {
        self.threshold.is_some_and(|threshold| self.timeouts.load(Ordering::Relaxed) >= threshold)
    }

    /// Also returns what the connection's timeouts add for its distance: two round trips, or nothing on a fast network.
    pub(super) async fn run<T>(&self, connect: impl Future<Output = io::Result<T>>) -> io::Result<(T, Duration)> {
        let is_distant = self.is_distant();
        let limit = stretched(if is_distant { DISTANT_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT });
        let started = Instant::now();
        let Ok(result) = tokio::time::timeout(limit, connect).await else {
            self.expect_distance();
            return Err(timed_out(limit));
        };
        let stream = result?;
        let round_trip = started.elapsed();
        // One slow connect alone shows no distance: the member's machine may have been starting.
        if is_distant && round_trip >= stretched(NEAR) {
            return Ok((stream, round_trip * 2));
        }
        self.timeouts.store(0, Ordering::Relaxed);
        Ok((stream, Duration::ZERO))
    }
}

fn timed_out(limit: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} s", limit.as_secs()))
}

/// Doubles the time for a TLS handshake after each timeout. With a fixed limit, a member that is too slow for it would
/// spend all its time on handshakes that never finish.
#[derive(Clone, Debug, Default)]
pub(super) struct HandshakeBackoff(Arc<AtomicU32>);

impl HandshakeBackoff {
    pub(super) async fn run<T>(
        &self,
        allowance: Duration,
        handshake: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let doublings = self.0.load(Ordering::Relaxed);
        let limit = stretched(HANDSHAKE_TIMEOUT) * (1 << doublings) + allowance;
        let started = Instant::now();
        let Ok(result) = tokio::time::timeout(limit, handshake).await else {
            self.0.store((doublings + 1).min(MAX_DOUBLINGS), Ordering::Relaxed);
            return Err(timed_out(limit));
        };
        if result.is_ok() && started.elapsed() < stretched(HANDSHAKE_TIMEOUT) / 2 {
            self.0.store(0, Ordering::Relaxed);
        }
        result
    }
}

/// Fails a channel's connection, and with it every call and stream on it.
#[derive(Debug, Default)]
pub(super) struct Closer {
    closed: AtomicBool,
    reader: AtomicWaker,
}

impl Closer {
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.reader.wake();
    }

    pub(super) fn check(&self) -> io::Result<()> {
        if self.closed.load(Ordering::SeqCst) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the member stopped responding"));
        }
        Ok(())
    }
}

pub(super) struct Closable<S> {
    pub stream: S,
    pub closer: Arc<Closer>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Closable<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.closer.reader.register(cx.waker());
        self.closer.check()?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Closable<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.closer.check()?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.closer.check()?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn a_connect_gets_more_time_once_every_member_has_timed_out_until_one_is_quick() {
        let shared = ConnectBackoff::default();
        let backoff = shared.after(2);
        shared.expect_distance();
        assert!(!backoff.is_distant());
        backoff.run(std::future::pending::<io::Result<()>>()).await.unwrap_err();
        let slow = || async {
            tokio::time::sleep(stretched(NEAR)).await;
            Ok(())
        };
        let ((), allowance) = backoff.run(slow()).await.unwrap();
        assert!(allowance >= stretched(NEAR) * 2, "{allowance:?}");
        assert!(backoff.is_distant());
        backoff.run(std::future::ready(Ok(()))).await.unwrap();
        assert!(!backoff.is_distant());
        assert_eq!(backoff.run(slow()).await.unwrap(), ((), Duration::ZERO));
    }

    #[tokio::test]
    async fn a_handshake_gets_more_time_after_a_timeout_until_one_is_quick() {
        let backoff = HandshakeBackoff::default();
        let error = backoff.run(Duration::ZERO, std::future::pending::<io::Result<()>>()).await.unwrap_err();
        assert_eq!((error.kind(), backoff.0.load(Ordering::Relaxed)), (io::ErrorKind::TimedOut, 1));
        backoff.run(Duration::ZERO, std::future::ready(Ok(()))).await.unwrap();
        assert_eq!(backoff.0.load(Ordering::Relaxed), 0);
    }
}
