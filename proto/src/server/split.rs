//! A listener whose connections are served by two runtimes, so that heartbeats never wait for the API.
//!
//! The runtime that accepts reads the TLS ClientHello. It keeps the connection if that offers
//! [`ALPN`](crate::heartbeat::ALPN), and otherwise passes it to the API's runtime before any cryptography is done.

use std::io;
use std::sync::Arc;

use rustls::ServerConfig;
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{ACCEPT_QUEUE, Connection, HANDSHAKES_A_SOURCE, HANDSHAKES_AT_ONCE, Incoming, Listen, Stream};
use crate::quota::Quota;

/// The connections of [`listen_split`].
#[derive(Debug)]
#[non_exhaustive]
pub struct SplitIncoming {
    /// They belong to the caller's runtime. The port closes when this is dropped.
    pub api: Incoming,
    /// They belong to the heartbeat runtime.
    pub heartbeats: Incoming,
}

pub(super) struct Split {
    pub api: Handle,
    /// Handshakes that wait for a busy API must not use up the slots of heartbeats.
    pub api_handshakes: Arc<Quota>,
    pub heartbeats: mpsc::Sender<io::Result<Connection>>,
}

/// Like [`listen`](super::listen), but accepts on the runtime `heartbeats`, which keeps the heartbeat connections.
///
/// # Errors
/// The address cannot be bound.
pub async fn listen_split(at: &Listen, tls: Arc<ServerConfig>, heartbeats: &Handle) -> io::Result<SplitIncoming> {
    let (send, receive) = mpsc::channel(ACCEPT_QUEUE);
    let api_handshakes = Quota::new(HANDSHAKES_AT_ONCE, HANDSHAKES_A_SOURCE);
    let split = Split { api: Handle::current(), api_handshakes, heartbeats: send };
    let at = at.clone();
    let listening = heartbeats.spawn(async move { super::start(&at, tls, Some(split)).await });
    let api = listening.await.map_err(io::Error::other)??;
    Ok(SplitIncoming { api, heartbeats: ReceiverStream::new(receive) })
}

/// A socket that is registered with no runtime.
pub(super) enum Detached {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl Detached {
    /// Registers it with the current runtime.
    pub(super) fn attach(self) -> io::Result<Box<dyn Stream>> {
        Ok(match self {
            Self::Tcp(stream) => Box::new(TcpStream::from_std(stream)?),
            Self::Unix(stream) => Box::new(UnixStream::from_std(stream)?),
        })
    }
}

impl Stream for TcpStream {
    fn detach(self: Box<Self>) -> io::Result<Detached> {
        self.into_std().map(Detached::Tcp)
    }
}

impl Stream for UnixStream {
    fn detach(self: Box<Self>) -> io::Result<Detached> {
        self.into_std().map(Detached::Unix)
    }
}
