//! What the dials to a member share: a handshake timeout that backs off, and a way to close their connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::patience::stretched;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 3;

/// Doubles the time for a TLS handshake after each timeout. With a fixed limit, a member that is too slow for it would
/// spend all its time on handshakes that never finish.
#[derive(Clone, Debug, Default)]
pub(super) struct HandshakeBackoff(Arc<AtomicU32>);

impl HandshakeBackoff {
    pub(super) async fn run<T>(&self, handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let doublings = self.0.load(Ordering::Relaxed);
        let limit = stretched(HANDSHAKE_TIMEOUT) * (1 << doublings);
        let started = Instant::now();
        let Ok(result) = tokio::time::timeout(limit, handshake).await else {
            self.0.store((doublings + 1).min(MAX_DOUBLINGS), Ordering::Relaxed);
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} s", limit.as_secs())));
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
    async fn a_handshake_gets_more_time_after_a_timeout_until_one_is_quick() {
        let backoff = HandshakeBackoff::default();
        let error = backoff.run(std::future::pending::<io::Result<()>>()).await.unwrap_err();
        assert_eq!((error.kind(), backoff.0.load(Ordering::Relaxed)), (io::ErrorKind::TimedOut, 1));
        backoff.run(std::future::ready(Ok(()))).await.unwrap();
        assert_eq!(backoff.0.load(Ordering::Relaxed), 0);
    }
}
