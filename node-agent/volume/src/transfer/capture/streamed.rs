//! A volume that is sent in passes while its Pods run, so that only its last changes need a local copy.

use std::path::Path;
use std::sync::Arc;

use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep_until};
use trellis_proto::api::VolumeChunk;

use super::backlog::Backlog;
use super::precopy::SMALL_PASS_BYTES;
use super::{COPY_STALL_TIMEOUT, Capture, Entry};
use crate::transfer::archive::delta::{self, Preface};
use crate::transfer::archive::{ArchiveError, Pass, SETTLE_TIME, Summary};
use crate::transfer::chunks::{self, ChunkWriter, Message, relay};
use crate::transfer::context::Context;
use crate::transfer::error::TransferError;
use crate::transfer::freeze;
use crate::transfer::volume::Volume;

pub(super) struct Streamed {
    sender: delta::Sender,
    /// From then on, the times of files that were written before the first pass can be trusted.
    settled: Option<Instant>,
}

/// A last pass that waits for its turn.
pub(super) struct Kept {
    pub backlog: Backlog,
    preface: Preface,
}

impl Streamed {
    pub fn new() -> Result<Self, ArchiveError> {
        Ok(Self { sender: delta::Sender::for_backup()?, settled: None })
    }

    /// An earlier pass would leave many unchanged files to be compared during the freeze.
    fn best_start(&self) -> Option<Instant> {
        if self.sender.unsettled_bytes() >= SMALL_PASS_BYTES { self.settled } else { None }
    }

    /// Returns the chunk that ends the pass.
    pub fn send_pass(
        &mut self,
        ctx: &Context,
        volume: &Volume,
        root: &Path,
        chunks: &Sender<VolumeChunk>,
    ) -> Result<VolumeChunk, TransferError> {
        self.settled.get_or_insert_with(|| Instant::now() + SETTLE_TIME);
        let pass = Pass::begin(root, &freeze::processes(ctx, volume)?);
        let mut writer = ChunkWriter::new(volume.name(), chunks);
        self.sender.precopy(&pass, &mut writer, &|| chunks.is_closed())?;
        Ok(writer.finish(Summary { archive_bytes: self.sender.work_bytes(), ..Summary::default() })?)
    }

    /// `None` if the node has no room for it.
    pub fn keep_last_pass(
        &self,
        ctx: &Context,
        volume: &Volume,
        root: &Path,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Option<Kept>, ArchiveError> {
        let mut backlog = Backlog::default();
        let mut writer = backlog.writer(ctx, volume.location.file_system());
        let written = self.sender.last_pass(root, volume.location.layout(), &mut writer, is_cancelled);
        drop(writer);
        match written {
            Ok(preface) => Ok(Some(Kept { backlog, preface })),
            Err(ArchiveError::Stream(error)) if !is_cancelled() => {
                tracing::warn!(%error, "cannot keep a volume's last changes; sending them while its Pods are frozen");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends the last pass without a local copy. Returns the chunk that ends the volume.
    pub fn send_last_pass(
        &self,
        volume: &Volume,
        root: &Path,
        chunks: &Sender<VolumeChunk>,
    ) -> Result<VolumeChunk, TransferError> {
        let mut writer = ChunkWriter::new(volume.name(), chunks);
        let preface = self.sender.last_pass(root, volume.location.layout(), &mut writer, &|| chunks.is_closed())?;
        send_preface(volume.name(), writer, &preface, chunks)
    }
}

impl Kept {
    /// Returns the chunk that ends the volume.
    pub fn send(self, name: &str, chunks: &Sender<VolumeChunk>) -> Result<VolumeChunk, TransferError> {
        let mut writer = ChunkWriter::new(name, chunks);
        self.backlog.send(&mut writer)?;
        send_preface(name, writer, &self.preface, chunks)
    }
}

/// Ends the last pass first.
fn send_preface(
    name: &str,
    last_pass: ChunkWriter<'_>,
    preface: &Preface,
    chunks: &Sender<VolumeChunk>,
) -> Result<VolumeChunk, TransferError> {
    chunks.blocking_send(last_pass.finish(Summary::default())?).map_err(|_| TransferError::Disconnected)?;
    let mut writer = ChunkWriter::new(name, chunks);
    preface.write(&mut writer)?;
    let size = preface.size;
    Ok(writer.finish(Summary { archive_bytes: size.allocated_bytes, entries: size.entries, tree_digest: 0 })?)
}

impl Capture {
    /// Lets the volumes be sent in passes. Call it before [`Self::precopy`].
    pub fn allow_passes(&mut self) {
        for entry in &mut self.entries {
            if let Entry::Held(held) = entry {
                held.may_stream = true;
            }
        }
    }

    /// Sends what has changed in one volume. No Pod waits for it. After an error the volume is released.
    pub async fn send_pass(&mut self, index: usize, out: &Sender<impl Message>) -> Result<(), TransferError> {
        let mut held = match self.entries.get_mut(index).map(std::mem::take).unwrap_or_default() {
            Entry::Held(held) => held,
            Entry::Failed(error) => return Err(error),
            Entry::Copied(_) | Entry::Taken => return Err(TransferError::BadRequest("the capture has no such volume")),
        };
        if let Some(start) = held.streamed.as_ref().and_then(Streamed::best_start) {
            self.supervise(sleep_until(start)).await;
        }
        let ctx = Arc::clone(&self.ctx);
        let work = move |chunks: &Sender<VolumeChunk>| Ok((held.send_pass(&ctx, chunks)?, held));
        let (end, held) = self.supervise(relay(work, out, COPY_STALL_TIMEOUT, std::future::pending())).await?;
        self.entries[index] = Entry::Held(held);
        self.supervise(chunks::send(out, Message::from_chunk(end), COPY_STALL_TIMEOUT)).await
    }
}
