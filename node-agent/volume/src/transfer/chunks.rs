//! Carries an archive from the blocking thread that writes it to a gRPC stream.

use std::io::{self, Write};
use std::time::Duration;

use bytes::BytesMut;
use tokio::sync::mpsc::{self, Receiver, Sender, error::SendTimeoutError};
use trellis_proto::api::capture_reply::Reply;
use trellis_proto::api::{CaptureReply, VolumeChunk};
use trellis_sandbox::process::RetainedBuffers;

use super::archive::{ArchiveError, Summary};
use super::error::{TransferError, blocking};

const CHUNK_BYTES: usize = 256 << 10;

/// A message of a stream that carries archives.
pub(super) trait Message: Send {
    fn from_chunk(chunk: VolumeChunk) -> Self;
}

impl Message for VolumeChunk {
    fn from_chunk(chunk: VolumeChunk) -> Self {
        chunk
    }
}

impl Message for CaptureReply {
    fn from_chunk(chunk: VolumeChunk) -> Self {
        Self { reply: Some(Reply::Chunk(chunk)) }
    }
}

/// Runs `produce` on a blocking thread and forwards its chunks, unless `interruption` comes first.
pub(super) async fn relay<T: Send + 'static>(
    produce: impl FnOnce(&Sender<VolumeChunk>) -> Result<T, TransferError> + Send + 'static,
    out: &Sender<impl Message>,
    stall_timeout: Duration,
    interruption: impl Future<Output = TransferError>,
) -> Result<T, TransferError> {
    let _buffers = RetainedBuffers::begin();
    let (chunks, packed) = mpsc::channel(2);
    let mut producing = Box::pin(blocking(move || produce(&chunks)));
    let mut forwarding = Box::pin(forward(packed, out, stall_timeout));
    let sent = tokio::select! {
        biased;
        result = &mut producing => return forwarding.await.and(result),
        error = interruption => Err(error),
        sent = &mut forwarding => sent,
        () = out.closed() => Err(TransferError::Disconnected),
    };
    // Without a receiver the producer stops at its next step, thaws the Pods and drops its copy.
    drop(forwarding);
    sent.and(producing.await)
}

async fn forward(
    mut packed: Receiver<VolumeChunk>,
    out: &Sender<impl Message>,
    stall_timeout: Duration,
) -> Result<(), TransferError> {
    while let Some(chunk) = packed.recv().await {
        send(out, Message::from_chunk(chunk), stall_timeout).await?;
    }
    Ok(())
}

pub(super) async fn send<M>(out: &Sender<M>, message: M, stall_timeout: Duration) -> Result<(), TransferError> {
    out.send_timeout(message, stall_timeout).await.map_err(|error| match error {
        SendTimeoutError::Timeout(_) => TransferError::Stalled(stall_timeout.as_secs()),
        SendTimeoutError::Closed(_) => TransferError::Disconnected,
    })
}

pub(super) struct ChunkWriter<'a> {
    volume: &'a str,
    chunks: &'a Sender<VolumeChunk>,
    pending: BytesMut,
}

impl<'a> ChunkWriter<'a> {
    pub fn new(volume: &'a str, chunks: &'a Sender<VolumeChunk>) -> Self {
        Self { volume, chunks, pending: BytesMut::new() }
    }

    /// Sends the rest of the archive, and returns the chunk that marks it as complete.
    pub fn finish(mut self, summary: Summary) -> Result<VolumeChunk, ArchiveError> {
        self.flush().map_err(ArchiveError::Stream)?;
        Ok(VolumeChunk { volume: self.volume.to_owned(), end: Some(summary.into()), ..VolumeChunk::default() })
    }
}

impl Write for ChunkWriter<'_> {
    /// The last bytes stay pending until [`Write::flush`], so an archive is not complete before it was checked.
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.pending.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let room = CHUNK_BYTES - self.pending.len();
        let taken = data.len().min(room);
        self.pending.reserve(room);
        self.pending.extend_from_slice(&data[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let data = std::mem::take(&mut self.pending).freeze();
        let chunk = VolumeChunk { volume: self.volume.to_owned(), data, end: None };
        self.chunks.blocking_send(chunk).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
