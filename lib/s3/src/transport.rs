//! HTTP for `object_store`.
//!
//! Unlike its own transport, this one limits the time without progress instead of the time of a request, so that a slow
//! link works and a dead one fails. It also bounds responses, follows no redirects, and drops error documents.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use http::Uri;
use http::header::CONTENT_LENGTH;
use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::{Body, Client, redirect};
use tokio::sync::Notify;

use crate::config::Config;
use crate::error::{Error, Rejection, root_cause};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The kernel may buffer this much of a request, and sending it does not show as progress.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// The slowest rate at which those bytes may leave.
const MIN_BYTES_PER_SECOND: usize = 64 << 10;
/// Objects are read in smaller ranges, and a page of a listing is under 1 MiB.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

#[derive(Debug, Clone)]
pub(crate) struct Transport {
    /// Follows `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`.
    proxied: Client,
    direct: Client,
    stall_timeout: Duration,
    /// Until then, a failure to connect is probably a wrong endpoint or certificate, and is not retried.
    has_connected: Arc<AtomicBool>,
    last_progress: Arc<Mutex<Instant>>,
}

impl Transport {
    pub fn new(config: &Config) -> Result<Self, Error> {
        drop(rustls::crypto::ring::default_provider().install_default());
        let tls = config.ca_pem.as_deref().map(trellis_client_tls::trusting).transpose();
        let tls = tls.map_err(|error| Error::Setup(error.to_string()))?;
        // Loading the system's certificates fails on a machine that has none.
        let is_plain = config.endpoint.as_ref().is_some_and(|endpoint| endpoint.to_string().starts_with("http:"));
        let builder = || {
            let builder = Client::builder().connect_timeout(CONNECT_TIMEOUT).redirect(redirect::Policy::none());
            match &tls {
                Some(tls) => builder.tls_backend_preconfigured(tls.clone()),
                None if is_plain => builder.tls_certs_only([]),
                None => builder,
            }
        };
        let failed = |error: reqwest::Error| Error::Setup(root_cause(&error));
        Ok(Self {
            proxied: builder().build().map_err(failed)?,
            direct: builder().no_proxy().build().map_err(failed)?,
            stall_timeout: STALL_TIMEOUT,
            has_connected: Arc::default(),
            last_progress: Arc::new(Mutex::new(Instant::now())),
        })
    }

    /// The time since any request last sent or received data.
    pub(crate) fn idle_time(&self) -> Duration {
        self.last_progress.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    async fn exchange(
        &self,
        request: HttpRequest,
        server: &str,
        progress: &Arc<Notify>,
    ) -> Result<HttpResponse, Error> {
        let failed = |error: reqwest::Error| Error::Connection { server: server.to_owned(), cause: root_cause(&error) };
        let (mut head, body) = request.into_parts();
        let client = if is_local(&head.uri) { &self.direct } else { &self.proxied };
        let mut request = client.request(head.method.clone(), head.uri.to_string());
        if !head.method.is_safe() {
            head.headers.insert(CONTENT_LENGTH, body.content_length().into());
            let progress = Arc::clone(progress);
            request = request.body(Body::wrap_stream(body.into_data_stream().inspect(move |_| progress.notify_one())));
        }
        let sent = request.headers(head.headers).send().await;
        if !sent.as_ref().is_err_and(|error| error.is_connect() || error.is_builder()) {
            self.has_connected.store(true, Ordering::Relaxed);
        }
        let mut received = sent.map_err(failed)?;

        let announced = usize::try_from(received.content_length().unwrap_or_default()).unwrap_or_default();
        let mut body = Vec::with_capacity(announced.min(MAX_RESPONSE_BYTES));
        while let Some(chunk) = received.chunk().await.map_err(failed)? {
            if body.len() + chunk.len() > MAX_RESPONSE_BYTES {
                return Err(Error::Limit(MAX_RESPONSE_BYTES, "bytes in a response"));
            }
            body.extend_from_slice(&chunk);
            progress.notify_one();
        }
        if !received.status().is_success() {
            let rejection = Rejection::new(server.to_owned(), received.status(), received.headers(), &body);
            return Err(Error::Rejected(rejection));
        }
        let mut response = HttpResponse::new(body.into());
        *response.status_mut() = received.status();
        *response.headers_mut() = received.headers().clone();
        Ok(response)
    }

    async fn exchange_unless_stalled(&self, request: HttpRequest) -> Result<HttpResponse, Error> {
        let server = request.uri().authority().map(ToString::to_string).unwrap_or_default();
        let progress = Arc::new(Notify::new());
        let buffered = request.body().content_length().min(SOCKET_BUFFER_BYTES);
        let limit = self.stall_timeout + Duration::from_secs((buffered / MIN_BYTES_PER_SECOND) as u64);
        let mut exchange = pin!(self.exchange(request, &server, &progress));
        loop {
            tokio::select! {
                result = &mut exchange => return result,
                () = progress.notified() => {
                    *self.last_progress.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
                }
                () = tokio::time::sleep(limit) => {
                    let cause = format!("no progress for {} s", limit.as_secs());
                    return Err(Error::Connection { server: server.clone(), cause });
                }
            }
        }
    }
}

/// A proxy would reach another machine under such an address.
fn is_local(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default();
    match host.trim_matches(['[', ']']).parse() {
        Ok(IpAddr::V4(address)) => address.is_loopback() || address.is_link_local(),
        Ok(IpAddr::V6(address)) => address.is_loopback(),
        Err(_) => host == "localhost",
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.exchange_unless_stalled(request).await.map_err(|error| {
            // Every request of this crate is safe to repeat.
            let retry = match &error {
                Error::Rejected(rejection) => rejection.is_temporary(),
                Error::Connection { .. } => self.has_connected.load(Ordering::Relaxed),
                _ => false,
            };
            HttpError::new(if retry { HttpErrorKind::Request } else { HttpErrorKind::Unknown }, error)
        })
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use object_store::client::HttpRequestBody;

    use super::*;
    use crate::Credentials;

    #[tokio::test]
    async fn a_server_that_never_answers_is_an_error() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        let mut config = Config::new(Credentials::from_variables(|_| Some("test".into())).unwrap().unwrap());
        config.endpoint = Some(url.parse().unwrap());
        let transport = Transport { stall_timeout: Duration::from_millis(50), ..Transport::new(&config).unwrap() };
        let request = http::Request::get(url).body(HttpRequestBody::empty()).unwrap();
        let error = transport.call(request).await.unwrap_err();
        assert!(error.to_string().contains("no progress"), "{error}");
    }
}
