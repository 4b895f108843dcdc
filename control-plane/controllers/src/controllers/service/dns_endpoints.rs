//! The Endpoints of `kube-system/kube-dns` while it has no selector, for clients that dial endpoints, as a mesh's proxy
//! does, and for tools that check whether DNS has any.
//!
//! The only endpoint is the ClusterIP itself. It leads every Pod to its own node's netd, under the Pod's egress policy.

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::Resource;

use super::dns::{NAME, NAMESPACE};
use super::{endpoints, selection};
use crate::reconcile::{Change, Context, Controller, ObjectKey, Plan, Watch, Write};

const COMPONENT: &str = "dns-endpoints-controller";
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";

/// See the module.
#[derive(Debug)]
pub(crate) struct DnsEndpointsController;

impl Controller for DnsEndpointsController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::observed::<Service>(), Watch::observed::<Endpoints>()]
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        if (&*change.key.namespace, &*change.key.name) == (NAMESPACE, NAME) {
            cx.enqueue(ObjectKey::new(Resource::Endpoints, NAMESPACE, NAME));
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let service = cx.cache.get::<Service>(NAMESPACE, NAME).map(|service| &service.object);
        let Some(subset) = service.filter(|service| selection::selector(service).is_none()).and_then(subset) else {
            return Plan::default();
        };
        let subsets = Some(vec![subset]);
        let Some(item) = cx.cache.by_key::<Endpoints>(key) else {
            return Plan::new([Write::Create(Endpoints { metadata: metadata(), subsets }.into())]);
        };
        let is_outdated = match item.label(MANAGED_BY) {
            Some(COMPONENT) => item.object.subsets != subsets,
            // The selector has been removed.
            Some(endpoints::COMPONENT) => true,
            _ => false,
        };
        let metadata = ObjectMeta { labels: metadata().labels, ..item.object.metadata.clone() };
        Plan::new(is_outdated.then(|| item.update(Endpoints { metadata, subsets })))
    }
}

fn metadata() -> ObjectMeta {
    let labels = Some([("k8s-app".into(), NAME.into()), (MANAGED_BY.into(), COMPONENT.into())].into());
    ObjectMeta { name: Some(NAME.into()), namespace: Some(NAMESPACE.into()), labels, ..ObjectMeta::default() }
}

fn subset(service: &Service) -> Option<EndpointSubset> {
    let spec = service.spec.as_ref()?;
    let address = EndpointAddress { ip: spec.cluster_ip.clone()?, ..EndpointAddress::default() };
    let ports = spec.ports.iter().flatten().filter(|port| port.port == 53).map(|port| EndpointPort {
        name: port.name.clone(),
        port: port.port,
        protocol: port.protocol.clone(),
        app_protocol: None,
    });
    let ports: Vec<_> = ports.collect();
    (!ports.is_empty()).then(|| EndpointSubset {
        addresses: Some(vec![address]),
        ports: Some(ports),
        not_ready_addresses: None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::simulation::Sim;

    #[test]
    fn the_endpoint_is_the_cluster_ip_unless_there_is_a_selector() {
        let mut sim = Sim::with_nodes(3);
        sim.converge();
        for has_selector in [false, true, false] {
            sim.update::<Service>(NAMESPACE, NAME, |service| {
                let spec = service.spec.as_mut().unwrap();
                spec.cluster_ip.get_or_insert_with(|| "10.96.0.10".into());
                spec.selector = has_selector.then(|| [("app".into(), "coredns".into())].into());
            });
            sim.chaos(1, 10, |_| {});
            sim.converge();
            let subsets = sim.find::<Endpoints>(NAMESPACE, NAME).unwrap().subsets.into_iter().flatten();
            let listed: Vec<_> = subsets.flat_map(|subset| subset.addresses.unwrap()).map(|a| a.ip).collect();
            assert_eq!(listed, Vec::from_iter((!has_selector).then_some("10.96.0.10")));
        }
    }
}
