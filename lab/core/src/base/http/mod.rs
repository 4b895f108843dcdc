//! The lab's HTTP client: single HTTP/1.1 requests to Pods and daemons, and [`rest`] for the API.

#[doc(hidden)]
pub mod rest;

use std::{io, net::SocketAddr, time::Duration};

use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request,
    body::{Bytes, Incoming},
    header,
};
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use crate::{Error, Result};

/// The rest of a longer response is not read.
const MAX_BODY_BYTES: usize = 1 << 20;

/// A failure of TCP, TLS or HTTP, which callers only print.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// What came back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    /// HTTP status.
    pub status: u16,
    /// The body, as text.
    pub body: String,
}

/// GETs `http://address/path` from the network namespace that the calling thread is in. It must not be async.
pub fn get(address: SocketAddr, path: &str, limit: Duration) -> Result<Response> {
    let exchange = async {
        let request = build("GET", &address.to_string(), path).body(Full::default())?;
        let response = send(TcpStream::connect(address).await?, request).await?;
        Ok::<_, Failure>(Response { status: response.status().as_u16(), body: text(response).await? })
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let response = runtime.and_then(|runtime| {
        runtime.block_on(async { tokio::time::timeout(limit, exchange).await?.map_err(io::Error::other) })
    });
    response.map_err(Error::io(format!("GET http://{address}{path}")))
}

/// The start of a request for [`send`].
pub fn build(method: &str, authority: &str, path: &str) -> hyper::http::request::Builder {
    Request::builder().method(method).uri(path).header(header::HOST, authority).header(header::CONNECTION, "close")
}

/// Sends the connection's only request.
pub async fn send(connection: TcpStream, request: Request<Full<Bytes>>) -> hyper::Result<hyper::Response<Incoming>> {
    let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(connection)).await?;
    // It ends when the sender and the response are dropped.
    tokio::spawn(driver);
    sender.send_request(request).await
}

/// Reads the body.
pub async fn text(mut response: hyper::Response<Incoming>) -> hyper::Result<String> {
    let mut body = Vec::new();
    while body.len() < MAX_BODY_BYTES
        && let Some(frame) = response.body_mut().frame().await
    {
        body.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Parses an HTTP/1.0 response that a shell on a VM has printed.
pub(crate) fn parse(text: &str) -> Option<Response> {
    let (head, body) = text.split_once("\r\n\r\n")?;
    let status = head.strip_prefix("HTTP/")?.split(' ').nth(1)?.parse().ok()?;
    Some(Response { status, body: body.to_owned() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn answers_are_taken_apart() {
        let answer = parse("HTTP/1.0 404 Not Found\r\nA: b\r\n\r\nhello").unwrap();
        assert_eq!(answer, Response { status: 404, body: "hello".to_owned() });
        assert_eq!(parse("SSH-2.0-x\r\n"), None);
    }
}
