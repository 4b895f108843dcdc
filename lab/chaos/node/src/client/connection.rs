//! A connection of a check, in any of its protocols, with or without TLS.

use std::sync::Arc;

use http_body_util::Full;
use hyper::{
    HeaderMap,
    body::Bytes,
    client::conn::{http1, http2},
    header::{self, HeaderName, HeaderValue},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::Instant,
};
use tokio_rustls::{TlsConnector, rustls::pki_types::ServerName};

use super::{
    grpc,
    request::{self, Answer, Failure, no_answer},
    websocket::WebSocket,
};
use crate::scenario::request::{Http, Protocol, Request, Trust};

pub(super) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

pub(super) enum Connection {
    Http(http1::SendRequest<Full<Bytes>>),
    Grpc(http2::SendRequest<Full<Bytes>>),
    WebSocket(WebSocket),
}

impl Connection {
    /// The task that drives a connection ends when the connection and its response are dropped.
    pub async fn open(stream: TcpStream, request: &Request, http: &Http) -> Result<Self, Failure> {
        stream.set_nodelay(true).map_err(no_answer)?;
        let stream = match &http.tls {
            Some(trust) => start_tls(stream, request.server_name(), trust, http.protocol).await?,
            None => Box::new(stream),
        };
        match http.protocol {
            Protocol::Http => {
                let (sender, driver) = http1::handshake(TokioIo::new(stream)).await.map_err(no_answer)?;
                tokio::spawn(driver);
                Ok(Self::Http(sender))
            }
            Protocol::Grpc => {
                let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
                let (sender, driver) = handshake.await.map_err(no_answer)?;
                tokio::spawn(driver);
                Ok(Self::Grpc(sender))
            }
            Protocol::WebSocket => WebSocket::open(stream, request, http).await.map(Self::WebSocket),
        }
    }

    pub async fn is_open(&mut self) -> bool {
        match self {
            Self::Http(sender) => sender.ready().await.is_ok(),
            Self::Grpc(sender) => sender.ready().await.is_ok(),
            Self::WebSocket(socket) => socket.is_open(),
        }
    }

    pub async fn exchange(
        &mut self,
        authority: &str,
        http: &Http,
        deadline: Instant,
    ) -> Result<Option<Answer>, Failure> {
        match self {
            Self::Http(sender) => request::exchange(sender, authority, http).await.map(Some),
            Self::Grpc(sender) => grpc::check_health(sender, authority, http).await.map(|()| None),
            Self::WebSocket(socket) => socket.exchange(http, deadline).await.map(|()| None),
        }
    }
}

async fn start_tls(
    stream: TcpStream,
    server_name: &str,
    trust: &Trust,
    protocol: Protocol,
) -> Result<Box<dyn Transport>, Failure> {
    let config = match trust {
        Trust::Bundle(pem) => trellis_client_tls::trusting(pem.as_bytes()),
        Trust::Any => trellis_client_tls::unverified(),
    };
    let mut config = config.map_err(no_answer)?;
    config.alpn_protocols = vec![if protocol == Protocol::Grpc { "h2" } else { "http/1.1" }.into()];
    let name = ServerName::try_from(server_name.to_owned()).map_err(no_answer)?;
    match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(no_answer(format!("the TLS handshake failed: {error}"))),
    }
}

/// The check's own headers replace the defaults.
pub(super) fn add_headers(headers: &mut HeaderMap, http: &Http) -> Result<(), hyper::http::Error> {
    headers.insert(header::USER_AGENT, HeaderValue::from_static("trellis-lab-chaos"));
    for (name, value) in &http.headers {
        headers.insert(HeaderName::try_from(name)?, value.try_into()?);
    }
    Ok(())
}
