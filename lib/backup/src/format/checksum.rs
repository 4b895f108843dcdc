//! SHA-256 on a thread of its own. Without processor support it takes longer than encrypting and writing together.

use std::io;
use std::sync::mpsc::{self, SyncSender};

use ring::digest::{Context, Digest, SHA256};

/// At most 4 MiB: a record takes two.
const MAX_QUEUED: usize = 32;

enum Request {
    Update(Vec<u8>),
    Finish(SyncSender<Digest>),
}

/// Dropping it ends the thread.
pub(super) struct Checksum(SyncSender<Request>);

impl Checksum {
    pub fn start() -> io::Result<Self> {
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
        Ok(Self(requests))
    }

    pub fn update(&self, bytes: Vec<u8>) -> io::Result<()> {
        self.0.send(Request::Update(bytes)).map_err(|_| stopped())
    }

    pub fn finish(self) -> io::Result<Digest> {
        let (reply, digest) = mpsc::sync_channel(1);
        self.0.send(Request::Finish(reply)).map_err(|_| stopped())?;
        digest.recv().map_err(|_| stopped())
    }
}

fn stopped() -> io::Error {
    io::Error::other("the checksum thread has stopped")
}
