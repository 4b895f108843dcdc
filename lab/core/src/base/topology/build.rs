//! Combines a topology file with the command line, and checks the fields against each other.

use std::{net::Ipv4Addr, path::Path};

use ipnetwork::Ipv4Network;
use trellis_proto::node_config::Role;

use super::{
    FIRST_HOST, MAX_NODES, Mount, Node, Options, Purpose, Topology, add_classes, check_name,
    file::{File, FileNode, Invalid},
    networks::{INTERNET, Routing, cluster_networks},
};

const DEFAULT_SUBNET: &str = "172.30.0.0/24";
/// Each node's share of the Pod range.
const NODE_PREFIX: u8 = 24;

/// The flag if it was given, or else the field that it overrides.
fn origin<T>(flag: Option<T>, field: &str) -> String {
    if flag.is_some() { format!("--{}", field.replace('_', "-")) } else { field.to_owned() }
}

/// The file's relative paths start at `directory`.
pub(super) fn build(file: File, directory: &Path, options: &Options) -> Result<Topology, Invalid> {
    let name = options.name.as_deref().or(file.name.as_deref()).unwrap_or("lab").to_owned();
    check_name("lab name", &name).map_err(Invalid::at(origin(options.name.as_ref(), "name")))?;
    let fallback = options.subnet.as_deref().unwrap_or(DEFAULT_SUBNET);
    let subnet = file.subnet.map_or_else(|| fallback.parse::<Ipv4Network>(), Ok);
    let subnet = subnet.map_err(|error| Invalid::new("subnet", error))?;
    let routing = Routing::new(subnet, options.subnets.or(file.subnets), options.host_prefix || file.host_prefix)
        .map_err(Invalid::at(origin(options.subnets, "subnets")))?;
    for count in ignored_counts(&file, options) {
        eprintln!("Warning: {count} is ignored, because the topology file lists its nodes");
    }
    let nodes = if file.nodes.is_empty() { counted(&file, options)? } else { listed(file.nodes)? };
    let mut topology = Topology {
        name,
        subnet,
        routing,
        hub: hub(&nodes, subnet, routing)?,
        pod_cidr: file.pod_cidr,
        dual_stack: options.dual_stack || file.dual_stack,
        certificate_lifetime: file.certificate_lifetime,
        insecure_registries: file.insecure_registries,
        default_limits: file.limits,
        mounts: mounts(&file.mounts, directory, options)?,
        storage: options.storage.or(file.storage).unwrap_or_default(),
        storage_classes: Vec::new(),
        nodes: Vec::new(),
    };
    add_classes(&mut topology.storage_classes, &file.storage_classes).map_err(Invalid::at("storage_classes"))?;
    add_classes(&mut topology.storage_classes, &options.storage_classes).map_err(Invalid::at("--class"))?;
    if options.purpose == Purpose::CreateCluster {
        check_ranges(&topology)?;
    }
    for node in nodes {
        let node = next_node(&topology, node)?;
        topology.nodes.push(node);
    }
    if options.purpose == Purpose::CreateCluster {
        check_capacity(&topology)?;
    }
    Ok(topology)
}

/// The first public node, if any node is behind NAT.
fn hub(nodes: &[FileNode], subnet: Ipv4Network, routing: Routing) -> Result<Option<String>, Invalid> {
    let Some(index) = nodes.iter().position(|node| node.nat) else { return Ok(None) };
    let invalid = |why: &str| Invalid::new(format!("nodes[{index}].nat"), why);
    if routing.is_routed() {
        return Err(invalid("cannot be combined with subnets or host_prefix"));
    }
    if subnet.overlaps(INTERNET) {
        return Err(Invalid::new("subnet", format!("{subnet} overlaps {}, which connects the sites", INTERNET)));
    }
    let hub = nodes.iter().find(|node| !node.nat).ok_or_else(|| invalid("one node must be without nat, as the hub"))?;
    Ok(Some(hub.name.clone()))
}

fn ignored_counts(file: &File, options: &Options) -> Vec<String> {
    if file.nodes.is_empty() || options.purpose == Purpose::Describe {
        return Vec::new();
    }
    [("control_planes", options.control_planes, file.control_planes), ("workers", options.workers, file.workers)]
        .into_iter()
        .filter_map(|(field, flag, value)| flag.or(value).map(|_| origin(flag, field)))
        .collect()
}

/// Each node needs a Pod subnet, and an address that the others can reach.
fn check_capacity(topology: &Topology) -> Result<(), Invalid> {
    let (subnet, [pods, _], count) = (topology.subnet, cluster_networks(topology), topology.nodes.len());
    let needed = topology.nodes.iter().filter(|node| node.roles.contains(&Role::Worker)).count();
    if needed > 1 << NODE_PREFIX.saturating_sub(pods.prefix()) {
        return Err(Invalid::new(
            "pod_cidr",
            format!("{pods} is too small for {needed} nodes; each needs a /{NODE_PREFIX}"),
        ));
    }
    match topology.nodes.iter().position(|node| node.address == subnet.broadcast()) {
        Some(index) if count > 1 && subnet.prefix() < 31 => Err(Invalid::new(
            format!("nodes[{index}].address"),
            format!("{} is the broadcast address of {subnet}", subnet.broadcast()),
        )),
        _ => Ok(()),
    }
}

fn check_members(count: usize, field: String) -> Result<(), Invalid> {
    if [1, 3, 5].contains(&count) {
        return Ok(());
    }
    Err(Invalid::new(field, format!("{count} control-plane nodes; the number must be 1, 3 or 5")))
}

fn check_total(count: usize, field: String) -> Result<(), Invalid> {
    if count <= MAX_NODES {
        return Ok(());
    }
    Err(Invalid::new(field, format!("{count} nodes; the limit is {MAX_NODES}")))
}

fn counted(file: &File, options: &Options) -> Result<Vec<FileNode>, Invalid> {
    let members = options.control_planes.or(file.control_planes).or(options.usual_control_planes).unwrap_or(3);
    let workers = options.workers.or(file.workers).or(options.usual_workers).unwrap_or(2);
    check_members(members, origin(options.control_planes, "control_planes"))?;
    check_total(members.saturating_add(workers), origin(options.workers, "workers"))?;
    let node = |number: usize| FileNode {
        name: format!("n{number}"),
        roles: if number <= members { vec![Role::ControlPlane, Role::Worker] } else { vec![Role::Worker] },
        ..FileNode::default()
    };
    Ok((1..=members + workers).map(node).collect())
}

fn listed(nodes: Vec<FileNode>) -> Result<Vec<FileNode>, Invalid> {
    let is_member = |node: &FileNode| node.roles.contains(&Role::ControlPlane);
    check_total(nodes.len(), "nodes".to_owned())?;
    check_members(nodes.iter().filter(|node| is_member(node)).count(), "nodes".to_owned())?;
    if !nodes.first().is_some_and(is_member) {
        return Err(Invalid::new("nodes[0].roles", "the first node must have the role control-plane"));
    }
    Ok(nodes)
}

fn next_node(topology: &Topology, node: FileNode) -> Result<Node, Invalid> {
    let (index, subnet, routing) = (topology.nodes.len(), topology.subnet, topology.routing);
    let field = |key: &str| format!("nodes[{index}].{key}");
    let FileNode { name, roles, address: chosen, nat, devices, labels, limits } = node;
    check_name("node name", &name).map_err(Invalid::at(field("name")))?;
    if topology.node(&name).is_ok() {
        return Err(Invalid::new(field("name"), format!("two nodes share the name {name}")));
    }
    let is_usable = |address: &Ipv4Addr| subnet.contains(*address) && routing.admits(subnet, *address);
    let usual = || routing.part(subnet, index)?.nth(FIRST_HOST + u32::try_from(index).ok()?);
    let address = chosen.or_else(usual).filter(is_usable).ok_or_else(|| match chosen {
        Some(address) => Invalid::new(field("address"), format!("{address} is not a usable address of {subnet}")),
        None => Invalid::new("subnet", format!("{subnet} has no address for node {name}")),
    })?;
    if let Some(other) = topology.nodes.iter().find(|other| other.address == address) {
        return Err(Invalid::new(field("address"), format!("{} and {name} share the address {address}", other.name)));
    }
    Ok(Node { name, roles, address, labels, limits: limits.or(topology.default_limits), nat, devices, port: None })
}

fn mounts(of_file: &[Mount], directory: &Path, options: &Options) -> Result<Vec<Mount>, Invalid> {
    let of_file = of_file.iter().enumerate().map(|(index, mount)| (format!("mounts[{index}]"), directory, mount));
    let of_flags = options.mounts.iter().map(|mount| ("--mount".to_owned(), Path::new(""), mount));
    let mut all = Vec::new();
    for (field, directory, mount) in of_file.chain(of_flags) {
        let mut mount = mount.relative_to(directory);
        if options.purpose != Purpose::Describe {
            mount = mount.resolve().map_err(|error| Invalid::new(&field, error))?;
        }
        if !all.contains(&mount) {
            mount.check_against(&all).map_err(|error| Invalid::new(&field, error))?;
            all.push(mount);
        }
    }
    Ok(all)
}

fn check_ranges(topology: &Topology) -> Result<(), Invalid> {
    let (subnet, [pods, services]) = (topology.subnet, cluster_networks(topology));
    let overlap = |one: Ipv4Network, other: Ipv4Network| one.contains(other.ip()) || other.contains(one.ip());
    let (field, why) = if overlap(subnet, pods) {
        let field = if topology.pod_cidr.is_some() { "pod_cidr" } else { "subnet" };
        (field, format!("the nodes' subnet {subnet} overlaps the Pod range {pods}; change subnet or pod_cidr"))
    } else if overlap(subnet, services) {
        ("subnet", format!("{subnet} overlaps the Service range {services}"))
    } else if overlap(pods, services) {
        ("pod_cidr", format!("{pods} overlaps the Service range {services}"))
    } else if pods.prefix() > NODE_PREFIX {
        ("pod_cidr", format!("{pods} is too small; each node needs a /{NODE_PREFIX}"))
    } else {
        return Ok(());
    };
    Err(Invalid::new(field, why))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn fields_that_cannot_take_effect_are_reported() {
        let options = Options { purpose: Purpose::CreateCluster, ..Options::default() };
        let nodes = json!([{"name": "a", "roles": ["control-plane"]}, {"name": "b", "address": "172.30.0.255"}]);
        let ignored = |value| ignored_counts(&File::decode(value).unwrap(), &options);
        assert_eq!(ignored(json!({"workers": 1, "nodes": nodes})), ["workers"]);
        assert!(ignored(json!({"workers": 1})).is_empty());
        for (value, field) in [
            (json!({"nodes": nodes}), Some("nodes[1].address")),
            (json!({"workers": 1, "pod_cidr": "10.244.0.0/22"}), None),
            (json!({"workers": 2, "pod_cidr": "10.244.0.0/22"}), Some("pod_cidr")),
            (json!({"mounts": ["/usr/share:/etc/passwd"]}), Some("mounts[0]")),
        ] {
            let built = build(File::decode(value).unwrap(), Path::new(""), &options);
            assert_eq!(built.err().map(|invalid| invalid.field).as_deref(), field);
        }
    }
}
