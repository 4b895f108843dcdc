//! Whether a Service's Pods listen where it sends its traffic.
//!
//! A container need not declare its ports, so the evidence is a packet that each Pod sends to itself. If that is
//! refused, the node lists the Pod's sockets.

use std::collections::BTreeSet;

use trellis_model::dual_stack::IpFamily;
use trellis_model::k8s_openapi::api::core::v1::{ContainerPort, Pod, Service};
use trellis_model::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::policy::{PodView, Protocol};
use trellis_model::service::{self, is_headless};
use trellis_proto::evidence::Listener;

use super::{families, pod_info, program, sockets};
use crate::context::Context;
use crate::gather::pods::Listens;
use crate::net::families::address_in;
use crate::net::mesh::Proxy;
use crate::net::ports::protocol_name;
use crate::object::{Named, Parts, containers, int_or_string, items, text};
use crate::report::{Code, Finding, Reason};
use crate::text::some_of;

const MAX_PODS: usize = 32;
const MAX_PORTS: usize = 16;
pub(super) const GENERATED_LABELS: [&str; 5] = [
    "pod-template-hash",
    "pod-template-generation",
    "controller-revision-hash",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
];

/// One entry of a Service's `spec.ports`.
#[derive(Clone, Copy)]
pub(super) struct ServicePort<'a> {
    pub number: u16,
    pub protocol: Protocol,
    target: Option<&'a IntOrString>,
}

impl<'a> ServicePort<'a> {
    pub fn all(service: &'a Service) -> Vec<Self> {
        let parsed = items(&service.spec().ports).filter_map(|port| {
            let protocol = Protocol::parse(port.protocol.as_deref())?;
            Some(Self { number: port.port.try_into().ok()?, protocol, target: port.target_port.as_ref() })
        });
        parsed.collect()
    }

    /// The TCP port with this number or node port.
    pub fn dialed(service: &'a Service, number: u16) -> Option<Self> {
        let by_node_port = items(&service.spec().ports).find(|port| port.node_port == Some(number.into()));
        let number = by_node_port.map_or(number.into(), |port| port.port);
        Self::all(service).into_iter().find(|port| i32::from(port.number) == number && port.protocol == Protocol::Tcp)
    }

    /// `None` if the target is a name that the Pod does not have.
    pub(crate) fn target_in(self, pod: &PodView) -> Option<u16> {
        match self.target {
            Some(IntOrString::String(name)) => pod.port_named(name, self.protocol),
            Some(IntOrString::Int(number)) => u16::try_from(*number).ok(),
            None => Some(self.number),
        }
    }
}

#[derive(Clone)]
pub(super) struct Endpoint<'a> {
    pub pod: &'a Pod,
    pub view: PodView,
    pub proxy: Option<Proxy>,
}

/// Some Pods of every workload among them, the Ready ones first.
pub(super) fn sample<'a>(pods: &[&'a Pod]) -> Vec<Endpoint<'a>> {
    let mut pods = pods.to_vec();
    pods.sort_by_key(|pod| !pod_info::is_ready(pod));
    let sampled = pod_info::sample(pods, MAX_PODS, pod_info::controller_uid);
    sampled.into_iter().map(|pod| Endpoint { pod, view: PodView::from_pod(pod), proxy: Proxy::of(pod) }).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Listening(u16),
    Closed(u16),
    /// The Pod has no port with the target's name.
    Unnamed,
    /// The Pod cannot be probed, and declares only other ports.
    Undeclared(u16),
    Unknown,
}

impl Endpoint<'_> {
    /// With only its address in that family, if it has one.
    fn in_family(&self, family: IpFamily) -> Self {
        let addresses = Vec::from_iter(address_in(&self.view, family));
        Self { view: PodView { addresses, ..self.view.clone() }, ..self.clone() }
    }

    fn is_ipv6(&self) -> bool {
        self.view.addresses.first().is_some_and(std::net::IpAddr::is_ipv6)
    }

    /// `None` if that cannot be found out.
    fn accepts(&self, cx: Context<'_>, protocol: Protocol, port: u16) -> Option<bool> {
        let (namespace, pod, address) =
            (self.view.namespace.clone(), self.view.name.clone(), *self.view.addresses.first()?);
        *cx.ask(Listens { namespace, pod, address, port, udp: protocol == Protocol::Udp })?
    }

    fn declared(&self) -> impl Iterator<Item = &ContainerPort> {
        let proxy = self.proxy.as_ref().map(|proxy| &proxy.container);
        let own = containers(self.pod.spec()).filter(move |container| Some(&container.name) != proxy);
        own.flat_map(|container| items(&container.ports))
    }

    /// Whether a sidecar proxy may deliver the port's connections to a socket on a loopback address.
    fn may_be_proxied_to_loopback(&self, cx: Context<'_>, protocol: Protocol, port: u16) -> bool {
        if protocol != Protocol::Tcp || self.proxy.as_ref().is_none_or(Proxy::delivers_to_pod_address) {
            return false;
        }
        let is_there = |socket: &Listener| socket.port == u32::from(port) && sockets::is_loopback(socket);
        sockets::current(cx, self.pod).is_some_and(|listeners| sockets::tcp(listeners).any(is_there))
    }

    /// Whether the port, which was refused a moment ago, is now open on all addresses.
    fn has_opened(&self, cx: Context<'_>, protocol: Protocol, port: u16) -> bool {
        let any = if self.is_ipv6() { "::" } else { "0.0.0.0" };
        let is_open = |socket: &Listener| {
            socket.port == u32::from(port) && socket.udp == (protocol == Protocol::Udp) && socket.address == any
        };
        sockets::current(cx, self.pod).is_some_and(|listeners| listeners.sockets.iter().any(is_open))
    }

    fn state(&self, cx: Context<'_>, port: ServicePort<'_>) -> State {
        let Some(target) = port.target_in(&self.view) else { return State::Unnamed };
        if !pod_info::is_ready(self.pod) {
            return State::Unknown;
        }
        let is_target = |p: &ContainerPort| {
            p.container_port == i32::from(target) && text(&p.protocol) == protocol_name(port.protocol)
        };
        match self.accepts(cx, port.protocol, target) {
            Some(true) => State::Listening(target),
            Some(false) if self.may_be_proxied_to_loopback(cx, port.protocol, target) => {
                cx.skipped(format!("whether the sidecar proxy serves port {target}, which is open only on loopback"));
                State::Unknown
            }
            Some(false) if self.has_opened(cx, port.protocol, target) => State::Listening(target),
            Some(false) => State::Closed(target),
            None if self.declared().next().is_some() && !self.declared().any(is_target) => State::Undeclared(target),
            None => State::Unknown,
        }
    }

    fn declaration(&self) -> String {
        let describe = |port: &ContainerPort| {
            let number = match text(&port.protocol) {
                "" | "TCP" => port.container_port.to_string(),
                protocol => format!("{}/{protocol}", port.container_port),
            };
            port.name.as_ref().map_or(number.clone(), |name| format!("{number} ({name})"))
        };
        format!("pod {} declares the ports: {}", self.view.name, some_of(self.declared().map(describe)))
    }
}

pub(super) fn examine(cx: Context<'_>, service: &Service, endpoints: &[Endpoint<'_>]) -> Vec<Finding> {
    let ports = ServicePort::all(service);
    if ports.len() > MAX_PORTS {
        cx.skipped(format!("the ports of a Service after its first {MAX_PORTS}"));
    }
    let examine_family = |port: ServicePort<'_>, family: IpFamily| {
        let endpoints: Vec<_> = endpoints.iter().map(|endpoint| endpoint.in_family(family)).collect();
        families::weigh(cx, service, family, examine_port(cx, service, port, &endpoints)?)
    };
    // A port that is wrong in the primary family would be reported twice.
    let first_fault =
        |port| service::families(service.spec()).into_iter().find_map(|family| examine_family(port, family));
    ports.into_iter().take(MAX_PORTS).filter_map(first_fault).collect()
}

fn examine_port(
    cx: Context<'_>,
    service: &Service,
    port: ServicePort<'_>,
    endpoints: &[Endpoint<'_>],
) -> Option<Finding> {
    if port.protocol == Protocol::Sctp {
        let cause = format!("port {} uses SCTP, which Services do not support", port.number);
        return Some(Finding::new(Reason::WrongTargetPort, cause, "set the port's protocol to TCP or UDP"));
    }
    let states = endpoints
        .iter()
        .map(|endpoint| (endpoint, endpoint.state(cx, port)))
        .filter(|(_, state)| *state != State::Unknown);
    let (listening, broken): (Vec<_>, Vec<_>) = states.partition(|(_, state)| matches!(state, State::Listening(_)));
    if let Some((endpoint, state)) = broken.first().copied() {
        let finding = explain(cx, port, endpoint, state).with([endpoint.declaration()]);
        let [good, bad] =
            [listening, broken].map(|all| all.iter().map(|(endpoint, _)| endpoint.pod).collect::<Vec<_>>());
        return Some(if good.is_empty() { finding } else { only_some(finding, port, &good, &bad) });
    }
    let Some((endpoint, State::Listening(target))) = listening.first().copied() else { return None };
    let (number, count, protocol) = (port.number, listening.len(), protocol_name(port.protocol));
    let family = if endpoint.is_ipv6() { " over IPv6" } else { "" };
    cx.checked(format!("port {number}: {count} of {count} probed Pods listen on {protocol} port {target}{family}"));
    if is_headless(service.spec()) && target != number && endpoint.accepts(cx, port.protocol, number) == Some(false) {
        let cause = format!("a headless Service does not translate port {number} to its targetPort {target}");
        let fix = format!("connect to port {target} and set port to it, or recreate the Service with a cluster IP");
        return Some(Finding::new(Reason::WrongTargetPort, cause, fix));
    }
    None
}

/// Looks for what the Pod does instead.
fn explain(cx: Context<'_>, port: ServicePort<'_>, endpoint: &Endpoint<'_>, state: State) -> Finding {
    const FIX: &str = "set targetPort to the port that the program listens on, on all addresses";
    let (number, name) = (port.number, port.target.map(int_or_string).unwrap_or_default());
    let is_udp = port.protocol == Protocol::Udp;
    let other = if is_udp { Protocol::Tcp } else { Protocol::Udp };
    let (ours, theirs) = (protocol_name(port.protocol), protocol_name(other));
    let wrong = |cause: String, fix: &str| Finding::new(Reason::WrongTargetPort, cause, fix);
    let (cause, target) = match state {
        State::Closed(target) => {
            (format!("nothing listens on the targetPort {target} of port {number}"), Some(target.into()))
        }
        State::Undeclared(target) => {
            return wrong(format!("no container declares the {ours} targetPort {target} of port {number}"), FIX)
                .likely();
        }
        _ if endpoint.view.port_named(&name, other).is_some() => {
            let cause = format!("port {number} is {ours}, but the container port {name:?} is {theirs}");
            return wrong(cause, "give the Service's port and the container's the same protocol");
        }
        _ => (format!("port {number} has the targetPort {name:?}, but no container port has that name"), None),
    };
    let listeners = pod_info::is_ready(endpoint.pod).then(|| sockets::current(cx, endpoint.pod)).flatten();
    let Some(listeners) = listeners else { return wrong(cause, FIX) };
    let reachable = listeners.sockets.iter().filter(|socket| socket.udp == is_udp && !sockets::is_loopback(socket));
    let open: BTreeSet<u32> = reachable.map(|socket| socket.port).collect();
    let on_target = listeners.sockets.iter().filter(|socket| Some(socket.port) == target);
    let finding = match (on_target.min_by_key(|socket| socket.udp != is_udp), open.first()) {
        (Some(socket), _) if socket.udp != is_udp => wrong(
            format!("{cause} for {ours}: the program listens on {theirs}"),
            &format!("set the protocol of port {number} to {theirs}"),
        ),
        (Some(socket), _) if endpoint.is_ipv6() => {
            let cause = format!("{cause} over IPv6: the program listens only on {}", socket.address);
            let code = if sockets::is_loopback(socket) { Code::LoopbackOnly } else { Code::Ipv4Only };
            wrong(cause, "make the program listen on [::]").code(code)
        }
        (Some(socket), _) => {
            let cause = format!("{cause} at the Pod's address: the program listens only on {}", socket.address);
            wrong(cause, "make the program listen on 0.0.0.0").code(Code::LoopbackOnly)
        }
        // Some of the open ports are the proxy's.
        (None, _) if endpoint.proxy.is_some() => wrong(cause, FIX),
        (None, Some(only)) if open.len() == 1 => {
            wrong(cause, &format!("set targetPort to {only}, on which the Pod listens"))
        }
        (None, _) if target.is_some() && listeners.sockets.is_empty() => no_server(cx, endpoint.pod, cause),
        (None, _) => wrong(cause, FIX),
    };
    finding.with([sockets::describe(listeners)])
}

/// The Pod is Ready and has no socket at all, so another port would not help.
fn no_server(cx: Context<'_>, pod: &Pod, cause: String) -> Finding {
    let replaced = pod.spec().containers.iter().filter(|container| container.command.is_some()).find_map(|container| {
        let image = program::container_facts(cx, pod, &container.name)?.image.as_ref()?;
        let own = [&image.entrypoint, &image.cmd].into_iter().find(|word| !word.is_empty())?;
        Some(format!("the command of container {:?} replaces the image's own, which starts {own}", container.name))
    });
    let fix = match replaced {
        Some(_) => {
            "start the server in the container's command, or remove the command. If it starts slowly, add a readiness probe"
        }
        None => "start the server. If it starts slowly, add a readiness probe",
    };
    Finding::new(Reason::WrongTargetPort, format!("{cause}: the Pod runs no server"), fix).with(replaced)
}

/// Restates a finding that holds for the Pods `bad`, while the Pods `good` work.
fn only_some(finding: Finding, port: ServicePort<'_>, good: &[&Pod], bad: &[&Pod]) -> Finding {
    let names = |pods: &[&Pod]| some_of(pods.iter().map(|pod| pod.name()));
    let details = [finding.cause, format!("these Pods do listen: {}", names(good))];
    let details = details.into_iter().chain(finding.details);
    let is_sibling =
        |pod: &&Pod| good.iter().any(|other| pod_info::workload_name(other) == pod_info::workload_name(pod));
    if bad.iter().any(is_sibling) {
        let cause = format!("some Pods do not serve port {}: {}", port.number, names(bad));
        let fix = "read their logs, and add a readiness probe on that port so that such Pods get no traffic";
        return Finding::new(Reason::NotListening, cause, fix).with(details);
    }
    let cause = format!("the selector also matches Pods that do not serve port {}: {}", port.number, names(bad));
    let fix = match distinguishing_label(good, bad) {
        Some(label) => format!("add {label} to spec.selector, or change the labels of those Pods"),
        None => "change the labels of those Pods, or select a label that only the servers have".to_owned(),
    };
    Finding::new(Reason::SelectorTooWide, cause, fix).with(details)
}

/// A label that all good Pods have, no bad one has, and a rollout does not change.
fn distinguishing_label(good: &[&Pod], bad: &[&Pod]) -> Option<String> {
    let labels = good.first()?.labels();
    let (key, value) = labels.iter().find(|(key, value)| {
        let has = |pod: &&Pod| pod.labels().get(*key) == Some(*value);
        !GENERATED_LABELS.contains(&key.as_str()) && good.iter().all(has) && !bad.iter().any(has)
    })?;
    Some(format!("{key}={value}"))
}
