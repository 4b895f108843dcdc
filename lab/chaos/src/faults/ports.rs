//! Faults of Services and of Pods' ports. Each node's helper applies them and probes their effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Instant,
};

use trellis_model::k8s_openapi::api::{
    core::v1::{Service, ServicePort},
    discovery::v1::{Endpoint, EndpointPort},
};

use super::{
    Context, Injector, Observation,
    calls::{Calls, Tally},
    site::{LOOK_PERIOD, successor},
};
use crate::{
    Error, Result,
    environment::mesh,
    fault::{
        kernel::Feature,
        ports::{Effect, PodPorts},
        shaper::{Port, Protocol, Shape},
        state::WHOLE,
    },
    helper::{self, Helper, Request},
    objects::{self, Metadata, Objects, Workload, items, text},
    plan::PodTarget,
    record::{CallEffect, Contact, DependencyRecord, FaultRecord, Lapse, Proof, Reason},
    scenario::{Fault, PortName, PortScope, ServiceName},
};

/// A probe's handshake and its close, in one direction.
const PROBE_PACKETS: u64 = 4;

/// A Pod and those of its ports that the fault affects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    node: String,
    /// `NAMESPACE/NAME`
    pub name: String,
    /// Of both families, IPv4 first.
    pub addresses: Vec<IpAddr>,
    pub ports: PodPorts,
}

struct NodeState {
    helper: Helper,
    /// What the helper has confirmed, each with the Pod's [`Request::Sandbox`].
    applied: Vec<(PodPorts, String)>,
    /// When it was last brought up to date, and for which Pods.
    synchronized: Option<(Instant, Vec<PodPorts>)>,
}

impl NodeState {
    fn set(&mut self, effect: Effect, wanted: Vec<(PodPorts, String)>) -> Result<()> {
        if wanted != self.applied {
            let pods = wanted.iter().map(|(pod, _)| pod.clone()).collect();
            self.helper.call::<()>(&Request::SetPortFaults { effect, pods })?;
            self.applied = wanted;
        }
        Ok(())
    }
}

pub(super) struct PortFault {
    effect: Effect,
    scope: PortScope,
    pods: Vec<PodTarget>,
    nodes: BTreeMap<String, NodeState>,
    /// The Pods whose probe met the fault.
    proven: BTreeSet<String>,
    /// The UIDs of the Pods that were found running without the fault, and are not reported yet.
    escaped: BTreeSet<String>,
    calls: Calls,
    tally: Tally,
    /// Whether the tally saw all of the callers' traffic. It needs a Service with only TCP ports.
    is_counted: bool,
    required: bool,
    /// The caller of each probe that was sent from one.
    probes: Vec<Workload>,
    /// Whether an answer shows that a caller went around the fault. A Pod's calls to itself always do.
    is_sealed: bool,
    /// How many packets the shapers got, if that is known.
    shaped: Option<u64>,
    /// The same after the probe of a fault of replies. For UDP the helper sends that reply, whatever path calls take.
    shaped_by_probe: Option<u64>,
}

impl PortFault {
    pub fn new(fault: &Fault, effect: Effect, scope: PortScope, pods: Vec<PodTarget>) -> Self {
        Self {
            effect,
            scope,
            pods,
            nodes: BTreeMap::new(),
            proven: BTreeSet::new(),
            escaped: BTreeSet::new(),
            calls: Calls::of(fault),
            tally: Tally::default(),
            is_counted: false,
            required: fault.required,
            probes: Vec::new(),
            is_sealed: false,
            shaped: None,
            shaped_by_probe: None,
        }
    }

    fn backends(&self, cx: &Context<'_>) -> Result<Vec<Backend>> {
        let observed = cx.observed.lock();
        let objects = &observed.history.objects;
        let mut backends: Vec<Backend> = match &self.scope {
            PortScope::Service { service, port } => service_backends(objects, service, port.as_ref())?,
            PortScope::Pods { port } => {
                self.pods.iter().filter_map(|pod| pod_backend(objects, &successor(objects, pod)?, *port)).collect()
            }
        };
        let callers: Option<BTreeSet<_>> = self
            .has_callers()
            .then(|| self.calls.pods(objects).into_iter().flat_map(|caller| caller.addresses).collect());
        for PodPorts { uid, ports, clients, .. } in backends.iter_mut().map(|backend| &mut backend.ports) {
            let tunnel = objects.pod(uid.as_str()).and_then(|pod| mesh::tunnel_port(pod, ports));
            ports.extend(tunnel);
            clients.clone_from(&callers);
        }
        let on_host_network =
            |backend: &&Backend| objects.pod(&backend.ports.uid).is_some_and(objects::uses_host_network);
        match backends.iter().find(on_host_network) {
            Some(backend) => Err(Error::lacking(
                format!("Pod {} uses the node's network", backend.name),
                "use a `loss`, `delay` or `partition` fault of its node",
            )),
            None => Ok(backends),
        }
    }

    /// Brings every running node to the current backends. One node's failure does not hold up the others.
    fn synchronize(&mut self, cx: &Context<'_>) -> Result<()> {
        let backends = self.backends(cx)?;
        self.nodes.retain(|node, _| !cx.is_powered_off(node));
        let nodes: BTreeSet<String> =
            backends.iter().map(|backend| backend.node.clone()).chain(self.nodes.keys().cloned()).collect();
        let mut result = Ok(());
        for node in nodes.iter().filter(|node| cx.is_running(node)) {
            let own: Vec<&Backend> = backends.iter().filter(|backend| backend.node == *node).collect();
            result = result.and(self.apply(cx, node, own.iter().map(|backend| backend.ports.clone()).collect()));
        }
        for backend in &backends {
            if self.has_fault(backend) {
                self.proven.insert(backend.name.clone());
            }
        }
        result
    }

    fn has_fault(&self, backend: &Backend) -> bool {
        self.nodes.get(&backend.node).is_some_and(|state| state.applied.iter().any(|(pod, _)| *pod == backend.ports))
    }

    fn apply(&mut self, cx: &Context<'_>, node: &str, pods: Vec<PodPorts>) -> Result<()> {
        self.start_helper(cx, node)?;
        let Some(state) = self.nodes.get_mut(node) else { return Ok(()) };
        if state.synchronized.as_ref().is_some_and(|(at, last)| *last == pods && at.elapsed() < LOOK_PERIOD) {
            return Ok(());
        }
        let mut running = Vec::new();
        for pod in &pods {
            match state.helper.call::<Option<String>>(&Request::Sandbox { pod_uid: pod.uid.clone() }) {
                Ok(sandbox) => running.extend(sandbox.map(|sandbox| (pod.clone(), sandbox))),
                Err(error) => {
                    // The helper is gone, and its faults with it.
                    self.nodes.remove(node);
                    return Err(error);
                }
            }
        }
        let (kept, new): (Vec<_>, Vec<_>) = running.iter().cloned().partition(|pod| state.applied.contains(pod));
        self.escaped.extend(new.into_iter().map(|(pod, _)| pod.uid));
        // In two steps, because a new sandbox may have the UID and the address of the old one.
        state.set(self.effect, kept)?;
        state.set(self.effect, running)?;
        state.synchronized = Some((Instant::now(), pods));
        Ok(())
    }

    fn start_helper(&mut self, cx: &Context<'_>, node: &str) -> Result<()> {
        if !self.nodes.contains_key(node) {
            let state = NodeState { helper: Helper::start(cx.lab, node)?, applied: Vec::new(), synchronized: None };
            self.nodes.insert(node.to_owned(), state);
        }
        Ok(())
    }

    fn has_callers(&self) -> bool {
        !self.calls.from.is_empty()
    }

    /// Each call tries another caller or port, because a NetworkPolicy or another fault may block some.
    fn probe_from_caller(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let backends = self.backends(cx)?;
        let callers = self.calls.pods(&cx.observed.lock().history.objects);
        let mut routes = Vec::new();
        for backend in backends.iter().filter(|backend| self.has_fault(backend) && cx.is_running(&backend.node)) {
            for caller in
                callers.iter().filter(|caller| caller.pod.uid != backend.ports.uid && cx.is_running(&caller.pod.node))
            {
                routes.extend(backend.ports.ports.iter().map(|port| (&caller.pod, &caller.workload, backend, port)));
            }
        }
        self.is_sealed =
            callers.iter().all(|caller| backends.iter().all(|backend| backend.ports.uid != caller.pod.uid));
        self.is_counted = self.calls.is_watched()
            && !routes.is_empty()
            && routes.iter().all(|(.., port)| port.protocol == Protocol::Tcp);
        // Where the counts cannot show that the callers are masqueraded, the probe must take their way.
        let shows_bypass = self.is_counted && self.is_sealed;
        let through_service = |backend: &Backend, port: Port| {
            service_address(&cx.observed.lock().history.objects, backend, port).filter(|_| !shows_bypass)
        };
        if routes.iter().any(|&(.., backend, port)| through_service(backend, *port).is_some()) {
            routes.retain(|&(.., backend, port)| through_service(backend, *port).is_some());
        }
        let unproven = if cx.others.is_empty() { Observation::NotYet } else { Observation::Masked };
        let Some(&(caller, workload, backend, port)) = routes.get(self.probes.len() % routes.len().max(1)) else {
            return Ok(unproven("no caller is running, other than its target".to_owned()));
        };
        self.probes.push(workload.clone());
        let to = through_service(backend, *port).unwrap_or((backend.ports.address, port.number).into());
        let probe = Request::ProbePort { pod_uid: caller.uid.clone(), to, protocol: port.protocol };
        let refused: bool = helper::ask(cx.lab, &caller.node, &probe)?;
        let met = match self.nodes.get_mut(&backend.node) {
            Some(state) if self.effect != Effect::Reset => {
                state.helper.call::<u64>(&Request::CountShaped { pod_uid: backend.ports.uid.clone() })? > 0
            }
            _ => refused,
        };
        if matches!(self.effect, Effect::Replies(_)) {
            self.shaped_by_probe = self.count_shaped(cx);
        }
        let probe = format!("a probe from {caller} to {}", backend.name);
        Ok(if met {
            Observation::Seen(format!("{probe} met the fault"))
        } else {
            unproven(format!("{probe} did not arrive; where the cluster masquerades callers, leave out `from`"))
        })
    }

    /// `None` if a Pod has left with its count.
    fn count_shaped(&mut self, cx: &Context<'_>) -> Option<u64> {
        let mut counts = Vec::new();
        for (_, state) in self.nodes.iter_mut().filter(|(node, _)| cx.is_running(node)) {
            for (pod, _) in &state.applied {
                counts.push(state.helper.call::<u64>(&Request::CountShaped { pod_uid: pod.uid.clone() }).ok()?);
            }
        }
        (self.effect != Effect::Reset && counts.len() == self.proven.len()).then(|| counts.iter().sum())
    }

    fn contacts(&self, record: &FaultRecord) -> Vec<(Workload, Contact)> {
        let is_sealed = self.is_sealed && record.gaps.is_empty();
        let effect = if is_sealed { record.call_effect() } else { CallEffect::Other };
        let shaped_only_probes = self.shaped.is_some_and(|count| count <= PROBE_PACKETS * self.probes.len() as u64);
        self.tally.contacts(|during, usual| {
            if is_sealed && shaped_only_probes && during.answers >= Contact::MIN_ANSWERS {
                return Some(Contact::Bypassed);
            }
            Contact::with_port_fault(effect, during, usual)
        })
    }

    fn proven_pods(&self) -> String {
        Vec::from_iter(self.proven.iter().map(String::as_str)).join(", ")
    }
}

impl Injector for PortFault {
    fn check_support(&self, lab: &dyn crate::backend::ChaosTarget) -> Result<()> {
        helper::require_kernel(lab, if self.effect == Effect::Reset { Feature::Reject } else { Feature::Shaping })
    }

    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        if self.has_callers() {
            self.calls.check(&cx.observed.lock().history.objects)?;
        }
        if self.backends(cx)?.is_empty() {
            return Err(Error::format("its target", "it has no Pod with an address"));
        }
        Ok(())
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        let backends = self.backends(cx)?;
        let mut running = backends.iter().filter(|backend| cx.is_running(&backend.node));
        running.try_for_each(|backend| self.start_helper(cx, &backend.node))
    }

    fn describe(&self, cx: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        let name = match &self.scope {
            PortScope::Service { service, port: None } => format!("Service {service}"),
            PortScope::Service { service, port: Some(port) } => format!("Service {service}:{port}"),
            PortScope::Pods { port } => format!("port {port} of {targets}"),
        };
        record.label = format!("{} on {name}{}", self.effect, self.calls.label_suffix());
        let effect = match self.effect {
            Effect::Reset => CallEffect::Resets,
            Effect::Shape(Shape::Loss(WHOLE)) | Effect::Replies(Shape::Loss(WHOLE)) => CallEffect::Drops,
            _ => CallEffect::Other,
        };
        record.dependency =
            Some(DependencyRecord { name, effect, spares_pods: self.has_callers(), ..DependencyRecord::default() });
        let names: BTreeSet<String> = self.backends(cx).into_iter().flatten().map(|backend| backend.name).collect();
        record.pods = Vec::from_iter(names);
    }

    /// A Pod that is just starting or ending may refuse the fault. `prove_effect` tries again, and reports the error.
    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        let _ = self.synchronize(cx);
        self.escaped.clear();
        if self.calls.is_watched() {
            cx.callers.lock().start(cx, &self.calls, 0);
        }
        Ok(())
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        if self.calls.is_watched() {
            // Follows new callers. That one is not counted is no gap in the fault.
            cx.callers.lock().lapses(cx, &self.calls);
        }
        let error = self.synchronize(cx).err().map(|error| Reason::Error(error.to_string()));
        let backends = self.backends(cx).unwrap_or_default();
        let escaped = std::mem::take(&mut self.escaped);
        // That a Pod does not run is a lapse only if the fault names it.
        let mut reasons: BTreeMap<String, Reason> =
            self.pods.iter().map(|pod| (pod.to_string(), Reason::NotRunning)).collect();
        for backend in backends {
            match (self.has_fault(&backend), &error) {
                (true, _) if escaped.contains(&backend.ports.uid) => reasons.insert(backend.name, Reason::Restarted),
                (true, _) => reasons.remove(&backend.name),
                (false, Some(error)) => reasons.insert(backend.name, error.clone()),
                (false, None) => None,
            };
        }
        reasons.into_iter().map(|(name, reason)| Lapse { target: format!("Pod {name}"), reason }).collect()
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.synchronize(cx)?;
        if !self.proven.is_empty() && self.has_callers() {
            return self.probe_from_caller(cx);
        }
        if !self.proven.is_empty() {
            return Ok(Observation::Seen(format!("probes of {} met the fault", self.proven_pods())));
        }
        let backends = self.backends(cx)?;
        if backends.is_empty() || backends.iter().any(|backend| cx.is_running(&backend.node)) {
            return Ok(Observation::NotYet("its target has no running Pod with an address".to_owned()));
        }
        Ok(Observation::Masked("other faults have stopped the nodes of its Pods".to_owned()))
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        if self.calls.is_watched() {
            self.tally = cx.callers.lock().stop(cx, &self.calls).without_probes(&self.probes);
        }
        if self.calls.is_watched() || self.shaped_by_probe.is_some() {
            self.shaped = self.count_shaped(cx);
        }
        let mut result = Ok(());
        // The helper of a frozen node exits, and so ends the fault, when the node is resumed.
        for (node, mut state) in std::mem::take(&mut self.nodes) {
            if cx.is_running(&node) {
                result =
                    result.and(state.helper.call(&Request::SetPortFaults { effect: self.effect, pods: Vec::new() }));
            }
        }
        result
    }

    /// A probe proves the fault also for a caller that never calls.
    fn conclude(&self, record: &mut FaultRecord) {
        self.tally.add_to(record);
        let (contacts, label) = (self.contacts(record), &record.label);
        if let Some(dependency) = &mut record.dependency {
            dependency.contacts.clone_from(&contacts);
        }
        if let Some((caller, _)) = contacts.iter().find(|(_, contact)| *contact == Contact::Bypassed) {
            record.effect = Proof::Failed(format!(
                "the calls of {caller} went around it; where the cluster masquerades callers, leave out `from`"
            ));
        }
        let was_met = contacts.iter().any(|(_, contact)| *contact == Contact::Met);
        if !self.has_callers() || was_met || !matches!(record.effect, Proof::Proven(_)) {
            return;
        }
        let why = if self.is_counted {
            "no caller sent anything to the Service; add a check that makes one do so"
        } else {
            "no reply went to a caller; cause a call, and where the cluster masquerades callers, leave out `from`"
        };
        if !self.is_counted && (self.shaped.is_none() || self.shaped != self.shaped_by_probe) {
            record
                .notes
                .push(format!("Whether a caller met \"{label}\" is unknown: only TCP to a Service is counted."));
        } else if self.required {
            record.effect = Proof::Failed(why.to_owned());
        } else {
            record.notes.push(format!("\"{label}\" had no effect: {why}."));
        }
    }

    /// `undo` succeeds only after the helpers have looked.
    fn prove_undone(&mut self, _: &Context<'_>) -> Result<Observation> {
        if self.proven.is_empty() {
            return Ok(Observation::Masked("it reached no Pod".to_owned()));
        }
        Ok(Observation::Seen(format!("the kernel no longer diverts or rejects packets of {}", self.proven_pods())))
    }
}

/// A cluster IP and port through which callers reach this port of the backend.
fn service_address(objects: &Objects, backend: &Backend, port: Port) -> Option<SocketAddr> {
    backend.addresses.iter().find_map(|address| service_of_endpoint(objects, *address, port))
}

fn service_of_endpoint(objects: &Objects, address: IpAddr, port: Port) -> Option<SocketAddr> {
    let is_own = |endpoint: &Endpoint| {
        endpoint.addresses.contains(&address.to_string())
            && endpoint.conditions.as_ref().is_none_or(|conditions| conditions.ready != Some(false))
    };
    objects.of::<Service>().find_map(|service| {
        let spec = objects::service_spec(service);
        let slice = objects.slices_of(service).find(|slice| slice.endpoints.iter().flatten().any(is_own))?;
        let target = items(&slice.ports).find(|target| target_port(target) == Some(port))?;
        let declared = items(&spec.ports).find(|declared| text(&declared.name) == text(&target.name))?;
        let cluster_ip = objects::cluster_ips(service).into_iter().find(|own| own.is_ipv4() == address.is_ipv4())?;
        Some(SocketAddr::new(cluster_ip, declared.port.try_into().ok()?))
    })
}

fn pod_backend(objects: &Objects, pod: &PodTarget, number: u16) -> Option<Backend> {
    let ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| Port { protocol, number }).into();
    let ports = PodPorts { uid: pod.uid.clone(), address: pod.address?, ports, clients: None };
    let addresses = objects.pod(&pod.uid).map(objects::pod_ips).unwrap_or_default();
    Some(Backend { node: pod.node.clone(), name: pod.to_string(), addresses, ports })
}

/// The Service's Pods, also those that are not Ready, with the target ports of `port`.
pub(crate) fn service_backends(
    objects: &Objects,
    service: &ServiceName,
    port: Option<&PortName>,
) -> Result<Vec<Backend>> {
    let invalid = |why: String| Error::Format { what: format!("Service {service}"), why };
    let object = objects.get::<Service>(&service.namespace, &service.name);
    let object = object.ok_or_else(|| invalid("it does not exist".to_owned()))?;
    let is_selected = |declared: &&ServicePort| match port {
        None => true,
        Some(PortName::Number(number)) => declared.port == i32::from(number.get()),
        Some(PortName::Name(name)) => declared.name.as_ref() == Some(name),
    };
    let selected: Vec<&str> =
        items(&objects::service_spec(object).ports).filter(is_selected).map(|declared| text(&declared.name)).collect();
    if selected.is_empty() {
        return Err(invalid(port.map_or("it has no ports".to_owned(), |port| format!("it has no port {port}"))));
    }
    let mut backends: BTreeMap<String, Backend> = BTreeMap::new();
    for slice in objects.slices_of(object) {
        let ports = items(&slice.ports).filter(|target| selected.contains(&text(&target.name)));
        let ports: BTreeSet<Port> = ports.filter_map(target_port).collect();
        for backend in slice.endpoints.iter().flatten().filter_map(|endpoint| endpoint_backend(objects, endpoint)) {
            backends.entry(backend.name.clone()).or_insert(backend).ports.ports.extend(&ports);
        }
    }
    Ok(backends.into_values().filter(|backend| !backend.ports.ports.is_empty()).collect())
}

fn target_port(port: &EndpointPort) -> Option<Port> {
    let protocol = match text(&port.protocol) {
        "TCP" | "" => Protocol::Tcp,
        "UDP" => Protocol::Udp,
        _ => return None,
    };
    Some(Port { protocol, number: port.port?.try_into().ok()? })
}

fn endpoint_backend(objects: &Objects, endpoint: &Endpoint) -> Option<Backend> {
    let pod = objects.pod(text(&endpoint.target_ref.as_ref()?.uid))?;
    let mut addresses = BTreeSet::from_iter(objects::pod_ips(pod));
    addresses.insert(endpoint.addresses.first()?.parse().ok()?);
    let IpAddr::V4(address) = *addresses.first()? else { return None };
    Some(Backend {
        node: objects::node_of(pod).to_owned(),
        name: format!("{}/{}", pod.namespace(), pod.name()),
        addresses: Vec::from_iter(addresses),
        ports: PodPorts { uid: pod.uid().to_owned(), address, ports: BTreeSet::new(), clients: None },
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn objects() -> Objects {
        let meta = |name: &str| json!({"namespace": "shop", "name": name, "uid": name});
        let mut slice = json!({"kind": "EndpointSlice", "metadata": meta("db-abc"),
            "ports": [{"name": "sql", "port": 5433, "protocol": "TCP"}, {"name": "log", "port": 514, "protocol": "UDP"}],
            "endpoints": [{"addresses": ["10.244.1.2"], "conditions": {"ready": false}, "targetRef": {"uid": "db-0"}}]});
        slice["metadata"]["labels"] = json!({"kubernetes.io/service-name": "db"});
        Objects::with([
            json!({"kind": "Service", "metadata": meta("db"),
                "spec": {"ports": [{"name": "sql", "port": 5432}, {"name": "log", "port": 514}]}}),
            json!({"kind": "Pod", "metadata": meta("db-0"), "spec": {"nodeName": "n2"}}),
            slice,
        ])
    }

    #[test]
    fn a_services_port_stands_for_the_target_port_of_every_pod() {
        let service = ServiceName { namespace: "shop".to_owned(), name: "db".to_owned() };
        let numbers = |port: Option<PortName>| {
            let backends = service_backends(&objects(), &service, port.as_ref()).map_err(|error| error.to_string());
            backends.map(|found| Vec::from_iter(found[0].ports.ports.iter().map(|port| port.number)))
        };
        assert_eq!(numbers(None).unwrap(), [5433, 514]);
        assert_eq!(numbers(Some(PortName::Number(5432.try_into().unwrap()))).unwrap(), [5433]);
        assert_eq!(numbers(Some(PortName::Name("log".to_owned()))).unwrap(), [514]);
        assert_eq!(numbers(Some(PortName::Name("web".to_owned()))).unwrap_err(), "Service shop/db: it has no port web");
    }

    #[test]
    fn an_ipv6_service_has_backends_and_an_address_for_probes() {
        let labels = json!({"kubernetes.io/service-name": "db"});
        let meta = |name: &str| json!({"namespace": "shop", "name": name, "uid": name, "labels": labels});
        let objects = Objects::with([
            json!({"kind": "Service", "metadata": meta("db"), "spec": {"clusterIP": "fd02::9", "ports": [{"port": 80}]}}),
            json!({"kind": "Pod", "metadata": meta("db-0"),
                "status": {"podIP": "10.244.1.2", "podIPs": [{"ip": "10.244.1.2"}, {"ip": "fd01::2"}]}}),
            json!({"kind": "EndpointSlice", "metadata": meta("db-abc"), "ports": [{"port": 8080}],
                "endpoints": [{"addresses": ["fd01::2"], "targetRef": {"uid": "db-0"}}]}),
        ]);
        let service = ServiceName { namespace: "shop".to_owned(), name: "db".to_owned() };
        let backend = service_backends(&objects, &service, None).unwrap().remove(0);
        let port = Port { protocol: Protocol::Tcp, number: 8080 };
        assert_eq!(service_address(&objects, &backend, port), "[fd02::9]:80".parse().ok());
    }

    #[test]
    fn a_probe_also_takes_a_service_with_session_affinity() {
        let labels = json!({"kubernetes.io/service-name": "db"});
        let meta = |name: &str| json!({"namespace": "shop", "name": name, "uid": name, "labels": labels});
        let spec = json!({"clusterIP": "10.96.0.9", "sessionAffinity": "ClientIP", "ports": [{"port": 80}]});
        let objects = Objects::with([
            json!({"kind": "Service", "metadata": meta("db"), "spec": spec}),
            json!({"kind": "EndpointSlice", "metadata": meta("db-abc"), "ports": [{"port": 8080}],
                "endpoints": [{"addresses": ["10.244.1.2"]}]}),
        ]);
        let address = "10.244.1.2".parse().unwrap();
        let ports = PodPorts { uid: "db-0".into(), address, ports: BTreeSet::new(), clients: None };
        let backend = Backend { node: "n2".into(), name: "shop/db-0".into(), addresses: vec![address.into()], ports };
        let port = Port { protocol: Protocol::Tcp, number: 8080 };
        assert_eq!(service_address(&objects, &backend, port), "10.96.0.9:80".parse().ok());
    }
}
