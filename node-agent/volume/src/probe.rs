//! Reads from file systems that can hang, such as a mount whose server is down.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Runs at most one read for each path, on a thread of its own, so a path that hangs affects no other.
#[derive(Debug)]
pub struct Probes<T> {
    timeout: Duration,
    running: Mutex<HashMap<PathBuf, Probe<T>>>,
}

#[derive(Debug, Clone)]
struct Probe<T> {
    deadline: Instant,
    /// Closed when the thread ends.
    result: watch::Receiver<Option<T>>,
}

impl<T: Clone + Send + Sync + 'static> Probes<T> {
    /// `timeout` counts from the start of a read, so callers do not wait again for a read that has timed out.
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, running: Mutex::default() }
    }

    /// The result of `read`, or of the read of this path that is already running. `None` if it fails or times out.
    pub async fn get(&self, path: PathBuf, read: impl FnOnce(&Path) -> Option<T> + Send + 'static) -> Option<T> {
        let Probe { deadline, mut result } = self.start(path, read)?;
        let answer = timeout_at(deadline, result.wait_for(Option::is_some)).await.ok()?.ok()?;
        Option::clone(&answer)
    }

    fn start(&self, path: PathBuf, read: impl FnOnce(&Path) -> Option<T> + Send + 'static) -> Option<Probe<T>> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, probe| probe.result.has_changed().is_ok());
        if let Some(probe) = running.get(&path) {
            return Some(probe.clone());
        }
        let (sender, result) = watch::channel(None);
        let target = path.clone();
        // Not in the runtime's pool, which enough dead mounts would exhaust.
        let thread = std::thread::Builder::new().name("volume-probe".to_owned());
        thread.spawn(move || drop(sender.send_replace(read(&target)))).ok()?;
        let probe = Probe { deadline: Instant::now() + self.timeout, result };
        running.insert(path, probe.clone());
        Some(probe)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_path_that_hangs_costs_only_its_own_result_and_one_thread() {
        let probes = Probes::new(Duration::from_millis(500));
        let (revive, server) = mpsc::channel::<u32>();
        let dead = probes.get("/dead".into(), move |_| server.recv().ok());
        let healthy = probes.get("/healthy".into(), |_| Some(1));
        assert_eq!(tokio::join!(dead, healthy), (None, Some(1)));
        assert_eq!(probes.get("/dead".into(), |_| Some(2)).await, None, "a second read was started");
        assert_eq!(probes.get("/missing".into(), |_| None).await, None);

        revive.send(3).unwrap();
        let deadline = Instant::now() + Duration::from_secs(30);
        while probes.get("/dead".into(), |_| Some(4)).await != Some(4) {
            assert!(Instant::now() < deadline, "the path is not read again");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
