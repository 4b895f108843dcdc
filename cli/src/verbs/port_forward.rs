//! `port-forward`: local connections carried to a Pod's port.

mod tcp;

use std::convert::Infallible;
use std::path::PathBuf;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use trellis_client::k8s_openapi::api::core::v1::{Pod, Service};
use trellis_client::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_client::object::{Named, Parts, items, text};
use trellis_proto::STREAM_CHUNK_BYTES;
use trellis_proto::api::{EventType, PortForwardData, PortForwardStart, pods_client::PodsClient};
use trellis_proto::client::{Connection, Lease, Pool};

use super::until::{self, Seen};
use super::{pod_of, typed};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::platform::{self, socket};
use crate::session::{Query, Session};
use crate::target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis port-forward pod/web-1 8080:80
  trellis port-forward deploy/web 8080:http
  trellis port-forward service/web 8080:80
  trellis port-forward web-1 :80                       # any free local port
  trellis port-forward web-1 80 --listen unix:///run/web.sock";

/// Messages of one connection on their way, in each direction.
const QUEUE: usize = 16;
/// Connections at a time; more wait in the listener's backlog.
const CONNECTIONS: usize = 256;

/// After the control plane did not answer the question whether the Pod is still there.
const LOOK_AGAIN: std::time::Duration = std::time::Duration::from_secs(5);

/// Arguments of `port-forward`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// POD or TYPE/NAME
    #[arg(value_name = "POD|TYPE/NAME")]
    target: String,
    /// Ports to forward; REMOTE may be a port name, and an empty LOCAL picks a free port
    #[arg(value_name = "[LOCAL:]REMOTE", required = true)]
    ports: Vec<String>,
    /// Local addresses to listen on; localhost is 127.0.0.1 and ::1
    #[arg(long, default_value = "localhost", value_delimiter = ',')]
    address: Vec<tcp::Address>,
    /// Listen on a unix socket instead (one port only)
    #[arg(long, value_name = "unix:///PATH")]
    listen: Option<String>,
}

enum Listener {
    Tcp(TcpListener),
    Unix(socket::UnixListener),
}

/// Gives each local connection one of its own to a member, so that a slow reader holds up no other.
#[derive(Clone)]
struct Upstream {
    /// It notices at once that its member is silent. The others would notice late, so they follow it.
    session: Connection,
    /// By [`Connection::in_use`] of the session.
    pool: Pool<u64, Connection>,
}

impl Upstream {
    fn new(session: Connection) -> Self {
        Self { session, pool: Pool::default() }
    }

    fn lease(&self, member: u64) -> Lease<u64, Connection> {
        let Ok(lease) = self.pool.lease(member, || Ok::<_, Infallible>(self.session.for_bulk()));
        lease
    }

    /// Nothing of the local connection has been sent yet, so another member may be asked.
    async fn open(&self, start: &PortForwardStart) -> Result<(Lease<u64, Connection>, Call), Status> {
        let member = self.session.in_use();
        let lease = self.lease(member);
        let opened = tokio::select! {
            biased;
            opened = open(lease.connection(), start) => Some(opened),
            () = self.session.left(member) => None,
        };
        if let Some(opened) = opened {
            return Ok((lease, opened?));
        }
        let lease = self.lease(self.session.in_use());
        let call = open(lease.connection(), start).await?;
        Ok((lease, call))
    }
}

/// What goes to the Pod, and what comes from it.
type Call = (mpsc::Sender<PortForwardData>, Streaming<PortForwardData>);

/// Listens and forwards until it is interrupted.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let (kind, name) = target::one(&session, &args.target, Kind::POD).await?;
    check(&args)?;
    let pod = pod_of(&session, kind, &name).await?;
    let service = match kind == Kind::SERVICE {
        true => Some(session.get_typed(&session.namespace, &name).await?),
        false => None,
    };
    let (namespace, name) = (pod.namespace(), pod.name());
    let phase = pod.status().phase.as_deref().unwrap_or("Pending");
    if phase != "Running" {
        return Err(CliError::Local(format!(
            "unable to forward port because pod {namespace}/{name} is not running. Current status={phase}"
        )));
    }
    let mut listeners = Vec::new();
    let mut announcement = String::new();
    for p in &args.ports {
        let (local, remote) = match &service {
            Some(service) => service_ports(p, service, &pod)?,
            None => ports(p, |name| named(&pod, name))?,
        };
        let start = PortForwardStart { namespace: namespace.to_owned(), pod: name.to_owned(), port: u32::from(remote) };
        for l in listen(&args, local).await? {
            announcement += &format!("Forwarding from {} -> {remote}\n", l.1);
            listeners.push((l.0, start.clone()));
        }
    }
    // In one write, because a script may read only the first line and close the pipe.
    output::print(&announcement)?;
    let permits = std::sync::Arc::new(tokio::sync::Semaphore::new(CONNECTIONS));
    let mut tasks = tokio::task::JoinSet::new();
    let upstream = Upstream::new(session.conn()?.clone());
    platform::retain_freed_buffers();
    for (listener, start) in listeners {
        tasks.spawn(accept(listener, upstream.clone(), start, permits.clone()));
    }
    let stop = platform::stop_requested().map_err(CliError::local)?;
    let ended = tokio::select! {
        gone = until_gone(&session, &pod) => gone,
        done = tasks.join_next() => match done {
            Some(Ok(r)) => r,
            Some(Err(e)) => Err(CliError::local(e)),
            None => Ok(()),
        },
        () = stop => Ok(()),
    };
    if let Some(path) = args.listen.as_deref().and_then(unix_path) {
        // It is ours: we made it.
        let _ = std::fs::remove_file(path);
    }
    ended
}

/// Waits until there is nothing to forward to any more, and says so: the Pod is gone, another's, or has ended.
async fn until_gone(session: &Session, pod: &Pod) -> Result<(), CliError> {
    let (namespace, name) = (pod.namespace(), pod.name());
    let query = Query { fields: format!("metadata.name={name}"), ..Query::in_namespace(namespace) };
    let mut why = None;
    while why.is_none() {
        let followed = until::follow(session, Kind::POD, &query, None, |seen| {
            let now = match seen {
                Seen::All(pods) => pods.first(),
                Seen::Change(change) => Some(&change.object).filter(|_| change.event != EventType::Deleted),
            };
            why = why_gone(pod, now.map(typed).transpose()?);
            Ok(why.is_some())
        });
        // Connections that stand may live on without a control plane; new ones tell for themselves.
        if followed.await.is_err() {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }
    Err(CliError::Local(format!("lost connection to pod {namespace}/{name}: {}", why.unwrap_or_default())))
}

fn why_gone(pod: &Pod, now: Option<Pod>) -> Option<String> {
    let Some(now) = now else { return Some("the Pod was deleted".to_owned()) };
    match text(&now.status().phase) {
        phase @ ("Succeeded" | "Failed") => Some(format!("the Pod has terminated ({phase})")),
        _ => (now.uid() != pod.uid()).then(|| "the Pod was recreated".to_owned()),
    }
}

/// What can be told without the Pod: names of ports are its.
fn check(args: &Args) -> Result<(), CliError> {
    if let Some(l) = &args.listen {
        unix_path(l).ok_or_else(|| CliError::Usage(format!("--listen={l}: expected unix:///PATH")))?;
        if args.ports.len() > 1 {
            return Err(CliError::Usage("--listen can forward only one port".into()));
        }
    }
    args.ports.iter().try_for_each(|p| ports(p, |_| Some(1)).map(drop))
}

fn unix_path(listen: &str) -> Option<PathBuf> {
    listen.strip_prefix("unix://").map(PathBuf::from)
}

/// `8080:80`, `80`, `:80`, `8080:http`.
fn ports(text: &str, named: impl Fn(&str) -> Option<u16>) -> Result<(u16, u16), CliError> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let bad = |why: &str| CliError::Usage(format!("port {text:?}: {why}"));
    let number = match remote.parse::<u16>() {
        Ok(0) => return Err(bad("the remote port must be 1 to 65535")),
        Ok(n) => n,
        Err(_) => named(remote).ok_or_else(|| bad("there is no port with that name"))?,
    };
    let local = match local {
        "" => 0,
        l if l == remote => number,
        l => l.parse().map_err(|_| bad("the local port must be 0 to 65535"))?,
    };
    Ok((local, number))
}

/// Like [`ports`], but the remote port is the Service's, and is translated to its target port in the Pod.
fn service_ports(given: &str, service: &Service, pod: &Pod) -> Result<(u16, u16), CliError> {
    let mut tcp = items(&service.spec().ports).filter(|port| matches!(text(&port.protocol), "" | "TCP"));
    let (local, port) =
        ports(given, |name| tcp.clone().find(|p| p.name.as_deref() == Some(name))?.port.try_into().ok())?;
    let Some(entry) = tcp.find(|entry| entry.port == i32::from(port)) else {
        return Err(CliError::Local(format!("Service {} does not have a TCP service port {port}", service.name())));
    };
    let target = match &entry.target_port {
        // Clients of a headless Service connect to the Pod directly.
        _ if text(&service.spec().cluster_ip) == "None" => port,
        Some(IntOrString::String(name)) => named(pod, name)
            .ok_or_else(|| CliError::Local(format!("Pod {} does not have a port named {name:?}", pod.name())))?,
        Some(IntOrString::Int(number @ 1..)) => u16::try_from(*number).unwrap_or(port),
        _ => port,
    };
    Ok((local, target))
}

fn named(pod: &Pod, name: &str) -> Option<u16> {
    let mut ports = pod.spec().containers.iter().flat_map(|container| items(&container.ports));
    ports.find(|port| port.name.as_deref() == Some(name))?.container_port.try_into().ok()
}

async fn listen(args: &Args, port: u16) -> Result<Vec<(Listener, String)>, CliError> {
    if let Some((l, path)) = args.listen.as_ref().and_then(|l| Some((l, unix_path(l)?))) {
        let bound = socket::listen(&path)
            .await
            .map_err(|e| CliError::Local(format!("listening on {}: {e}", path.display())))?;
        return Ok(vec![(Listener::Unix(bound), l.clone())]);
    }
    let mut out = Vec::new();
    for bound in tcp::listen(&args.address, port).await? {
        let local = bound.local_addr().map_err(CliError::local)?;
        out.push((Listener::Tcp(bound), local.to_string()));
    }
    Ok(out)
}

async fn accept(
    listener: Listener,
    upstream: Upstream,
    start: PortForwardStart,
    permits: std::sync::Arc<tokio::sync::Semaphore>,
) -> Result<(), CliError> {
    loop {
        let permit = permits.clone().acquire_owned().await.map_err(CliError::local)?;
        let start = start.clone();
        let bad = |e: std::io::Error| CliError::Local(format!("accepting a connection: {e}"));
        match &listener {
            Listener::Tcp(l) => {
                let (stream, _) = l.accept().await.map_err(bad)?;
                // Interactive traffic must not wait for full packets.
                let _ = stream.set_nodelay(true);
                tokio::spawn(serve(stream, upstream.clone(), start, permit));
            }
            Listener::Unix(l) => {
                let (stream, _) = l.accept().await.map_err(bad)?;
                tokio::spawn(serve(stream, upstream.clone(), start, permit));
            }
        }
    }
}

async fn serve<S>(stream: S, upstream: Upstream, start: PortForwardStart, _permit: OwnedSemaphorePermit)
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    if let Err(e) = carry(stream, &upstream, &start).await {
        eprintln!("{e}");
    }
}

async fn open(conn: &Connection, start: &PortForwardStart) -> Result<Call, Status> {
    let opened = conn.call(|c| {
        let first = PortForwardData { start: Some(start.clone()), ..Default::default() };
        async move {
            let (tx, rx) = mpsc::channel(QUEUE);
            let gone = |_| Status::cancelled("the request was dropped");
            tx.send(first).await.map_err(gone)?;
            let replies = PodsClient::new(c).port_forward(ReceiverStream::new(rx)).await?;
            Ok((tx, replies.into_inner()))
        }
    });
    opened.await
}

/// Carries one connection: each direction ends by itself, as TCP's do.
async fn carry<S>(stream: S, upstream: &Upstream, start: &PortForwardStart) -> Result<(), CliError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (lease, (tx, mut replies)) = upstream.open(start).await?;
    let up = tokio::spawn(async move {
        loop {
            let mut buffer: Vec<u8> = Vec::with_capacity(STREAM_CHUNK_BYTES);
            let n = reader.read_buf(&mut buffer).await.unwrap_or(0);
            let message = PortForwardData { start: None, data: buffer.into(), eof: n == 0 };
            if tx.send(message).await.is_err() || n == 0 {
                // The sender must live until the other direction ends: dropping it ends the call.
                return tx;
            }
        }
    });
    let down = async {
        while let Some(m) = replies.message().await? {
            if !m.data.is_empty() && writer.write_all(&m.data).await.is_err() {
                return Ok(());
            }
            if m.eof {
                // The peer may have closed already.
                let _ = writer.shutdown().await;
            }
        }
        lease.allow_reuse();
        Ok::<(), CliError>(())
    };
    let result = down.await;
    up.abort();
    result
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;
    use trellis_proto::identity::Identity;
    use trellis_proto::pki::CertificateAuthority;
    use trellis_proto::tls::{ClientTls, Credentials, install_crypto};

    #[tokio::test]
    async fn each_connection_has_one_of_its_own_to_the_sessions_member() {
        install_crypto();
        let ca = CertificateAuthority::create("c").unwrap();
        let keys = ca.issue(&Identity::Admin("a".into())).unwrap();
        let credentials = Credentials::from_pem(ca.certificate_pem(), &keys.pem, &keys.key_pem).unwrap();
        let endpoints = vec!["unix:///a".to_owned(), "unix:///b".to_owned()];
        let session = Connection::new(endpoints, ClientTls::to_member(&credentials).unwrap());
        let upstream = Upstream::new(session.clone());
        let lease = || upstream.lease(session.in_use());
        let first = lease();
        // This marks the connection.
        first.connection().next_endpoint();
        assert_eq!((first.connection().in_use(), session.in_use(), lease().connection().in_use()), (1, 0, 0));
        first.allow_reuse();
        drop(first);

        let second = lease();
        assert_eq!(second.connection().in_use(), 1, "the idle connection is reused");
        second.allow_reuse();
        drop(second);
        session.next_endpoint();
        session.left(0).await;
        assert_eq!(lease().connection().in_use(), 0, "but not after the session has left its member");
    }

    #[test]
    fn a_service_port_leads_to_its_target_port() {
        let pod = json!({"spec":{"containers":[{"ports":[{"name":"web","containerPort":8080}]}]}});
        let service = json!({"spec": {"ports": [
            {"name": "http", "port": 80, "targetPort": "web"}, {"port": 81, "targetPort": 9000},
            {"port": 82, "targetPort": "absent"}, {"port": 53, "protocol": "UDP"}]}});
        let (service, pod) = (typed(&service).unwrap(), typed(&pod).unwrap());
        for (text, want) in [("80", (80, 8080)), ("1:http", (1, 8080)), (":81", (0, 9000))] {
            assert_eq!(service_ports(text, &service, &pod).unwrap(), want, "{text}");
        }
        for bad in ["8080", "web", "82", "53"] {
            assert!(service_ports(bad, &service, &pod).is_err(), "{bad}");
        }
    }

    #[test]
    fn port_forms() {
        let pod = json!({"spec":{"containers":[{"ports":[{"name":"http","containerPort":80}]}]}});
        let pod = typed(&pod).unwrap();
        for (text, want) in
            [("8080:80", (8080, 80)), ("80", (80, 80)), (":80", (0, 80)), ("8080:http", (8080, 80)), ("http", (80, 80))]
        {
            assert_eq!(ports(text, |name| named(&pod, name)).unwrap(), want, "{text}");
        }
        for bad in ["", "x", "80:0", "99999:80", "80:nope"] {
            assert!(ports(bad, |name| named(&pod, name)).is_err(), "{bad}");
        }
    }
}
