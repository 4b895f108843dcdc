//! The loopback server that receives the provider's redirect (RFC 8252).

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use url::{Url, form_urlencoded};

use super::Error;
use crate::error::{ProviderError, excerpt};
use crate::provider::loopback_address;

/// Browsers open connections that they never use.
const MAX_CONNECTIONS: usize = 16;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The authorization code, or the provider's refusal.
type Redirect = Result<String, ProviderError>;

pub(super) struct Callback {
    /// Spelled as the user did, because providers compare it as text.
    pub url: String,
    address: SocketAddr,
    listener: TcpListener,
}

impl Callback {
    pub async fn listen(text: &str) -> Result<Self, Error> {
        let mut url = Url::parse(text).ok().filter(|url| url.scheme() == "http").ok_or(Error::RedirectUrl)?;
        let address = SocketAddr::new(loopback_address(&url).ok_or(Error::RedirectUrl)?, url.port().unwrap_or(80));
        let failed = |error| Error::Listen(address, error);
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        if address.port() != 0 {
            return Ok(Self { url: text.to_owned(), address, listener });
        }
        let bound = listener.local_addr().map_err(failed)?;
        url.set_port(Some(bound.port())).map_err(|()| Error::RedirectUrl)?;
        Ok(Self { url: url.into(), address: bound, listener })
    }

    /// Serves requests until one has this `state`. Any web page can send the others, so they do not end the login.
    pub async fn code(&self, state: &str) -> Result<String, Error> {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                    let (stream, _) = accepted.map_err(|error| Error::Listen(self.address, error))?;
                    connections.spawn(serve(stream, state.to_owned()));
                }
                Some(served) = connections.join_next() => {
                    if let Ok(Some(redirect)) = served {
                        return redirect.map_err(Error::Provider);
                    }
                }
            }
        }
    }
}

async fn serve(stream: TcpStream, state: String) -> Option<Redirect> {
    let received = OnceLock::new();
    let service = hyper::service::service_fn(|request: Request<Incoming>| {
        let redirect = received.get_or_init(|| parse(request.uri().query().unwrap_or_default(), &state));
        std::future::ready(Ok::<_, Infallible>(page(redirect.as_ref())))
    });
    let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
    drop(tokio::time::timeout(CONNECTION_TIMEOUT, connection).await);
    received.get().cloned().flatten()
}

fn parse(query: &str, state: &str) -> Option<Redirect> {
    let field = |name: &str| form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|pair| pair.1);
    if field("state")? != state {
        return None;
    }
    if let Some(code) = field("error") {
        let description = excerpt(&field("error_description").unwrap_or_default());
        return Some(Err(ProviderError::Refused { code: excerpt(&code), description }));
    }
    Some(Ok(field("code")?.into_owned()))
}

fn page(redirect: Option<&Redirect>) -> Response<String> {
    let (status, text) = match redirect {
        Some(Ok(_)) => (StatusCode::OK, "You can close this page and return to the terminal.\n"),
        Some(Err(_)) => (StatusCode::FORBIDDEN, "The login failed. The terminal shows why.\n"),
        None => (StatusCode::BAD_REQUEST, "This request does not belong to the current login.\n"),
    };
    let mut response = Response::new(text.to_owned());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}
