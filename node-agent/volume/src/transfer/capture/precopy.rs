//! Fills the local copies while the Pods run. They can also start and stop meanwhile.

use std::sync::Arc;

use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep_until};
use trellis_proto::api::VolumeChunk;

use super::{Capture, Entry, STALL_TIMEOUT};
use crate::transfer::archive::SETTLE_TIME;
use crate::transfer::chunks::{Message, relay};
use crate::transfer::error::TransferError;

const MAX_PASSES: usize = 4;
/// Frozen Pods hardly notice if this much is read again.
pub(super) const SMALL_PASS_BYTES: u64 = 64 << 20;

impl Capture {
    /// Repeats passes for as long as that shortens the freeze. Nothing is sent on `out`, but closing it ends the work.
    pub async fn precopy(&mut self, out: &Sender<impl Message>) -> Result<(), TransferError> {
        self.plan_copies().await?;
        let (mut previous_bytes, settled) = (u64::MAX, Instant::now() + SETTLE_TIME);
        for _ in 0..MAX_PASSES {
            let bytes = self.pass(out).await?;
            if bytes < SMALL_PASS_BYTES || bytes > previous_bytes / 2 {
                break;
            }
            previous_bytes = bytes;
            // Files that were written just before the first pass would otherwise all be compared during the freeze.
            let copies = self.entries.iter().filter_map(|entry| entry.held()?.copy.as_ref());
            if copies.map(|copy| copy.spool.unsettled_bytes()).sum::<u64>() >= SMALL_PASS_BYTES {
                self.supervise(sleep_until(settled)).await;
            }
        }
        Ok(())
    }

    /// Updates each copy once, and returns how much was read for that.
    pub(crate) async fn pass(&mut self, out: &Sender<impl Message>) -> Result<u64, TransferError> {
        let mut total = 0;
        for index in self.smallest_first() {
            let Some(mut held) = self.take_if(index, |held| held.copy.is_some()) else { continue };
            let ctx = Arc::clone(&self.ctx);
            let work = move |chunks: &Sender<VolumeChunk>| Ok((held.precopy(&ctx, &|| chunks.is_closed())?, held));
            self.entries[index] = match self.supervise(relay(work, out, STALL_TIMEOUT, std::future::pending())).await {
                Ok((bytes, held)) => {
                    total += bytes;
                    Entry::Held(held)
                }
                Err(error) if error.ends_call() => return Err(error),
                Err(error) => Entry::Failed(error),
            };
        }
        Ok(total)
    }
}
