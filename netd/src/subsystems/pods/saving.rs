//! Holds the answer to an Attach until the Pod's address is on disk. Nothing else waits for that.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::attach::ATTACH_TIMEOUT;
use super::{EngineError, Pods};
use crate::state::store::StoreError;

/// Changes that no answer waits for, such as freed addresses, share one write in this time. A restart finds them again.
const SAVE_PERIOD: Duration = Duration::from_secs(10);

impl Pods {
    /// Starts writing the allocations, if they have changed.
    pub(super) fn save(&mut self) {
        if let Some(ipam) = &self.ipam {
            self.writer.save(ipam);
            self.last_save = Instant::now();
        }
    }

    /// Saves the changes that were not urgent, and answers the requests that the agent is about to give up.
    pub(crate) fn on_tick(&mut self) {
        if self.last_save.elapsed() >= SAVE_PERIOD {
            self.save();
        }
        for (attach, _) in self.unsaved.extract_if(.., |(attach, _)| attach.since.elapsed() >= ATTACH_TIMEOUT) {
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
