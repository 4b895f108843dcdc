//! A snapshot on its way here: written to a draft, and checked as it comes. What reaches the state machine is whole: one
//! that it cannot read is the end of the member. Nothing is read twice for that.

use std::io::{self, BufRead, BufReader, Read, Write};

use bytes::{Buf, Bytes};
use tokio::sync::mpsc;

use super::{Draft, Snapshots, SyncSite, WRITE_BYTES, invalid, read_meta, unreadable};
use crate::raft::config::SnapshotMeta;
use crate::snapshot::check;

/// It goes to the disk in such pieces, while the sender sees that it goes on: little is left to write at the end.
const SYNC_BYTES: u64 = 8 * 1024 * 1024;

/// Writes the chunks to the draft as they are read.
struct Arriving {
    chunks: mpsc::Receiver<Bytes>,
    chunk: Bytes,
    draft: Draft,
    /// How much of the draft is on the disk.
    synced: u64,
}

impl Read for Arriving {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while !self.chunk.has_remaining() {
            let Some(chunk) = self.chunks.blocking_recv() else {
                return Ok(0);
            };
            self.draft.write_all(&chunk)?;
            if self.draft.offset - self.synced >= SYNC_BYTES {
                self.draft.file.sync(SyncSite::SnapshotData)?;
                self.synced = self.draft.offset;
            }
            self.chunk = chunk;
        }
        let length = out.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut out[..length]);
        Ok(length)
    }
}

impl Snapshots {
    /// Takes in the snapshot announced by `meta` until `chunks` ends; blocks.
    ///
    /// # Errors
    /// `InvalidData`: it is damaged. `Unsupported`: a newer program wrote it. Others are this member's disk's.
    pub(in crate::raft) fn take_in(&self, meta: &SnapshotMeta, chunks: mpsc::Receiver<Bytes>) -> io::Result<Draft> {
        let arriving = Arriving { chunks, chunk: Bytes::new(), draft: self.draft()?, synced: 0 };
        let path = arriving.draft.path.clone();
        let mut input = BufReader::with_capacity(WRITE_BYTES, arriving);
        let described = read_meta(&mut input, &path)?;
        if described.last_log_id != meta.last_log_id {
            return Err(invalid(&path, "it does not match its metadata"));
        }
        check(&mut input).map_err(|e| unreadable(&path, e))?;
        debug_assert!(input.fill_buf().is_ok_and(<[u8]>::is_empty), "it was read to its end");
        Ok(input.into_inner().draft)
    }
}
