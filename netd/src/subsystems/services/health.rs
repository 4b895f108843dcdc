//! Serves `healthCheckNodePort`, which tells an external load balancer whether this node has endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use crate::kernel::family::Address;

/// Concurrent connections on all health check ports together. Further ones are closed at once.
const MAX_CONNECTIONS: usize = 256;
const BACKLOG: u32 = 1024;
const MAX_REQUEST_BYTES: u64 = 8 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The health check of one Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HealthCheck {
    /// `spec.healthCheckNodePort`
    pub port: u16,
    /// The number of ready endpoints on this node.
    pub local_endpoints: usize,
}

/// By Service key.
pub type HealthChecks = BTreeMap<String, HealthCheck>;

/// Listens on the port of every health check until the sender is dropped.
pub(crate) async fn serve_health_checks(checks: watch::Receiver<HealthChecks>) {
    serve_health_checks_of::<Ipv4Addr>(checks).await;
}

/// As [`serve_health_checks`], for the clients of one family.
pub(crate) async fn serve_health_checks_of<A: Address>(mut checks: watch::Receiver<HealthChecks>) {
    let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut listeners: BTreeMap<u16, JoinHandle<()>> = BTreeMap::new();
    loop {
        let ports: BTreeSet<u16> = checks.borrow_and_update().values().map(|check| check.port).collect();
        listeners.retain(|port, task| {
            if !ports.contains(port) {
                task.abort();
            }
            ports.contains(port)
        });
        for port in ports {
            listeners
                .entry(port)
                .or_insert_with(|| tokio::spawn(listen::<A>(port, checks.clone(), Arc::clone(&connections))));
        }
        if checks.changed().await.is_err() {
            return listeners.values().for_each(JoinHandle::abort);
        }
    }
}

fn bind<A: Address>(port: u16) -> io::Result<TcpListener> {
    let socket = if A::IS_IPV6 { TcpSocket::new_v6()? } else { TcpSocket::new_v4()? };
    if A::IS_IPV6 {
        rustix::net::sockopt::set_ipv6_v6only(&socket, true)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(A::UNSPECIFIED.with_port(port).into())?;
    socket.listen(BACKLOG)
}

async fn listen<A: Address>(port: u16, checks: watch::Receiver<HealthChecks>, connections: Arc<Semaphore>) {
    let mut logged = false;
    let listener = loop {
        match bind::<A>(port) {
            Ok(listener) => break listener,
            Err(error) if !std::mem::replace(&mut logged, true) => {
                tracing::warn!(port, %error, "cannot listen on a healthCheckNodePort; trying again");
            }
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    };
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let response =
            checks.borrow().iter().find(|(_, check)| check.port == port).map(|(key, check)| response(key, *check));
        if let (Some(response), Ok(permit)) = (response, Arc::clone(&connections).try_acquire_owned()) {
            tokio::spawn(async move {
                // A client that fails or stalls affects only itself.
                let _ = tokio::time::timeout(REQUEST_TIMEOUT, answer(stream, &response)).await;
                drop(permit);
            });
        }
    }
}

/// Every method and path gets the same answer.
async fn answer(mut stream: TcpStream, (head, body): &(String, String)) -> io::Result<()> {
    let mut lines = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES)).lines();
    let is_head = lines.next_line().await?.is_some_and(|request| request.starts_with("HEAD "));
    loop {
        match lines.next_line().await? {
            Some(line) if line.is_empty() => break,
            Some(_) => {}
            None => return Ok(()),
        }
    }
    stream.write_all([head.as_str(), if is_head { "" } else { body }].concat().as_bytes()).await?;
    stream.shutdown().await
}

/// The head and the body, in kube-proxy's format.
fn response(key: &str, check: HealthCheck) -> (String, String) {
    let (namespace, name) = key.split_once('/').unwrap_or_default();
    let count = check.local_endpoints;
    let body = serde_json::json!({
        "service": {"namespace": namespace, "name": name}, "localEndpoints": count, "serviceProxyHealthy": true,
    })
    .to_string();
    let status = if count > 0 { "200 OK" } else { "503 Service Unavailable" };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         X-Load-Balancing-Endpoint-Weight: {count}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    (head, body)
}
