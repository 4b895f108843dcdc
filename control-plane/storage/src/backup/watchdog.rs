//! Notices a file system call that does not return, as on a file server that has stopped answering.

use std::io::{self, Write};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

/// Holds whether a watched call is in progress.
#[derive(Clone, Default)]
pub(super) struct Watchdog(watch::Sender<bool>);

impl Watchdog {
    pub fn watch<T>(&self, call: impl FnOnce() -> T) -> T {
        let was_busy = self.0.send_replace(true);
        let result = call();
        self.0.send_replace(was_busy);
        result
    }

    pub fn writer<W: Write>(&self, out: W) -> impl Write + use<W> {
        Watched { out, watchdog: self.clone() }
    }

    /// Completes once a call has taken `limit`. Nothing can end the call itself.
    pub async fn expired(&self, limit: Duration) -> io::Error {
        let mut is_busy = self.0.subscribe();
        while timeout(limit, is_busy.changed()).await.is_ok() || !*is_busy.borrow() {}
        io::Error::new(io::ErrorKind::TimedOut, format!("its file system has not answered for {} s", limit.as_secs()))
    }
}

struct Watched<W> {
    out: W,
    watchdog: Watchdog,
}

impl<W: Write> Write for Watched<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.watchdog.watch(|| self.out.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.watchdog.watch(|| self.out.flush())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn only_a_call_that_hangs_expires() {
        let watchdog = Watchdog::default();
        let limit = Duration::from_millis(5);
        watchdog.watch(|| ());
        assert!(timeout(limit * 10, watchdog.expired(limit)).await.is_err(), "waiting for a node is no stall");

        watchdog.watch(|| {
            watchdog.watch(|| ());
            assert!(*watchdog.0.borrow(), "the outer call goes on");
        });

        let (_reader, pipe) = io::pipe().unwrap();
        let mut out = watchdog.writer(pipe);
        std::thread::spawn(move || io::copy(&mut io::repeat(0), &mut out));
        let error = timeout(Duration::from_secs(60), watchdog.expired(limit)).await.unwrap();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
