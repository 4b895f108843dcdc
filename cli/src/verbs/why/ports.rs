//! Whether a Service's Pods listen where it sends its traffic.
//!
//! A container need not declare its ports, so the evidence is a packet that each Pod sends to itself.

use std::net::{IpAddr, Ipv4Addr};

use futures::future::join_all;
use serde_json::Value;
use trellis_model::policy::{PodView, Protocol};
use trellis_proto::api::ProbeOutcome;

use super::lookup::{Lookup, containers, items, some_of, text};
use super::pod;
use super::report::{Finding, Reason};
use crate::error::CliError;
use crate::session::identity;
use crate::verbs::net::policies::typed;
use crate::verbs::net::ports::protocol_name;

const MAX_PODS: usize = 32;
const MAX_PORTS: usize = 16;
/// Other ports that are tried in a Pod that does not listen on the target port.
const MAX_ALTERNATIVES: usize = 8;

/// One entry of a Service's `spec.ports`.
#[derive(Clone, Copy)]
pub struct ServicePort<'a> {
    pub number: u16,
    pub protocol: Protocol,
    target: &'a Value,
}

impl<'a> ServicePort<'a> {
    pub fn all(service: &'a Value) -> Vec<Self> {
        let parse = |port: &'a Value| {
            let protocol = Protocol::parse(port["protocol"].as_str())?;
            Some(Self { number: port_number(&port["port"])?, protocol, target: &port["targetPort"] })
        };
        items(&service["spec"]["ports"]).filter_map(parse).collect()
    }

    /// `None` if the target is a name that the Pod does not have.
    pub fn target_in(self, pod: &PodView) -> Option<u16> {
        match self.target.as_str() {
            Some(name) => pod.port_named(name, self.protocol),
            None => port_number(self.target).or(Some(self.number)),
        }
    }
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|number| u16::try_from(number).ok())
}

pub struct Endpoint<'a> {
    pub pod: &'a Value,
    pub view: PodView,
}

/// Some Pods of every workload among them, the Ready ones first.
pub fn sample(pods: &[Value]) -> Result<Vec<Endpoint<'_>>, CliError> {
    let mut pods: Vec<&Value> = pods.iter().collect();
    pods.sort_by_key(|pod| !pod::is_ready(pod));
    let mut endpoints = Vec::new();
    for pod in pod::sample(pods, MAX_PODS, pod::controller_uid) {
        endpoints.push(Endpoint { pod, view: PodView::from_pod(&typed(pod)?) });
    }
    Ok(endpoints)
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

impl State {
    fn is_listening(self) -> bool {
        matches!(self, Self::Listening(_))
    }

    fn is_broken(self) -> bool {
        !self.is_listening() && self != Self::Unknown
    }
}

impl Endpoint<'_> {
    /// `None` if that cannot be found out. A silent UDP port is open, because a closed one is refused at once.
    async fn listens(&self, lookup: Lookup<'_>, address: IpAddr, to: (Protocol, u16)) -> Option<bool> {
        match lookup.probe(&self.view, address, to).await? {
            ProbeOutcome::Answered => Some(true),
            ProbeOutcome::TimedOut if to.0 == Protocol::Udp => Some(true),
            ProbeOutcome::Refused => Some(false),
            _ => None,
        }
    }

    async fn accepts(&self, lookup: Lookup<'_>, to: (Protocol, u16)) -> Option<bool> {
        self.listens(lookup, *self.view.addresses.first()?, to).await
    }

    fn declared(&self) -> Vec<&Value> {
        containers(&self.pod["spec"]).flat_map(|container| items(&container["ports"])).collect()
    }

    async fn state(&self, lookup: Lookup<'_>, port: ServicePort<'_>) -> State {
        let Some(target) = port.target_in(&self.view) else { return State::Unnamed };
        if !pod::is_ready(self.pod) {
            return State::Unknown;
        }
        let accepts = self.accepts(lookup, (port.protocol, target)).await;
        let declared = self.declared();
        let is_target = |p: &&Value| p["containerPort"] == target && p["protocol"] == protocol_name(port.protocol);
        match accepts {
            Some(true) => State::Listening(target),
            Some(false) => State::Closed(target),
            None if !declared.is_empty() && !declared.iter().any(is_target) => State::Undeclared(target),
            None => State::Unknown,
        }
    }

    fn declaration(&self) -> String {
        let describe = |port: &Value| {
            let number = match text(&port["protocol"]) {
                "" | "TCP" => port["containerPort"].to_string(),
                protocol => format!("{}/{protocol}", port["containerPort"]),
            };
            port["name"].as_str().map_or(number.clone(), |name| format!("{number} ({name})"))
        };
        format!("pod {} declares the ports: {}", self.view.name, some_of(self.declared().into_iter().map(describe)))
    }
}

pub async fn examine(lookup: Lookup<'_>, service: &Value, endpoints: &[Endpoint<'_>]) -> Vec<Finding> {
    let mut ports = ServicePort::all(service);
    if ports.len() > MAX_PORTS {
        lookup.skipped(format!("the ports of a Service after its first {MAX_PORTS}"));
        ports.truncate(MAX_PORTS);
    }
    let is_headless = service["spec"]["clusterIP"] == "None";
    let checks: Vec<_> = ports.into_iter().map(|port| examine_port(lookup, port, is_headless, endpoints)).collect();
    join_all(checks).await.into_iter().flatten().collect()
}

async fn examine_port(
    lookup: Lookup<'_>,
    port: ServicePort<'_>,
    is_headless: bool,
    endpoints: &[Endpoint<'_>],
) -> Option<Finding> {
    if port.protocol == Protocol::Sctp {
        let cause = format!("port {} uses SCTP, which Services do not support", port.number);
        return Some(Finding::new(Reason::WrongTargetPort, cause, "set the port's protocol to TCP or UDP"));
    }
    let probes: Vec<_> = endpoints.iter().map(|endpoint| endpoint.state(lookup, port)).collect();
    let states: Vec<(&Endpoint<'_>, State)> = endpoints.iter().zip(join_all(probes).await).collect();
    let listening: Vec<_> = states.iter().copied().filter(|(_, state)| state.is_listening()).collect();
    let broken: Vec<_> = states.iter().copied().filter(|(_, state)| state.is_broken()).collect();

    if let Some((endpoint, state)) = broken.first().copied() {
        let finding = explain(lookup, port, endpoint, state).await;
        let good: Vec<&Value> = listening.iter().map(|(endpoint, _)| endpoint.pod).collect();
        let bad: Vec<&Value> = broken.iter().map(|(endpoint, _)| endpoint.pod).collect();
        return Some(if good.is_empty() { finding } else { only_some(finding, port, &good, &bad) });
    }
    let Some((endpoint, State::Listening(target))) = listening.first().copied() else { return None };
    let protocol = protocol_name(port.protocol);
    let (number, count) = (port.number, listening.len());
    lookup.checked(format!("port {number}: {count} of {count} probed Pods listen on {protocol} port {target}"));
    if is_headless && target != number && endpoint.accepts(lookup, (port.protocol, number)).await == Some(false) {
        let cause = format!("a headless Service does not translate port {number} to its targetPort {target}");
        let fix = format!("connect to port {target} and set port to it, or recreate the Service with a cluster IP");
        return Some(Finding::new(Reason::WrongTargetPort, cause, fix));
    }
    None
}

/// Looks for what the Pod does instead.
async fn explain(lookup: Lookup<'_>, port: ServicePort<'_>, endpoint: &Endpoint<'_>, state: State) -> Finding {
    const FIX: &str = "set targetPort to the port that the program listens on, on all addresses";
    let (number, name) = (port.number, port.target);
    let other = if port.protocol == Protocol::Tcp { Protocol::Udp } else { Protocol::Tcp };
    let (ours, theirs) = (protocol_name(port.protocol), protocol_name(other));
    let wrong =
        |cause: String, fix: String| Finding::new(Reason::WrongTargetPort, cause, fix).with([endpoint.declaration()]);
    let target = match state {
        State::Closed(target) => target,
        State::Undeclared(target) => {
            return wrong(format!("no container declares the {ours} targetPort {target} of port {number}"), FIX.into());
        }
        _ if endpoint.view.port_named(text(name), other).is_some() => {
            let cause = format!("port {number} is {ours}, but the container port {name} is {theirs}");
            return wrong(cause, "give the Service's port and the container's the same protocol".into());
        }
        _ => {
            let cause = format!("port {number} has the targetPort {name}, but no container port has that name");
            return wrong(cause, FIX.into());
        }
    };
    let cause = format!("nothing listens on the targetPort {target} of port {number}");
    if endpoint.listens(lookup, Ipv4Addr::LOCALHOST.into(), (port.protocol, target)).await == Some(true) {
        let cause = format!("{cause} at the Pod's address: the program listens only on 127.0.0.1");
        return wrong(cause, "make the program listen on 0.0.0.0".into());
    }
    if endpoint.accepts(lookup, (other, target)).await == Some(true) {
        let cause = format!("{cause} for {ours}: the program listens on {theirs}");
        return wrong(cause, format!("set the protocol of port {number} to {theirs}"));
    }
    let mut candidates: Vec<u16> =
        endpoint.declared().iter().filter_map(|p| port_number(&p["containerPort"])).collect();
    candidates.truncate(MAX_ALTERNATIVES);
    // `port` and `targetPort` may be swapped.
    candidates.push(number);
    for candidate in candidates {
        if candidate != target && endpoint.accepts(lookup, (port.protocol, candidate)).await == Some(true) {
            return wrong(cause, format!("set targetPort to {candidate}, on which the Pod listens"));
        }
    }
    wrong(cause, FIX.into())
}

/// Restates a finding that holds for the Pods `bad`, while the Pods `good` work.
fn only_some(finding: Finding, port: ServicePort<'_>, good: &[&Value], bad: &[&Value]) -> Finding {
    let names = |pods: &[&Value]| some_of(pods.iter().map(|pod| identity(pod).1));
    let details = [finding.cause, format!("these Pods do listen: {}", names(good))];
    let details = details.into_iter().chain(finding.details);
    let is_sibling = |pod: &&Value| good.iter().any(|other| pod::workload_name(other) == pod::workload_name(pod));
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
fn distinguishing_label(good: &[&Value], bad: &[&Value]) -> Option<String> {
    const GENERATED: [&str; 5] = [
        "pod-template-hash",
        "pod-template-generation",
        "controller-revision-hash",
        "statefulset.kubernetes.io/pod-name",
        "apps.kubernetes.io/pod-index",
    ];
    let labels = good.first()?["metadata"]["labels"].as_object()?;
    let (key, value) = labels.iter().find(|(key, value)| {
        let has = |pod: &&Value| pod["metadata"]["labels"][key.as_str()] == **value;
        !GENERATED.contains(&key.as_str()) && good.iter().all(has) && !bad.iter().any(has)
    })?;
    Some(format!("{key}={}", text(value)))
}
