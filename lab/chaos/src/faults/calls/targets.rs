//! Finds the Pods that a fault's `from` names, and the addresses that they call.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use trellis_diagnose::net::mesh::Proxy;
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};

use crate::{
    Error, Result,
    checks::canary,
    fault::{calls::Rule, shaper::Protocol},
    faults::{dns, ports::service_backends},
    objects::{self, Metadata, Objects, PodState, Workload},
    plan::{PodTarget, matches_selector},
    scenario::{Action, Caller, Fault, PortName, PortScope, ServiceName},
};

const MAX_CALLERS: usize = 256;

/// The calls that a fault is about. Equal faults share their counters.
#[derive(Clone, PartialEq)]
pub(crate) struct Calls {
    action: Action,
    /// Empty for all callers.
    pub from: Vec<Caller>,
}

pub(crate) struct CallerPod {
    pub pod: PodTarget,
    pub addresses: Vec<IpAddr>,
    pub workload: Workload,
    pub is_meshed: bool,
}

#[derive(Clone, Default)]
pub(super) struct Destinations {
    pub service: BTreeSet<SocketAddr>,
    /// For a headless Service, and for callers that choose endpoints themselves, such as Ingress controllers.
    endpoints: BTreeSet<SocketAddr>,
}

impl Destinations {
    /// A sidecar's own connections to the endpoints would pass the proxy a second time.
    pub fn of(&self, caller: &CallerPod) -> BTreeSet<SocketAddr> {
        let endpoints =
            self.endpoints.iter().filter(|endpoint| !caller.is_meshed && !caller.addresses.contains(&endpoint.ip()));
        // A Pod that started before IPv6 was turned on has no such address.
        let is_reachable = |to: &SocketAddr| caller.addresses.iter().any(|own| own.is_ipv4() == to.is_ipv4());
        self.service.iter().chain(endpoints).copied().filter(is_reachable).collect()
    }
}

impl Calls {
    pub fn of(fault: &Fault) -> Self {
        Self { action: fault.action.clone(), from: fault.from.clone() }
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.rule() != Rule::Count || (self.service().is_some() && !self.from.is_empty())
    }

    pub fn rule(&self) -> Rule {
        match &self.action {
            Action::Http { fault, .. } => Rule::Http(fault.clone()),
            Action::Dns(fault) => Rule::Dns(fault.clone()),
            _ => Rule::Count,
        }
    }

    pub fn service(&self) -> Option<(&ServiceName, Option<&PortName>)> {
        let (Action::Http { scope, .. } | Action::Ports { scope, .. }) = &self.action else { return None };
        let PortScope::Service { service, port } = scope else { return None };
        Some((service, port.as_ref()))
    }

    /// The nodes send the checks' requests.
    pub(crate) fn includes_nodes(&self) -> bool {
        self.from.is_empty() && matches!(self.action, Action::Http { .. })
    }

    pub(crate) fn label_suffix(&self) -> String {
        let callers: Vec<String> = self.from.iter().map(Caller::to_string).collect();
        if callers.is_empty() { String::new() } else { format!(" from {}", callers.join(", ")) }
    }

    pub fn pods(&self, objects: &Objects) -> Vec<CallerPod> {
        let is_selected = |pod: &&Pod| self.from.is_empty() || self.from.iter().any(|caller| selects(caller, pod));
        let caller = |object: &Pod| {
            let (pod, workload) = (PodTarget::of(object), Workload::of(object));
            CallerPod { addresses: objects::pod_ips(object), pod, workload, is_meshed: Proxy::of(object).is_some() }
        };
        candidates(objects)
            .filter(is_selected)
            .filter(|pod| !objects::uses_host_network(pod))
            .map(caller)
            .filter(|caller| caller.pod.address.is_some())
            .collect()
    }

    pub(super) fn destinations(&self, objects: &Objects) -> Result<Destinations> {
        let mut found = Destinations::default();
        let Some((service, port)) = self.service() else {
            found.service.insert((dns::server(objects)?, 53).into());
            return Ok(found);
        };
        for backend in service_backends(objects, service, port)? {
            let tcp = backend.ports.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
            for port in tcp {
                found.endpoints.extend(backend.addresses.iter().map(|address| SocketAddr::new(*address, port.number)));
            }
        }
        let object = objects.get::<Service>(&service.namespace, &service.name);
        let spec = object.and_then(|object| object.spec.clone()).unwrap_or_default();
        let addresses = object.map(objects::cluster_ips).unwrap_or_default();
        for declared in spec.ports.unwrap_or_default() {
            let Ok(number) = u16::try_from(declared.port) else { continue };
            let is_selected = port.is_none_or(|port| match port {
                PortName::Number(wanted) => wanted.get() == number,
                PortName::Name(name) => declared.name.as_ref() == Some(name),
            });
            if is_selected && declared.protocol.is_none_or(|protocol| protocol == "TCP") {
                found.service.extend(addresses.iter().map(|address| SocketAddr::new(*address, number)));
            }
        }
        Ok(found)
    }

    /// Refuses a caller or a Service that the fault cannot reach.
    pub fn check(&self, objects: &Objects) -> Result<()> {
        let invalid = |what: &str, why: String| Err(Error::Format { what: what.to_owned(), why });
        for caller in &self.from {
            let pods: Vec<&Pod> = candidates(objects).filter(|pod| selects(caller, pod)).collect();
            if pods.is_empty() {
                return invalid("`from`", format!("no Pod matches {caller}"));
            }
            if let Some(pod) = pods.into_iter().find(|pod| objects::uses_host_network(pod)) {
                return invalid("`from`", format!("Pod {} uses the node's network", PodTarget::of(pod)));
            }
        }
        let count = self.pods(objects).len();
        if count > MAX_CALLERS {
            return invalid("its callers", format!("there are {count} Pods; select at most {MAX_CALLERS} with `from`"));
        }
        if self.rule() != Rule::Count {
            let Destinations { service, endpoints } = self.destinations(objects)?;
            if service.is_empty() && endpoints.is_empty() {
                return invalid("its Service", "it has no address with a TCP port".to_owned());
            }
        }
        Ok(())
    }
}

fn candidates(objects: &Objects) -> impl Iterator<Item = &Pod> {
    objects.pods().filter(|pod| pod.namespace() != canary::NAMESPACE && PodState::of(pod) != PodState::Gone)
}

fn selects(caller: &Caller, pod: &Pod) -> bool {
    match caller {
        Caller::Workload(workload) => Workload::of(pod) == *workload,
        Caller::Pods { namespace, selector } => pod.namespace() == namespace && matches_selector(pod, selector),
    }
}
