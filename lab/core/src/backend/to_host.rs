//! Leads from a port on each node to a port on the host's loopback interface.
//!
//! A process on the host opens its listening sockets inside the nodes' network namespaces, so the host needs no
//! address in the lab. Those sockets are the endpoints of a Service. For VMs, it has one socket, on the host's address
//! in their network.

use std::{
    collections::BTreeMap,
    fs,
    net::{self, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinHandle, JoinSet},
};

use super::helper::Helper;
use crate::{
    Error, Result,
    backend::{Backend, Lifecycle, Namespaces, Vagrant},
    base::{netns, process::Process},
};

/// Further clients wait.
const MAX_CONNECTIONS: usize = 256;
const POLL_PERIOD: Duration = Duration::from_millis(500);

pub(crate) struct Route {
    pub node_port: u16,
    /// Tried in order.
    pub host: Vec<SocketAddr>,
    /// Asked for each connection.
    pub is_open: fn(&Namespaces) -> bool,
}

pub(crate) struct ServicePort {
    pub name: String,
    pub port: u16,
    pub node_port: u16,
}

/// A Service and its EndpointSlice. A Pod uses its own node or the host, so no other node's failure affects it.
pub(crate) fn service_objects(
    lab: &dyn Lifecycle,
    namespace: &str,
    name: &str,
    ports: &[ServicePort],
) -> Result<[Value; 2]> {
    let service_ports = ports.iter().map(|p| json!({"name": p.name, "port": p.port, "targetPort": p.node_port}));
    let node_ports = ports.iter().map(|p| json!({"name": p.name, "port": p.node_port}));
    let (policy, endpoints) = if let Some(network) = lab.shared_network() {
        ("Cluster", vec![json!({"addresses": [network.host_address()?]})])
    } else {
        let nodes = lab.topology().nodes.iter();
        ("Local", nodes.map(|node| json!({"addresses": [node.address], "nodeName": node.name})).collect())
    };
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"internalTrafficPolicy": policy, "ports": service_ports.collect::<Vec<_>>()},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": node_ports.collect::<Vec<_>>(),
        "endpoints": endpoints,
    });
    Ok([service, slice])
}

/// Starts `trellis-lab SUBCOMMAND NODE_PORT`, which must call [`run`], unless it already serves that port.
pub(crate) fn start(helper: &Helper<'_>, subcommand: &str, node_port: u16) -> Result<()> {
    let ready = helper.file("ready");
    let is_ready = || fs::read_to_string(&ready).is_ok_and(|text| text == node_port.to_string());
    if helper.process().is_some() && is_ready() {
        return Ok(());
    }
    helper.stop()?;
    // Left by an earlier process.
    let _ = fs::remove_file(&ready);
    let mut command = helper.subcommand(subcommand)?;
    command.arg(node_port.to_string());
    helper.start(command, is_ready)
}

/// Forwards until the process is killed.
pub(crate) fn run(lab: Namespaces, helper_name: &str, route: Route) -> Result<()> {
    let ready = Helper::new(&lab, helper_name).file("ready");
    let forwarder = Arc::new(Forwarder { lab, route, slots: Arc::new(Semaphore::new(MAX_CONNECTIONS)) });
    netns::block_on(async {
        let mut nodes = BTreeMap::new();
        forwarder.follow(&mut nodes);
        fs::write(&ready, forwarder.route.node_port.to_string()).map_err(Error::io(ready.display().to_string()))?;
        loop {
            tokio::time::sleep(POLL_PERIOD).await;
            forwarder.follow(&mut nodes);
        }
    })
}

struct Forwarder {
    lab: Namespaces,
    route: Route,
    slots: Arc<Semaphore>,
}

impl Forwarder {
    /// Serves the running nodes. The sockets of a dead one would keep its network namespace alive.
    fn follow(self: &Arc<Self>, nodes: &mut BTreeMap<String, (Process, JoinHandle<()>)>) {
        for (_, (_, task)) in nodes.extract_if(.., |_, (init, _)| !init.alive()) {
            task.abort();
        }
        let Ok(lab) = self.lab.reload() else { return };
        for node in &lab.topology().nodes {
            if let Ok(init) = lab.init_of(&node.name) {
                let serve = || tokio::spawn(self.clone().serve(node.name.clone(), init));
                nodes.entry(node.name.clone()).or_insert_with(|| (init, serve()));
            }
        }
    }

    fn listen(&self, init: Process) -> Result<TcpListener> {
        let port = self.route.node_port;
        let io = move || Error::io(format!("listen on port {port}"));
        let listener =
            netns::inside(init.pid, move || net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).map_err(io()))?;
        listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener)).map_err(io())
    }

    async fn serve(self: Arc<Self>, node: String, init: Process) {
        let mut bound = self.listen(init).inspect_err(|error| eprintln!("node {node}: {error}; retrying"));
        let listener = loop {
            if let Ok(listener) = bound {
                break listener;
            }
            tokio::time::sleep(POLL_PERIOD).await;
            if !init.alive() {
                return;
            }
            bound = self.listen(init);
        };
        let mut connections = JoinSet::new();
        loop {
            let Ok((client, _)) = listener.accept().await else {
                // Out of file descriptors.
                tokio::time::sleep(POLL_PERIOD).await;
                continue;
            };
            while connections.try_join_next().is_some() {}
            let (slot, host) = (self.slots.clone().acquire_owned().await, self.route.host.clone());
            if !(self.route.is_open)(&self.lab) {
                continue;
            }
            connections.spawn(forward(client, host, slot.ok()));
        }
    }
}

/// [`run`] for VMs.
pub(crate) fn run_for_vms(lab: &Vagrant, helper_name: &str, route: Route) -> Result<()> {
    let ready = Helper::new(lab, helper_name).file("ready");
    let listener = lab.network().listen(route.node_port)?;
    netns::block_on(async {
        let listener = listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener));
        let listener = listener.map_err(Error::io(format!("listen on port {}", route.node_port)))?;
        fs::write(&ready, route.node_port.to_string()).map_err(Error::io(ready.display().to_string()))?;
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        while let Ok(slot) = slots.clone().acquire_owned().await {
            match listener.accept().await {
                Ok((client, _)) => drop(tokio::spawn(forward(client, route.host.clone(), Some(slot)))),
                // Out of file descriptors.
                Err(_) => tokio::time::sleep(POLL_PERIOD).await,
            }
        }
        Ok(())
    })
}

async fn forward(mut client: TcpStream, host: Vec<SocketAddr>, _slot: Option<OwnedSemaphorePermit>) {
    if let Ok(mut server) = TcpStream::connect(host.as_slice()).await {
        // The client sees any failure as a closed connection. Keepalives free the slot of a deleted Pod.
        let _ = rustix::net::sockopt::set_socket_keepalive(&client, true);
        let _ = client.set_nodelay(true).and(server.set_nodelay(true));
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    }
}
