//! One request of a check. It is never retried.

use std::{io::ErrorKind, net::SocketAddr, time::Duration};

use http_body_util::Full;
use hyper::{body::Bytes, client::conn::http1, header};
use serde::{Deserialize, Serialize};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout_at},
};
use tonic::Code;

use super::{
    connection::{Connection, add_headers},
    dns::Resolver,
    pool::Pool,
};
use crate::{
    http as client,
    scenario::{Http, Request, request::Redirect},
};

const MAX_PATH_CHARS: usize = 200;

/// What a check can expect of an HTTP response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub status: u16,
    /// The path to which it redirects, without the parameters and the query, which may hold credentials.
    pub redirect: Option<String>,
    /// A client reports it only if its stream says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<String>,
}

impl Answer {
    fn of<B>(response: &hyper::Response<B>) -> Self {
        let location = response.headers().get(header::LOCATION).filter(|_| response.status().is_redirection());
        let redirect = location.map(|location| {
            let location = String::from_utf8_lossy(location.as_bytes());
            let address = location.split(['?', '#', ';']).next().unwrap_or_default();
            let path = match address.split_once("//") {
                Some((scheme, rest)) if !scheme.contains('/') => rest.find('/').map_or("/", |at| &rest[at..]),
                _ => address,
            };
            path.chars().take(MAX_PATH_CHARS).collect()
        });
        Self { status: response.status().as_u16(), redirect, body: None }
    }

    fn check(&self, http: &Http) -> Result<(), Failure> {
        let has_status = http.status.map_or((200..400).contains(&self.status), |expected| expected == self.status);
        let has_redirect = match &http.redirect {
            None => true,
            Some(Redirect::Any(expected)) => self.redirect.is_some() == *expected,
            Some(Redirect::To(path)) => self.redirect.as_ref() == Some(path),
        };
        match &self.redirect {
            _ if has_status && has_redirect => Ok(()),
            Some(path) => Err(Failure::Redirect { status: self.status, path: path.clone() }),
            None => Err(Failure::Status(self.status)),
        }
    }
}

/// Why a probe failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("{0}")]
    NoAnswer(String),
    #[error(transparent)]
    NoConnection(#[from] NoConnection),
    #[error("HTTP status {0}")]
    Status(u16),
    #[error("HTTP status {status}, a redirect to {path}")]
    Redirect { status: u16, path: String },
    #[error("gRPC status {0:?}")]
    Grpc(Code),
    #[error("the response does not contain {0:?}")]
    Body(String),
    #[error("an earlier request still hangs on a kept-alive connection")]
    Hanging,
}

/// The failures to connect from which a test concludes something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NoConnection {
    /// Nothing listens.
    #[error("connection refused")]
    Refused,
    /// The packets are dropped.
    #[error("connecting timed out")]
    TimedOut,
}

impl Failure {
    pub(crate) fn no_connection(&self) -> Option<NoConnection> {
        match self {
            Self::NoConnection(why) => Some(*why),
            _ => None,
        }
    }

    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Status(status) | Self::Redirect { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// Whether the application answered, other than to say that it is unavailable.
    pub(crate) fn is_wrong_answer(&self) -> bool {
        !matches!(
            self,
            Self::NoAnswer(_)
                | Self::NoConnection(_)
                | Self::Hanging
                | Self::Status(502..=504)
                | Self::Grpc(Code::Unavailable | Code::DeadlineExceeded)
        )
    }
}

pub(super) fn no_answer(error: impl ToString) -> Failure {
    Failure::NoAnswer(error.to_string())
}

fn timed_out(step: &str) -> Failure {
    no_answer(format!("{step} timed out"))
}

async fn within<T>(deadline: Instant, step: &str, work: impl Future<Output = T>) -> Result<T, Failure> {
    timeout_at(deadline, work).await.map_err(|_| timed_out(step))
}

/// Only a request with `keep_alive` uses the pool.
pub(super) async fn send(
    request: &Request,
    resolver: &Resolver,
    pool: &Pool,
    limit: Duration,
) -> Result<Option<Answer>, Failure> {
    let deadline = Instant::now() + limit;
    let connect = async {
        let address = within(deadline, "the DNS lookup", resolver.resolve()).await?.map_err(no_answer)?;
        match timeout_at(deadline, TcpStream::connect((address, request.port))).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Err(NoConnection::Refused.into()),
            Ok(Err(error)) => Err(no_answer(error.kind())),
            Err(_) => Err(NoConnection::TimedOut.into()),
        }
    };
    let Some(http) = &request.http else { return connect.await.map(|_| None) };
    let open = async { within(deadline, "the handshake", Connection::open(connect.await?, request, http)).await? };
    let authority = request.authority();
    if !http.keep_alive {
        let mut connection = open.await?;
        return within(deadline, "the response", connection.exchange(&authority, http, deadline)).await?;
    }

    let free = async { (pool.reserve().await, pool.take().await) };
    let (slot, idle) = within(deadline, "waiting for a free connection", free).await?;
    let mut connection = match idle {
        Some(connection) => connection,
        None => open.await?,
    };
    let (http, owner) = (http.clone(), pool.clone());
    let mut response = Box::pin(async move {
        let result = connection.exchange(&authority, &http, deadline).await;
        owner.put(connection);
        drop(slot);
        result
    });
    match timeout_at(deadline, &mut response).await {
        Ok(Ok(_)) if pool.is_hanging() => Err(Failure::Hanging),
        Ok(result) => result,
        Err(_) => {
            pool.keep_waiting(response);
            Err(timed_out("the response on a kept-alive connection"))
        }
    }
}

pub(super) async fn exchange(
    sender: &mut http1::SendRequest<Full<Bytes>>,
    authority: &str,
    http: &Http,
) -> Result<Answer, Failure> {
    let request = build(authority, http).map_err(no_answer)?;
    let response = sender.send_request(request).await.map_err(no_answer)?;
    let answer = Answer::of(&response);
    answer.check(http)?;
    let body = client::text(response).await.map_err(no_answer)?;
    match &http.contains {
        Some(expected) if !body.contains(expected) => Err(Failure::Body(expected.clone())),
        _ => Ok(Answer { body: Some(body), ..answer }),
    }
}

/// An HTTP response of any status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fetched {
    pub status: u16,
    pub location: Option<String>,
    pub body: String,
}

/// Sends an HTTP check's request to `address`. `None` if no response arrives.
pub(crate) fn fetch(address: SocketAddr, request: &Request, limit: Duration) -> Option<Fetched> {
    let exchange = async {
        let (http, stream) = (request.http.as_ref()?, TcpStream::connect(address).await.ok()?);
        let Ok(Connection::Http(mut sender)) = Connection::open(stream, request, http).await else { return None };
        let response = sender.send_request(build(&request.authority(), http).ok()?).await.ok()?;
        let location = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
        let (status, location) = (response.status().as_u16(), location.map(str::to_owned));
        Some(Fetched { status, location, body: client::text(response).await.ok()? })
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(async { timeout_at(Instant::now() + limit, exchange).await.ok()? })
}

fn build(authority: &str, http: &Http) -> Result<hyper::Request<Full<Bytes>>, hyper::http::Error> {
    let method = http.method.as_deref().unwrap_or("GET");
    let target = format!("{}{}", http.path, http.recorded_query.as_deref().unwrap_or_default());
    let mut request = client::build(method, authority, &target);
    if let Some(body) = &http.body {
        let is_json = body.trim_start().starts_with(['{', '[']);
        let content_type = if is_json { "application/json" } else { "application/x-www-form-urlencoded" };
        request = request.header(header::CONTENT_TYPE, content_type);
    }
    let mut request = request.body(Full::from(http.body.clone().unwrap_or_default()))?;
    if http.keep_alive {
        request.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("keep-alive"));
    }
    add_headers(request.headers_mut(), http)?;
    Ok(request)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    async fn probe(response: &'static str, status: Option<u16>, contains: Option<&str>) -> Result<(), Failure> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut request = Request::http(&format!("http://{}/", listener.local_addr().unwrap())).unwrap();
        request.http =
            Some(Http { path: "/".to_owned(), status, contains: contains.map(str::to_owned), ..Http::default() });
        tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            assert!(connection.read(&mut [0; 1024]).await.unwrap() > 0);
            connection.write_all(response.as_bytes()).await.unwrap();
        });
        send(&request, &Resolver::new(None, &request), &Pool::new(Duration::ZERO), Duration::from_secs(60))
            .await
            .map(drop)
    }

    #[test]
    fn a_redirect_is_compared_by_its_path_alone() {
        let answer = |status: u16, location: &str| {
            Answer::of(&hyper::Response::builder().status(status).header("location", location).body(()).unwrap())
        };
        let expecting = |redirect| Http { redirect: Some(redirect), ..Http::default() };
        let login = expecting(Redirect::To("/login".to_owned()));
        for location in ["/login", "/login?next=a//b", "https://a.example/login;jsessionid=1", "//a.example/login#x"] {
            assert_eq!(answer(302, location).check(&login), Ok(()), "{location}");
        }
        let failure = answer(302, "http://a.example/install?token=secret").check(&login).unwrap_err();
        assert_eq!(failure.to_string(), "HTTP status 302, a redirect to /install");
        assert_eq!(answer(200, "/login").check(&login), Err(Failure::Status(200)));
        assert_eq!(answer(201, "/items/1").check(&expecting(Redirect::Any(false))), Ok(()));
        assert!(answer(303, "/login").check(&expecting(Redirect::Any(false))).is_err());
    }

    #[test]
    fn a_request_has_its_method_body_and_headers() {
        let post = |body: &str, headers: &[(&str, &str)]| {
            let headers = headers.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let (method, body) = (Some("POST".to_owned()), Some(body.to_owned()));
            build("web", &Http { path: "/".to_owned(), method, body, headers, ..Http::default() }).unwrap()
        };
        let json = post(r#"{"a": 1}"#, &[]);
        assert_eq!(json.method(), "POST");
        assert_eq!(json.headers()["content-type"], "application/json");
        assert_eq!(hyper::body::Body::size_hint(json.body()).exact(), Some(8));
        let own = post("a=1", &[("Host", "shop.example"), ("Content-Type", "text/csv")]);
        assert_eq!(own.headers().get_all("host").iter().collect::<Vec<_>>(), ["shop.example"]);
        assert_eq!(own.headers()["content-type"], "text/csv");
    }

    #[tokio::test]
    async fn the_status_and_the_whole_body_decide() {
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n";
        let unavailable = "HTTP/1.0 503 Service Unavailable\r\n\r\n";
        assert_eq!(probe(chunked, None, Some("hello")).await, Ok(()));
        assert!(probe(chunked, None, Some("bye")).await.unwrap_err().is_wrong_answer());
        assert_eq!(probe(unavailable, None, None).await.unwrap_err(), Failure::Status(503));
        assert!(Failure::Status(500).is_wrong_answer() && !Failure::Status(503).is_wrong_answer());
        assert_eq!(probe(unavailable, Some(503), None).await, Ok(()));
        assert!(probe("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\ncut", None, None).await.is_err());
    }
}
