//! A machine's own address, which DHCP or a move to another network can change.
//!
//! `node.json` holds the address in use. The daemon that writes that file [tracks](track) the machine's interface and
//! updates it; `trellis node set-address` does so on request. Every daemon restarts when its address has [`changed`].

mod tracker;

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

pub use tracker::track;

use crate::node_config::{MemberAddress, NodeConfig};

/// Optional metadata of `Join`: the machine's subnet in CIDR notation, which must not overlap the cluster's ranges.
pub const SUBNET_METADATA_KEY: &str = "trellis-node-subnet";

/// The MTU of the route by which netd keeps an offline machine's address usable on that machine. It tells that route
/// from a real address without netlink, which the control plane may not use.
pub const OFFLINE_ROUTE_MTU: u32 = 65_084;

const POLL_PERIOD: Duration = Duration::from_secs(2);
/// Any port will do: connecting a UDP socket sends nothing.
const DISCARD_PORT: u16 = 9;

/// Whether one of this machine's interfaces has the address.
#[must_use]
pub fn is_assigned(ip: IpAddr) -> bool {
    // With `ip_nonlocal_bind` any address can be bound, but only a local one can be a source.
    let Ok(socket) = UdpSocket::bind((ip, 0)) else { return false };
    if socket.connect((ip, DISCARD_PORT)).is_err() {
        return false;
    }
    #[cfg(target_os = "linux")]
    if rustix::net::sockopt::ip_mtu(&socket) == Ok(OFFLINE_ROUTE_MTU) {
        return false;
    }
    true
}

/// The address that the kernel would send from to `destination`, unless that is a loopback address.
#[must_use]
pub fn source_for(destination: impl std::net::ToSocketAddrs) -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(destination).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    (!ip.is_unspecified() && !ip.is_loopback()).then_some(ip)
}

/// Gives a member another IP address. Its ports stay.
pub fn set_member(member: &mut MemberAddress, ip: IpAddr) {
    let addresses = [(&mut member.api_address, crate::ports::API), (&mut member.peer_address, crate::ports::PEER)];
    for (address, default_port) in addresses {
        let port = address.parse::<SocketAddr>().map_or(default_port, |old| old.port());
        *address = SocketAddr::new(ip, port).to_string();
    }
}

/// Gives the machine another address, also as a member.
pub fn set_own(config: &mut NodeConfig, ip: IpAddr) {
    config.advertise_address = ip;
    if let Some(own) = config.members.iter_mut().find(|member| member.name == config.node_name) {
        set_member(own, ip);
    }
}

fn own_entry(config: &NodeConfig) -> Option<&MemberAddress> {
    config.members.iter().find(|member| member.name == config.node_name)
}

/// Whether two versions of `node.json` give the machine different addresses.
#[must_use]
pub fn differs(old: &NodeConfig, new: &NodeConfig) -> bool {
    let entries = own_entry(old).zip(own_entry(new));
    let as_member = entries.is_some_and(|(old, new)| old.peer_address != new.peer_address);
    old.advertise_address != new.advertise_address || as_member
}

/// Returns `node.json` once it satisfies `condition`. Cancel safe.
pub async fn wait_for(config_dir: &Path, condition: impl Fn(&NodeConfig) -> bool) -> NodeConfig {
    loop {
        match NodeConfig::load(config_dir) {
            Ok(config) if condition(&config) => return config,
            // A missing or broken file is no reason to disturb a running daemon.
            _ => crate::thread::tick(POLL_PERIOD).await,
        }
    }
}

/// Returns when `node.json` has another address than the daemon was started with. The daemon should then exit, for the
/// service manager to start it again.
pub async fn changed(config_dir: &Path, started_with: &NodeConfig) {
    let new = wait_for(config_dir, |config| differs(started_with, config)).await;
    let (from, to) = (started_with.advertise_address, new.advertise_address);
    tracing::warn!(%from, %to, "this machine's address has changed; restarting");
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_new_address_keeps_the_ports_and_the_other_members() {
        let old: NodeConfig = serde_json::from_value(serde_json::json!({
            "version": 1, "node_name": "n1", "cluster_name": "c", "advertise_address": "10.0.0.1", "roles": [],
            "members": [
                {"id": 1, "name": "n1", "api_address": "10.0.0.1:7443", "peer_address": "10.0.0.1:7380"},
                {"id": 2, "name": "n2", "api_address": "10.0.0.2:6443", "peer_address": "10.0.0.2:2380"},
            ],
        }))
        .unwrap();
        let mut new = old.clone();
        set_member(&mut new.members[1], "10.1.0.2".parse().unwrap());
        assert!(!differs(&old, &new), "another member's move needs no restart");

        let mut new = old.clone();
        set_own(&mut new, "10.1.0.1".parse().unwrap());
        assert_eq!(new.members[0].api_address, "10.1.0.1:7443");
        assert_eq!(new.members[0].peer_address, "10.1.0.1:7380");
        assert_eq!(new.members[1], old.members[1]);
        assert!(differs(&old, &new));
    }

    #[test]
    fn only_a_local_address_is_assigned() {
        assert!(is_assigned("127.0.0.1".parse().unwrap()));
        assert!(!is_assigned("192.0.2.77".parse().unwrap()));
    }
}
