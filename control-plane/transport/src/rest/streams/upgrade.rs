//! Upgrades a request to WebSocket or SPDY, and moves bytes between the connection and a session.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::response::IntoResponse as _;
use bytes::Bytes;
use futures::{FutureExt as _, Sink, SinkExt as _, Stream, StreamExt as _};
use http::header::{self, CONNECTION, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode};
use tokio_tungstenite::tungstenite::{self, Message, handshake::derive_accept_key};
use tokio_util::codec::{BytesCodec, Framed};
use tokio_util::sync::CancellationToken;
use trellis_base::agents::streams::DELIVERY_TIMEOUT;

use super::encoding::Encoding;
use super::spdy::frame;
use crate::limits::Permit;
use crate::rest::{Error, Request, Response, Result, State};

const SPDY: &str = "SPDY/3.1";
const SPDY_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
/// Limit of a client's WebSocket message.
const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// An idle connection is pinged. That keeps load balancers from closing it, and shows that a client has left.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// How long a client has to read the last output and close. Closing first could reset the connection and lose it.
const LINGER: Duration = Duration::from_secs(60);
/// A session that makes a message wait this long is behind with its input.
const STALL: Duration = Duration::from_millis(20);
/// It has caught up once no message has waited for this long.
const CATCH_UP: Duration = Duration::from_secs(1);

type Io = TokioIo<Upgraded>;

/// A session's view of the connection: WebSocket messages, or the bytes of a SPDY connection.
pub(super) struct Link {
    /// Ends after the last that the client sent.
    pub incoming: mpsc::Receiver<Bytes>,
    pub outgoing: mpsc::Sender<Bytes>,
    /// Cancelled when the client leaves. The session then has [`DELIVERY_TIMEOUT`] for the rest of `incoming`.
    pub gone: CancellationToken,
}

/// The elements of a comma-separated header.
pub(crate) fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|element| !element.is_empty())
}

fn offers(headers: &HeaderMap, name: HeaderName, wanted: &str) -> bool {
    elements(headers, name).any(|element| element.eq_ignore_ascii_case(wanted))
}

pub(crate) fn is_websocket(headers: &HeaderMap) -> bool {
    offers(headers, UPGRADE, "websocket") && offers(headers, CONNECTION, "upgrade")
}

/// A negotiated upgrade.
#[derive(Clone)]
pub struct Upgrade {
    connection: OnUpgrade,
    /// The headers of the 101 response.
    reply: HeaderMap,
    permit: Arc<Permit>,
    /// `None` for plain SPDY.
    encoding: Option<Encoding>,
    pub(super) protocol: &'static str,
    /// The WebSocket channel that takes a `Status`, for clients that do not show the reason of a close.
    pub(super) status_channel: Option<u8>,
    /// Over WebSocket, this much output waits while the session is behind with its input. See [`drive`].
    pub(super) max_held_bytes: usize,
}

impl Upgrade {
    /// Chooses the first of the `websocket` subprotocols that the client offers, or the `spdy` one. The empty name
    /// stands for a WebSocket client that offers none.
    pub(super) fn negotiate(request: &Request, websocket: &[&'static str], spdy: &'static str) -> Result<Self> {
        let headers = &request.head.headers;
        let unsupported = |supported: &str| Error::bad_request(format!("the stream protocol must be {supported}"));
        if is_websocket(headers) {
            let offers_none = elements(headers, SEC_WEBSOCKET_PROTOCOL).next().is_none();
            let is_offered =
                |name: &&str| offers(headers, SEC_WEBSOCKET_PROTOCOL, name) || offers_none && name.is_empty();
            let protocol = websocket.iter().copied().find(is_offered);
            let protocol = protocol.ok_or_else(|| unsupported(websocket.join(" or ").trim_end_matches(" or ")))?;
            return Ok(Self { protocol, ..Self::websocket(request, protocol, Encoding::of(protocol))? });
        }
        let upgrade = Self::new(request, SPDY, &[(SPDY_PROTOCOL, spdy)])?;
        if offers(headers, SPDY_PROTOCOL, spdy) {
            Ok(Self { protocol: spdy, ..upgrade })
        } else {
            Err(unsupported(spdy))
        }
    }

    pub fn websocket(request: &Request, protocol: &str, encoding: Encoding) -> Result<Self> {
        let is_valid = request.head.method == Method::GET && request.header("sec-websocket-version") == Some("13");
        let key = request.header("sec-websocket-key").filter(|_| is_valid);
        let key = key.ok_or_else(|| Error::bad_request("a WebSocket handshake is a GET with a key and version 13"))?;
        let accept = derive_accept_key(key.as_bytes());
        let reply = [(header::SEC_WEBSOCKET_ACCEPT, &*accept), (SEC_WEBSOCKET_PROTOCOL, protocol)];
        Ok(Self { encoding: Some(encoding), ..Self::new(request, "websocket", &reply)? })
    }

    fn new(request: &Request, to: &str, headers: &[(HeaderName, &str)]) -> Result<Self> {
        let connection = request.head.extensions.get::<OnUpgrade>().cloned();
        let Some(connection) = connection.filter(|_| offers(&request.head.headers, UPGRADE, to)) else {
            return Err(Error::bad_request("Upgrade request required: use WebSocket or SPDY/3.1 over HTTP/1.1"));
        };
        let headers = [&[(CONNECTION, "Upgrade"), (UPGRADE, to)], headers].concat().into_iter();
        let headers = headers.filter(|(_, value)| !value.is_empty());
        let reply = headers.filter_map(|(name, value)| Some((name, HeaderValue::from_str(value).ok()?))).collect();
        Ok(Self {
            connection,
            reply,
            permit: request.permit.clone(),
            encoding: None,
            protocol: "",
            status_channel: None,
            max_held_bytes: 0,
        })
    }

    /// Whether the session has to speak SPDY, which may be tunnelled in WebSocket.
    pub(super) fn is_spdy(&self) -> bool {
        self.encoding.is_none() || self.protocol.starts_with(SPDY)
    }

    /// Returns the 101 response, and runs `session` in a task once that is sent.
    pub(super) fn accept<S, F>(self, state: &State, session: S) -> Response
    where
        S: FnOnce(Link) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        // The session counts against the limits, and stays open in the audit log, until it ends.
        let permit = (self.permit, trellis_apiserver::audit::current());
        tokio::spawn(state.stop.clone().run_until_cancelled_owned(async move {
            let Ok(mut io) = self.connection.await.map(TokioIo::new) else { return };
            match self.encoding {
                Some(encoding) => {
                    over_websocket(&mut io, encoding, self.status_channel, self.max_held_bytes, session).await
                }
                None => over_spdy(&mut io, session).await,
            }
            // A client that is still sending would get a reset instead of the last message.
            let discard = async { io.shutdown().await.and(tokio::io::copy(&mut io, &mut tokio::io::sink()).await) };
            drop(timeout(LINGER, discard).await);
            drop(permit);
        }));
        (StatusCode::SWITCHING_PROTOCOLS, self.reply).into_response()
    }

    /// If a handler has put an upgrade into its response's extensions, sends each frame of the body as one message.
    /// The body keeps the limits and the fair queuing that it has over HTTP.
    pub(crate) fn carry_body(state: &State, mut response: Response) -> Response {
        let Some(upgrade) = response.extensions_mut().remove::<Self>() else { return response };
        upgrade.accept(state, |Link { incoming, outgoing, gone }| async move {
            drop(incoming);
            let mut frames = response.into_body().into_data_stream();
            while let Some(Some(Ok(frame))) = gone.run_until_cancelled(frames.next()).await {
                drop(outgoing.send(frame).await);
            }
        })
    }
}

async fn over_websocket<F: Future<Output = ()>>(
    io: &mut Io,
    encoding: Encoding,
    status_channel: Option<u8>,
    max_held_bytes: usize,
    session: impl FnOnce(Link) -> F,
) {
    let config = WebSocketConfig::default().read_buffer_size(frame::MAX_DATA_BYTES);
    let config = config.max_message_size(Some(MAX_MESSAGE_BYTES)).max_frame_size(Some(MAX_MESSAGE_BYTES));
    let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, Some(config)).await;
    let mut close = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    let (sink, messages) = (&mut socket).split();
    let messages = tokio_stream::StreamExt::map_while(messages, |message| match message {
        Ok(message @ (Message::Binary(_) | Message::Text(_))) => encoding.decode(message.into_data()),
        // It is answered after the session, so a client that waits for the answer knows that its input was delivered.
        Ok(Message::Close(_)) => None,
        Ok(_) => Some(Bytes::new()),
        Err(tungstenite::Error::Capacity(_)) => {
            let reason = format!("a message is larger than the limit of {MAX_MESSAGE_BYTES} bytes");
            close = CloseFrame { code: CloseCode::Size, reason: reason.into() };
            None
        }
        Err(error) => {
            tracing::debug!(%error, "closing a WebSocket connection");
            None
        }
    });
    drive(messages, sink, encoding.encoder(), Message::Ping(Bytes::new()), max_held_bytes, session).await;
    let close = async {
        if let Some(channel) = status_channel.filter(|_| close.code == CloseCode::Size) {
            let error = Error::new(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", close.reason.as_str());
            let message = [&[channel], error.status().to_string().as_bytes()].concat();
            drop(socket.send(encoding.encoder()(message.into())).await);
        }
        drop(socket.send(Message::Close(Some(close))).await);
        // This sends the answer to the client's close frame, or waits for the answer to ours.
        while let Some(Ok(_)) = socket.next().await {}
    };
    drop(timeout(LINGER, close).await);
}

async fn over_spdy<F: Future<Output = ()>>(io: &mut Io, session: impl FnOnce(Link) -> F) {
    let (sink, chunks) = Framed::with_capacity(io, BytesCodec::new(), frame::MAX_DATA_BYTES).split::<Bytes>();
    let chunks = tokio_stream::StreamExt::map_while(chunks, |chunk| chunk.ok().map(Bytes::from));
    drive(chunks, sink, std::convert::identity, frame::ping(2), 0, session).await;
}

/// Returns when the session has ended and its output is sent. Reading goes on after a failed write, because a client
/// that has closed its socket may have sent more.
///
/// Such a client's kernel answers any write with a reset, and drops the input that it still holds. So while the session is
/// behind with its input, pings and up to `max_held_bytes` of output wait, for at most [`DELIVERY_TIMEOUT`].
async fn drive<M: Clone, F: Future<Output = ()>>(
    mut source: impl Stream<Item = Bytes> + Unpin,
    mut sink: impl Sink<M> + Unpin,
    encode: fn(Bytes) -> M,
    ping: M,
    max_held_bytes: usize,
    session: impl FnOnce(Link) -> F,
) {
    let ((received, incoming), (outgoing, mut to_send)) = (mpsc::channel(1), mpsc::channel::<Bytes>(4));
    let (gone, ended) = (CancellationToken::new(), CancellationToken::new());
    let (behind, behind_until) = watch::channel(Instant::now());
    let read = async {
        while let Some(bytes) = source.next().await {
            // Discarded once the session has ended.
            let mut sent = pin!(received.send(bytes).map(drop));
            if timeout(STALL, &mut sent).await.is_err() {
                behind.send_replace(Instant::now() + DELIVERY_TIMEOUT);
                sent.await;
                behind.send_replace(Instant::now() + CATCH_UP);
            }
        }
        drop(received);
        gone.cancel();
        std::future::pending::<()>().await;
    };
    let write = async move {
        let (mut held, mut held_bytes, mut last_sent) = (Vec::new(), 0, Instant::now());
        loop {
            let next = timeout(if held.is_empty() { PING_INTERVAL } else { CATCH_UP }, to_send.recv()).await;
            let has_ended = next == Ok(None);
            if let Ok(Some(bytes)) = next {
                held_bytes += bytes.len();
                held.push(encode(bytes));
            }
            let may_wait = !has_ended && held_bytes <= max_held_bytes && last_sent.elapsed() < DELIVERY_TIMEOUT;
            if may_wait && Instant::now() < *behind_until.borrow() {
                continue;
            }
            if held.is_empty() && !has_ended {
                held.push(ping.clone());
            }
            for message in std::mem::take(&mut held) {
                sink.send(message).await.ok()?;
            }
            if has_ended {
                return Some(());
            }
            (held_bytes, last_sent) = (0, Instant::now());
        }
    };
    let write = gone.run_until_cancelled(write).map(|_: Option<Option<()>>| gone.cancel());
    let session = session(Link { incoming, outgoing, gone: gone.clone() }).map(|()| ended.cancel());
    tokio::select! {
        _ = futures::future::join(session, write) => {}
        () = read => {}
        () = after(&gone, DELIVERY_TIMEOUT) => {}
        () = after(&ended, LINGER) => {}
    }
}

pub(super) async fn after(event: &CancellationToken, delay: Duration) {
    event.cancelled().await;
    tokio::time::sleep(delay).await;
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc::{UnboundedReceiver, unbounded};
    use futures::stream;

    use super::*;

    /// Returns what is sent to a client whose session reads none of its messages.
    fn unread(messages: usize) -> UnboundedReceiver<Bytes> {
        let (sink, sent) = unbounded();
        let source = stream::repeat(Bytes::from("input")).take(messages).chain(stream::pending());
        let session = |link: Link| std::future::pending::<()>().map(move |()| drop(link));
        tokio::spawn(drive(source, sink, std::convert::identity, Bytes::from("ping"), 0, session));
        sent
    }

    #[tokio::test]
    async fn a_client_whose_input_is_backed_up_gets_no_ping() {
        let (mut backed_up, mut idle) = (unread(3), unread(0));
        for _ in 0..2 {
            assert_eq!(timeout(PING_INTERVAL * 6, idle.next()).await, Ok(Some(Bytes::from("ping"))));
        }
        assert_eq!(backed_up.next().now_or_never(), None);
    }

    /// The session prints `output` before it reads anything. Returns what it had sent by then, and in the end.
    async fn printed_while_behind(output: &'static str, max_held_bytes: usize) -> (usize, Option<Bytes>) {
        let (sink, mut sent) = unbounded();
        let mut early = Vec::new();
        let source = stream::repeat(Bytes::from("input")).take(3).chain(stream::pending());
        let session = async |mut link: Link| {
            tokio::time::sleep(STALL * 2).await;
            assert!(link.outgoing.send(Bytes::from(output)).await.is_ok());
            early.extend(timeout(CATCH_UP * 2, sent.next()).await.ok().flatten());
            for _ in 0..3 {
                assert!(link.incoming.recv().await.is_some());
            }
        };
        drive(source, sink, std::convert::identity, Bytes::from("ping"), max_held_bytes, session).await;
        (early.len(), early.pop().or(sent.next().await))
    }

    #[tokio::test]
    async fn output_waits_for_the_input_up_to_its_limit() {
        assert_eq!(printed_while_behind("four", 4).await, (0, Some(Bytes::from("four"))));
        assert_eq!(printed_while_behind("four", 3).await, (1, Some(Bytes::from("four"))));
    }
}
