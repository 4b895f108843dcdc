//! The fault of one Pod's ports. It sits on the Pod's veth pair, so it applies to every client, whatever address that
//! used.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use futures::TryStreamExt;
use netlink_packet_route::link::LinkAttribute;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use trellis_proto::patience::stretched;

use super::{Effect, POD_INTERFACE, PodPorts};
use crate::{
    Error, Result,
    base::{
        netlink::{self, connect, get, index_of},
        netns, wait,
    },
    faults::{
        ip::IpVersion,
        nft::{Chain, Family, Hook, OwnedTable, Rule, Table},
        shaper::{Packets, Port, Protocol, Shape, Shaper, unique_name},
    },
};

const DISCARD_PORT: u16 = 9;
const PROBE_TIMEOUT: Duration = Duration::from_millis(50);
const PROOF_LIMIT: Duration = Duration::from_secs(3);

pub(super) struct PodFault {
    target: PodPorts,
    /// A process in the Pod's network namespace.
    pid: i32,
    mechanism: Mechanism,
}

enum Mechanism {
    Shapers { requests: Shaper, replies: Shaper },
    Replies(Shaper),
    Reject { table: OwnedTable, name: String },
}

impl PodFault {
    /// Returns when a probe has met the fault, unless it is limited to some clients.
    pub fn inject(target: PodPorts, pid: i32, effect: Effect) -> Result<Self> {
        let mechanism = match effect {
            Effect::Shape(shape) => shape_ports(pid, &target, shape)?,
            Effect::Replies(shape) => {
                let selected = select(&target, Packets::Replies);
                Mechanism::Replies(start_shaper(pid, POD_INTERFACE.to_owned(), selected, shape)?)
            }
            Effect::Reset => reject_ports(pid, target.clone())?,
        };
        let fault = Self { target, pid, mechanism };
        fault.target.ports.iter().try_for_each(|port| fault.prove(*port))?;
        Ok(fault)
    }

    pub fn target(&self) -> &PodPorts {
        &self.target
    }

    pub fn shaped_packets(&self) -> u64 {
        match &self.mechanism {
            Mechanism::Shapers { requests: shaper, .. } | Mechanism::Replies(shaper) => shaper.packets(),
            Mechanism::Reject { .. } => 0,
        }
    }

    fn prove(&self, port: Port) -> Result<()> {
        let address = SocketAddr::from((self.target.address, port.number));
        if let Some(clients) = &self.target.clients {
            let client = clients.iter().copied().find(|client| client.is_ipv4() && *client != self.target.address);
            return match (&self.mechanism, port.protocol, client) {
                (Mechanism::Replies(_), Protocol::Udp, Some(_)) => send_reply(self.pid, address, client),
                _ => Ok(()),
            };
        }
        let queued = || self.shaped_packets();
        let before = queued();
        wait::until_true(&format!("a probe of {address} to meet the fault"), stretched(PROOF_LIMIT), || {
            let refused = is_refused(address, port.protocol);
            match self.mechanism {
                Mechanism::Replies(_) if port.protocol == Protocol::Udp => {
                    queued() > before || (send_reply(self.pid, address, None).is_ok() && queued() > before)
                }
                Mechanism::Shapers { .. } | Mechanism::Replies(_) => queued() > before,
                Mechanism::Reject { .. } => refused,
            }
        })
    }

    /// Returns when the kernel no longer has the fault.
    pub fn remove(self) -> Result<()> {
        let remains = match self.mechanism {
            Mechanism::Shapers { requests, replies } => {
                let taps = [(own_pid(), requests.tap_name().to_owned()), (self.pid, replies.tap_name().to_owned())];
                drop((requests, replies));
                taps.into_iter().any(|(pid, tap)| has_interface(pid, tap))
            }
            Mechanism::Replies(shaper) => {
                let tap = shaper.tap_name().to_owned();
                drop(shaper);
                has_interface(self.pid, tap)
            }
            Mechanism::Reject { table, name } => {
                drop(table);
                // A Pod that is gone has taken its namespace along.
                netns::inside(self.pid, move || Ok(Table::exists(Family::Inet, &name))).unwrap_or(false)
            }
        };
        if remains {
            return Err(Error::format(format!("Pod {}", self.target.address), "its fault is still in the kernel"));
        }
        Ok(())
    }
}

/// This process runs in the node's network namespace.
fn own_pid() -> i32 {
    std::process::id().cast_signed()
}

/// One rule for each address of the fault's clients.
fn of_clients(target: &PodPorts, packets: Packets) -> Vec<Rule> {
    let Some(clients) = &target.clients else { return packets.rules().collect() };
    let side = if matches!(packets, Packets::To(_)) { Rule::source } else { Rule::destination };
    clients.iter().map(|client| side(packets.rule(IpVersion::of(*client)), *client)).collect()
}

fn select(target: &PodPorts, direction: fn(Port) -> Packets) -> Vec<Rule> {
    target.ports.iter().flat_map(|port| of_clients(target, direction(*port))).collect()
}

fn shape_ports(pid: i32, target: &PodPorts, shape: Shape) -> Result<Mechanism> {
    let requests = start_shaper(own_pid(), node_side(pid)?, select(target, Packets::To), shape)?;
    let replies = start_shaper(pid, POD_INTERFACE.to_owned(), select(target, Packets::From), shape)?;
    Ok(Mechanism::Shapers { requests, replies })
}

fn start_shaper(pid: i32, interface: String, selected: Vec<Rule>, shape: Shape) -> Result<Shaper> {
    netns::inside_async(pid, move || async move { Shaper::start_filtered(&interface, selected, shape, |_| true).await })
}

fn reject_ports(pid: i32, target: PodPorts) -> Result<Mechanism> {
    netns::inside(pid, move || {
        let mut rules = Vec::new();
        for port in &target.ports {
            let reject = match port.protocol {
                Protocol::Tcp => Rule::reject_with_reset,
                Protocol::Udp => Rule::reject_port_unreachable,
            };
            let selected = of_clients(&target, Packets::To(*port));
            rules.extend(selected.into_iter().map(|rule| reject(rule.input_interface(POD_INTERFACE))));
        }
        let chains = vec![Chain { name: "input", hook: Hook::Input, rules }];
        let name = unique_name();
        let table = Table { family: Family::Inet, name: &name, chains }.create_owned();
        Ok(Mechanism::Reject { table: table.map_err(Error::io("reject the Pod's connections"))?, name })
    })
}

/// Sends a probe from the calling thread's network namespace.
pub fn is_refused(address: SocketAddr, protocol: Protocol) -> bool {
    probe(address, protocol).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

fn probe(address: SocketAddr, protocol: Protocol) -> io::Result<()> {
    if protocol == Protocol::Tcp {
        return TcpStream::connect_timeout(&address, PROBE_TIMEOUT).map(drop);
    }
    super::dns::exchange(address, &[], PROBE_TIMEOUT).map(drop)
}

/// Sends an empty datagram from a Pod's port to a client or its node, because a UDP server need not answer a probe.
fn send_reply(pid: i32, from: SocketAddr, client: Option<IpAddr>) -> Result<()> {
    let route = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|own| own.connect(from).and(own.local_addr()));
    let node = route.map_err(Error::io("find the node's address"))?.ip();
    netns::inside(pid, move || {
        let raw = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Udp);
        let raw = UdpSocket::from(raw.map_err(Error::errno("open a raw socket"))?);
        // The two ports, the length, and no checksum.
        let header = [from.port(), DISCARD_PORT, 8, 0].map(u16::to_be_bytes);
        raw.send_to(header.as_flattened(), (client.unwrap_or(node), 0)).map(drop).map_err(Error::io("send a probe"))
    })
}

fn has_interface(pid: i32, name: String) -> bool {
    let index = netlink::inside(pid, async move |net| index_of(&net, &name).await);
    matches!(index, Ok(Some(_)))
}

/// The name of the node's end of the Pod's veth pair.
fn node_side(pid: i32) -> Result<String> {
    let index = netns::inside_async(pid, peer_index)?;
    netns::inside_async(own_pid(), move || interface_name(index))
}

async fn peer_index() -> Result<u32> {
    let attributes = get(&connect()?, POD_INTERFACE).await?.map(|link| link.attributes).unwrap_or_default();
    let index = attributes.into_iter().find_map(|attribute| match attribute {
        LinkAttribute::Link(index) => Some(index),
        _ => None,
    });
    index.ok_or_else(|| Error::io("find the Pod's interface")(io::ErrorKind::NotFound.into()))
}

async fn interface_name(index: u32) -> Result<String> {
    let what = format!("look up interface {index}");
    let link = connect()?.link().get().match_index(index).execute().try_next().await.map_err(Error::netlink(&what))?;
    let name = link.into_iter().flat_map(|link| link.attributes).find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name),
        _ => None,
    });
    name.ok_or_else(|| Error::io(what)(io::ErrorKind::NotFound.into()))
}
