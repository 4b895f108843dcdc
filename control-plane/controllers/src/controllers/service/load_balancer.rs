//! Publishes the addresses of the Ready nodes as the ingress of LoadBalancer Services; netd serves them there.
//!
//! All such Services share those addresses, so each port can belong to only one. A Service that needs a port of
//! another, or one of Trellis's own, stays pending and gets an Event.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, Node, Service};
use trellis_model::service::ServiceType;

use super::backends::is_routable;
use crate::reconcile::builtin::ready_status;
use crate::reconcile::{Cache, Change, Context, Controller, EventRecord, Index, Item, ObjectKey, Plan, Watch};

const COMPONENT: &str = "service-controller";
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The default ports of the API, Raft, the node agent and gossip. netd does not forward them, whatever the protocol.
const RESERVED: [&str; 4] = ["6443/", "2380/", "10250/", "7946/"];

const BY_PORT: Index<Service> = Index::new("load-balancer-port", ports);

/// See the module.
#[derive(Debug)]
pub struct LoadBalancerController;

impl Controller for LoadBalancerController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        let sharing_a_port = Watch::mapped::<Service>(|service, cache| {
            ports(service).iter().flat_map(|port| cache.indexed(&BY_PORT, port)).map(|other| other.key()).collect()
        });
        vec![sharing_a_port, Watch::indexed(&BY_PORT), Watch::observed::<Node>()]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let [old, new] = [change.before::<Node>(), change.after::<Node>()].map(|node| node.and_then(|n| address(n)));
        if old != new {
            let cache = cx.cache;
            let services = cache.index_values(&BY_PORT).flat_map(|port| cache.indexed(&BY_PORT, port));
            services.for_each(|service| cx.enqueue(service.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let cache = cx.cache;
        let Some(service) = cache.by_key::<Service>(key).filter(|s| !ports(s).is_empty()) else {
            return Plan::default();
        };
        let mut addresses = BTreeSet::new();
        match conflict(service, cache) {
            Some(message) => {
                let meta = &service.object.metadata;
                cx.record(EventRecord::new(key.kind, meta, COMPONENT, "SyncLoadBalancerFailed", message).warning());
            }
            None => addresses.extend(cache.all::<Node>().filter_map(|node| address(node))),
        }
        let entry = |ip: Ipv4Addr| LoadBalancerIngress {
            ip: Some(ip.to_string()),
            ip_mode: Some("VIP".into()),
            ..Default::default()
        };
        let next: Vec<_> = addresses.into_iter().map(entry).collect();
        if next == ingress(&service.object) {
            return Plan::default();
        }
        let mut object = service.object.clone();
        let ingress = (!next.is_empty()).then_some(next);
        object.status.get_or_insert_default().load_balancer = Some(LoadBalancerStatus { ingress });
        Plan::new([service.update(object)])
    }
}

/// The ports, like `80/TCP`, of a LoadBalancer Service. Empty if it has a class, which names another implementation.
fn ports(service: &Item<Service>) -> Vec<String> {
    let spec = service.object.spec.iter();
    let ours =
        spec.filter(|spec| ServiceType::of(spec) == ServiceType::LoadBalancer && spec.load_balancer_class.is_none());
    let ports = ours.flat_map(|spec| spec.ports.iter().flatten());
    ports.map(|port| format!("{}/{}", port.port, port.protocol.as_deref().unwrap_or("TCP"))).collect()
}

fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}

/// The address on which a node serves LoadBalancer Services.
fn address(node: &Item<Node>) -> Option<Ipv4Addr> {
    if ready_status(&node.object) != Some("True") || node.label(EXCLUDED).is_some() {
        return None;
    }
    let internal = node.object.status.as_ref()?.addresses.iter().flatten().filter(|a| a.type_ == "InternalIP");
    internal.filter_map(|a| a.address.parse().ok()).find(|ip| is_routable(*ip))
}

/// Why a Service cannot have its ports. One that is published keeps them; of two that are, the older one does.
fn conflict(service: &Item<Service>, cache: &Cache) -> Option<String> {
    let rank = |s: &Item<Service>| (ingress(&s.object).is_empty(), cache.meta(&s.key()).map(|meta| meta.created));
    ports(service).iter().find_map(|port| {
        if RESERVED.iter().any(|number| port.starts_with(number)) {
            return Some(format!("Port {port} of the nodes is reserved for Trellis; choose another port"));
        }
        let holder = cache
            .indexed(&BY_PORT, port)
            .find(|other| rank(other) < rank(service) && !ingress(&other.object).is_empty())?;
        Some(format!("Port {port} of the nodes is used by {}; choose another port", holder.key()))
    })
}
