//! From a request to its handler.

use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::extract;
use axum::routing::get;
use http::Method;
use http::request::Parts;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use trellis_apiserver::ops::Target;
use trellis_apiserver::reviews::{AUTHENTICATION, AUTHORIZATION};
use trellis_model::Subresource;

use super::body::Unread;
use super::queuing::{self, Queued};
use super::route::Verb;
use super::streams::Upgrade;
use super::view::View;
use super::{Error, Query, Request, Response, Result, Route, State};
use super::{
    access, aggregated, deadline, delete, discovery, health, metrics, openapi, read, registry, reviews, subresources,
    watch, write,
};
use trellis_apiserver::auth::Caller;

/// The whole REST API. Requests need the connection's `PeerInfo` in their extensions.
pub fn router(state: State) -> axum::Router {
    let state = Arc::new(state);
    // Only these need no credential.
    axum::Router::new()
        .route("/livez", get(health::live))
        .route("/healthz", get(health::ready))
        .route("/readyz", get(health::ready))
        .route("/version", get(discovery::version))
        .route("/version/", get(discovery::version))
        .route_layer(axum::middleware::from_fn_with_state(Arc::clone(&state), access::refuse_bad_credential))
        .route_layer(axum::middleware::from_fn(deadline::enforce))
        .fallback(authenticated)
        .with_state(state)
}

async fn authenticated(
    extract::State(state): extract::State<Arc<State>>,
    request: extract::Request,
) -> Result<Response> {
    let (mut head, body) = request.into_parts();
    let body = Unread(body);
    let caller = match access::authenticate(&state, &mut head).await {
        Ok(caller) => caller,
        Err(error) => return Err(queuing::refuse(&state, &head, error).await),
    };
    let query = Query::parse(head.uri.query().unwrap_or_default());
    let route = match Route::parse(head.uri.path())? {
        Some(route) => Some((route.verb(&head.method, &query)?, route)),
        None => None,
    };
    let queued = Queued::new(&state, &caller, &head.method, route.as_ref());
    let response = queued.run(pin!(serve(Arc::clone(&state), caller, head, query, route, body))).await?;
    Ok(Upgrade::carry_body(&state, response))
}

async fn serve(
    state: Arc<State>,
    caller: Caller,
    head: Parts,
    query: Query,
    route: Option<(Verb, Route)>,
    mut body: Unread,
) -> Result<Response> {
    let resource_route = route.as_ref().map(|(_, route)| route);
    let remote = aggregated::find(&state, &head, resource_route);
    if remote.is_none() && resource_route.is_some_and(|route| route.is_extension_watch(&head.method)) {
        return Err(Error::method_not_allowed());
    }
    let long_running = route.as_ref().is_some_and(|(verb, route)| *verb == Verb::Watch || route.is_stream())
        || (remote.is_some() && aggregated::is_stream(&head, resource_route));
    let timeout = if long_running { None } else { Some(deadline::timeout(&query)?) };
    let permit = state.limits.request(caller.clone(), long_running)?;
    let caller = access::authorize(&state, &caller, &head, &query, route.as_ref()).await?;
    let body = std::mem::take(&mut body.0);
    let request = Request::new(caller.clone(), head, query, body, permit, state.limits.room(caller.clone()));
    let permit = Arc::clone(&request.permit);

    let handling = async {
        if let Some(remote) = &remote {
            return Box::pin(aggregated::serve(&state, request, remote)).await;
        }
        match route {
            Some((verb, route)) => resource(&state, request, &route, verb).await,
            None => dispatch(&state, request).await,
        }
    };
    let response = match timeout {
        Some(limit) => tokio::time::timeout(limit, handling).await.map_err(deadline::exceeded)??,
        None => handling.await?,
    };

    // The request counts against the limits until its response has been sent.
    // A proxied body is not buffered: its size hint is the Pod's Content-Length.
    let buffered = if long_running { 0 } else { response.body().size_hint().lower() };
    let buffered = usize::try_from(buffered).unwrap_or(usize::MAX);
    let held = (permit, state.limits.unread(caller, buffered)?);
    Ok(response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &held;
            error
        }))
    }))
}

/// Paths that name no resource.
async fn dispatch(state: &State, request: Request) -> Result<Response> {
    if !matches!(request.head.method, Method::GET | Method::HEAD) {
        return Err(Error::method_not_allowed());
    }
    let segments: Vec<&str> = request.head.uri.path().trim_matches('/').split('/').collect();
    let local = match segments.as_slice() {
        [""] => Ok(discovery::paths(state)),
        ["openapi", path @ ..] => openapi::serve(state, &request, path).await,
        ["metrics", "slis"] => super::api_metrics::serve_health(state).await,
        ["metrics"] => super::api_metrics::serve(state).await,
        [".well-known", "openid-configuration"] => super::openid::configuration(state).await,
        ["openid", "v1", "jwks"] => super::openid::key_set(state).await,
        ["api"] => Ok(discovery::core_versions(state, &request)),
        ["apis"] => Ok(discovery::groups(state, &request)),
        ["apis", group] => discovery::group(state, group),
        ["api", version] => discovery::resources(state, "", version),
        ["apis", group, version] if !group.is_empty() => discovery::resources(state, group, version),
        _ => Err(Error::no_route()),
    };
    aggregated::discovery::extend(state, &segments, local).await
}

async fn resource(state: &State, request: Request, route: &Route, verb: Verb) -> Result<Response> {
    match (&*route.group, &*route.resource, &*route.subresource) {
        (super::events::GROUP, "events", "") => {
            stored(state, super::events::to_core(request, verb).await?, route, verb).await
        }
        ("autoscaling", "horizontalpodautoscalers", "") if route.version == "v1" => {
            stored(state, super::autoscaling_v1::to_v2(state, request, route, verb).await?, route, verb).await
        }
        (metrics::GROUP, _, _) => metrics::serve(state, request, route, verb).await,
        ("", "bindings", "") | ("", "pods", "binding") => subresources::bind(state, request, route, verb).await,
        ("", "pods", "eviction") => subresources::evict(state, request, route, verb).await,
        ("", "nodes", "proxy") => super::node_proxy::serve(state, request, route).await,
        ("", "namespaces", "finalize") => subresources::finalize(state, request, route, verb).await,
        ("", "serviceaccounts", "token") => reviews::token(state, request, route, verb).await,
        (AUTHENTICATION | AUTHORIZATION, _, _) => reviews::review(state, request, route, verb).await,
        ("", "pods", _) | ("", "services", "proxy") if route.is_stream() => {
            super::connect::serve(state, request, route).await
        }
        _ => stored(state, request, route, verb).await,
    }
}

/// The kinds of the registry.
async fn stored(state: &State, request: Request, route: &Route, verb: Verb) -> Result<Response> {
    if let Some(why) = trellis_model::resource::missing_feature(&route.group, &route.resource) {
        return Err(Error::new(http::StatusCode::NOT_FOUND, "NotFound", why));
    }
    let kind = registry::resolve(state, route).await?;
    let mut parts = kind.info().subresources.iter().copied().chain([Subresource::Main]);
    let part = parts.find(|part| part.name() == route.subresource).ok_or_else(Error::no_route)?;
    let named = !route.name.is_empty();
    let all_namespaces = kind.namespaced() && route.namespace.is_empty();
    if !route.rest.is_empty() || (all_namespaces && named) || (!kind.namespaced() && !route.namespace.is_empty()) {
        return Err(Error::no_route());
    }
    let target = Target::new(kind, &*route.namespace, &*route.name);
    let view = View::negotiate(&request, kind, route)?;
    let mut reply = match verb {
        Verb::Get => read::get(state, &request, &target, part, &view).await,
        Verb::List => read::list(state, &request, &target, view).await,
        Verb::Watch => watch::watch(state, &request, &target, view).await,
        Verb::Create if named || all_namespaces => Err(Error::method_not_allowed()),
        Verb::Update | Verb::Patch if !named => Err(Error::method_not_allowed()),
        Verb::Create | Verb::Update | Verb::Patch => write::serve(state, request, verb, &target, part, &view).await,
        Verb::Delete if part == Subresource::Main => delete::delete(state, request, &target, &view).await,
        Verb::DeleteCollection if !all_namespaces && delete::supports_collection(kind) => {
            delete::delete_collection(state, request, &target, view).await
        }
        _ => Err(Error::method_not_allowed()),
    }?;
    super::response::warn(&mut reply, kind.deprecation_warning().map(str::to_owned).as_slice());
    Ok(reply)
}
