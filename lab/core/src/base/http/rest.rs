//! The Kubernetes REST API of Trellis or kube-apiserver: HTTP/2 over TLS.

use std::sync::Arc;

use http_body_util::{BodyExt as _, Full};
use hyper::{
    Method, Request,
    body::Bytes,
    client::conn::http2::{self, SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
};
use tokio_rustls::TlsConnector;
use trellis_proto::{client::ClusterContext, identity::MEMBER_SERVER_NAME};

use super::Failure;

/// Connections to all members of one cluster.
#[derive(Clone)]
pub struct Client(Arc<[SendRequest<Full<Bytes>>]>);

impl Client {
    /// Opens `count` connections, to each endpoint in turn.
    pub async fn connect(context: &ClusterContext, count: usize) -> Result<Self, String> {
        let tls = connector(&context.ca, Some(context)).map_err(|error| error.to_string())?;
        let mut connections = Vec::new();
        for endpoint in context.endpoints.iter().cycle().take(count) {
            connections.push(connect(&tls, endpoint).await.map_err(|error| format!("{endpoint}: {error}"))?);
        }
        Ok(Self(connections.into()))
    }

    /// One connection, for requests that carry a token.
    pub(crate) async fn connect_without_certificate(ca: &str, endpoint: &str) -> Result<Self, Failure> {
        Ok(Self([connect(&connector(ca, None)?, endpoint).await?].into()))
    }

    /// The start of a request for [`Client::request`].
    pub fn build(method: Method, path: &str) -> hyper::http::request::Builder {
        let request = Request::builder().method(method).uri(format!("https://{MEMBER_SERVER_NAME}{path}"));
        request.header("user-agent", "trellis-bench")
    }

    /// Sends a request on the connection of the `n`th client.
    pub async fn request(
        &self,
        n: usize,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<hyper::Response<hyper::body::Incoming>> {
        self.0[n % self.0.len()].clone().send_request(request).await
    }

    /// Sends a request on the connection of the `n`th client, and reads the whole response. Only 2xx is a success.
    pub async fn send(&self, n: usize, method: Method, path: &str, body: String) -> Result<Bytes, String> {
        let exchange = async {
            let response = self.open(n, method, path, body).await?;
            let (status, body) = (response.status(), response.into_body().collect().await?.to_bytes());
            if status.is_success() {
                return Ok(body);
            }
            Err::<_, Failure>(format!("{status}: {:.300}", String::from_utf8_lossy(&body)).into())
        };
        exchange.await.map_err(|error| format!("{path}: {error}"))
    }

    /// Passes each line of a response to `on_line`, until it ends.
    pub async fn watch(&self, path: &str, mut on_line: impl FnMut(&[u8])) -> Result<(), Failure> {
        let (mut body, mut buffer) = (self.open(0, Method::GET, path, String::new()).await?.into_body(), Vec::new());
        while let Some(frame) = body.frame().await {
            buffer.extend_from_slice(&frame?.into_data().unwrap_or_default());
            let complete = buffer.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            buffer[..complete].split_inclusive(|byte| *byte == b'\n').for_each(&mut on_line);
            buffer.drain(..complete);
        }
        Ok(())
    }

    /// A PATCH is a merge patch.
    async fn open(
        &self,
        n: usize,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<hyper::Response<hyper::body::Incoming>, Failure> {
        let content_type = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = Self::build(method, path).header("content-type", content_type);
        Ok(self.request(n, request.body(Full::from(body))?).await?)
    }
}

fn connector(ca: &str, login: Option<&ClusterContext>) -> Result<TlsConnector, Failure> {
    trellis_proto::tls::install_crypto();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.as_bytes())?)?;
    let builder = rustls::ClientConfig::builder().with_root_certificates(roots);
    let mut config = match login {
        Some(context) => {
            let chain = vec![CertificateDer::from_pem_slice(context.certificate.as_bytes())?];
            builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(context.key.as_bytes())?)?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}

async fn connect(tls: &TlsConnector, endpoint: &str) -> Result<SendRequest<Full<Bytes>>, Failure> {
    if let Some(path) = endpoint.strip_prefix("unix://") {
        return handshake(tls, UnixStream::connect(path).await?).await;
    }
    let stream = TcpStream::connect(endpoint.trim_start_matches("https://")).await?;
    stream.set_nodelay(true)?;
    handshake(tls, stream).await
}

async fn handshake(
    tls: &TlsConnector,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<SendRequest<Full<Bytes>>, Failure> {
    let stream = tls.connect(ServerName::try_from(MEMBER_SERVER_NAME)?, stream).await?;
    let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    Ok(sender)
}
