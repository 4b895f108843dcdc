//! A TLS server on loopback. The path of a request selects what it does.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{self, CertificateAuthority};

pub struct Server {
    pub port: u16,
    pub ca_bundle: String,
    pub state: Arc<State>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
pub struct State {
    pub connections: AtomicUsize,
    /// While it is set, every response is 503.
    pub broken: AtomicBool,
    received: Mutex<Vec<(String, Value)>>,
}

impl Server {
    /// Its certificate is for 127.0.0.1 and the Service `default/hook`. With `client_ca`, it requires a certificate.
    pub async fn start(client_ca: Option<&str>) -> Self {
        let (ca, identity) = (CertificateAuthority::create("webhook").unwrap(), Identity::Member("hook".into()));
        let (request, names) = (pki::request(&identity).unwrap(), ["127.0.0.1".into(), "hook.default.svc".into()]);
        let certificate = ca.sign_with_names(&request.pem, &identity, ca.certificate_pem(), &names).unwrap();
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let verifier = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |pem| {
            let mut roots = RootCertStore::empty();
            roots.add(der(pem)).unwrap();
            WebPkiClientVerifier::builder(roots.into()).build().unwrap()
        });
        let key = PrivateKeyDer::from_pem_slice(request.key_pem.as_bytes()).unwrap();
        let tls =
            ServerConfig::builder().with_client_cert_verifier(verifier).with_single_cert(vec![der(&certificate)], key);
        let listener = TcpListener::bind(trellis_test_support::ports::reserve().unwrap()).await.unwrap();
        let (port, state) = (listener.local_addr().unwrap().port(), Arc::<State>::default());
        let task = tokio::spawn(accept(listener, Arc::new(tls.unwrap()).into(), Arc::clone(&state)));
        Self {
            port,
            ca_bundle: pki::base64(ca.certificate_pem().as_bytes()),
            state,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub fn client_config(&self, path: &str) -> Value {
        json!({"url": format!("https://127.0.0.1:{}/{path}", self.port), "caBundle": self.ca_bundle})
    }

    /// The `request` of each review that `path` has received; for an extension API, the method.
    pub fn requests(&self, path: &str) -> Vec<Value> {
        let received = self.state.received.lock().unwrap();
        received.iter().filter(|(at, _)| at == path).map(|(_, request)| request.clone()).collect()
    }

    #[track_caller]
    pub fn last(&self, path: &str) -> Value {
        self.requests(path).pop().expect("the webhook was not called")
    }
}

async fn accept(listener: TcpListener, tls: TlsAcceptor, state: Arc<State>) {
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        state.connections.fetch_add(1, Ordering::SeqCst);
        let (handshake, state) = (tls.accept(stream), Arc::clone(&state));
        tokio::spawn(async move {
            let Ok(stream) = handshake.await else { return };
            let service = hyper::service::service_fn(move |request| handle(Arc::clone(&state), request));
            let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
            drop(connection.with_upgrades().await);
        });
    }
}

async fn handle(state: Arc<State>, mut request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
    let path = request.uri().path()[1..].to_owned();
    if state.broken.load(Ordering::SeqCst) {
        return Ok(Response::builder().status(503).body("broken".into()).unwrap());
    }
    let body = request.body_mut().collect().await.unwrap().to_bytes();
    let path = match path.strip_prefix("apis/wardle.example.com/v1/reviews/") {
        Some(webhook) if request.headers()["x-remote-user"] == "system:apiserver" => webhook.to_owned(),
        _ => path,
    };
    if path.starts_with("apis/") || path.starts_with("openapi/") {
        state.received.lock().unwrap().push((path, request.method().as_str().into()));
        return Ok(extension_api(request, &body));
    }
    let review: Value = serde_json::from_slice(&body).unwrap();
    let request = &review["request"];
    state.received.lock().unwrap().push((path.clone(), request.clone()));
    let (behavior, argument) = path.split_once('/').unwrap_or((&path, ""));
    let patch = |operations: Value| json!({"allowed": true, "patchType": "JSONPatch", "patch": pki::base64(operations.to_string().as_bytes())});
    let set = |path: &str, value: Value| patch(json!([{"op": "add", "path": path, "value": value}]));
    let mut response = match behavior {
        "allow" => json!({"allowed": true}),
        "warn" => json!({"allowed": true, "warnings": ["take care"]}),
        "deny" => json!({"allowed": false, "warnings": ["take care"], "status": {"code": 403, "message": "not today"}}),
        "moody" => json!({"allowed": false, "status": {"message": request["uid"]}}),
        "label" => set(&format!("/metadata/labels/{argument}"), "yes".into()),
        "sidecar" => set("/spec/containers/-", json!({"name": "sidecar", "image": "proxy:1"})),
        "limit" => set("/spec/containers/0/resources/limits", json!({"cpu": "1"})),
        "headless" => set("/spec/clusterIP", "None".into()),
        "replicas" => set("/spec/replicas", 2.into()),
        "set" => set(&format!("/{argument}"), "other".into()),
        "priority" => patch(json!([{"op": "remove", "path": "/spec/priority"},
            {"op": "remove", "path": "/spec/preemptionPolicy"},
            {"op": "add", "path": "/spec/priorityClassName", "value": argument}])),
        "encoded" => {
            let operations =
                br#"[{"op": "add", "path": "/data", "value": {"a": "b"}}, {"op": "add", "path": "/immutable"}]"#;
            let encoded = match argument {
                "bytes" => json!(operations[..]),
                "lines" => json!(operations.chunks(57).map(|line| pki::base64(line) + "\r\n").collect::<String>()),
                _ => json!([256]),
            };
            json!({"allowed": true, "patchType": "JSONPatch", "patch": encoded})
        }
        "convert" => convert(request),
        "hang" => std::future::pending().await,
        "garbage" => return Ok(Response::new("<html>".into())),
        "endless" => {
            let chunks = stream::repeat(Ok::<_, Infallible>(Bytes::from(vec![b' '; 64 * 1024])));
            return Ok(Response::new(Body::from_stream(chunks)));
        }
        "uid" => json!({"allowed": true, "uid": "another"}),
        _ => return Ok(Response::builder().status(404).body("no such webhook".into()).unwrap()),
    };
    if response["uid"].is_null() {
        response["uid"] = request["uid"].clone();
    }
    let review = json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response});
    Ok(Response::new(review.to_string().into()))
}

/// `v1` has `spec.size`, which `v2beta1` calls `spec.width`.
fn convert(request: &Value) -> Value {
    let wanted = &request["desiredAPIVersion"];
    let (from, to) = if wanted == "example.com/v1" { ("width", "size") } else { ("size", "width") };
    let mut objects = request["objects"].clone();
    for object in objects.as_array_mut().unwrap() {
        assert_ne!(object["apiVersion"], *wanted);
        object["apiVersion"] = wanted.clone();
        object["spec"] = json!({to: object["spec"][from], "unknown": "pruned"});
        object["metadata"]["finalizers"] = json!(["example.com/ignored"]);
    }
    json!({"result": {"status": "Success"}, "convertedObjects": objects})
}

/// Serves `flunders` in any group version. A request for them is answered with its own headers and body.
fn extension_api(request: Request<Incoming>, body: &[u8]) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let document = match path.split('/').skip(1).collect::<Vec<_>>()[..] {
        ["openapi", "v3"] => json!({"paths": {"apis/wardle.example.com/v1": {"serverRelativeURL": "/elsewhere"}}}),
        ["openapi", ..] => json!({"openapi": "3.0.0", "info": {"title": "wardle"}}),
        ["apis", _, _] => json!({"kind": "APIResourceList", "resources": [
            {"name": "flunders/status", "kind": "Flunder", "namespaced": true, "verbs": ["get"]},
            {"name": "flunders", "kind": "Flunder", "namespaced": true, "verbs": ["delete", "deletecollection", "get", "list"], "shortNames": ["fl"]}]}),
        ["apis", "status.example.com", version, ..] => {
            return Response::builder().status(&version[1..]).body(Body::empty()).unwrap();
        }
        [.., "jobs%7Cwaiting"] if request.uri().query() == Some("labelSelector=queue%3Da") => {
            json!({"items": [{"value": "27500m"}, {"value": 2.5}]})
        }
        [.., "redirect"] => {
            return Response::builder().status(302).header("location", "/x").body(Body::empty()).unwrap();
        }
        _ if request.headers().contains_key("upgrade") => {
            tokio::spawn(async move {
                let (mut from, mut to) = tokio::io::split(TokioIo::new(hyper::upgrade::on(request).await.unwrap()));
                drop(tokio::io::copy(&mut from, &mut to).await);
            });
            let switched = Response::builder().status(101).header("connection", "upgrade").header("upgrade", "echo");
            return switched.body(Body::empty()).unwrap();
        }
        _ if request.uri().query() == Some("watch=true") => {
            let first = stream::iter([Ok::<_, Infallible>("{\"type\":\"ADDED\"}\n")]);
            return Response::new(Body::from_stream(first.chain(stream::pending())));
        }
        _ => json!({"headers": headers(request.headers()), "body": String::from_utf8_lossy(body)}),
    };
    Response::new(document.to_string().into())
}

fn headers(headers: &HeaderMap) -> Value {
    let values = |name| headers.get_all(name).iter().map(|value| value.to_str().unwrap()).collect::<Value>();
    headers.keys().map(|name| (name.to_string(), values(name))).collect()
}
