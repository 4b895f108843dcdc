//! One attempt of a probe or hook. The node connects to the Pod's address itself; commands go through the shim.
use super::http::{self, HttpTry};
use crate::runtime::shim::Shim;
use k8s_openapi::{
    api::core::v1::{Container, GRPCAction, HTTPGetAction, Probe, TCPSocketAction},
    apimachinery::pkg::util::intstr::IntOrString,
};
use std::{io, time::Duration};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use trellis_proto::evidence::ProbeResult;

/// What a try is made of.
#[derive(Clone, Debug)]
pub enum Action {
    /// GET, any status from 200 to 399 is healthy, after redirects to the same host.
    Http(HttpTry),
    /// A connection that opens is healthy.
    Tcp {
        /// Host; the Pod's address when empty.
        host: String,
        /// Port.
        port: u16,
    },
    /// A server of gRPC's health protocol that says SERVING is healthy.
    Grpc {
        /// Port; the host is the Pod.
        port: u16,
        /// What is asked about; empty for the server as a whole.
        service: String,
    },
    /// A command in the container that exits 0 is healthy.
    Exec(Vec<String>),
}

/// Reads a probe's action; `Err` says what is wrong with it.
pub fn action(probe: &Probe, container: &Container) -> Result<Action, String> {
    if let Some(exec) = &probe.exec {
        return Ok(Action::Exec(exec.command.clone().unwrap_or_default()));
    }
    if let Some(HTTPGetAction { host, http_headers, path, port, scheme, .. }) = &probe.http_get {
        let path = path.clone().unwrap_or_default();
        let path = if path.starts_with('/') { path } else { format!("/{path}") };
        let headers = http_headers.iter().flatten().map(|h| (h.name.clone(), h.value.clone())).collect();
        return Ok(Action::Http(HttpTry {
            host: host.clone().unwrap_or_default(),
            port: resolve_port(port, container)?,
            path,
            tls: scheme.as_deref().is_some_and(|s| s.eq_ignore_ascii_case("https")),
            headers,
            hook: false,
        }));
    }
    if let Some(TCPSocketAction { host, port }) = &probe.tcp_socket {
        return Ok(Action::Tcp { host: host.clone().unwrap_or_default(), port: resolve_port(port, container)? });
    }
    if let Some(GRPCAction { port, service, .. }) = &probe.grpc {
        let port = resolve_port(&IntOrString::Int(*port), container)?;
        return Ok(Action::Grpc { port, service: service.clone().unwrap_or_default() });
    }
    Err("this kind of probe is not supported (httpGet, tcpSocket, grpc and exec are)".into())
}

fn resolve_port(port: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(n) => Some(*n),
        IntOrString::String(name) => container
            .ports
            .iter()
            .flatten()
            .find(|p| p.name.as_deref() == Some(name))
            .map(|p| p.container_port)
            .or_else(|| name.parse().ok()),
    };
    number.and_then(|n| u16::try_from(n).ok()).filter(|n| *n > 0).ok_or_else(|| match port {
        IntOrString::Int(number) => format!("invalid port number {number}"),
        IntOrString::String(name) => format!("the container has no port named {name:?}"),
    })
}

/// Healthy; with a text, people are to be warned.
pub type Healthy = Option<String>;

/// The result of an attempt; `Err` says why it failed.
pub type Verdict = Result<Healthy, Failure>;

/// Why an attempt failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub(crate) result: ProbeResult,
    /// The HTTP status or exit code.
    pub(crate) code: i32,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(result: ProbeResult, message: String) -> Self {
        Self { result, code: 0, message }
    }
}

/// A failure of no particular kind.
impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self::new(ProbeResult::Unspecified, message)
    }
}

/// Runs one attempt on the container `id`. The outer `Err` is an attempt without a result, which the caller discards.
pub(crate) async fn attempt(
    shim: &Shim,
    id: &str,
    action: &Action,
    pod_ips: &[String],
    timeout: Duration,
) -> Result<Verdict, String> {
    let pod_ip = pod_ips.first().map_or("127.0.0.1", String::as_str);
    let timed_out = |message| Err(Failure::new(ProbeResult::TimedOut, message));
    let result = match action {
        Action::Exec(argv) => return super::exec::run(shim, id, argv, timeout).await,
        Action::Http(get) => return http::get(get, pod_ip, timeout).await,
        Action::Tcp { host, port } => {
            let host = if host.is_empty() { pod_ip } else { host };
            match tokio::time::timeout(timeout, connect(host, *port)).await {
                Ok(connected) => connected.map(drop),
                Err(_) => timed_out(format!("dial tcp {host}:{port}: i/o timeout")),
            }
        }
        Action::Grpc { port, service } => match tokio::time::timeout(timeout, grpc(pod_ip, *port, service)).await {
            Ok(answered) => answered,
            Err(_) => timed_out(format!("timeout: health rpc did not complete within {}s", timeout.as_secs())),
        },
    };
    Ok(result.map(|()| None))
}

pub(super) async fn connect(host: &str, port: u16) -> Result<TcpStream, Failure> {
    TcpStream::connect((host, port)).await.map_err(|error| {
        Failure::new(ProbeResult::NoConnection, format!("dial tcp {host}:{port}: connect: {}", describe(&error)))
    })
}

/// An error as Go prints it, which is what alerts and runbooks match.
pub(super) fn describe(error: &io::Error) -> String {
    let text = error.to_string();
    match text.split_once(" (os error") {
        Some((cause, _)) => cause.to_lowercase(),
        None => text,
    }
}

/// grpc.health.v1 (<https://github.com/grpc/grpc/blob/master/doc/health-checking.md>), in clear text
/// as the kubelet asks.
async fn grpc(pod_ip: &str, port: u16, service: &str) -> Result<(), Failure> {
    let host = if pod_ip.contains(':') { format!("[{pod_ip}]") } else { pod_ip.to_owned() };
    let endpoint = Endpoint::from_shared(format!("http://{host}:{port}")).map_err(|e| e.to_string())?;
    let endpoint = endpoint.user_agent(http::PROBE_AGENT).map_err(|e| e.to_string())?;
    let channel = endpoint
        .connect()
        .await
        .map_err(|e| Failure::new(ProbeResult::NoConnection, format!("dial tcp {host}:{port}: {}", sources(&e))))?;
    let mut client = HealthClient::new(channel).max_decoding_message_size(super::response::BODY_MAX_BYTES);
    let answer = match client.check(HealthCheckRequest { service: service.to_owned() }).await {
        Ok(answer) => match answer.into_inner().status() {
            ServingStatus::Serving => Ok(()),
            other => Err(format!("service unhealthy (responded with {:?})", other.as_str_name())),
        },
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            Err("this server does not implement the grpc health protocol (grpc.health.v1.Health)".to_owned())
        }
        Err(status) => Err(format!("health rpc probe failed: {}: {}", status.code(), status.message())),
    };
    answer.map_err(|message| Failure::new(ProbeResult::BadAnswer, message))
}

/// The error that lies deepest says what happened.
fn sources(error: &dyn std::error::Error) -> String {
    let mut deepest = error;
    while let Some(inner) = deepest.source() {
        deepest = inner;
    }
    deepest.to_string()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn answering(text: &'static str) -> u16 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut s, _)) = listener.accept().await {
                let mut buffer = [0; 512];
                drop(s.read(&mut buffer).await);
                drop(s.write_all(text.as_bytes()).await);
            }
        });
        port
    }

    #[tokio::test]
    async fn a_grpc_server_is_as_healthy_as_it_says() {
        let (reporter, service) = tonic_health::server::health_reporter();
        reporter.set_service_status("good", tonic_health::ServingStatus::Serving).await;
        reporter.set_service_status("bad", tonic_health::ServingStatus::NotServing).await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        tokio::spawn(tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming));
        let limit = Duration::from_secs(5);
        let ask = |service: &str, port: u16| {
            let grpc = GRPCAction { port: i32::from(port), service: Some(service.to_owned()), mode: None };
            let action = action(&Probe { grpc: Some(grpc), ..Default::default() }, &Container::default()).unwrap();
            let shim = Shim::at("/nonexistent".as_ref());
            async move { attempt(&shim, "", &action, &[], limit).await.unwrap().map_err(|failure| failure.message) }
        };
        assert_eq!(ask("good", port).await, Ok(None));
        assert_eq!(ask("", port).await, Ok(None), "the server as a whole");
        assert_eq!(ask("bad", port).await.unwrap_err(), "service unhealthy (responded with \"NOT_SERVING\")");
        assert!(ask("none", port).await.unwrap_err().contains("health rpc probe failed"));
        let other = answering("HTTP/1.1 200 OK\r\n\r\n").await;
        assert!(ask("good", other).await.is_err());
    }

    #[test]
    fn ports_go_by_number_or_name() {
        let c: Container = serde_json::from_value(serde_json::json!({
            "name": "c", "ports": [{"name": "web", "containerPort": 8080}]
        }))
        .unwrap();
        assert_eq!(resolve_port(&IntOrString::String("web".into()), &c), Ok(8080));
        assert_eq!(resolve_port(&IntOrString::Int(1), &c), Ok(1));
        assert!(resolve_port(&IntOrString::String("gone".into()), &c).is_err());
        assert!(resolve_port(&IntOrString::Int(70000), &c).is_err());
    }
}
