//! The background process of a published port.
//!
//! For each client it connects to the Service's cluster IP from a running node, so the
//! cluster's own load balancing applies. If that fails it tries the next node. It needs the API server only to notice
//! a new cluster IP, and keeps working while the control plane is down.

use std::{
    fs, io,
    net::{self, IpAddr, SocketAddr},
    os::{fd::AsFd, unix::net::UnixStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use rustix::net::sockopt;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Semaphore, watch},
};
use trellis_model::Resource;
use trellis_proto::patience::stretched;

use super::{Exposed, cluster_ip, load, ready_file};
use crate::{
    Error, Result,
    backend::{Backend, Lifecycle, Namespaces},
    base::{netns, process::Process, topology::Node, wait},
    client::Api,
};

/// Further clients wait in the listen backlog.
const MAX_CONNECTIONS: usize = 256;
/// One attempt, which may have been balanced to a Pod on a dead node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// All attempts for one client: longer than it takes to remove a dead node's endpoints.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection whose Pod acknowledges nothing for this long is closed, so that the client reconnects.
const UNACKNOWLEDGED_TIMEOUT: Duration = Duration::from_secs(30);
const SERVICE_POLL_PERIOD: Duration = Duration::from_secs(2);
const NODE_POLL_PERIOD: Duration = Duration::from_millis(500);

/// A connection to a Service.
pub enum Upstream {
    /// With the init process of the node that it goes through.
    Direct(net::TcpStream, Process),
    /// To an `ssh` process, which ends with its VM.
    Tunnel(UnixStream),
}

/// A lab whose nodes can connect on behalf of the host.
pub trait Entrance: Lifecycle + 'static {
    /// The nodes that the lab has now.
    fn present_nodes(&self) -> Result<Vec<Node>>;

    /// One attempt. `None` if the node is off or paused.
    fn connect_from(&self, node: &str, address: SocketAddr) -> Option<Result<Upstream>>;
}

impl Entrance for Namespaces {
    fn present_nodes(&self) -> Result<Vec<Node>> {
        Ok(self.reload()?.topology().nodes.clone())
    }

    fn connect_from(&self, node: &str, address: SocketAddr) -> Option<Result<Upstream>> {
        // The node may have been added since this process started.
        let init = self.reload().and_then(|lab| lab.awake(node)).ok()?;
        let failed = Error::io(format!("connect to {address} from {node}"));
        let stream = netns::inside(init.pid, move || connect_once(address).map_err(failed));
        Some(stream.map(|stream| Upstream::Direct(stream, init)))
    }
}

struct Forwarder<L> {
    lab: L,
    exposed: Exposed,
    /// `None` while the Service does not exist.
    cluster_ip: watch::Receiver<Option<IpAddr>>,
    /// Index of the node to try first.
    entry_node: AtomicUsize,
}

/// The body of the hidden `expose-forward` subcommand, whose standard input is the listening socket.
pub fn main(lab: impl Entrance, initial_ip: IpAddr) -> Result<()> {
    let io = || Error::io("take over the listening socket");
    let listener = net::TcpListener::from(io::stdin().as_fd().try_clone_to_owned().map_err(io())?);
    listener.set_nonblocking(true).map_err(io())?;
    let exposed = load(&lab, listener.local_addr().map_err(io())?.port())?;
    let ready = ready_file(&lab, exposed.local_port);

    let api = Api::open(&lab.lab_layout().contexts())?;
    let (publish, current_ip) = watch::channel(Some(initial_ip));
    let (namespace, name) = (exposed.namespace.clone(), exposed.service.clone());
    thread::spawn(move || {
        loop {
            thread::sleep(SERVICE_POLL_PERIOD);
            if let Ok(service) = api.wait(api.objects(Resource::Service, &namespace).get_opt(&name)) {
                publish.send_replace(service.as_ref().and_then(cluster_ip));
            }
        }
    });

    let forwarder = Arc::new(Forwarder { lab, exposed, cluster_ip: current_ip, entry_node: AtomicUsize::new(0) });
    netns::block_on(async {
        let listener = TcpListener::from_std(listener).map_err(io())?;
        fs::write(&ready, "").map_err(Error::io(ready.display().to_string()))?;
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            let Ok((client, _)) = listener.accept().await else {
                // Out of file descriptors.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let forwarder = forwarder.clone();
            tokio::spawn(async move {
                if let Err(error) = forwarder.serve(client).await {
                    eprintln!("{error}");
                }
                drop(slot);
            });
        }
        Ok(())
    })
}

impl<L: Entrance> Forwarder<L> {
    async fn serve(self: Arc<Self>, mut client: TcpStream) -> Result<()> {
        let io = || Error::io("forward a connection");
        let connected = tokio::task::spawn_blocking(move || self.connect()).await;
        let upstream = connected.map_err(|e| io()(e.into()))??;
        client.set_nodelay(true).map_err(io())?;
        // Either peer may reset the connection; the other sees it close.
        match upstream {
            Upstream::Direct(stream, node) => {
                stream.set_nonblocking(true).map_err(io())?;
                let mut stream = TcpStream::from_std(stream).map_err(io())?;
                // A killed node sends no FIN.
                let node_died = async {
                    while node.alive() {
                        tokio::time::sleep(NODE_POLL_PERIOD).await;
                    }
                };
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut client, &mut stream) => {}
                    () = node_died => {}
                }
            }
            Upstream::Tunnel(stream) => {
                stream.set_nonblocking(true).map_err(io())?;
                let mut stream = tokio::net::UnixStream::from_std(stream).map_err(io())?;
                let _ = tokio::io::copy_bidirectional(&mut client, &mut stream).await;
            }
        }
        Ok(())
    }

    fn connect(&self) -> Result<Upstream> {
        let nodes = self.lab.present_nodes()?;
        let mut next = self.entry_node.load(Ordering::Relaxed);
        let what = format!("a connection to service/{}", self.exposed.service);
        wait::until(&what, stretched(CONNECT_TIMEOUT), || {
            let ip = (*self.cluster_ip.borrow()).ok_or("the Service does not exist")?;
            let address = SocketAddr::from((ip, self.exposed.port));
            let mut candidates = (next..next + nodes.len()).map(|index| index % nodes.len());
            let (index, attempt) = candidates
                .find_map(|index| Some((index, self.lab.connect_from(&nodes[index].name, address)?)))
                .ok_or("no node is running")?;
            next = index + 1;
            let upstream = attempt.map_err(|e| e.to_string())?;
            self.entry_node.store(index, Ordering::Relaxed);
            Ok(upstream)
        })
    }
}

/// One attempt to connect, in the network namespace of the calling thread.
pub(super) fn connect_once(address: SocketAddr) -> io::Result<net::TcpStream> {
    let stream = net::TcpStream::connect_timeout(&address, stretched(ATTEMPT_TIMEOUT))?;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, UNACKNOWLEDGED_TIMEOUT / 6)?;
    sockopt::set_tcp_keepintvl(&stream, UNACKNOWLEDGED_TIMEOUT / 6)?;
    sockopt::set_tcp_user_timeout(&stream, u32::try_from(UNACKNOWLEDGED_TIMEOUT.as_millis()).unwrap_or(u32::MAX))?;
    Ok(stream)
}
