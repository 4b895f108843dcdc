//! The Endpoints of `kube-system/kube-dns`, for tools that check whether DNS has any: netd's server on each live node.
//!
//! They do not steer traffic. A Pod's queries always go to its own node.

use std::net::Ipv4Addr;

use ipnetwork::Ipv4Network;
use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;

use super::dns::{NAME, NAMESPACE};
use super::selection;
use crate::reconcile::{Cache, Change, Context, Controller, ObjectKey, Plan, Watch, Write};

const COMPONENT: &str = "dns-endpoints-controller";
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
/// Where netd listens, on the first address of its node's pod CIDR.
const SERVER_PORT: i32 = trellis_proto::ports::DNS_SERVER as i32;
/// Every netd receives every change of them, so a large cluster lists only its first nodes.
const MAX_ADDRESSES: usize = 16;

/// See the module.
#[derive(Debug)]
pub struct DnsEndpointsController;

fn key() -> ObjectKey {
    ObjectKey::new(Resource::Endpoints, NAMESPACE, NAME)
}

fn server_address(node: &Node) -> Option<Ipv4Addr> {
    let cidr: Ipv4Network = node.spec.as_ref()?.pod_cidr.as_deref()?.parse().ok()?;
    cidr.nth(1)
}

impl Controller for DnsEndpointsController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::observed::<Service>(), Watch::observed::<Endpoints>(), Watch::observed::<Node>()]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let [before, after] = [change.before::<Node>(), change.after::<Node>()].map(|n| server_address(&n?.object));
        let is_own = (&*change.key.namespace, &*change.key.name) == (NAMESPACE, NAME);
        if is_own || before != after || change.flips_node_lost() {
            cx.enqueue(key());
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        // A selector, or Endpoints that somebody else has written, mean that another DNS server is installed.
        let service = cx.cache.get::<Service>(NAMESPACE, NAME);
        if service.is_none_or(|service| selection::selector(&service.object).is_some()) {
            return Plan::default();
        }
        let subsets = subsets(cx.cache);
        Plan::new(match cx.cache.by_key::<Endpoints>(key) {
            None => subsets.is_some().then(|| Write::Create(Endpoints { metadata: metadata(), subsets }.into())),
            Some(item) if item.object.subsets == subsets || item.label(MANAGED_BY) != Some(COMPONENT) => None,
            Some(item) => Some(item.update(Endpoints { subsets, ..item.object.clone() })),
        })
    }
}

fn metadata() -> ObjectMeta {
    let labels = Some([("k8s-app".into(), NAME.into()), (MANAGED_BY.into(), COMPONENT.into())].into());
    ObjectMeta { name: Some(NAME.into()), namespace: Some(NAMESPACE.into()), labels, ..ObjectMeta::default() }
}

fn subsets(cache: &Cache) -> Option<Vec<EndpointSubset>> {
    let live = cache.all::<Node>().filter(|node| !cache.is_node_lost(node.name()));
    let addresses = live.filter_map(|node| {
        let (ip, node_name) = (server_address(&node.object)?.to_string(), Some(node.name().to_owned()));
        Some(EndpointAddress { ip, node_name, ..EndpointAddress::default() })
    });
    let addresses: Vec<_> = addresses.take(MAX_ADDRESSES).collect();
    let port = |name: &str, protocol: &str| EndpointPort {
        name: Some(name.into()),
        port: SERVER_PORT,
        protocol: Some(protocol.into()),
        app_protocol: None,
    };
    let ports = Some(vec![port("dns", "UDP"), port("dns-tcp", "TCP")]);
    (!addresses.is_empty())
        .then(|| vec![EndpointSubset { addresses: Some(addresses), ports, not_ready_addresses: None }])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::simulation::Sim;

    fn listed(sim: &Sim) -> Vec<(String, String)> {
        let subset = sim.find::<Endpoints>(NAMESPACE, NAME).unwrap().subsets.unwrap().remove(0);
        subset.addresses.unwrap().into_iter().map(|address| (address.node_name.unwrap(), address.ip)).collect()
    }

    #[test]
    fn the_endpoints_follow_the_nodes() {
        for seed in 0..2 {
            let mut sim = Sim::with_nodes(3);
            sim.chaos(seed, 10, |_| {});
            sim.converge();
            sim.delete(&ObjectKey::new(Resource::Node, "", "n1"));
            sim.converge();
            let gateway = |node: &str| sim.get_node(node).spec.unwrap().pod_cidr.unwrap().replace(".0/24", ".1");
            assert_eq!(listed(&sim), ["n0", "n2"].map(|node| (node.to_owned(), gateway(node))));
        }
    }
}
