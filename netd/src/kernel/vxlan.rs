//! The VXLAN device and its peers, over rtnetlink.
//!
//! Nothing is learned or flooded. A node's MAC address follows from its underlay address, and each peer has one
//! neighbor entry (address to MAC) and one forwarding entry (MAC to address).

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE};
use nix::libc::{
    AF_BRIDGE, AF_INET, IFLA_ADDRESS, IFLA_IFNAME, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_LINKINFO, NDA_DST, NDA_LLADDR,
    NTF_SELF, NUD_PERMANENT, RTM_DELNEIGH, RTM_GETNEIGH, RTM_NEWLINK, RTM_NEWNEIGH,
};

use super::KernelError;
use super::attributes::{Reader, Writer};
use super::family::Address;
use super::rtnl::{Mac, Rtnl};

/// The VXLAN network identifier.
const VNI: u32 = 84;
/// `IFLA_VXLAN_*`
const ID: u16 = 1;
const LOCAL: u16 = 4;
const LEARNING: u16 = 7;
const PORT: u16 = 15;
/// The sizes of `struct ifinfomsg` and `struct ndmsg`.
const LINK_HEADER_BYTES: usize = 16;
const NEIGHBOR_HEADER_BYTES: usize = 12;

/// The MAC address of the device on the node with this underlay address.
pub(crate) fn mac_of(node: Ipv4Addr) -> Mac {
    let [a, b, c, d] = node.octets();
    [0x02, 0x54, a, b, c, d]
}

impl Rtnl {
    /// Creates the device, down.
    pub(crate) fn add_vxlan(&mut self, name: &str, local: Ipv4Addr, port: u16) -> Result<(), KernelError> {
        self.add_device(name, "vxlan", Some(mac_of(local)), |data| {
            data.bytes(ID, &VNI.to_ne_bytes());
            data.bytes(LOCAL, &local.octets());
            data.bytes(LEARNING, &[0]);
            data.bytes(PORT, &port.to_be_bytes());
        })
    }

    pub(super) fn add_device(
        &mut self,
        name: &str,
        kind: &str,
        mac: Option<Mac>,
        data: impl FnOnce(&mut Writer),
    ) -> Result<(), KernelError> {
        let mut message = Writer(vec![0; LINK_HEADER_BYTES]);
        message.string(IFLA_IFNAME, name);
        if let Some(mac) = mac {
            message.bytes(IFLA_ADDRESS, &mac);
        }
        message.nested(IFLA_LINKINFO, |info| {
            info.string(IFLA_INFO_KIND, kind);
            info.nested(IFLA_INFO_DATA, data);
        });
        self.raw("create", name, RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &message.0).map(drop)
    }

    /// Makes the device's entries exactly those of these nodes.
    pub(crate) fn set_vxlan_peers(&mut self, index: u32, peers: &BTreeSet<Ipv4Addr>) -> Result<(), KernelError> {
        self.set_entries::<Ipv4Addr>(AF_BRIDGE as u8, index, peers)?;
        self.set_entries::<Ipv4Addr>(AF_INET as u8, index, peers)
    }

    /// The same for the neighbor entries of the nodes' IPv6 next hops.
    pub(crate) fn set_vxlan_ipv6_peers(&mut self, index: u32, peers: &BTreeSet<Ipv4Addr>) -> Result<(), KernelError> {
        self.set_entries::<Ipv6Addr>(Ipv6Addr::FAMILY, index, peers)
    }

    fn set_entries<A: Address>(
        &mut self,
        family: u8,
        index: u32,
        peers: &BTreeSet<Ipv4Addr>,
    ) -> Result<(), KernelError> {
        let wanted: BTreeSet<(A, Mac)> = peers.iter().map(|peer| (A::next_hop(*peer), mac_of(*peer))).collect();
        let found = self.entries(family, index)?;
        let changes = found.difference(&wanted).map(|entry| (entry, RTM_DELNEIGH, 0));
        let additions = wanted.difference(&found).map(|entry| (entry, RTM_NEWNEIGH, NLM_F_CREATE | NLM_F_REPLACE));
        for ((address, mac), kind, flags) in changes.chain(additions) {
            let mut message = Writer(header(family, index));
            message.bytes(NDA_DST, &address.bytes());
            message.bytes(NDA_LLADDR, mac);
            self.raw("update the VXLAN peer", &address.to_string(), kind, flags, &message.0)?;
        }
        Ok(())
    }

    /// The permanent entries of one interface.
    fn entries<A: Address>(&mut self, family: u8, index: u32) -> Result<BTreeSet<(A, Mac)>, KernelError> {
        let mut request = [0; NEIGHBOR_HEADER_BYTES];
        request[0] = family;
        let replies = self.raw("list", "VXLAN peers", RTM_GETNEIGH, NLM_F_DUMP, &request)?;
        let entry = |payload: &[u8]| {
            let (header, attributes) = payload.split_at_checked(NEIGHBOR_HEADER_BYTES)?;
            let permanent = u16::from_ne_bytes([header[8], header[9]]) & NUD_PERMANENT != 0;
            let address = A::from_bytes(Reader(attributes).get(NDA_DST)?)?;
            let mac: Mac = Reader(attributes).get(NDA_LLADDR)?.try_into().ok()?;
            (permanent && header[4..8] == index.to_ne_bytes()).then_some((address, mac))
        };
        Ok(replies.iter().filter_map(|reply| entry(&reply.payload)).collect())
    }
}

/// `struct ndmsg`. NTF_SELF addresses the device's own forwarding table rather than a bridge's.
fn header(family: u8, index: u32) -> Vec<u8> {
    let flags = if family == AF_BRIDGE as u8 { NTF_SELF } else { 0 };
    [&[family, 0, 0, 0][..], &index.to_ne_bytes(), &NUD_PERMANENT.to_ne_bytes(), &[flags, 0]].concat()
}
