//! HTTPS requests from a member to webhooks and extension API servers.
//!
//! Members need no route to Pods: a connection to a Service goes through the agent of one of its Pods.

mod any_certificate;
mod chain;
mod ecdsa;
pub mod resolve;
mod server;
mod short_key;
mod signatures;
#[cfg(test)]
mod tests;
mod tls;

pub use any_certificate::AnyCertificate;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
pub use server::{Dialer, Error, Server};
pub use signatures::crypto_provider;
pub(crate) use tls::{ClientCertificate, Trust, config as tls_config};
use trellis_apiserver::outbound::CallError;

/// How much of an error response is quoted.
const QUOTED_BYTES: usize = 256;

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self::Connection(error.into())
    }
}

/// The body of a 2xx response. Reading stops at `limit` bytes.
pub(crate) async fn read_success(response: http::Response<Incoming>, limit: usize) -> Result<Bytes, CallError> {
    let (status, mut body, mut read) = (response.status(), response.into_body(), BytesMut::new());
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(Error::Http)?.into_data().unwrap_or_default();
        if status.is_success() && read.len() + data.len() > limit {
            return Err(CallError::TooLarge(limit));
        }
        read.extend_from_slice(&data);
        if !status.is_success() && read.len() >= QUOTED_BYTES {
            read.truncate(QUOTED_BYTES);
            break;
        }
    }
    if status.is_success() {
        return Ok(read.freeze());
    }
    Err(CallError::Status { status, body: String::from_utf8_lossy(&read).trim().to_owned() })
}
