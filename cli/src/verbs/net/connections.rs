//! Connections, with the ports on which two dual-stack workloads differ between the families.

use std::collections::BTreeSet;

use trellis_diagnose::net::families::address_in;
use trellis_diagnose::net::world::Id;
use trellis_model::dual_stack::IpFamily;

use super::graph::dual_stack_ranges;
use super::ports::Ports;
use super::world::World;
use super::{End, Graph};

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Connections {
    /// In either family.
    pub graph: Graph,
    /// The parts that hold for one family alone, in the order of [`IpFamily::ALL`].
    only: [Graph; 2],
}

impl Connections {
    fn new(mut graph: Graph, [ipv4, ipv6]: [Graph; 2]) -> Self {
        graph.include(&ipv4);
        graph.include(&ipv6);
        Self { graph: graph.merged(), only: [ipv4.without(&ipv6), ipv6.without(&ipv4)] }
    }

    /// What the policies allow.
    pub(crate) fn of(world: &World) -> Self {
        let workloads = with_ipv6(world);
        let by_family = IpFamily::ALL.map(|family| Graph::between(world, &workloads, family));
        Self::new(Graph::of(world, &dual_stack_ranges(&[world])), by_family)
    }

    /// What is opened, and what is closed. A change in one family counts, because clients may use only that one.
    pub(crate) fn changes(before: &World, after: &World) -> [Self; 2] {
        let ranges = dual_stack_ranges(&[before, after]);
        let workloads = &with_ipv6(before) & &with_ipv6(after);
        let graphs = [before, after].map(|world| {
            (Graph::of(world, &ranges), IpFamily::ALL.map(|family| Graph::between(world, &workloads, family)))
        });
        let difference = |(all, [ipv4, ipv6]): &(Graph, [Graph; 2]), (other, by_family): &(Graph, [Graph; 2])| {
            Self::new(all.without(other), [ipv4.without(&by_family[0]), ipv6.without(&by_family[1])])
        };
        let [before, after] = &graphs;
        [difference(after, before), difference(before, after)]
    }

    /// A pair's ports: first those that need no family named, then those of one family alone.
    pub fn parts(&self, pair: &(End, End)) -> Vec<(Option<IpFamily>, Ports)> {
        let mut parts = vec![(None, self.graph.0.get(pair).cloned().unwrap_or_default())];
        for (family, graph) in IpFamily::ALL.into_iter().zip(&self.only) {
            if let Some(ports) = graph.0.get(pair) {
                parts[0].1 = parts[0].1.without(ports);
                parts.push((Some(family), ports.clone()));
            }
        }
        parts.retain(|(_, ports)| !ports.is_empty());
        parts
    }

    pub(crate) fn label(&self, pair: &(End, End)) -> String {
        let text = |(family, ports): (Option<IpFamily>, Ports)| match family {
            Some(family) => format!("{ports} ({family} only)"),
            None => ports.to_string(),
        };
        self.parts(pair).into_iter().map(text).collect::<Vec<_>>().join("; ")
    }
}

fn with_ipv6(world: &World) -> BTreeSet<&Id> {
    let members = world.members.iter().filter(|member| address_in(&member.pod, IpFamily::V6).is_some());
    members.map(|member| &member.workload).collect()
}
