//! Relays host ports on loopback addresses to their Pods.
//!
//! DNAT from a loopback address needs `route_localnet` on the Pod's interface, with which the Pod could reach whatever
//! listens on the node's loopback interface. A relay needs no such exception, but its connections end with netd.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use trellis_proto::ports;

use super::{TCP, UDP};
use crate::kernel::family::Address;
use crate::state::cluster::HostPort;

/// TCP connections, or UDP clients, of one port. Further ones are dropped.
const MAX_FLOWS: usize = 256;
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_DATAGRAM_BYTES: usize = 1 << 16;

/// A loopback address and port to listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LoopbackPort {
    address: SocketAddr,
    protocol: u8,
}

/// Each with its Pod's address and port.
pub type LoopbackPorts = BTreeMap<LoopbackPort, SocketAddr>;

/// The relays for the host ports of the Pods at these addresses.
pub(super) fn plan<A: Address>(pods: &BTreeMap<A, Vec<HostPort<A>>>) -> LoopbackPorts {
    let localhost: IpAddr = if A::IS_IPV6 { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() };
    let mut relays = LoopbackPorts::new();
    for (pod, port) in pods.iter().flat_map(|(pod, ports)| ports.iter().map(move |port| (pod, port))) {
        let address = port.host_ip.map_or(localhost, Into::into);
        if address.is_loopback()
            && [TCP, UDP].contains(&port.protocol)
            && !ports::is_reserved_on_loopback(port.host_port)
        {
            let listen = LoopbackPort { address: SocketAddr::new(address, port.host_port), protocol: port.protocol };
            relays.insert(listen, pod.with_port(port.container_port).into());
        }
    }
    relays
}

/// Runs the relays until the sender is dropped.
pub(crate) async fn serve_loopback_ports(mut wanted: watch::Receiver<LoopbackPorts>) {
    let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::new());
    loop {
        let ports = wanted.borrow_and_update().clone();
        let is_outdated = |(port, pod): &(LoopbackPort, SocketAddr), _: &mut _| ports.get(port) != Some(pod);
        running.extract_if(.., is_outdated).for_each(|(_, task): (_, tokio::task::AbortHandle)| task.abort());
        for (port, pod) in ports {
            running.entry((port, pod)).or_insert_with(|| tasks.spawn(relay(port, pod)));
        }
        if wanted.changed().await.is_err() {
            return;
        }
        while tasks.try_join_next().is_some() {}
    }
}

async fn relay(port: LoopbackPort, pod: SocketAddr) {
    let mut logged = false;
    loop {
        let failure =
            if port.protocol == TCP { relay_tcp(port.address, pod).await } else { relay_udp(port.address, pod).await };
        if let Err(error) = failure
            && !std::mem::replace(&mut logged, true)
        {
            tracing::warn!(address = %port.address, %error, "cannot serve a host port on loopback; will retry");
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn relay_tcp(address: SocketAddr, pod: SocketAddr) -> io::Result<()> {
    let (listener, mut flows) = (TcpListener::bind(address).await?, JoinSet::<io::Result<()>>::new());
    loop {
        let (mut client, _) = listener.accept().await?;
        while flows.try_join_next().is_some() {}
        if flows.len() < MAX_FLOWS {
            flows.spawn(async move {
                let mut server = TcpStream::connect(pod).await?;
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
            });
        }
    }
}

async fn relay_udp(address: SocketAddr, pod: SocketAddr) -> io::Result<()> {
    let listener = Arc::new(UdpSocket::bind(address).await?);
    let mut sockets: HashMap<SocketAddr, Arc<UdpSocket>> = HashMap::new();
    let (mut flows, mut datagram) = (JoinSet::new(), vec![0; MAX_DATAGRAM_BYTES]);
    loop {
        let (length, client) = listener.recv_from(&mut datagram).await?;
        while let Some(Ok(ended)) = flows.try_join_next() {
            sockets.remove(&ended);
        }
        if !sockets.contains_key(&client) && sockets.len() < MAX_FLOWS {
            let any: IpAddr = if pod.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
            let socket = Arc::new(UdpSocket::bind((any, 0)).await?);
            socket.connect(pod).await?;
            flows.spawn(relay_replies(socket.clone(), listener.clone(), client));
            sockets.insert(client, socket);
        }
        if let Some(socket) = sockets.get(&client) {
            // A datagram may be lost.
            drop(socket.send(&datagram[..length]).await);
        }
    }
}

/// Returns the client once the Pod has been silent for the idle timeout.
async fn relay_replies(socket: Arc<UdpSocket>, listener: Arc<UdpSocket>, client: SocketAddr) -> SocketAddr {
    let mut datagram = Vec::with_capacity(MAX_DATAGRAM_BYTES);
    while let Ok(Ok(_)) = tokio::time::timeout(UDP_IDLE_TIMEOUT, socket.recv_buf(&mut datagram)).await {
        drop(listener.send_to(&datagram, client).await);
        datagram.clear();
    }
    client
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn host_port(host_ip: Option<Ipv4Addr>, protocol: u8, host_port: u16, container_port: u16) -> HostPort {
        HostPort { host_ip, protocol, host_port, container_port }
    }

    #[test]
    fn only_loopback_addresses_and_free_ports_are_relayed() {
        let other = Some(Ipv4Addr::new(10, 0, 0, 1));
        let ports = vec![host_port(None, TCP, 80, 1), host_port(other, TCP, 81, 1), host_port(None, TCP, 10248, 1)];
        let relays = plan(&[(Ipv4Addr::new(10, 244, 0, 2), ports)].into());
        let addresses: Vec<String> = relays.keys().map(|port| port.address.to_string()).collect();
        assert_eq!(addresses, ["127.0.0.1:80"]);

        let port = HostPort { host_ip: None, protocol: TCP, host_port: 80, container_port: 1 };
        let relays = plan::<Ipv6Addr>(&[("fd42::af4:2".parse().unwrap(), vec![port])].into());
        let ends: Vec<String> = relays.iter().map(|(port, pod)| format!("{} {pod}", port.address)).collect();
        assert_eq!(ends, ["[::1]:80 [fd42::af4:2]:1"]);
    }

    #[tokio::test]
    async fn connections_and_datagrams_reach_the_pod() {
        let (pod, node) = (Ipv4Addr::LOCALHOST, Ipv4Addr::new(127, 83, 0, 1));
        let (tcp, udp) = (TcpListener::bind((pod, 0)).await.unwrap(), UdpSocket::bind((pod, 0)).await.unwrap());
        let (tcp_port, udp_port) = (tcp.local_addr().unwrap().port(), udp.local_addr().unwrap().port());
        let ports =
            vec![host_port(Some(node), TCP, tcp_port, tcp_port), host_port(Some(node), UDP, udp_port, udp_port)];
        let (_sender, wanted) = watch::channel(plan(&[(pod, ports)].into()));
        tokio::spawn(serve_loopback_ports(wanted));
        tokio::spawn(async move { tcp.accept().await.unwrap().0.write_all(b"t").await });
        tokio::spawn(async move {
            while let Ok((_, from)) = udp.recv_from(&mut [0; 8]).await {
                udp.send_to(b"u", from).await.unwrap();
            }
        });
        let exchange = async {
            let mut stream = loop {
                match TcpStream::connect((node, tcp_port)).await {
                    Ok(stream) => break stream,
                    Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            };
            let (client, mut reply) = (UdpSocket::bind((pod, 0)).await.unwrap(), [0]);
            while reply == [0] {
                client.send_to(b"?", (node, udp_port)).await.unwrap();
                drop(tokio::time::timeout(Duration::from_millis(100), client.recv(&mut reply)).await);
            }
            [stream.read_u8().await.unwrap(), reply[0]]
        };
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), exchange).await.unwrap(), *b"tu");
    }
}
