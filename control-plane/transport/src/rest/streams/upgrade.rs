//! Upgrades a request to WebSocket or SPDY, and moves bytes between the connection and a session.

use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::extract::FromRequestParts as _;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use bytes::Bytes;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use http::header::{CONNECTION, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderName, HeaderValue, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio_util::codec::{BytesCodec, Framed};

use super::encoding::Encoding;
use super::spdy::frame;
use crate::rest::{Error, Request, Response, Result, State};

const SPDY: &str = "SPDY/3.1";
const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
/// Limit of a client's WebSocket message.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// An idle connection is pinged. That keeps load balancers from closing it, and shows that a client has left while
/// its input is not being read.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// How long a client has to read the last output and close. Closing first could reset the connection and lose it.
const LINGER: Duration = Duration::from_secs(60);

/// A session's view of the connection: WebSocket messages, or the bytes of a SPDY connection.
pub(super) struct Link {
    /// Ends when the client leaves.
    pub incoming: mpsc::Receiver<Bytes>,
    pub outgoing: mpsc::Sender<Bytes>,
}

/// A negotiated upgrade.
pub(super) enum Upgrade {
    WebSocket(Box<WebSocketUpgrade>, &'static str),
    Spdy(OnUpgrade, &'static str),
}

impl Upgrade {
    /// Chooses the first of the `websocket` subprotocols that the client offers, or the `spdy` one. The empty name
    /// stands for a WebSocket client that offers none.
    pub async fn negotiate(request: &mut Request, websocket: &[&'static str], spdy: &'static str) -> Result<Self> {
        let head = &mut request.head;
        let offers = |name: HeaderName, wanted: &str| {
            if wanted.is_empty() {
                return head.headers.get(name).is_none_or(HeaderValue::is_empty);
            }
            let values = head.headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
            values.flat_map(|value| value.split(',')).any(|value| value.trim().eq_ignore_ascii_case(wanted))
        };
        let unsupported = |supported: &str| Error::bad_request(format!("the stream protocol must be {supported}"));
        if offers(UPGRADE, "websocket") {
            let protocol = websocket.iter().copied().find(|protocol| offers(SEC_WEBSOCKET_PROTOCOL, protocol));
            let protocol = protocol.ok_or_else(|| unsupported(websocket.join(" or ").trim_end_matches(" or ")))?;
            let upgrade = WebSocketUpgrade::from_request_parts(head, &()).await;
            let upgrade = upgrade.map_err(|rejection| Error::bad_request(rejection.body_text()))?;
            let upgrade = upgrade.max_message_size(MAX_MESSAGE_BYTES).max_frame_size(MAX_MESSAGE_BYTES);
            let upgrade = upgrade
                .read_buffer_size(frame::MAX_DATA_BYTES)
                .protocols(Some(protocol).filter(|name| !name.is_empty()));
            return Ok(Self::WebSocket(Box::new(upgrade), protocol));
        }
        let (is_spdy, has_protocol) = (offers(UPGRADE, SPDY), offers(SPDY_PROTOCOL, spdy));
        match head.extensions.remove::<OnUpgrade>() {
            Some(upgrade) if is_spdy && has_protocol => Ok(Self::Spdy(upgrade, spdy)),
            Some(_) if is_spdy => Err(unsupported(spdy)),
            _ => Err(Error::bad_request("Upgrade request required: use WebSocket or SPDY/3.1 over HTTP/1.1")),
        }
    }

    /// The negotiated protocol's name.
    pub fn protocol(&self) -> &'static str {
        match self {
            Self::WebSocket(_, protocol) | Self::Spdy(_, protocol) => protocol,
        }
    }

    /// Whether the session has to speak SPDY, which may be tunnelled in WebSocket.
    pub fn is_spdy(&self) -> bool {
        match self {
            Self::WebSocket(_, protocol) => protocol.starts_with(SPDY),
            Self::Spdy(..) => true,
        }
    }

    /// Returns the 101 response, and runs `session` in a task once that is sent.
    pub fn accept<S, F>(self, state: &State, request: &Request, session: S) -> Response
    where
        S: FnOnce(Link) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        // The session counts against the limits, and stays open in the audit log, until it ends.
        let (stop, permit) = (state.stop.clone(), (request.permit.clone(), trellis_apiserver::audit::current()));
        match self {
            Self::WebSocket(upgrade, protocol) => upgrade.on_upgrade(move |socket| async move {
                stop.run_until_cancelled(over_websocket(socket, Encoding::of(protocol), session)).await;
                drop(permit);
            }),
            Self::Spdy(upgrade, protocol) => {
                tokio::spawn(async move {
                    if let Ok(connection) = upgrade.await {
                        stop.run_until_cancelled(over_spdy(connection, session)).await;
                    }
                    drop(permit);
                });
                let mut response = Response::new(Body::empty());
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                let headers = [(CONNECTION, "Upgrade"), (UPGRADE, SPDY), (SPDY_PROTOCOL, protocol)];
                response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
                response
            }
        }
    }
}

async fn over_websocket<F: Future<Output = ()>>(
    socket: WebSocket,
    encoding: Encoding,
    session: impl FnOnce(Link) -> F,
) {
    let (sink, messages) = socket.split();
    let messages = tokio_stream::StreamExt::map_while(messages, |message| match message {
        Ok(message @ (Message::Binary(_) | Message::Text(_))) => encoding.decode(message.into_data()),
        // After a close frame, the next read sends the answer and ends the stream.
        Ok(Message::Ping(_) | Message::Pong(_) | Message::Close(_)) => Some(Bytes::new()),
        Err(error) => {
            tracing::debug!(%error, "closing a WebSocket connection");
            None
        }
    });
    let close = Message::Close(Some(CloseFrame { code: close_code::NORMAL, reason: "".into() }));
    let framing = Framing { data: encoding.encoder(), ping: Message::Ping(Bytes::new()), close: Some(close) };
    drive(messages, sink, framing, session).await;
}

async fn over_spdy<F: Future<Output = ()>>(connection: Upgraded, session: impl FnOnce(Link) -> F) {
    let framed = Framed::with_capacity(TokioIo::new(connection), BytesCodec::new(), frame::MAX_DATA_BYTES);
    let (sink, chunks) = framed.split::<Bytes>();
    let chunks = tokio_stream::StreamExt::map_while(chunks, |chunk| chunk.ok().map(Bytes::from));
    drive(chunks, sink, Framing { data: std::convert::identity, ping: frame::ping(2), close: None }, session).await;
}

/// The messages of a transport.
struct Framing<M> {
    data: fn(Bytes) -> M,
    ping: M,
    close: Option<M>,
}

async fn drive<M: Clone, F: Future<Output = ()>>(
    mut source: impl Stream<Item = Bytes> + Unpin,
    sink: impl Sink<M> + Unpin,
    framing: Framing<M>,
    session: impl FnOnce(Link) -> F,
) {
    let ((received, incoming), (outgoing, to_send)) = (mpsc::channel(1), mpsc::channel(4));
    let read = async move {
        while let Some(bytes) = source.next().await {
            // Discarded once the session has ended.
            drop(received.send(bytes).await);
        }
    };
    let mut connection = pin!(async {
        let (mut read, mut write) = (pin!(read), pin!(write(sink, to_send, framing)));
        tokio::select! {
            () = &mut read => Closed::ByClient,
            written = &mut write => {
                if written.is_some() {
                    read.await;
                }
                Closed::Otherwise
            }
        }
    });
    let mut session = Box::pin(session(Link { incoming, outgoing }));
    tokio::select! {
        () = &mut session => {
            drop(session);
            drop(tokio::time::timeout(LINGER, connection).await);
        }
        closed = &mut connection => {
            if closed == Closed::ByClient {
                // The session still gets what the client sent before it closed.
                drop(tokio::time::timeout(PING_INTERVAL, session).await);
            }
        }
    }
}

#[derive(PartialEq)]
enum Closed {
    ByClient,
    Otherwise,
}

/// Sends until the session has dropped its senders. `None` if the connection broke.
async fn write<M: Clone>(
    mut sink: impl Sink<M> + Unpin,
    mut to_send: mpsc::Receiver<Bytes>,
    framing: Framing<M>,
) -> Option<()> {
    loop {
        let message = match tokio::time::timeout(PING_INTERVAL, to_send.recv()).await {
            Ok(Some(bytes)) => (framing.data)(bytes),
            Ok(None) => break,
            Err(_) => framing.ping.clone(),
        };
        sink.send(message).await.ok()?;
    }
    match framing.close {
        Some(close) => sink.send(close).await.ok(),
        None => sink.close().await.ok(),
    }
}
