//! `nodes/NAME/proxy/PATH`: the kubelet's read-only paths, fetched from the node's agent.
//!
//! The agent trusts a member with everything, so nothing of the request is passed on but one of a few paths, or
//! one below `/logs`.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Method, StatusCode, header};
use tower::ServiceExt as _;
use trellis_apiserver::auth::{Access, ResourceAccess};
use trellis_proto::patience::stretched;
use trellis_proto::{monitoring, ports};

use super::{Error, Request, Response, Result, Route, State, response};

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
/// With their media types, which a node does not get to choose.
const PATHS: [(&str, &str); 6] = [
    ("/healthz", TEXT),
    ("/metrics", monitoring::CONTENT_TYPE),
    ("/metrics/cadvisor", monitoring::CONTENT_TYPE),
    ("/metrics/resource", monitoring::CONTENT_TYPE),
    ("/pods", JSON),
    ("/stats/summary", JSON),
];
/// Until the agent's response begins.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn serve(state: &State, mut request: Request, route: &Route) -> Result<Response> {
    if route.version != "v1" || !route.namespace.is_empty() {
        return Err(Error::no_route());
    }
    if !matches!(request.head.method, Method::GET | Method::HEAD) {
        return Err(Error::method_not_allowed());
    }
    let node = node_name(&route.name)?;
    let (path, content_type) = if route.rest == "/logs" || route.rest.starts_with("/logs/") {
        authorize_logs(state, &request, node).await?;
        if request.query.get("query").is_some() {
            return Err(Error::bad_request("log queries are not supported; request a file as /logs/PATH"));
        }
        (route.rest.as_str(), TEXT)
    } else if let Some(known) = PATHS.into_iter().find(|(path, _)| *path == route.rest.trim_end_matches('/')) {
        known
    } else {
        let served = PATHS.map(|(path, _)| path).join(", ");
        return Err(Error::new(StatusCode::NOT_FOUND, "NotFound", format!("a node serves only {served} and /logs/")));
    };
    let warnings = super::connect::admit(state, &mut request, route).await?;
    let unavailable = |why: &str| {
        Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", format!("the agent of node {node} {why}"))
    };
    // On a connection of its own, because the client may read slowly.
    let channel = state.agents.of_node_for_bulk(node).await?;
    let mut outgoing = http::Request::new(tonic::body::Body::empty());
    *outgoing.uri_mut() = path.parse().map_err(|_| Error::bad_request("the path is not a valid URL path"))?;
    *outgoing.method_mut() = request.head.method.clone();
    let answer = tokio::time::timeout(stretched(TIMEOUT), channel.oneshot(outgoing)).await;
    let answer = answer.map_err(|_| unavailable("did not answer in time"))?;
    let (head, body) = answer.map_err(|error| unavailable(&format!("cannot be reached: {error}")))?.into_parts();
    if head.headers.contains_key("grpc-status") {
        return Err(unavailable("does not serve the kubelet's paths; upgrade it"));
    }
    let (code, content_type) = match head.status {
        StatusCode::OK => (StatusCode::OK, content_type),
        StatusCode::NOT_FOUND | StatusCode::TOO_MANY_REQUESTS => (head.status, TEXT),
        _ => (StatusCode::SERVICE_UNAVAILABLE, TEXT),
    };
    let mut response = response::with_type(code, content_type, Body::new(body));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response::warn(&mut response, &warnings);
    Ok(response)
}

/// Monitoring systems have `nodes/proxy` for metrics, which must not let them read every log.
async fn authorize_logs(state: &State, request: &Request, name: &str) -> Result<()> {
    let access = ResourceAccess { verb: "get", group: "", resource: "nodes", subresource: "log", namespace: "", name };
    if state.ops.auth().decide(&request.caller, &Access::Resource(access)).await.is_none() {
        let why = format!("reading the logs of node {name} needs the permission to get nodes/log");
        return Err(Error::new(StatusCode::FORBIDDEN, "Forbidden", why));
    }
    Ok(())
}

/// The Node in `[https:]NAME[:PORT]`.
fn node_name(target: &str) -> Result<&str> {
    let is_own_port = |port: &str| port.is_empty() || port.parse() == Ok(ports::AGENT);
    match target.split(':').collect::<Vec<_>>()[..] {
        [name] => Ok(name),
        [name, port] | ["https" | "", name, port] if is_own_port(port) => Ok(name),
        _ => Err(Error::bad_request(format!(
            "{target:?} is not [https:]NAME[:{}]; no other port is served",
            ports::AGENT
        ))),
    }
}
