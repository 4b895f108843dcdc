//! Sites behind NAT: a lab whose cluster runs over WireGuard, as docs/network/sites.md sets it up on real machines.
//!
//! The switch is then the internet, with addresses of its own on `eth0`, and the nodes' addresses are on `wg0`. A node
//! behind NAT accepts no connection on `eth0`. It connects to every public node, and reaches the other sites through
//! the hub. Faults act on the switch as usual. `wireguard-go` needs no kernel module.

use std::{collections::BTreeMap, fmt::Write as _, fs, net::Ipv4Addr};

use sha2::{Digest, Sha256};

use super::outside::{self, egress::sysctl};
use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    base::{
        netlink, netns,
        process::succeeded,
        topology::{Node, Topology, networks::INTERNET},
    },
    faults::{
        nft::{Chain, Family, Hook, Rule, Table},
        underlay::NODE_INTERFACE,
    },
};

const FIRST_HOST: u32 = 11;
const DEVICE: &str = "wg0";
const PORT: u16 = 51821;
const KEEPALIVE_SECONDS: u32 = 25;
/// The node's directory `run`, as the node sees it. It is emptied before each boot.
const NODE_DIRECTORY: &str = "/run/trellis";
const CONFIG: &str = "wg0.conf";

/// Fails if the topology has sites and this machine lacks their programs. Called before anything is created.
pub fn check(topology: &Topology) -> Result<()> {
    if topology.hub.is_none() {
        return Ok(());
    }
    let missing = ["wireguard-go", "wg"].into_iter().find(|program| outside::find_program(program, "").is_err());
    missing.map_or(Ok(()), |program| {
        let how = "install it (`apt-get install wireguard-go wireguard-tools`)";
        Err(Error::lacking(format!("a node with `nat` needs {program}, which is not on the PATH"), how))
    })
}

/// The address of `eth0` on this port of the switch.
pub(crate) fn public_address(port: usize) -> Result<Ipv4Addr> {
    let address = u32::try_from(port).ok().and_then(|port| INTERNET.nth(FIRST_HOST + port));
    address.ok_or_else(|| Error::Topology(format!("{INTERNET} has no address for port {port}")))
}

/// Derived from the names, so that it needs no storage: this traffic never leaves the lab. Hexadecimal digits are valid
/// base64, and the last character must leave no bits over.
fn private_key(topology: &Topology, node: &Node) -> String {
    let digest = Sha256::digest(format!("{}/{}", topology.name, node.name));
    digest.iter().take(21).map(|byte| format!("{byte:02x}")).chain(["A=".to_owned()]).collect()
}

fn peers<'a>(topology: &'a Topology, own: &'a Node) -> impl Iterator<Item = &'a Node> {
    topology.nodes.iter().filter(|peer| peer.name != own.name && !(peer.nat && own.nat))
}

/// A comment with everything that a peer's section is derived from.
fn heading(topology: &Topology, peer: &Node) -> Result<String> {
    let place =
        if peer.nat { "behind NAT".to_owned() } else { public_address(topology.port(&peer.name)?)?.to_string() };
    Ok(format!("# {}, {}, {place}\n", peer.name, peer.address))
}

/// The node's file for `wg setconf`. `public_keys` are those of its [`peers`], in order.
fn config<'k>(topology: &Topology, own: &Node, public_keys: impl Iterator<Item = &'k str>) -> Result<String> {
    let mut text = format!("[Interface]\nPrivateKey = {}\nListenPort = {PORT}\n", private_key(topology, own));
    for (peer, key) in peers(topology, own).zip(public_keys) {
        let leads_to_sites = own.nat && topology.hub.as_ref() == Some(&peer.name);
        let allowed = if leads_to_sites { topology.subnet } else { peer.address.into() };
        // Writing to a String cannot fail.
        let _ = writeln!(text, "\n[Peer]\n{}PublicKey = {key}", heading(topology, peer)?);
        let _ = writeln!(text, "AllowedIPs = {}/{}", allowed.network(), allowed.prefix());
        if !peer.nat {
            let _ = writeln!(text, "Endpoint = {}:{PORT}", public_address(topology.port(&peer.name)?)?);
        }
        if own.nat {
            let _ = writeln!(text, "PersistentKeepalive = {KEEPALIVE_SECONDS}");
        }
    }
    Ok(text)
}

fn shell(lab: &Namespaces, node: &Node, script: &str) -> Result<String> {
    let output = lab.run(&node.name, &["/bin/sh", "-ec", script], &BTreeMap::new())?;
    succeeded(&format!("configuring WireGuard on {}", node.name), &output).map(|()| output.stdout)
}

/// Writes the node's file and loads it.
fn configure(lab: &Namespaces, node: &Node) -> Result<()> {
    let topology = lab.topology();
    let keys: Vec<String> = peers(topology, node).map(|peer| private_key(topology, peer)).collect();
    let public_keys = shell(lab, node, &format!("for key in {}; do echo $key | wg pubkey; done", keys.join(" ")))?;
    let (directory, text) = (lab.layout().node(&node.name).path("run"), config(topology, node, public_keys.lines())?);
    // Nodes that start concurrently read each other's files.
    let written = tempfile::NamedTempFile::new_in(&directory).and_then(|file| {
        fs::write(&file, text)?;
        Ok(file.persist(directory.join(CONFIG))?)
    });
    written.map_err(Error::io(directory.join(CONFIG).display().to_string()))?;
    shell(lab, node, &format!("wg syncconf {DEVICE} {NODE_DIRECTORY}/{CONFIG}")).map(drop)
}

/// Connects a node that has just booted, if the lab has sites.
pub(crate) fn connect_node(lab: &Namespaces, name: &str, node_pid: i32) -> Result<()> {
    let (topology, node) = (lab.topology(), lab.topology().node(name)?);
    let Some(hub) = &topology.hub else { return Ok(()) };
    // It forks once its device exists, and ends with the node. Signals to the caller's process group must not reach it.
    shell(lab, node, &format!("setsid --wait wireguard-go {DEVICE} </dev/null >/var/log/trellis/wireguard.log 2>&1"))?;
    configure(lab, node)?;
    introduce(lab, node)?;
    let (address, prefix, is_hub, is_behind_nat) = (node.address, topology.subnet.prefix(), hub == name, node.nat);
    netns::inside_async(node_pid, move || async move {
        if is_behind_nat {
            let inbound = Rule::default().input_interface(NODE_INTERFACE).new_connection().drop_packet();
            let chains = vec![Chain { name: "input", hook: Hook::Input, rules: vec![inbound] }];
            let table = Table { family: Family::Ipv4, name: "lab-nat", chains };
            table.replace().map_err(Error::io("block inbound connections"))?;
        }
        if is_hub {
            sysctl("ip_forward", "1")?;
            for interface in ["all", DEVICE] {
                sysctl(&format!("conf/{interface}/send_redirects"), "0")?;
            }
        }
        let net = netlink::connect()?;
        netlink::add_address(&net, DEVICE, address, prefix).await?;
        netlink::up_by_name(&net, DEVICE).await
    })
}

/// Reconfigures the running peers that booted before the node was added.
fn introduce(lab: &Namespaces, node: &Node) -> Result<()> {
    let heading = heading(lab.topology(), node)?;
    let is_outdated = |peer: &&Node| {
        let loaded = fs::read_to_string(lab.layout().node(&peer.name).path("run").join(CONFIG));
        lab.awake(&peer.name).is_ok() && loaded.is_ok_and(|text| !text.contains(&heading))
    };
    peers(lab.topology(), node).filter(is_outdated).try_for_each(|peer| configure(lab, peer))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::base::topology::Options;

    fn load(text: &str) -> Result<Topology> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, text).unwrap();
        Topology::load(Some(file.path()), &Options::default())
    }

    #[test]
    fn sites_connect_to_public_nodes_and_reach_each_other_through_the_hub() {
        let nodes = "nodes: [{name: a, roles: [control-plane], nat: true}, {name: b}, {name: c}, {name: d, nat: true}]";
        let topology = load(nodes).unwrap();
        let peers_of = |name: &str| {
            let text = config(&topology, topology.node(name).unwrap(), std::iter::repeat("KEY")).unwrap();
            let values = |peer: &str| {
                peer.lines().filter_map(|line| line.split(" = ").nth(1)).skip(1).collect::<Vec<_>>().join(" ")
            };
            text.split("[Peer]").skip(1).map(values).collect::<Vec<_>>()
        };
        assert_eq!(topology.hub.as_deref(), Some("b"));
        assert_eq!(peers_of("d"), ["172.30.0.0/24 198.18.0.12:51821 25", "172.30.0.13/32 198.18.0.13:51821 25"]);
        assert_eq!(peers_of("b"), ["172.30.0.11/32", "172.30.0.13/32 198.18.0.13:51821", "172.30.0.14/32"]);
        assert_eq!(private_key(&topology, &topology.nodes[0]).len(), 44);
        for (text, reason) in [
            ("nodes: [{name: a, roles: [control-plane], nat: true}]".to_owned(), "as the hub"),
            (format!("subnets: 2\n{nodes}"), "subnets"),
            (format!("subnet: 198.18.0.0/16\n{nodes}"), "overlaps"),
        ] {
            let error = load(&text).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
