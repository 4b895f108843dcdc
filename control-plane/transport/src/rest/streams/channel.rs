//! One of the byte streams that share a client's connection, over either WebSocket or SPDY.

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
pub(super) use trellis_base::agents::streams::Input;

use super::spdy::frame::{self, MAX_DATA_BYTES};

/// Pieces of a stream that wait for their reader.
const QUEUE: usize = 4;
/// In `v5.channel.k8s.io`, a message on this channel ends the channel that its second byte names.
const CLOSE_CHANNEL: u8 = 255;

/// The client's direction of a stream.
pub(super) type Reader = ReceiverStream<Input>;

pub(super) fn inbound() -> (mpsc::Sender<Input>, Reader) {
    let (sender, receiver) = mpsc::channel(QUEUE);
    (sender, ReceiverStream::new(receiver))
}

/// Queues data for a stream's reader, or discards it if there is none.
pub(super) async fn deliver(sender: &mpsc::Sender<Input>, data: &[u8]) {
    for piece in data.chunks(MAX_DATA_BYTES) {
        drop(sender.send(Input::Data(Bytes::copy_from_slice(piece))).await);
    }
}

/// How a stream's data is marked on the connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum Address {
    /// The first byte of a WebSocket message.
    WebSocket(u8),
    /// A SPDY stream ID.
    Spdy(u32),
}

/// The server's direction of a stream. Write errors are not reported: a broken connection cancels its session.
#[derive(Debug)]
pub(super) struct Writer {
    outgoing: mpsc::Sender<Bytes>,
    address: Address,
}

impl Writer {
    pub fn new(outgoing: &mpsc::Sender<Bytes>, address: Address) -> Self {
        Self { outgoing: outgoing.clone(), address }
    }

    pub async fn write(&self, data: &[u8]) {
        for piece in data.chunks(MAX_DATA_BYTES) {
            let message = match self.address {
                Address::WebSocket(channel) => [&[channel], piece].concat().into(),
                Address::Spdy(stream) => frame::data(stream, piece, false),
            };
            drop(self.outgoing.send(message).await);
        }
    }

    /// WebSocket channels end with their connection.
    pub async fn finish(self) {
        if let Address::Spdy(stream) = self.address {
            drop(self.outgoing.send(frame::data(stream, &[], true)).await);
        }
    }
}

/// Delivers WebSocket messages to the channel that their first byte names, until the client leaves.
pub(super) async fn demultiplex(mut incoming: mpsc::Receiver<Bytes>, channels: &[(u8, mpsc::Sender<Input>)]) {
    let find = |wanted: u8| channels.iter().find(|(channel, _)| *channel == wanted).map(|(_, sender)| sender);
    while let Some(message) = incoming.recv().await {
        match message[..] {
            [CLOSE_CHANNEL, channel] => {
                if let Some(sender) = find(channel) {
                    drop(sender.send(Input::End).await);
                }
            }
            [channel, ref data @ ..] => {
                if let Some(sender) = find(channel) {
                    deliver(sender, data).await;
                }
            }
            [] => {}
        }
    }
}
