//! `pods/proxy` and `services/proxy`: an HTTP request to a Pod. Members need no route to Pods, because the connection
//! is made by the node agent, like a forwarded port.

mod links;
mod target;
mod tls;

use std::fmt::Display;

use axum::body::Body;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use trellis_base::agents::tunnel;

use crate::rest::{Error, Request, Response, Result, Route, State};

/// Headers that describe one connection, besides those that `Connection` names.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

pub(super) async fn serve(state: &State, mut request: Request, route: &Route) -> Result<Response> {
    let target = target::resolve(&state.ops, route).await?;
    let uri = request.head.uri.clone();
    let prefix = uri.path().strip_suffix(&route.rest).unwrap_or(uri.path());
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let wants_upgrade = request.head.headers.contains_key(header::UPGRADE);
    if route.rest.is_empty() && !wants_upgrade && matches!(request.head.method, Method::GET | Method::HEAD) {
        // A page's relative links need the slash.
        let redirect = http::Response::builder().status(StatusCode::MOVED_PERMANENTLY);
        return redirect.header(header::LOCATION, format!("{prefix}/{query}")).body(Body::empty()).map_err(unreachable);
    }

    let path = if route.rest.is_empty() { "/" } else { &route.rest };
    let outgoing = http::Request::builder().method(&request.head.method).uri(format!("{path}{query}"));
    let mut outgoing = outgoing.body(request.take_body()).map_err(|error| Error::bad_request(error.to_string()))?;
    *outgoing.headers_mut() = forwarded(&request.head.headers, wants_upgrade);
    let added = [(header::HOST, &*target.authority), (HeaderName::from_static("x-forwarded-uri"), uri.path())];
    for (name, value) in added {
        outgoing.headers_mut().insert(name, HeaderValue::from_str(value).map_err(unreachable)?);
    }

    let connection = tunnel::open(&state.agents, target.port, &state.stop, request.permit.clone()).await;
    let connection = connection.map_err(unreachable)?;
    let mut response = if target.tls {
        send(tls::connect(connection).await.map_err(unreachable)?, outgoing).await?
    } else {
        send(connection, outgoing).await?
    };
    let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    if upgraded {
        let client = request.head.extensions.remove::<OnUpgrade>();
        let client = client.ok_or_else(|| unreachable("the Pod switched protocols without being asked to"))?;
        tokio::spawn(splice(client, hyper::upgrade::on(&mut response)));
    }
    let (head, body) = response.into_parts();
    let mut response = Response::new(Body::new(body));
    (*response.status_mut(), *response.headers_mut()) = (head.status, forwarded(&head.headers, upgraded));
    if let Some(location) = head.headers.get(header::LOCATION).and_then(|to| relocated(to, &target.authority, prefix)) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    Ok(links::rewrite(response, links::Origin { authority: target.authority, prefix: prefix.to_owned() }).await)
}

fn unreachable(error: impl Display) -> Error {
    Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", format!("error trying to reach service: {error}"))
}

/// The headers that go to the other side. The caller's credentials never reach the Pod.
pub(in crate::rest) fn forwarded(headers: &HeaderMap, upgrade: bool) -> HeaderMap {
    let listed = headers.get_all(header::CONNECTION).into_iter().filter_map(|value| value.to_str().ok());
    let listed: Vec<&str> = listed.flat_map(|value| value.split(',')).map(str::trim).collect();
    let stays = |name: &str| {
        HOP_BY_HOP.iter().chain(&listed).any(|hop| hop.eq_ignore_ascii_case(name))
            || matches!(name, "authorization" | "proxy-authorization")
            || name.starts_with("impersonate-")
    };
    let kept = headers.iter().filter(|(name, _)| !stays(name.as_str()));
    let mut kept: HeaderMap = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
    if let Some(protocol) = headers.get(header::UPGRADE).filter(|_| upgrade) {
        kept.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        kept.insert(header::UPGRADE, protocol.clone());
    }
    kept
}

/// A redirect within the Pod, as a path through the proxy.
fn relocated(location: &HeaderValue, authority: &str, prefix: &str) -> Option<HeaderValue> {
    let location = location.to_str().ok()?;
    let path = location.split_once("://").and_then(|(_, rest)| rest.strip_prefix(authority)).unwrap_or(location);
    let local = path.starts_with('/') && !path.starts_with("//") && !path.starts_with(prefix);
    HeaderValue::from_str(&format!("{prefix}{path}")).ok().filter(|_| local)
}

async fn send(
    connection: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: http::Request<Body>,
) -> Result<http::Response<Incoming>> {
    let connection: Box<dyn Connection> = Box::new(connection);
    let (mut sender, driver) =
        hyper::client::conn::http1::handshake(TokioIo::new(connection)).await.map_err(unreachable)?;
    tokio::spawn(driver.with_upgrades());
    sender.send_request(request).await.map_err(unreachable)
}

/// Lets plain and TLS connections share one instance of the HTTP client's code.
trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

pub(in crate::rest) async fn splice(client: OnUpgrade, pod: OnUpgrade) {
    let Ok((client, pod)) = tokio::try_join!(client, pod) else { return };
    let ((mut from_client, mut to_client), (mut from_pod, mut to_pod)) =
        (tokio::io::split(TokioIo::new(client)), tokio::io::split(TokioIo::new(pod)));
    tokio::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_pod) => {}
        _ = tokio::io::copy(&mut from_pod, &mut to_client) => drop(to_client.shutdown().await),
    }
}
