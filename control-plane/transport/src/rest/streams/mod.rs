//! Subresources that stream to or from a Pod: log, exec, attach, portforward and proxy.
//!
//! Each is translated to the call of the node agent that the gRPC API uses. All queues are short, so a slow reader
//! slows down the writer at the other end.

mod channel;
pub(super) mod encoding;
mod forward;
mod log;
mod process;
mod proxy;
pub(super) mod spdy;
mod upgrade;

use http::Method;
pub(super) use proxy::{forwarded, splice};
use trellis_base::agents::streams::Process;
pub(super) use upgrade::{Upgrade, elements, is_websocket};

use super::{Error, Request, Response, Result, Route, State};

/// Serves an authorized request for one of the subresources.
pub(super) async fn serve(state: &State, request: Request, route: &Route) -> Result<Response> {
    let method = request.head.method.clone();
    match (route.subresource.as_str(), method) {
        _ if route.namespace.is_empty() => Err(Error::no_route()),
        ("proxy", _) => proxy::serve(state, request, route).await,
        _ if !matches!(route.rest.as_str(), "" | "/") => Err(Error::no_route()),
        ("log", Method::GET) => log::serve(state, request, route).await,
        ("exec", Method::GET | Method::POST) => process::serve(state, request, route, Process::Exec).await,
        ("attach", Method::GET | Method::POST) => process::serve(state, request, route, Process::Attach).await,
        ("portforward", Method::GET | Method::POST) => forward::serve(state, request, route).await,
        _ => Err(Error::method_not_allowed()),
    }
}
