//! The checksum at the end of a file.

use std::io;
use std::sync::mpsc::{self, SyncSender};

use ring::digest::{Context, Digest, SHA256};

use super::{CHECKSUM_BYTES, MAGIC_WITH_CRC};

/// At most 4 MiB: a record takes two.
const MAX_QUEUED: usize = 32;

pub(super) enum Request {
    Update(Vec<u8>),
    Finish(SyncSender<Digest>),
}

pub(super) enum Checksum {
    Crc32(crc32fast::Hasher),
    /// On a thread of its own, which ends when this is dropped. Without processor support it takes longer than
    /// encrypting and writing together.
    Sha256(SyncSender<Request>),
}

impl Checksum {
    /// Of the kind that a file with this header has. The header is not added.
    pub fn start(header: &[u8]) -> io::Result<Self> {
        if header.starts_with(MAGIC_WITH_CRC) {
            return Ok(Self::Crc32(crc32fast::Hasher::new()));
        }
        let (requests, queue) = mpsc::sync_channel(MAX_QUEUED);
        std::thread::Builder::new().name("checksum".into()).spawn(move || {
            let mut context = Context::new(&SHA256);
            for request in queue {
                match request {
                    Request::Update(bytes) => context.update(&bytes),
                    Request::Finish(reply) => {
                        let _ = reply.send(context.finish());
                        return;
                    }
                }
            }
        })?;
        Ok(Self::Sha256(requests))
    }

    pub fn update(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Crc32(hasher) => hasher.update(bytes),
            Self::Sha256(requests) => requests.send(Request::Update(bytes.to_vec())).map_err(|_| stopped())?,
        }
        Ok(())
    }

    pub fn finish(self) -> io::Result<[u8; CHECKSUM_BYTES]> {
        let mut checksum = [0; CHECKSUM_BYTES];
        match self {
            Self::Crc32(hasher) => checksum[..size_of::<u32>()].copy_from_slice(&hasher.finalize().to_le_bytes()),
            Self::Sha256(requests) => {
                let (reply, digest) = mpsc::sync_channel(1);
                requests.send(Request::Finish(reply)).map_err(|_| stopped())?;
                checksum.copy_from_slice(digest.recv().map_err(|_| stopped())?.as_ref());
            }
        }
        Ok(checksum)
    }
}

fn stopped() -> io::Error {
    io::Error::other("the checksum thread has stopped")
}
