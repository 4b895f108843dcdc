//! rtnetlink as the lab needs it: links, addresses, routes of namespaces that it made itself.
//!
//! The project's rule that only netd speaks netlink is about the product: the lab plays the
//! switch and the machines' hardware, shares no code with netd on purpose, and keeps its netlink
//! here and beside its faults. Everything is done on a thread inside the namespace concerned (see
//! [`crate::base::netns`]).

use std::{net::IpAddr, os::fd::AsRawFd};

use futures::TryStreamExt;
use ipnetwork::IpNetwork;
use netlink_packet_route::{
    address::{AddressAttribute, AddressFlags},
    link::{InfoData, InfoVeth, LinkAttribute, LinkMessage},
};
use rtnetlink::{Handle, LinkBridge, LinkUnspec, LinkVeth, RouteMessageBuilder, new_connection};

use crate::{Error, Result};

pub fn connect() -> Result<Handle> {
    let (connection, handle, _) = new_connection().map_err(Error::io("open a netlink socket"))?;
    tokio::spawn(connection);
    Ok(handle)
}

/// Runs `work` with a netlink socket in the network namespace of the process `pid`.
pub fn inside<T: Send + 'static>(pid: i32, work: impl AsyncFnOnce(Handle) -> Result<T> + Send + 'static) -> Result<T> {
    crate::base::netns::inside_async(pid, move || async move { work(connect()?).await })
}

pub(crate) async fn get(net: &Handle, name: &str) -> Result<Option<LinkMessage>> {
    match net.link().get().match_name(name.to_owned()).execute().try_next().await {
        Ok(found) => Ok(found),
        Err(rtnetlink::Error::NetlinkError(e)) if e.raw_code() == -(nix::libc::ENODEV) => Ok(None),
        Err(e) => Err(Error::netlink(format!("look up interface {name}"))(e)),
    }
}

pub(crate) async fn index_of(net: &Handle, name: &str) -> Result<Option<u32>> {
    Ok(get(net, name).await?.map(|link| link.header.index))
}

pub async fn must_index(net: &Handle, name: &str) -> Result<u32> {
    let missing = || {
        Error::lacking(format!("interface {name} does not exist"), "recreate the lab with `trellis-lab down` and `up`")
    };
    index_of(net, name).await?.ok_or_else(missing)
}

pub async fn up_by_name(net: &Handle, name: &str) -> Result<()> {
    let index = must_index(net, name).await?;
    let message = LinkUnspec::new_with_index(index).up().build();
    net.link().set(message).execute().await.map_err(Error::netlink(format!("set {name} up")))
}

pub(crate) async fn add_bridge(net: &Handle, name: &str) -> Result<()> {
    // No spanning tree: a port forwards at once. No snooping: the underlay carries whatever comes.
    let bridge = LinkBridge::new(name).up().build();
    net.link().add(bridge).execute().await.map_err(Error::netlink(format!("create bridge {name}")))
}

pub(crate) async fn set_controller(net: &Handle, port: &str, bridge: Option<&str>) -> Result<()> {
    let Some(index) = index_of(net, port).await? else {
        // A node that is off has no port: nothing to silence or to move.
        return Ok(());
    };
    let builder = LinkUnspec::new_with_index(index);
    let message = match bridge {
        Some(bridge) => builder.controller(must_index(net, bridge).await?).build(),
        None => builder.nocontroller().build(),
    };
    let what = format!("plug {port} into {}", bridge.unwrap_or("nothing"));
    net.link().set(message).execute().await.map_err(Error::netlink(what))
}

/// Makes a veth pair: `name` here, `peer` in the other namespace. Both are down.
pub async fn add_veth(
    net: &Handle,
    name: &str,
    peer: &str,
    peer_ns: &impl AsRawFd,
    peer_mac: Option<[u8; 6]>,
) -> Result<()> {
    let mut other = LinkMessage::default();
    other.attributes = vec![LinkAttribute::IfName(peer.to_owned()), LinkAttribute::NetNsFd(peer_ns.as_raw_fd())];
    other.attributes.extend(peer_mac.map(|mac| LinkAttribute::Address(mac.to_vec())));
    let pair = LinkVeth::new(name, "unused").set_info_data(InfoData::Veth(InfoVeth::Peer(other))).build();
    net.link().add(pair).execute().await.map_err(Error::netlink(format!("create veth {name}")))
}

/// Gives an interface an address. An IPv6 address skips duplicate address detection, so it is usable at once.
pub async fn add_address(net: &Handle, name: &str, address: impl Into<IpAddr>, prefix: u8) -> Result<()> {
    let address = address.into();
    let mut request = net.address().add(must_index(net, name).await?, address, prefix);
    if address.is_ipv6() {
        request.message_mut().attributes.push(AddressAttribute::Flags(AddressFlags::Nodad));
    }
    request.execute().await.map_err(Error::netlink(format!("give {name} the address {address}")))
}

/// A route by a gateway of the same family.
pub async fn add_route(net: &Handle, to: impl Into<IpNetwork>, via: impl Into<IpAddr>) -> Result<()> {
    let (to, via) = (to.into(), via.into());
    let what = format!("add the route to {to} via {via}");
    let destination = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to.network(), to.prefix());
    let route = destination.and_then(|route| route.gateway(via)).map_err(|error| Error::format(&what, error))?;
    net.route().add(route.build()).execute().await.map_err(Error::netlink(what))
}
