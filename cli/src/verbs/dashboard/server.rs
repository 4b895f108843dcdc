//! Accepts connections and routes requests.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::LOCATION;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;

use super::details::{self, Subject, View};
use super::response::{self, Response};
use super::{Dashboard, diagnosis, flows, items, logs};

const MAX_CONNECTIONS: usize = 256;
const MAX_HEADER_BYTES: usize = 64 << 10;
const MAX_BODY_BYTES: usize = 16 << 10;
/// For a request's headers, and again for its body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// After `accept` failed, for example for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The page: name, content type and contents.
const FILES: &[(&str, &str, &str)] = &[
    ("", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("api.js", SCRIPT, include_str!("page/api.js")),
    ("apps.js", SCRIPT, include_str!("page/apps.js")),
    ("details.js", SCRIPT, include_str!("page/details.js")),
    ("dom.js", SCRIPT, include_str!("page/dom.js")),
    ("faults.js", SCRIPT, include_str!("page/faults.js")),
    ("flows.js", SCRIPT, include_str!("page/flows.js")),
    ("logs.js", SCRIPT, include_str!("page/logs.js")),
    ("main.js", SCRIPT, include_str!("page/main.js")),
    ("model.js", SCRIPT, include_str!("page/model.js")),
    ("nodes.js", SCRIPT, include_str!("page/nodes.js")),
    ("problems.js", SCRIPT, include_str!("page/problems.js")),
    ("quorum.js", SCRIPT, include_str!("page/quorum.js")),
    ("sidebar.js", SCRIPT, include_str!("page/sidebar.js")),
    ("volumes.js", SCRIPT, include_str!("page/volumes.js")),
];

/// Never returns.
pub(super) async fn serve(dashboard: Rc<Dashboard>, listener: TcpListener) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let Ok(slot) = Arc::clone(&slots).try_acquire_owned() else { continue };
        let dashboard = Rc::clone(&dashboard);
        let service = service_fn(move |request| {
            let dashboard = Rc::clone(&dashboard);
            async move { Ok::<_, Infallible>(route(dashboard, request).await) }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).max_buf_size(MAX_HEADER_BYTES);
        let connection = http.serve_connection(TokioIo::new(socket), service);
        spawn_local(async move {
            // Browsers close connections at any time.
            let _ = connection.await;
            drop(slot);
        });
    }
}

async fn route(dashboard: Rc<Dashboard>, request: Request<Incoming>) -> Response {
    let path = match dashboard.access.check(&request) {
        Ok(path) => path.to_owned(),
        Err(refusal) => return response::text(StatusCode::FORBIDDEN, refusal),
    };
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    if request.method() == Method::POST && segments == ["api", "fault"] {
        return inject_fault(&dashboard, request).await;
    }
    if request.method() != Method::GET {
        return response::text(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed here");
    }
    let found = match segments[..] {
        [] => Some(add_slash(&request)),
        [name] => FILES.iter().find(|file| file.0 == name).map(|file| response::file(file.1, file.2)),
        ["api", "state"] => Some(state(dashboard)),
        ["api", "diagnosis"] => Some(diagnosis::respond(&dashboard).await),
        ["api", "inventory", node] => inventory(&dashboard, node).await,
        ["api", "flows"] => Some(flows::respond(&dashboard).await),
        ["api", "logs", namespace, pod, container, instance @ ("current" | "previous")] => {
            let pod = Subject::parse("Pod", namespace, pod);
            pod.map(|pod| logs::stream(dashboard, pod, container, instance == "previous"))
        }
        ["api", view, kind, namespace, name] => match View::parse(view).zip(Subject::parse(kind, namespace, name)) {
            Some((view, subject)) => Some(details::respond(&dashboard, view, &subject).await),
            None => None,
        },
        _ => None,
    };
    found.unwrap_or_else(|| response::text(StatusCode::NOT_FOUND, "the dashboard has no such path"))
}

/// The page's links are relative to the token.
fn add_slash(request: &Request<Incoming>) -> Response {
    let mut response = response::text(StatusCode::TEMPORARY_REDIRECT, "the URL ends with a slash");
    if let Ok(location) = format!("{}/", request.uri().path()).parse() {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

/// A snapshot, then deltas. A page that falls behind gets a new snapshot.
fn state(dashboard: Rc<Dashboard>) -> Response {
    let (snapshot, deltas) = dashboard.store.borrow().subscribe();
    let updates = stream::unfold((dashboard, deltas), |(dashboard, mut deltas)| async move {
        let (line, deltas) = match deltas.recv().await {
            Ok(delta) => (delta, deltas),
            Err(_) => dashboard.store.borrow().subscribe(),
        };
        Some((line, (dashboard, deltas)))
    });
    response::stream(stream::iter([snapshot]).chain(updates))
}

/// `None` without a lab.
async fn inventory(dashboard: &Dashboard, node: &str) -> Option<Response> {
    Some(match dashboard.lab.as_ref()?.inventory(node).await {
        Ok(inventory) => {
            for volume in items(&inventory["hostVolumes"]).filter_map(Value::as_str) {
                dashboard.volume_inputs.change_history(|history| history.found_on(volume, node));
            }
            response::json(&inventory)
        }
        Err(error) => response::text(StatusCode::UNPROCESSABLE_ENTITY, error),
    })
}

async fn inject_fault(dashboard: &Dashboard, request: Request<Incoming>) -> Response {
    let Some(lab) = &dashboard.lab else {
        return response::text(StatusCode::FORBIDDEN, "this dashboard is read-only; use trellis-lab dashboard");
    };
    let body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();
    let Ok(Ok(body)) = tokio::time::timeout(READ_TIMEOUT, body).await else {
        let limits = format!("the body must be at most {MAX_BODY_BYTES} bytes, and arrive within {READ_TIMEOUT:?}");
        return response::text(StatusCode::PAYLOAD_TOO_LARGE, limits);
    };
    let fault: Value = match serde_json::from_slice(&body.to_bytes()) {
        Ok(fault) => fault,
        Err(error) => return response::text(StatusCode::BAD_REQUEST, format!("the body is not JSON: {error}")),
    };
    match lab.inject(fault.clone()).await {
        Ok(()) => {
            dashboard.store.borrow_mut().record_fault(&fault);
            response::json(&json!({}))
        }
        Err(error) => response::text(StatusCode::UNPROCESSABLE_ENTITY, error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_imported_module_is_embedded() {
        let imports = FILES.iter().flat_map(|file| file.2.split("from './").skip(1));
        let names: Vec<&str> = imports.filter_map(|rest| rest.split('\'').next()).collect();
        assert!(!names.is_empty());
        for name in names {
            assert!(FILES.iter().any(|file| file.0 == name), "{name}");
        }
    }

    /// Not every browser enforces Trusted Types.
    #[test]
    fn no_script_parses_text_as_html() {
        for (name, _, contents) in FILES {
            for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "DOMParser", "eval("] {
                assert!(!contents.contains(sink), "{name} uses {sink}");
            }
        }
    }
}
