//! Mirrors the Endpoints of Services without a selector into EndpointSlices, which is what netd reads.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use trellis_model::Resource;
use trellis_model::dual_stack::IpFamily;
use trellis_model::service::ServiceType;

use super::backends::{self, Group};
use super::slices::{self, Desired};
use super::{selection, service_key};
use crate::controllers::api_service;
use crate::reconcile::{Context, Controller, EventRecord, Item, ObjectKey, Plan, Priority, Watch, controller_ref};

const COMPONENT: &str = "endpoint-slice-mirroring-controller";
const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// Kubernetes' limit of mirrored addresses per subset.
const MAX_PER_SUBSET: usize = 1000;

/// See the module.
#[derive(Debug)]
pub(crate) struct MirroringController;

impl Controller for MirroringController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Vec<Watch> {
        let own =
            [Watch::primary::<Service>(), Watch::mapped::<Endpoints>(|endpoints, _| vec![service_key(endpoints)])];
        own.into_iter().chain(slices::watches()).collect()
    }

    fn priority(&self) -> Priority {
        Priority::High
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let cache = cx.cache;
        let existing = slices::existing(cache, key, MANAGER);
        let selectorless = cache.by_key::<Service>(key).is_some_and(|service| {
            let external = service.object.spec.as_ref().map(ServiceType::of) == Some(ServiceType::ExternalName);
            !external && selection::selector(&service.object).is_none()
        });
        let Some(source) = cache.by_key::<Endpoints>(key).filter(|source| selectorless && is_mirrored(source)) else {
            return slices::delete_all(&existing);
        };
        let meta = &source.object.metadata;
        let (groups, skipped) = groups_of(&source.object);
        let owner = controller_ref(Resource::Endpoints, meta);
        // Clients get the API servers' slice by name. It is an ordinary mirror otherwise, which 0.5.0 maintains too.
        let lacks_named_slice =
            *key == api_service::key() && cache.get::<EndpointSlice>(&key.namespace, &key.name).is_none();
        let fixed_name = lacks_named_slice.then_some(&*key.name);
        let labels = meta.labels.clone().unwrap_or_default();
        let desired = Desired { service: key, manager: MANAGER, owner, labels, groups, fixed_name };
        let mut plan = slices::plan(desired, &existing, &mut || cx.random());
        if skipped > 0 {
            let message = format!("Skipped {skipped} addresses: at most {MAX_PER_SUBSET} per subset are mirrored");
            let event = EventRecord::new(Resource::Endpoints, meta, COMPONENT, "TooManyAddressesToMirror", message);
            plan.events.push(event.warning());
        }
        plan
    }
}

fn is_mirrored(source: &Item<Endpoints>) -> bool {
    let annotations = source.object.metadata.annotations.as_ref();
    let is_lock = annotations.is_some_and(|a| a.contains_key("control-plane.alpha.kubernetes.io/leader"));
    !source.deleting() && !is_lock && source.label("endpointslice.kubernetes.io/skip-mirror") != Some("true")
}

/// Also returns how many addresses are over the limit; ready ones have precedence.
fn groups_of(source: &Endpoints) -> (Vec<Group>, usize) {
    let (mut groups, mut skipped) = (Vec::new(), 0);
    for subset in source.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().map(|port| EndpointPort {
            name: Some(port.name.clone().unwrap_or_default()),
            port: Some(port.port),
            protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".into())),
            app_protocol: port.app_protocol.clone(),
        });
        // Endpoints may repeat a port name; a slice may not.
        let mut ports: Vec<EndpointPort> = ports.collect();
        ports.sort_by(|a, b| a.name.cmp(&b.name));
        ports.dedup_by(|a, b| a.name == b.name);
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let mut all = ready.chain(subset.not_ready_addresses.iter().flatten().map(|address| (address, false)));
        for (address, ready) in all.by_ref().take(MAX_PER_SUBSET) {
            let Ok(ip) = address.ip.parse::<IpAddr>() else {
                continue;
            };
            let endpoint = Endpoint {
                addresses: vec![ip.to_string()],
                conditions: Some(EndpointConditions { ready: Some(ready), serving: None, terminating: None }),
                hostname: address.hostname.clone().filter(|name| !name.is_empty()),
                node_name: address.node_name.clone(),
                target_ref: address.target_ref.clone(),
                ..Endpoint::default()
            };
            backends::add(&mut groups, IpFamily::of(ip), ports.clone(), endpoint);
        }
        skipped += all.count();
    }
    (groups, skipped)
}
