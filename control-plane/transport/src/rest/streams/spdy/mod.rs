//! The server side of a SPDY connection: accepts the client's streams and delivers their data.

#[doc(hidden)]
pub mod frame;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use bytes::Bytes;
use frame::{Decoder, Frame, Replies};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::channel::{self, Address, Input, Reader, Writer};
use super::upgrade::Link;

/// Streams of one connection that are being read.
const MAX_STREAMS: usize = 1_024;

/// A stream that the client opened.
pub(super) struct Stream {
    headers: Vec<(String, String)>,
    pub reader: Reader,
    pub writer: Writer,
    /// Cancelled if the client resets the stream.
    pub reset: CancellationToken,
}

impl Stream {
    /// The value of a header; empty if it is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }
}

/// Runs `session` on the streams that the client opens, until it returns or the client sends a bad frame.
pub(super) async fn serve<F: Future<Output = ()>>(link: Link, session: impl FnOnce(mpsc::Receiver<Stream>) -> F) {
    let (opened, streams) = mpsc::channel(1);
    let demultiplexer =
        Demultiplexer { outgoing: link.outgoing, opened, open: HashMap::new(), last: 0, replies: Replies::default() };
    tokio::select! {
        () = session(streams) => {}
        Err(error) = demultiplexer.run(link.incoming) => tracing::warn!(%error, "closing a SPDY connection"),
    }
}

struct Demultiplexer {
    outgoing: mpsc::Sender<Bytes>,
    opened: mpsc::Sender<Stream>,
    open: HashMap<u32, (mpsc::Sender<Input>, CancellationToken)>,
    /// The highest stream ID so far.
    last: u32,
    replies: Replies,
}

impl Demultiplexer {
    async fn run(mut self, mut incoming: mpsc::Receiver<Bytes>) -> Result<(), frame::FrameError> {
        let mut decoder = Decoder::default();
        while let Some(bytes) = incoming.recv().await {
            decoder.feed(&bytes);
            while let Some(frame) = decoder.frame()? {
                match frame {
                    Frame::Open { stream, headers, fin } => self.open(stream, headers, fin).await,
                    Frame::Data { stream, data, fin } => self.deliver(stream, data, fin).await,
                    Frame::Reset { stream } => self.open.remove(&stream).iter().for_each(|(_, reset)| reset.cancel()),
                    Frame::Ping { id } if id % 2 == 1 => self.send(frame::ping(id)).await,
                    Frame::Ping { .. } => {}
                }
            }
        }
        Ok(())
    }

    async fn open(&mut self, id: u32, headers: Vec<(String, String)>, fin: bool) {
        self.open.retain(|_, (sender, _)| !sender.is_closed());
        if id.is_multiple_of(2) || id <= self.last || self.open.len() >= MAX_STREAMS || self.opened.is_closed() {
            return self.send(frame::refuse(id)).await;
        }
        self.last = id;
        let reply = self.replies.accept(id);
        self.send(reply).await;
        let ((sender, reader), reset) = (channel::inbound(), CancellationToken::new());
        self.open.insert(id, (sender, reset.clone()));
        let writer = Writer::new(&self.outgoing, Address::Spdy(id));
        drop(self.opened.send(Stream { headers, reader, writer, reset }).await);
        self.deliver(id, Bytes::new(), fin).await;
    }

    /// Waits while the stream's queue is full: without flow control, that is the only way to slow the client down.
    async fn deliver(&self, id: u32, data: Bytes, fin: bool) {
        let Some((sender, _)) = self.open.get(&id) else { return };
        channel::deliver(sender, &data).await;
        if fin {
            drop(sender.send(Input::End).await);
        }
    }

    /// A failed write ends the connection elsewhere.
    async fn send(&self, frame: Bytes) {
        drop(self.outgoing.send(frame).await);
    }
}
