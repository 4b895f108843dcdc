//! The Endpoints object of each Service that has a selector, for clients that do not read EndpointSlices.

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::Endpoint;
use trellis_model::service::{ServiceType, families};

use super::backends::{self, Group};
use super::{selection, service_key};
use crate::reconcile::{Cache, Change, Context, Controller, Item, ObjectKey, Plan, Watch, Write};

pub(super) const COMPONENT: &str = "endpoint-controller";
const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Kubernetes' limit of addresses in one object.
const MAX_ADDRESSES: usize = 1000;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct EndpointsController {
    /// The uids of the Endpoints whose Service has just been deleted. As in Kubernetes, a user's own Endpoints go with
    /// their Service; but they must stay if they are created first.
    abandoned: HashMap<ObjectKey, String>,
}

impl Controller for EndpointsController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        let mut watches = selection::watches();
        watches.push(Watch::mapped::<Endpoints>(|endpoints, _| vec![service_key(endpoints)]));
        watches
    }

    fn observe(&mut self, change: &Change, cx: &mut Context<'_>) {
        selection::observe_node(change, cx);
        if change.is::<Service>()
            && change.new_meta.is_none()
            && let Some(endpoints) = cx.cache.by_key::<Endpoints>(&change.key)
        {
            self.abandoned.insert(change.key.clone(), endpoints.uid().to_owned());
        }
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let (service, current) = (cx.cache.by_key::<Service>(key), cx.cache.by_key::<Endpoints>(key));
        if service.is_some() || self.abandoned.get(key).map(String::as_str) != current.map(|c| c.uid()) {
            self.abandoned.remove(key);
        }
        let has_endpoints =
            |s: &Service| s.spec.as_ref().is_some_and(|spec| ServiceType::of(spec) != ServiceType::ExternalName);
        let Some(service) = service.filter(|service| has_endpoints(&service.object)) else {
            let stale = current.filter(|c| c.label(MANAGED_BY) == Some(COMPONENT) || self.abandoned.contains_key(key));
            return Plan::new(stale.filter(|c| !c.deleting()).map(|c| c.delete()));
        };
        if selection::selector(&service.object).is_none() {
            return Plan::default();
        }
        let next = desired(service, current.map(|c| &c.object), cx.cache);
        Plan::new(match current {
            Some(current) => (next != current.object).then(|| current.update(next)),
            None => Some(Write::Create(next.into())),
        })
    }
}

fn desired(service: &Item<Service>, current: Option<&Endpoints>, cache: &Cache) -> Endpoints {
    let mut metadata = current.map(|current| current.metadata.clone()).unwrap_or_default();
    metadata.name = Some(service.name().into());
    metadata.namespace = Some(service.namespace().into());
    metadata.labels.insert(backends::labels(&service.object)).insert(MANAGED_BY.into(), COMPONENT.into());

    let has_ports = service.object.spec.as_ref().and_then(|s| s.ports.as_ref()).is_some_and(|ports| !ports.is_empty());
    // As in Kubernetes, only EndpointSlices have the second family.
    let primary = service.object.spec.iter().flat_map(families).next();
    let mut groups = primary.map(|family| backends::of_service(service, family, cache)).unwrap_or_default();
    groups.retain(|group| !has_ports || !group.ports.is_empty());
    let (subsets, truncated) = subsets(&groups);

    let mut annotations = metadata.annotations.take().unwrap_or_default();
    annotations.remove(OVER_CAPACITY);
    if truncated {
        annotations.insert(OVER_CAPACITY.into(), "truncated".into());
    }
    metadata.annotations = (!annotations.is_empty()).then_some(annotations);
    Endpoints { metadata, subsets: non_empty(subsets) }
}

/// One subset per group, and whether addresses were left out. Ready addresses have precedence.
pub(super) fn subsets(groups: &[Group]) -> (Vec<EndpointSubset>, bool) {
    let (mut room, mut truncated) = (MAX_ADDRESSES, false);
    let [ready, not_ready] = [true, false].map(|ready| {
        let addresses = |group: &Group| {
            let mut all: Vec<_> = group.endpoints.iter().filter(|e| readiness(e) == Some(ready)).map(address).collect();
            all.sort_by(|a, b| a.ip.cmp(&b.ip));
            truncated |= all.len() > room;
            all.truncate(room);
            room -= all.len();
            non_empty(all)
        };
        groups.iter().map(addresses).collect::<Vec<_>>()
    });
    let subsets = groups.iter().zip(ready).zip(not_ready).map(|((group, addresses), not_ready_addresses)| {
        let ports = group.ports.iter().map(|port| EndpointPort {
            name: port.name.clone().filter(|name| !name.is_empty()),
            port: port.port.unwrap_or_default(),
            protocol: port.protocol.clone(),
            app_protocol: port.app_protocol.clone(),
        });
        EndpointSubset { addresses, not_ready_addresses, ports: non_empty(ports.collect()) }
    });
    (subsets.filter(|s| s.addresses.is_some() || s.not_ready_addresses.is_some()).collect(), truncated)
}

/// Whether an endpoint is listed as ready; `None` for a terminating one, which is not listed.
fn readiness(endpoint: &Endpoint) -> Option<bool> {
    let conditions = endpoint.conditions.as_ref()?;
    conditions.ready.filter(|ready| *ready || conditions.terminating != Some(true))
}

fn address(endpoint: &Endpoint) -> EndpointAddress {
    EndpointAddress {
        ip: endpoint.addresses.first().cloned().unwrap_or_default(),
        hostname: endpoint.hostname.clone(),
        node_name: endpoint.node_name.clone(),
        target_ref: endpoint.target_ref.clone(),
    }
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}
