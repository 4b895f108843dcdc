//! Publishes node addresses as the ingress of LoadBalancer Services; netd serves them there.
//!
//! All such Services share those addresses, so each port is assigned to only one. A Service that needs a port of
//! another, or one of Trellis's own, is pending and gets an Event.

mod nodes;
mod ports;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Pod, Service};

use self::nodes::{BY_HOST_PORT, Candidate};
use self::ports::BY_PORT;
use super::slices;
use crate::reconcile::{Cache, Change, Context, Controller, EventRecord, ObjectKey, Plan, Watch};

const COMPONENT: &str = "service-controller";

/// See the module.
#[derive(Debug)]
pub struct LoadBalancerController;

impl Controller for LoadBalancerController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        let mut watches = vec![
            Watch::indexed(&BY_PORT),
            Watch::indexed(&BY_HOST_PORT),
            Watch::mapped::<Service>(|service, cache| services_on(&ports::on_nodes(service), cache)),
            Watch::mapped::<Pod>(|pod, cache| services_on(&nodes::host_ports(pod), cache)),
            Watch::observed::<Node>(),
        ];
        watches.extend(slices::watches());
        watches
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        let [old, new] = [change.before::<Node>(), change.after::<Node>()].map(|node| Candidate::of(node?));
        if old != new {
            let cache = cx.cache;
            let services = cache.index_values(&BY_PORT).flat_map(|port| cache.indexed(&BY_PORT, port));
            services.for_each(|service| cx.enqueue(service.key()));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let cache = cx.cache;
        let Some(service) = cache.by_key::<Service>(key) else { return Plan::default() };
        let is_ours = !ports::wanted(service).is_empty();
        if !is_ours && ports::assigned(service).is_empty() {
            return Plan::default();
        }
        let assignment = ports::assign(service, cache);
        let mut status = service.object.status.clone().unwrap_or_default();
        ports::record(&mut status, &assignment.ports, cx.now.time());
        let mut addresses = Vec::new();
        match assignment.conflict {
            Some(message) => {
                let meta = &service.object.metadata;
                cx.record(EventRecord::new(key.kind, meta, COMPONENT, "SyncLoadBalancerFailed", message).warning());
            }
            None if is_ours => addresses.extend(nodes::addresses(service, cache).into_iter().map(|ip| {
                LoadBalancerIngress { ip: Some(ip.to_string()), ip_mode: Some("VIP".into()), ..Default::default() }
            })),
            None => {}
        }
        if is_ours && addresses != ingress(&service.object) {
            status.load_balancer.get_or_insert_default().ingress = (!addresses.is_empty()).then_some(addresses);
        }
        if service.object.status.as_ref() == Some(&status) {
            return Plan::default();
        }
        Plan::new([service.update(Service { status: Some(status), ..service.object.clone() })])
    }
}

fn services_on(ports: &[String], cache: &Cache) -> Vec<ObjectKey> {
    ports.iter().flat_map(|port| cache.indexed(&BY_PORT, port)).map(|service| service.key()).collect()
}

fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_deref()).unwrap_or_default()
}
