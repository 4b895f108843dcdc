//! Holds the answer to an Attach until the Pod's address is on disk. Nothing else waits for that.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::attach::ATTACH_TIMEOUT;
use super::{EngineError, Pods};
use crate::state::store::StoreError;

/// Changes that no answer waits for, such as freed addresses, share one write in this time. A restart finds them again.
/// With the wait for the next tick, that is at most 10 s.
const SAVE_PERIOD: Duration = Duration::from_secs(9);

impl Pods {
    /// Starts writing the allocations, if they have changed.
    pub(super) fn save(&mut self) {
        if let Some(ipam) = &self.ipam {
            self.writer.save(ipam);
            self.last_save = Instant::now();
        }
    }

    /// Saves the changes that were not urgent, and answers the requests that the agent is about to give up.
    pub(crate) fn on_tick(&mut self, now: Instant) {
        if now >= self.last_save + SAVE_PERIOD {
            self.save();
        }
        for (attach, _) in self.unsaved.extract_if(.., |(attach, _)| now >= attach.since + ATTACH_TIMEOUT) {
            let error = self.writer.error("the disk is too slow, and has not saved the Pod's address yet");
            let _ = attach.reply.send(Err(EngineError::Store(Arc::new(error))));
        }
    }

    /// Ready when a write has ended. Pass its result to [`Pods::on_saved`].
    pub(crate) fn poll_saved(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StoreError>> {
        self.writer.poll(context)
    }

    pub(crate) fn on_saved(&mut self, result: Result<(), StoreError>) {
        if let Err(error) = result.map_err(Arc::new) {
            tracing::error!(%error, "cannot store the allocations");
            for (attach, _) in self.unsaved.drain(..) {
                let _ = attach.reply.send(Err(EngineError::Store(Arc::clone(&error))));
            }
        }
        self.answer_saved();
        if self.writer.is_due() {
            self.save();
        }
    }

    pub(super) fn answer_saved(&mut self) {
        let writer = &self.writer;
        let saved = self.unsaved.extract_if(.., |(attach, answer)| writer.is_durable(&attach.uid, answer.address));
        for (attach, answer) in saved {
            tracing::debug!(pod = attach.uid, micros = attach.since.elapsed().as_micros(), "attached");
            let _ = attach.reply.send(Ok(answer));
        }
    }

    /// Blocks until the write in progress has ended.
    pub(crate) fn wait(&mut self) {
        self.writer.wait();
    }

    /// Blocks until the allocations are on disk.
    pub(crate) fn flush(&mut self) {
        if let Some(ipam) = &self.ipam
            && let Err(error) = self.writer.flush(ipam)
        {
            tracing::error!(%error, "cannot store the allocations");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::Ipv4Addr;

    use tokio::sync::oneshot;

    use super::*;
    use crate::state::inputs::Config;
    use crate::state::ipam::Ipam;
    use crate::state::store::Store;

    #[test]
    fn freed_addresses_share_one_write_within_ten_seconds() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::open(folder.path()).unwrap();
        let mut ipam = Ipam::new("10.244.1.0/24".parse().unwrap());
        for uid in ["a", "b", "c"] {
            ipam.allocate(uid, Duration::ZERO, 0).unwrap();
        }
        store.save_ipam(&ipam).unwrap();
        let config =
            Config { node_name: "n1".into(), advertise: Ipv4Addr::LOCALHOST, short_path: false, record_flows: false };
        let netns = std::fs::File::open("/proc/thread-self/ns/net").unwrap();
        let mut pods = Pods::open(config, store.clone(), Some(ipam), netns.into()).unwrap();
        let start = pods.last_save;
        let saved_after_tick = |pods: &mut Pods, millis: u64| {
            pods.on_tick(start + Duration::from_millis(millis));
            pods.wait();
            let saved = store.load_ipam().unwrap().unwrap();
            saved.in_use().map(|(uid, _)| uid).collect::<String>()
        };

        pods.detach("a", oneshot::channel().0);
        assert_eq!(saved_after_tick(&mut pods, 1), "abc");
        pods.detach("b", oneshot::channel().0);
        assert_eq!(saved_after_tick(&mut pods, 8_001), "abc");
        // The next tick would be too late.
        assert_eq!(saved_after_tick(&mut pods, 9_001), "c");
    }
}
