//! The pull relay: makes the node agents' registry requests from the host.
//!
//! Each node has a Unix socket, so the relay has no address that a Pod could connect to, even on the node's network.
//! A peer must also be in the node's own mount namespace, which rules out a container that mounts the socket.
//! An HTTP proxy on the node's loopback address would be open to `hostNetwork` Pods, and a failed CONNECT hides its
//! cause from the user. NAT for the whole node would let all Pods out, so it needs `--egress`.
//!
//! The protocol is HTTP/1.1: a GET, HEAD or POST (for OAuth tokens) with the real URL in a header.
//! The relay's HTTP client uses the host's
//! DNS, proxy variables and CA store. It does not follow redirects; the agent does. The agent's side is
//! `trellis-image`'s `relay` module.
//!
//! Downloads pass through the [cache](super::cache). The relay also leads to the lab's [`registry`]; in an offline lab
//! it runs only for that, and contacts nothing else.

use std::{
    convert::Infallible,
    fs,
    net::{IpAddr, SocketAddr},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use http_body_util::{BodyExt, Limited};
use hyper::{
    Method, Request, Response, StatusCode, Version,
    body::Incoming,
    header::{self, HeaderMap, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use reqwest::{
    Body, Client, ClientBuilder, Url,
    dns::{Addrs, Name, Resolve, Resolving},
    redirect::Policy,
};
use tokio::{
    net::{UnixListener, UnixStream},
    sync::Semaphore,
};

use super::{
    Helper,
    cache::{Cache, Upstream},
    registry,
};
use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    base::{
        layout::Outbound,
        netns,
        topology::{
            Topology,
            networks::{IPV6_RANGE, cluster_networks},
        },
    },
};

const NAME: &str = "relay";
/// Variables that name a proxy for the relay's requests.
pub const PROXY_VARIABLES: [&str; 6] =
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];
const URL_HEADER: &str = "trellis-relay-url";
/// Present if the node is configured not to verify this registry's certificate.
const INSECURE_HEADER: &str = "trellis-relay-insecure";
/// Only token requests have a body.
const MAX_BODY_BYTES: usize = 64 << 10;
/// Marks a response that the relay wrote itself: `direct`, or `error` with the cause as its body.
const RESULT_HEADER: &str = "trellis-relay-result";
/// Further connections of a node wait in the listen backlog.
const CONNECTIONS_PER_NODE: usize = 128;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the agent's, so that the agent gets the cause.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

fn socket(lab: &Namespaces, node: &str) -> PathBuf {
    lab.layout().node(node).path("lab").join("relay.sock")
}

/// The environment variable that tells a node agent about the relay, and its value.
pub(crate) fn agent_env(outbound: Outbound) -> (&'static str, &'static str) {
    let name = if outbound == Outbound::Offline { "TRELLIS_OPTIONAL_PULL_RELAY" } else { "TRELLIS_PULL_RELAY" };
    (name, "/run/lab/relay.sock")
}

pub(super) fn is_needed(lab: &Namespaces) -> bool {
    lab.outbound() != Outbound::Offline || registry::port(lab).is_some()
}

pub(super) fn is_running(lab: &Namespaces) -> bool {
    Helper::new(lab, NAME).process().is_some()
}

/// The agents of an offline lab then pull directly again.
pub(super) fn stop(lab: &Namespaces) -> Result<()> {
    for node in &lab.topology().nodes {
        // A node that is off may have none.
        let _ = fs::remove_file(socket(lab, &node.name));
    }
    Helper::new(lab, NAME).stop()
}

pub(super) fn start(lab: &Namespaces) -> Result<()> {
    let helper = Helper::new(lab, NAME);
    helper.stop()?;
    let listening = |node: &str| std::os::unix::net::UnixStream::connect(socket(lab, node)).is_ok();
    helper.start(helper.subcommand("relay")?, || lab.topology().nodes.iter().all(|node| listening(&node.name)))
}

/// The body of the hidden `relay` subcommand. Runs until it is killed.
pub fn main(lab: Namespaces) -> Result<()> {
    netns::block_on(async {
        let relay = Arc::new(Relay {
            client: client(false),
            insecure_client: client(true),
            registry_client: builder().no_proxy().tls_certs_only([]).build().map_err(|e| causes(&e)),
            cache: Cache::from_env()?,
            lab,
        });
        for node in &relay.lab.topology().nodes {
            let path = socket(&relay.lab, &node.name);
            let io = || Error::io(format!("listen on {}", path.display()));
            // Left by an earlier relay.
            let _ = fs::remove_file(&path);
            let listener = UnixListener::bind(&path).map_err(io())?;
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).map_err(io())?;
            tokio::spawn(relay.clone().serve(node.name.clone(), listener));
        }
        std::future::pending().await
    })
}

struct Relay {
    lab: Namespaces,
    /// An error, such as a missing CA store, is reported with each pull and does not stop the lab.
    client: Result<Client, String>,
    insecure_client: Result<Client, String>,
    registry_client: Result<Client, String>,
    cache: Cache,
}

impl Relay {
    async fn serve(self: Arc<Self>, node: String, listener: UnixListener) {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_PER_NODE));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                // Out of file descriptors.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            if !self.is_node_process(&node, &stream) {
                continue;
            }
            let relay = self.clone();
            let service = service_fn(move |request| {
                let relay = relay.clone();
                async move { Ok::<_, Infallible>(relay.respond(request).await) }
            });
            tokio::spawn(async move {
                // The agent reports a broken connection.
                let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
                drop(slot);
            });
        }
    }

    fn is_node_process(&self, node: &str, stream: &UnixStream) -> bool {
        let mounts = |pid: i32| fs::metadata(format!("/proc/{pid}/ns/mnt")).ok().map(|m| (m.dev(), m.ino()));
        let peer = stream.peer_cred().ok().and_then(|credentials| credentials.pid()).and_then(mounts);
        peer.is_some() && peer == self.lab.init_of(node).ok().and_then(|init| mounts(init.pid))
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let url = request.headers().get(URL_HEADER).and_then(|url| Url::parse(url.to_str().ok()?).ok());
        let Some(url) = url.filter(|url| ["http", "https"].contains(&url.scheme())) else {
            return own_response(StatusCode::BAD_REQUEST, "error", format!("{URL_HEADER} must be an HTTP(S) URL"));
        };
        if ![Method::GET, Method::HEAD, Method::POST].contains(request.method()) {
            return own_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "error",
                "only GET, HEAD and POST are relayed".to_owned(),
            );
        }
        if is_registry_name(&url)
            && let Some(port) = registry::port(&self.lab).filter(|port| url.port_or_known_default() == Some(*port))
        {
            return self.ask_registry(request, &url, port).await.unwrap_or_else(|cause| {
                own_response(StatusCode::BAD_GATEWAY, "error", format!("the lab's registry does not answer: {cause}"))
            });
        }
        if self.lab.outbound() == Outbound::Offline || is_inside(self.lab.topology(), &url) {
            return own_response(StatusCode::MISDIRECTED_REQUEST, "direct", String::new());
        }
        // Not the whole URL: a redirect's query holds a signature.
        let origin = url.origin().ascii_serialization();
        self.forward(request, url).await.unwrap_or_else(|cause| {
            let message = format!("the lab's host cannot reach {origin}: {cause}");
            eprintln!("{message}");
            own_response(StatusCode::BAD_GATEWAY, "error", message)
        })
    }

    /// Nodes only read from it, and in plain HTTP whatever they ask for: the request does not leave this machine.
    async fn ask_registry(&self, request: Request<Incoming>, url: &Url, port: u16) -> Result<Response<Body>, String> {
        if !registry::is_running(&self.lab) {
            return Err("it is not running; `trellis-lab registry` starts it".to_owned());
        }
        let method = if request.method() == Method::HEAD { Method::HEAD } else { Method::GET };
        let client = self.registry_client.as_ref().map_err(String::clone)?;
        let outgoing = client.request(method, format!("http://127.0.0.1:{port}{}", url.path()));
        let response = outgoing.headers(forwarded(request.headers())).send().await;
        Ok(for_agent(response.map_err(|e| causes(&e))?.into()))
    }

    async fn forward(&self, request: Request<Incoming>, url: Url) -> Result<Response<Body>, String> {
        let (request, body) = request.into_parts();
        let verified = !request.headers.contains_key(INSECURE_HEADER);
        let client = if verified { &self.client } else { &self.insecure_client };
        let upstream = Upstream { client: client.clone()?, url, headers: forwarded(&request.headers) };
        if request.method == Method::GET
            && let Some(answer) = self.cache.get(&request.headers, &upstream, verified).await
        {
            return answer.map(for_agent).map_err(|e| causes(&e));
        }
        let mut outgoing = upstream.client.request(request.method.clone(), upstream.url).headers(upstream.headers);
        if request.method == Method::POST {
            let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
            outgoing = outgoing.body(body.map_err(|e| format!("request body (at most 64 KiB): {e}"))?.to_bytes());
        }
        Ok(for_agent(outgoing.send().await.map_err(|e| causes(&e))?.into()))
    }
}

fn forwarded(headers: &HeaderMap) -> HeaderMap {
    let names = [header::ACCEPT, header::AUTHORIZATION, header::CONTENT_TYPE, header::RANGE, header::USER_AGENT];
    names.into_iter().filter_map(|name| headers.get(&name).cloned().map(|value| (name, value))).collect()
}

fn for_agent(mut response: Response<Body>) -> Response<Body> {
    *response.version_mut() = Version::HTTP_11;
    for name in ["connection", "keep-alive", "transfer-encoding", RESULT_HEADER] {
        response.headers_mut().remove(name);
    }
    response
}

fn own_response(status: StatusCode, result: &'static str, message: String) -> Response<Body> {
    let mut response = Response::new(Body::from(message));
    *response.status_mut() = status;
    response.headers_mut().insert(RESULT_HEADER, HeaderValue::from_static(result));
    response
}

fn builder() -> ClientBuilder {
    // Fails only if a provider is installed already.
    drop(rustls::crypto::ring::default_provider().install_default());
    Client::builder().connect_timeout(CONNECT_TIMEOUT).read_timeout(READ_TIMEOUT).redirect(Policy::none())
}

fn client(insecure: bool) -> Result<Client, String> {
    let values = PROXY_VARIABLES.iter().filter_map(|name| std::env::var(name).ok());
    builder()
        .tls_danger_accept_invalid_certs(insecure)
        .dns_resolver(Arc::new(Resolver { proxies: values.filter_map(|value| proxy_host(&value)).collect() }))
        .build()
        .map_err(|e| causes(&e))
}

/// The scheme is optional in proxy variables.
fn proxy_host(value: &str) -> Option<String> {
    let url = if value.contains("://") { Url::parse(value) } else { Url::parse(&format!("http://{value}")) };
    url.ok()?.host_str().map(str::to_owned)
}

/// The system resolver without host-local results, so that an image name cannot point the relay at a service on the
/// host's loopback interface. The user's own proxy may be there.
struct Resolver {
    proxies: Vec<String>,
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let is_proxy = self.proxies.iter().any(|proxy| proxy.eq_ignore_ascii_case(name.as_str()));
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let allowed: Vec<SocketAddr> = found.filter(|address| is_proxy || !is_host_local(address.ip())).collect();
            if allowed.is_empty() {
                return Err(format!("{} is a loopback or link-local address of the host", name.as_str()).into());
            }
            Ok(Box::new(allowed.into_iter()) as Addrs)
        })
    }
}

fn is_host_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => v4.is_loopback() || v4.is_link_local() || v4.octets()[0] == 0,
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unspecified() || v6.is_unicast_link_local(),
    }
}

fn is_registry_name(url: &Url) -> bool {
    matches!(url.host_str(), Some("localhost" | "127.0.0.1" | registry::SERVICE_HOST))
}

/// Whether the URL means the node itself or another part of the lab.
fn is_inside(topology: &Topology, url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).trim_end_matches('.');
    match host.parse::<IpAddr>().map(|address| address.to_canonical()) {
        Ok(address) if is_host_local(address) => true,
        Ok(IpAddr::V4(v4)) => topology.subnet.contains(v4) || cluster_networks(topology).iter().any(|n| n.contains(v4)),
        Ok(IpAddr::V6(v6)) => topology.dual_stack && IPV6_RANGE.contains(v6),
        Err(_) => {
            host == "localhost"
                || [".localhost", ".svc", ".cluster.local"].iter().any(|suffix| host.ends_with(suffix))
                || topology.nodes.iter().any(|node| node.name == host)
        }
    }
}

/// The causes below reqwest's generic message, which would repeat the URL.
fn causes(error: &reqwest::Error) -> String {
    let sources = std::iter::successors(std::error::Error::source(error), |cause| cause.source());
    let texts: Vec<String> = sources.map(ToString::to_string).filter(|t| !t.starts_with("client error")).collect();
    if texts.is_empty() { "the request failed".to_owned() } else { texts.join(": ") }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn addresses_of_the_lab_and_of_the_node_itself_are_not_relayed() {
        let topology = Topology::simple("lab", 1, 1).unwrap();
        let inside = |host: &str| is_inside(&topology, &Url::parse(&format!("https://{host}/v2/")).unwrap());
        let lab = ["172.30.0.11:5000", "n2:5000", "10.244.1.2", "10.96.3.4", "registry.default.svc.cluster.local"];
        let local = ["localhost", "LOCALHOST.", "127.1", "2130706433", "0.0.0.0", "[::1]", "[::ffff:127.0.0.1]"];
        for host in lab.into_iter().chain(local).chain(["169.254.7.7", "[fe80::1]"]) {
            assert!(inside(host), "{host}");
        }
        for host in ["registry.example", "n3", "172.30.1.11", "192.0.2.10:5000", "[2001:db8::1]"] {
            assert!(!inside(host), "{host}");
        }
    }

    #[test]
    fn only_a_proxy_may_resolve_to_the_hosts_loopback() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let resolve = |proxy: &str| {
            let resolver = Resolver { proxies: proxy_host(proxy).into_iter().collect() };
            runtime.block_on(resolver.resolve("localhost".parse().unwrap())).is_ok()
        };
        assert!(resolve("localhost:3128") && resolve("http://user:secret@localhost:3128"));
        assert!(!resolve("http://proxy.example:3128"));
    }
}
