//! Authentication and authorization of REST requests.

use std::sync::Arc;

use axum::extract;
use axum::middleware::Next;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method};
use trellis_apiserver::auth::{Access, Caller, ResourceAccess};
use trellis_apiserver::ops::ApiError;
use trellis_model::selector::FieldSelector;
use trellis_proto::server::PeerInfo;

use super::route::Verb;
use super::streams::{elements, is_websocket};
use super::{Query, Response, Result, Route, State};
use crate::limits::refuse_replaced;

/// A browser cannot set headers on a WebSocket request, so it offers this and its token as a subprotocol.
const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// Also removes the credentials from `head`, so that a proxy cannot pass them on to a Pod.
pub(super) async fn authenticate(state: &State, head: &mut Parts) -> Result<Caller> {
    refuse_replaced(&state.ops, head.extensions.get::<PeerInfo>()).await?;
    take_subprotocol_token(&mut head.headers)?;
    let caller = state.ops.authenticate(&head.headers, &head.extensions).await?;
    let is_credential = |name: &&http::HeaderName| *name == AUTHORIZATION || name.as_str().starts_with("impersonate-");
    for name in head.headers.keys().filter(is_credential).cloned().collect::<Vec<_>>() {
        head.headers.remove(name);
    }
    Ok(caller.ok_or_else(|| ApiError::Unauthenticated("Unauthorized".into()))?)
}

/// Moves a token from the subprotocols to the Authorization header, unless the request has that header too.
fn take_subprotocol_token(headers: &mut HeaderMap) -> Result<()> {
    let (tokens, others): (Vec<&str>, Vec<&str>) =
        elements(headers, SEC_WEBSOCKET_PROTOCOL).partition(|name| name.starts_with(TOKEN_PROTOCOL));
    let Some(encoded) = tokens.first().and_then(|name| name.strip_prefix(TOKEN_PROTOCOL)) else { return Ok(()) };
    let refused = || ApiError::Unauthenticated("a WebSocket needs one base64url token and another subprotocol".into());
    let is_valid = tokens.len() == 1 && !others.is_empty() && is_websocket(headers);
    let token = BASE64_URL_SAFE_NO_PAD.decode(encoded).ok().filter(|_| is_valid).ok_or_else(refused)?;
    let bearer = HeaderValue::from_bytes(&[b"Bearer ", &token[..]].concat()).map_err(|_| refused())?;
    let others = HeaderValue::from_str(&others.join(", ")).map_err(|_| refused())?;
    headers.insert(SEC_WEBSOCKET_PROTOCOL, others);
    headers.entry(AUTHORIZATION).or_insert(bearer);
    Ok(())
}

/// For the paths that need no credential. One that is sent must still be valid, because clients test theirs this way.
pub(super) async fn refuse_bad_credential(
    extract::State(state): extract::State<Arc<State>>,
    request: extract::Request,
    next: Next,
) -> Result<Response> {
    let (head, body) = request.into_parts();
    match state.ops.authenticate(&head.headers, &head.extensions).await {
        // A member that cannot tell still reports its health.
        Ok(_) | Err(ApiError::Unavailable { .. }) => Ok(next.run(extract::Request::from_parts(head, body)).await),
        Err(error) => Err(error.into()),
    }
}

/// Checks the request before its body is read. Returns the caller for the handler to use.
pub(super) async fn authorize(
    state: &State,
    caller: &Caller,
    head: &Parts,
    query: &Query,
    route: Option<&(Verb, Route)>,
) -> Result<Caller> {
    let Some((verb, route)) = route else {
        let method = if head.method == Method::HEAD { &Method::GET } else { &head.method };
        let verb = &method.as_str().to_ascii_lowercase();
        return Ok(state.ops.authorize(caller, &Access::Path { verb, path: head.uri.path() }).await?);
    };
    let selects = matches!(verb, Verb::List | Verb::Watch) && route.name.is_empty();
    let selector = selects.then(|| FieldSelector::parse(query.text("fieldSelector")).ok()).flatten();
    let name = selector.as_ref().and_then(|s| s.required_value("metadata.name")).unwrap_or(&route.name);
    let is_namespace = route.group.is_empty() && route.resource == "namespaces";
    // A WebSocket handshake is a GET, but these change a container like their POST.
    let verb = if matches!(&*route.subresource, "exec" | "attach" | "portforward") { "create" } else { verb.name() };
    let access = ResourceAccess {
        verb,
        group: &route.group,
        resource: &route.resource,
        subresource: &route.subresource,
        namespace: if is_namespace { &route.name } else { &route.namespace },
        name,
    };
    Ok(state.ops.authorize(caller, &Access::Resource(access)).await?)
}
