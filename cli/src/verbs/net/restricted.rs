//! The connections that a policy decides, for the dashboard. All others are open, and would be n² edges.

use std::collections::BTreeSet;

use ipnetwork::Ipv4Network;
use serde::Serialize;
use serde_json::Value;

use super::world::{Id, Objects};
use super::{End, Graph, graph};
use crate::error::CliError;

const MAX_EDGES: usize = 10_000;
/// Supplies addresses for Pods that have none yet.
const DEFAULT_POD_CIDR: &str = "10.244.0.0/16";

/// Workloads are named `Kind/namespace/name`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Restricted {
    edges: Vec<Edge>,
    /// The workloads with a Pod that is isolated for ingress.
    ingress: BTreeSet<String>,
    egress: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct Edge {
    from: String,
    to: String,
    ports: String,
}

/// `objects` are Pods, NetworkPolicies and Namespaces.
pub(crate) fn of(objects: Vec<Value>) -> Result<Restricted, CliError> {
    let pod_cidr: Ipv4Network = DEFAULT_POD_CIDR.parse().map_err(CliError::local)?;
    let world = Objects::of_list(objects).world(pod_cidr)?;
    let compiled = graph::compile(&world);
    let mut restricted = Restricted::default();
    let (mut ingress, mut egress) = (BTreeSet::new(), BTreeSet::new());
    for (member, policy) in world.members.iter().zip(&compiled) {
        ingress.extend(policy.ingress.isolated.then_some(&member.workload));
        egress.extend(policy.egress.isolated.then_some(&member.workload));
    }
    let is_decided = |from: Option<&Id>, to: Option<&Id>| {
        from.is_some_and(|from| egress.contains(from)) || to.is_some_and(|to| ingress.contains(to))
    };
    let graph = Graph::of_pairs(&world, &compiled, &graph::dual_stack_ranges(&[&world]), is_decided, MAX_EDGES);
    if graph.0.len() > MAX_EDGES {
        return Err(CliError::Local(format!(
            "policies allow more than {MAX_EDGES} connections, which is the limit; choose a namespace with -n"
        )));
    }
    for ((from, to), ports) in graph.merged().0 {
        restricted.edges.push(Edge { from: end_name(&from), to: end_name(&to), ports: ports.to_string() });
    }
    restricted.ingress = ingress.into_iter().map(workload_name).collect();
    restricted.egress = egress.into_iter().map(workload_name).collect();
    Ok(restricted)
}

fn workload_name(Id { kind, namespace, name }: &Id) -> String {
    format!("{kind}/{namespace}/{name}")
}

fn end_name(end: &End) -> String {
    match end {
        End::Workload(id) => workload_name(id),
        End::Addresses((first, last)) if first.is_unspecified() && graph::Bound::next(*last).is_none() => {
            format!("Addresses//Any {}address", if first.is_ipv4() { "" } else { "IPv6 " })
        }
        End::Addresses((first, last)) => format!("Addresses//{first} to {last}"),
    }
}
