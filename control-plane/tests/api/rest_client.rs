//! A REST client that opens one connection for each request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use trellis_proto::identity::{Identity, MEMBER_SERVER_NAME};

use crate::bed::Bed;

const DEADLINE: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub struct Rest {
    address: String,
    tls: ClientConfig,
    headers: Vec<(String, String)>,
}

#[derive(Debug)]
pub struct Reply {
    pub code: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Reply {
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// The body of a reply that must have this status code.
    #[track_caller]
    pub fn expect(&self, code: u16) -> Value {
        assert_eq!(self.code, code, "{}", String::from_utf8_lossy(&self.body));
        self.json()
    }
}

impl Rest {
    /// Speaks HTTP/1.1. `certificate` is the PEM of a client certificate and of its key.
    pub fn new(address: &str, ca_pem: &str, certificate: Option<(&str, &str)>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes()).unwrap()).unwrap();
        let builder = ClientConfig::builder().with_root_certificates(roots);
        let tls = match certificate {
            Some((certificate, key)) => {
                let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
                builder.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap()).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        Self { address: address.to_owned(), tls, headers: Vec::new() }.alpn(&["http/1.1"])
    }

    pub fn anonymous(bed: &Bed) -> Self {
        Self::new(&bed.member.api_address, bed.ca.certificate_pem(), None)
    }

    pub fn as_identity(bed: &Bed, identity: &Identity) -> Self {
        let issued = bed.ca.issue(identity).unwrap();
        Self::new(&bed.member.api_address, bed.ca.certificate_pem(), Some((&issued.pem, &issued.key_pem)))
    }

    pub fn admin(bed: &Bed) -> Self {
        Self::as_identity(bed, &Identity::admin())
    }

    /// A copy that offers these protocols.
    pub fn alpn(&self, protocols: &[&str]) -> Self {
        let mut copy = self.clone();
        copy.tls.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        copy
    }

    /// A copy that adds a header to every request.
    pub fn header(&self, name: &str, value: &str) -> Self {
        let mut copy = self.clone();
        copy.headers.push((name.to_owned(), value.to_owned()));
        copy
    }

    pub fn token(&self, token: &str) -> Self {
        self.header("authorization", &format!("Bearer {token}"))
    }

    /// One HTTP/2 connection for many requests.
    pub async fn http2(&self) -> hyper::client::conn::http2::SendRequest<Full<Bytes>> {
        let tls = TokioIo::new(self.alpn(&["h2"]).connect().await);
        let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), tls).await.unwrap();
        tokio::spawn(connection);
        sender
    }

    pub async fn connect(&self) -> TlsStream<TcpStream> {
        let tcp = TcpStream::connect(&self.address).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let connector = TlsConnector::from(Arc::new(self.tls.clone()));
        connector.connect(MEMBER_SERVER_NAME.try_into().unwrap(), tcp).await.unwrap()
    }

    /// Returns as soon as the headers have arrived. An empty `content_type` is not sent.
    pub async fn start(&self, method: &str, path: &str, content_type: &str, body: Bytes) -> http::Response<Incoming> {
        let tls = self.connect().await;
        let mut request = http::Request::builder().method(method);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        if !content_type.is_empty() {
            request = request.header("content-type", content_type);
        }
        let body = Full::new(body);
        if tls.get_ref().1.alpn_protocol() == Some(b"h2") {
            let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tls));
            let (mut sender, connection) = handshake.await.unwrap();
            tokio::spawn(connection);
            let request = request.uri(format!("https://{MEMBER_SERVER_NAME}{path}")).body(body).unwrap();
            tokio::time::timeout(DEADLINE, sender.send_request(request)).await.unwrap().unwrap()
        } else {
            let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tls)).await.unwrap();
            tokio::spawn(connection.with_upgrades());
            let request = request.uri(path).header("host", MEMBER_SERVER_NAME).body(body).unwrap();
            tokio::time::timeout(DEADLINE, sender.send_request(request)).await.unwrap().unwrap()
        }
    }

    pub async fn send(&self, method: &str, path: &str, content_type: &str, body: impl Into<Bytes>) -> Reply {
        let (head, body) = self.start(method, path, content_type, body.into()).await.into_parts();
        let body = tokio::time::timeout(DEADLINE, body.collect()).await.unwrap().unwrap().to_bytes();
        Reply { code: head.status.as_u16(), headers: head.headers, body }
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.send("GET", path, "", "").await
    }

    pub async fn post(&self, path: &str, body: &Value) -> Reply {
        self.send("POST", path, "application/json", body.to_string()).await
    }

    pub async fn put(&self, path: &str, body: &Value) -> Reply {
        self.send("PUT", path, "application/json", body.to_string()).await
    }

    pub async fn patch(&self, path: &str, content_type: &str, body: &Value) -> Reply {
        self.send("PATCH", path, content_type, body.to_string()).await
    }

    pub async fn delete(&self, path: &str) -> Reply {
        self.send("DELETE", path, "", "").await
    }

    /// `path` includes `?watch=true`.
    pub async fn watch(&self, path: &str) -> Events {
        let response = self.start("GET", path, "", Bytes::new()).await;
        assert_eq!(response.status(), 200, "{path}");
        Events { body: response.into_body(), buffer: Vec::new() }
    }
}

pub struct Events {
    body: Incoming,
    buffer: Vec<u8>,
}

impl Events {
    /// `None` when the server has ended the watch.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = tokio::time::timeout(DEADLINE, self.body.frame()).await.expect("no watch event in time")?;
            self.buffer.extend(frame.unwrap().into_data().unwrap_or_default());
        }
    }
}
