//! Adding a node to a topology, and removing one.

use std::{collections::BTreeMap, net::Ipv4Addr};

use trellis_model::names::{check_label_value, check_qualified_name};
use trellis_proto::node_config::Role;

use super::{FIRST_HOST, Limits, MAX_NODES, Node, Topology, check_name};
use crate::{Error, Result};

const MAX_MEMBERS: usize = 5;

/// What `trellis-lab add` asks for.
#[derive(Clone, Debug, Default)]
pub struct NewNode {
    /// By default the next of n1, n2, ….
    pub name: Option<String>,
    /// It is a member of the control plane, and runs Pods too.
    pub control_plane: bool,
    /// See [`Node::nat`].
    pub nat: bool,
    /// Labels of its Node.
    pub labels: BTreeMap<String, String>,
    /// What is not set comes from the topology.
    pub limits: Limits,
}

impl Topology {
    /// Appends a node on the first free port, with a free address other than `reserved`.
    pub(crate) fn add(&mut self, new: &NewNode, reserved: Option<Ipv4Addr>) -> Result<Node> {
        let name = new.name.clone().unwrap_or_else(|| self.next_name());
        self.check_addition(&name, new)?;
        self.pin_ports();
        let port = (0..).find(|port| self.nodes.iter().all(|node| node.port != Some(*port))).unwrap_or_default();
        let address = self.free_address(port, reserved);
        let address = address.ok_or_else(|| Error::Topology(format!("no address is left in {}", self.subnet)))?;
        let roles = if new.control_plane { vec![Role::ControlPlane, Role::Worker] } else { vec![Role::Worker] };
        let limits = new.limits.or(self.default_limits);
        let node = Node {
            name,
            roles,
            address,
            labels: new.labels.clone(),
            limits,
            nat: new.nat,
            devices: 0,
            port: Some(port),
        };
        self.nodes.push(node.clone());
        Ok(node)
    }

    /// The other nodes keep their ports.
    pub(crate) fn remove(&mut self, name: &str) {
        self.pin_ports();
        self.nodes.retain(|node| node.name != name);
    }

    fn check_addition(&self, name: &str, new: &NewNode) -> Result<()> {
        check_name("node name", name)?;
        for (key, value) in &new.labels {
            if let Some(problem) = [check_qualified_name(key), check_label_value(value)].concat().first() {
                return Err(Error::Topology(format!("label {key:?} with value {value:?}: {problem}")));
            }
        }
        let refusal = if self.node(name).is_ok() {
            format!("lab {} already has a node {name}", self.name)
        } else if [new.limits.memory_mib, new.limits.cpus].contains(&Some(0)) {
            format!("{name}: memory and cpus must be at least 1")
        } else if new.nat && self.hub.is_none() {
            format!("lab {} has no hub; create it from a topology file in which a node has `nat: true`", self.name)
        } else if self.nodes.len() >= MAX_NODES {
            format!("a lab has at most {MAX_NODES} nodes")
        } else if new.control_plane && self.control_planes().count() >= MAX_MEMBERS {
            format!("a lab has at most {MAX_MEMBERS} control-plane nodes")
        } else {
            return Ok(());
        };
        Err(Error::Topology(refusal))
    }

    fn next_name(&self) -> String {
        let numbers = self.nodes.iter().filter_map(|node| node.name.strip_prefix('n')?.parse::<u32>().ok());
        let highest = numbers.map(u64::from).max().unwrap_or(0);
        format!("n{}", highest.max(self.nodes.len() as u64) + 1)
    }

    fn pin_ports(&mut self) {
        for (index, node) in self.nodes.iter_mut().enumerate() {
            node.port.get_or_insert(index);
        }
    }

    /// The address that a new lab gives the node on this port, or else the first free one in its subnet.
    fn free_address(&self, port: usize, reserved: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
        let subnet = self.routing.part(self.subnet, port)?;
        let usual = subnet.nth(FIRST_HOST + u32::try_from(port).ok()?);
        let others = (FIRST_HOST..subnet.size()).filter_map(|offset| subnet.nth(offset));
        usual.into_iter().chain(others).find(|address| {
            let is_taken = Some(*address) == reserved || self.nodes.iter().any(|node| node.address == *address);
            !is_taken && *address != subnet.broadcast() && self.routing.admits(self.subnet, *address)
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::base::topology::Options;

    fn named(name: &str) -> NewNode {
        NewNode { name: Some(name.to_owned()), ..NewNode::default() }
    }

    #[test]
    fn a_removal_moves_no_node_and_frees_its_port_and_address() {
        let mut topology = Topology::simple("lab", 3, 2).unwrap();
        topology.remove("n2");
        assert_eq!((topology.port("n5").unwrap(), topology.index("n5").unwrap()), (4, 3));
        let first = topology.add(&NewNode::default(), None).unwrap();
        assert_eq!((first.name.as_str(), first.port, first.address.octets()[3]), ("n6", Some(1), 12));
        let second = topology.add(&named("edge"), Some(Ipv4Addr::new(172, 30, 0, 16))).unwrap();
        assert_eq!((second.port, second.address.octets()[3]), (Some(5), 17));
        let stored = serde_json::to_string(&topology).unwrap();
        assert_eq!(serde_json::from_str::<Topology>(&stored).unwrap(), topology);
    }

    #[test]
    fn an_added_node_takes_its_turn_among_subnets_and_the_default_limits() {
        let text = "subnets = 2\nmemory = 512\ncpus = 1";
        let mut topology = Topology::parse(text, true, "t", &Options::default()).unwrap();
        let new = NewNode { limits: Limits { cpus: Some(2), memory_mib: None }, ..NewNode::default() };
        let node = topology.add(&new, None).unwrap();
        assert_eq!(node.address, Ipv4Addr::new(172, 30, 0, 144));
        assert_eq!(node.limits, Limits { cpus: Some(2), memory_mib: Some(512) });
    }

    #[test]
    fn an_impossible_node_is_refused_with_the_reason() {
        let full =
            Topology::parse("subnet = '10.0.0.0/28'\ncontrol_planes = 5\nworkers = 0", true, "t", &Options::default());
        let label = BTreeMap::from([("a b".to_owned(), "c".to_owned())]);
        for (new, reason) in [
            (named("n1"), "already has a node n1"),
            (NewNode { nat: true, ..NewNode::default() }, "has no hub"),
            (named("../x"), "lowercase letters"),
            (NewNode { control_plane: true, ..NewNode::default() }, "at most 5 control-plane nodes"),
            (NewNode { labels: label, ..NewNode::default() }, "label \"a b\""),
            (NewNode::default(), "no address is left"),
        ] {
            let error = full.as_ref().unwrap().clone().add(&new, None).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
