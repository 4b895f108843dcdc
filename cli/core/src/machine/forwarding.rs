//! Sends packets through this machine's forward hook, between temporary network namespaces.
//!
//! The machine gets three veth pairs with a host route each. They vanish with the namespaces, even after SIGKILL.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use futures::TryStreamExt as _;
use ipnetwork::IpNetwork;
use nix::sched::{CloneFlags, unshare};
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::link::{InfoData, InfoVeth};
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope};
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};
use trellis_model::dual_stack::IpFamily;
use trellis_proto::patience::stretched;
use trellis_sandbox::{SandboxError, netns};

use super::ipv6;
use super::networks::anyone;

/// It has the prefix of Pods' interfaces, which firewalls may match.
pub(super) const POD_INTERFACE: &str = "trl-check0";
/// A link without ARP sends to its own address, so both ends have the same.
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const ATTEMPTS: usize = 5;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(40);
/// How long to wait for a concurrent check, which has the links' names.
const BUSY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("cannot create a veth pair: {0}")]
    Veth(io::Error),
    #[error("another check is running")]
    Busy,
    #[error("another route or a routing rule, such as a VPN's, takes the packets for {0}")]
    Diverted(IpAddr),
    #[error("net.ipv6.conf.all.forwarding is 0")]
    Ipv6ForwardingOff,
    #[error(transparent)]
    Netlink(#[from] rtnetlink::Error),
    #[error(transparent)]
    Namespace(#[from] SandboxError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Which new connections the machine forwards.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forwarded {
    pub between_pods: bool,
    pub to_outside: bool,
    pub from_outside: bool,
}

/// Stands for another machine. The addresses are reserved for documentation (RFC 5737, RFC 3849).
pub(super) fn outside(family: IpFamily) -> IpAddr {
    match family {
        IpFamily::V4 => Ipv4Addr::new(192, 0, 2, 254).into(),
        IpFamily::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0xffff, 0, 0, 0, 0xfe).into(),
    }
}

/// `pods` are two addresses of the Pod range that nothing uses.
pub(super) fn probe(pods: [IpAddr; 2]) -> Result<Forwarded, ProbeError> {
    let family = IpFamily::of(pods[0]);
    // IPv6 has one switch for the whole machine, which a check must not touch.
    if family == IpFamily::V6 && !ipv6::is_forwarding() {
        return Err(ProbeError::Ipv6ForwardingOff);
    }
    super::block_on(async || {
        let (connection, host, _) = rtnetlink::new_connection()?;
        tokio::spawn(connection);
        let (pod, other_pod, outside) = (Peer::new(pods[0])?, Peer::new(pods[1])?, Peer::new(outside(family))?);
        let mut links = Vec::new();
        let result = async {
            for (peer, name) in [(&pod, POD_INTERFACE), (&other_pod, "trl-check1"), (&outside, "tcheck0")] {
                let index = peer.add_veth(&host, name).await?;
                links.push(index);
                match family {
                    IpFamily::V4 => fs::write(format!("/proc/sys/net/ipv4/conf/{name}/forwarding"), "1")?,
                    IpFamily::V6 => enable_ipv6(name)?,
                }
                peer.add_routes(&host, index).await?;
            }
            Ok(Forwarded {
                between_pods: pod.reaches(&other_pod)?,
                to_outside: pod.reaches(&outside)?,
                from_outside: outside.reaches(&pod)?,
            })
        }
        .await;
        // The kernel removes a namespace's links only some time later.
        for index in links.into_iter().rev() {
            host.link().del(index).execute().await?;
        }
        result
    })?
}

struct Peer {
    address: IpAddr,
    namespace: OwnedFd,
    netlink: Handle,
}

impl Peer {
    fn new(address: IpAddr) -> Result<Self, ProbeError> {
        let runtime = tokio::runtime::Handle::current();
        netns::inside(netns::current()?.as_fd(), || {
            unshare(CloneFlags::CLONE_NEWNET).map_err(io::Error::from)?;
            let _context = runtime.enter();
            let (connection, netlink, _) = rtnetlink::new_connection()?;
            runtime.spawn(connection);
            Ok(Self { address, namespace: netns::current()?, netlink })
        })?
    }

    /// Returns the index of the machine's end.
    async fn add_veth(&self, host: &Handle, name: &str) -> Result<u32, ProbeError> {
        let far_end = LinkUnspec::new_with_name("eth0").address(MAC.into()).setns_by_fd(self.namespace.as_raw_fd());
        let pair = LinkVeth::new(name, "eth0").set_info_data(InfoData::Veth(InfoVeth::Peer(far_end.build())));
        let pair = pair.address(MAC.into()).build();
        let deadline = Instant::now() + stretched(BUSY_TIMEOUT);
        while let Err(error) = host.link().add(pair.clone()).execute().await {
            let rtnetlink::Error::NetlinkError(refusal) = error else { return Err(error.into()) };
            match refusal.to_io() {
                error if error.kind() != io::ErrorKind::AlreadyExists => return Err(ProbeError::Veth(error)),
                _ if Instant::now() > deadline => return Err(ProbeError::Busy),
                _ => thread::sleep(ATTEMPT_TIMEOUT),
            }
        }
        set_up(host, name).await
    }

    async fn add_routes(&self, host: &Handle, host_index: u32) -> Result<(), ProbeError> {
        let own = IpNetwork::from(self.address);
        let index = set_up(&self.netlink, "eth0").await?;
        let mut add_address = self.netlink.address().add(index, self.address, own.prefix());
        if own.is_ipv6() {
            netns::inside(self.namespace.as_fd(), || enable_ipv6("eth0"))??;
            add_address.message_mut().header.flags |= AddressHeaderFlags::Nodad;
        }
        add_address.execute().await?;
        let default_route = route(anyone(IpFamily::of(self.address)), Some(index))?;
        self.netlink.route().add(default_route).execute().await?;

        let is_added = host.route().add(route(own, Some(host_index))?).execute().await.is_ok();
        // No packet may leave the machine.
        match host.route().get(route(own, None)?).execute().try_next().await {
            Ok(Some(chosen)) if is_added && chosen.attributes.contains(&RouteAttribute::Oif(host_index)) => Ok(()),
            _ => Err(ProbeError::Diverted(self.address)),
        }
    }

    /// New sockets make it a new connection, not a reply.
    fn reaches(&self, other: &Self) -> Result<bool, ProbeError> {
        let bind = |peer: &Self| netns::inside(peer.namespace.as_fd(), || UdpSocket::bind((peer.address, 0)));
        let (sender, receiver) = (bind(self)??, bind(other)??);
        receiver.set_read_timeout(Some(stretched(ATTEMPT_TIMEOUT)))?;
        for _ in 0..ATTEMPTS {
            sender.send_to(b"trellis node check", receiver.local_addr()?)?;
            if receiver.recv(&mut [0; 32]).is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A new link may inherit `disable_ipv6`.
fn enable_ipv6(link: &str) -> io::Result<()> {
    fs::write(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"), "0")
}

/// Without a link, it is a query.
fn route(destination: IpNetwork, link: Option<u32>) -> io::Result<RouteMessage> {
    let route = RouteMessageBuilder::<IpAddr>::new().destination_prefix(destination.ip(), destination.prefix());
    let route = route.map_err(io::Error::other)?;
    Ok(match link {
        Some(index) => route.output_interface(index).scope(RouteScope::Link).build(),
        None => route.build(),
    })
}

async fn set_up(netlink: &Handle, name: &str) -> Result<u32, ProbeError> {
    netlink.link().set(LinkUnspec::new_with_name(name).arp(false).up().build()).execute().await?;
    let link = netlink.link().get().match_name(name.to_owned()).execute().try_next().await?;
    Ok(link.ok_or(io::Error::from(io::ErrorKind::NotFound))?.header.index)
}
