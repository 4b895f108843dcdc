//! Calls from the API server to webhooks. The transport provides the client; this crate opens no sockets.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Deserialize;
use trellis_model::k8s_openapi::ByteString;

/// A Service's port.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ServicePort {
    /// The Service's Namespace.
    pub namespace: String,
    /// The Service's name.
    pub name: String,
    /// The port of the Service, not of its Pods.
    pub port: u16,
}

impl ServicePort {
    /// The name that its certificate must have.
    pub fn host(&self) -> String {
        format!("{}.{}.svc", self.name, self.namespace)
    }
}

/// Where a webhook is, from its `clientConfig`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(from = "ClientConfig")]
pub struct Endpoint {
    /// For a Service, the host is the name in its certificate.
    pub url: String,
    /// If set, connections go to one of its endpoints.
    pub service: Option<ServicePort>,
    /// The certificates to trust, in PEM. Empty: the system's.
    pub ca_bundle: Bytes,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClientConfig {
    url: Option<String>,
    service: Option<ServiceReference>,
    ca_bundle: Option<ByteString>,
}

#[derive(Deserialize)]
struct ServiceReference {
    namespace: String,
    name: String,
    path: Option<String>,
    port: Option<u16>,
}

impl From<ClientConfig> for Endpoint {
    fn from(config: ClientConfig) -> Self {
        let ca_bundle = config.ca_bundle.unwrap_or_default().0.into();
        let Some(ServiceReference { namespace, name, path, port }) = config.service else {
            return Self { url: config.url.unwrap_or_default(), service: None, ca_bundle };
        };
        let service = ServicePort { namespace, name, port: port.unwrap_or(443) };
        let url = format!("https://{}:{}{}", service.host(), service.port, path.unwrap_or_default());
        Self { url, service: Some(service), ca_bundle }
    }
}

/// A POST of JSON.
#[derive(Debug, Clone)]
pub struct Post<'a> {
    /// Where to send it.
    pub endpoint: &'a Endpoint,
    /// The request's JSON.
    pub body: Bytes,
    /// For the whole call, including the wait for a connection. The webhook gets it as the query parameter `timeout`.
    pub timeout: Duration,
    /// The largest response body that is read.
    pub max_response_bytes: usize,
}

/// Why a call brought no usable response.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No connection could be made or verified, or it broke.
    #[error("{0}")]
    Connection(Box<dyn std::error::Error + Send + Sync>),
    /// See [`Post::timeout`].
    #[error("no response before the deadline")]
    Timeout,
    /// The status was not 2xx.
    #[error("the server responded with {status}: {body:?}")]
    Status {
        /// The HTTP status.
        status: http::StatusCode,
        /// The start of the body.
        body: String,
    },
    /// See [`Post::max_response_bytes`].
    #[error("the response is larger than the limit of {0} bytes")]
    TooLarge(usize),
}

/// A failed call, with its URL.
#[derive(Debug, thiserror::Error)]
#[error("POST {url}?timeout={seconds}s: {source}")]
pub(crate) struct PostError {
    url: String,
    seconds: u64,
    source: CallError,
}

/// Sends requests to webhooks.
pub trait WebhookClient: fmt::Debug + Send + Sync {
    /// The body of a successful response. The caller enforces the timeout, possibly on a runtime without sockets.
    fn post<'a>(&'a self, post: Post<'a>) -> BoxFuture<'a, Result<Bytes, CallError>>;
}

/// Calls a webhook within its timeout. A member has no client until it has started.
pub(crate) async fn send(client: Option<&dyn WebhookClient>, post: Post<'_>) -> Result<Bytes, PostError> {
    let (endpoint, timeout) = (post.endpoint, post.timeout);
    let result = match client {
        Some(client) => tokio::time::timeout(timeout, client.post(post)).await.unwrap_or(Err(CallError::Timeout)),
        None => Err(CallError::Connection("this member is still starting".into())),
    };
    result.map_err(|source| PostError { url: endpoint.url.clone(), seconds: timeout.as_secs(), source })
}
