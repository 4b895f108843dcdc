//! A WebSocket on which a check sends pings or messages.

use std::time::Duration;

use futures::{FutureExt, SinkExt, StreamExt};
use hyper::body::Bytes;
use tokio::time::{Instant, timeout_at};
use tokio_tungstenite::{
    WebSocketStream, client_async_with_config,
    tungstenite::{Error, Message, client::IntoClientRequest, protocol::WebSocketConfig},
};

use super::{
    connection::{Transport, add_headers},
    request::{Failure, no_answer},
};
use crate::scenario::{Http, Request};

const MAX_MESSAGE_BYTES: Option<usize> = Some(1 << 20);
const READ_BUFFER_BYTES: usize = 8 << 10;
/// How long before the check's own timeout the wait for a better message ends.
const DEADLINE_MARGIN: Duration = Duration::from_millis(10);

pub(super) struct WebSocket {
    stream: Box<WebSocketStream<Box<dyn Transport>>>,
    pings: u64,
}

impl WebSocket {
    pub async fn open(stream: Box<dyn Transport>, request: &Request, http: &Http) -> Result<Self, Failure> {
        let mut upgrade = request.to_string().into_client_request().map_err(no_answer)?;
        add_headers(upgrade.headers_mut(), http).map_err(no_answer)?;
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .max_frame_size(MAX_MESSAGE_BYTES)
            .max_message_size(MAX_MESSAGE_BYTES);
        match client_async_with_config(upgrade, stream, Some(config)).await {
            Ok((stream, _)) => Ok(Self { stream: Box::new(stream), pings: 0 }),
            Err(Error::Http(response)) if response.status().is_success() => {
                Err(no_answer("the server did not upgrade the connection to a WebSocket"))
            }
            Err(Error::Http(response)) => Err(Failure::Status(response.status().as_u16())),
            Err(error) => Err(no_answer(error)),
        }
    }

    /// Discards what arrived since the last exchange, so that it cannot pass for the next answer.
    /// tokio's budget for a task ends the loop if the server never pauses.
    pub fn is_open(&mut self) -> bool {
        while let Some(received) = self.stream.next().now_or_never() {
            if matches!(received, None | Some(Err(_) | Ok(Message::Close(_)))) {
                return false;
            }
        }
        true
    }

    /// Messages other than the answer are skipped, because a server may send its own at any time.
    /// A server that has sent one does not hang, so the wait then ends by the deadline.
    pub async fn exchange(&mut self, http: &Http, deadline: Instant) -> Result<(), Failure> {
        self.pings += 1;
        let token = Bytes::from(self.pings.to_string());
        let message = match &http.body {
            Some(body) => Message::text(body.as_str()),
            None => Message::Ping(token.clone()),
        };
        self.stream.send(message).await.map_err(no_answer)?;
        let expected = http.contains.as_deref().unwrap_or_default();
        let mut skipped: Option<String> = None;
        loop {
            let received = match &skipped {
                None => self.stream.next().await,
                Some(text) => timeout_at(deadline - DEADLINE_MARGIN, self.stream.next())
                    .await
                    .map_err(|_| no_answer(format!("no message contained {expected:?}; the last was {text:?}")))?,
            };
            let Some(received) = received else { break };
            let is_answer = match received.map_err(no_answer)? {
                Message::Close(_) => break,
                Message::Pong(payload) => http.body.is_none() && payload == token,
                data @ (Message::Text(_) | Message::Binary(_)) if http.body.is_some() => {
                    let data = data.into_data();
                    let text = String::from_utf8_lossy(&data);
                    skipped = Some(format!("{text:.80}"));
                    text.contains(expected)
                }
                _ => false,
            };
            if is_answer {
                return Ok(());
            }
        }
        Err(no_answer("the server closed the WebSocket"))
    }
}
