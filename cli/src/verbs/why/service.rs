//! Why a Service does not answer: its selector, its Pods, its target ports, or a policy.

use std::time::Duration;

use serde_json::Value;
use trellis_model::policy::{PodView, Protocol, compile};
use trellis_proto::api::ProbeOutcome;

use super::lookup::{Lookup, containers, items, some_of, text};
use super::pod;
use super::report::{Finding, Reason, Report};
use crate::error::CliError;
use crate::kinds::{self, Kind};
use crate::session::{Query, identity};
use crate::verbs::net::policies::{Policies, typed};
use crate::verbs::net::probe;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn examine(lookup: Lookup<'_>, service: &Value) -> Result<Report, CliError> {
    let spec = &service["spec"];
    if let Some(alias) = spec["externalName"].as_str() {
        return Ok(Report::new(service, format!("an alias for {alias}"), []));
    }
    let Some(selector) = spec["selector"].as_object().filter(|selector| !selector.is_empty()) else {
        return without_selector(lookup, service).await;
    };
    let (mut pods, others): (Vec<Value>, Vec<Value>) = (lookup.list(Kind::POD, "").await?.into_iter())
        .partition(|pod| selector.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value));
    pods.retain(|pod| !matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed"));
    if pods.is_empty() {
        return Ok(Report::new(service, "has no endpoints", [no_pods(&spec["selector"], &others)?]));
    }
    let ready: Vec<&Value> = pods.iter().filter(|pod| pod::is_ready(pod)).collect();
    let mut findings = Vec::new();
    for port in items(&spec["ports"]) {
        findings.extend(examine_port(lookup, port, ready.first().copied().unwrap_or(&pods[0])).await?);
    }
    findings.extend(pod::examine_all(lookup, &pods).await?);
    if spec["type"] == "LoadBalancer" && items(&service["status"]["loadBalancer"]["ingress"]).next().is_none() {
        let events = lookup.warnings(service).await?;
        let finding = Finding::new(Reason::NoLoadBalancer, "it has no load balancer address", "choose another port");
        findings.extend(events.first().map(|event| finding.with([text(&event["message"]).to_owned()])));
    }
    Ok(Report::new(service, format!("{} of its {} Pods are Ready", ready.len(), pods.len()), findings))
}

async fn without_selector(lookup: Lookup<'_>, service: &Value) -> Result<Report, CliError> {
    let (namespace, name) = identity(service);
    if (namespace, name) == ("kube-system", "kube-dns") {
        return Ok(Report::new(service, "is answered by every node's netd", []));
    }
    let slices = lookup.list(Kind::ENDPOINT_SLICE, &format!("kubernetes.io/service-name={name}")).await?;
    let count = slices.iter().flat_map(|slice| items(&slice["endpoints"])).count();
    let cause = "the Service has no selector, and no EndpointSlice lists an address for it";
    let finding = Finding::new(Reason::NoMatchingPods, cause, "add spec.selector, or create an EndpointSlice");
    Ok(Report::new(service, format!("has {count} endpoints"), (count == 0).then_some(finding)))
}

/// Shows the Pod whose labels come closest.
fn no_pods(selector: &Value, others: &[Value]) -> Result<Finding, CliError> {
    let wanted = || selector.as_object().into_iter().flatten();
    let closeness = |pod: &Value| -> usize {
        let score = |(key, value): (&String, &Value)| match pod["metadata"]["labels"].get(key).map(text) {
            Some(found) => 1 + found.bytes().zip(text(value).bytes()).take_while(|(a, b)| a == b).count(),
            None => 0,
        };
        wanted().map(score).sum()
    };
    let closest = others.iter().filter(|pod| closeness(pod) > 0).max_by_key(|pod| closeness(pod)).map(|pod| {
        let labels =
            wanted().filter_map(|(key, _)| Some(format!("{key}={}", text(pod["metadata"]["labels"].get(key)?))));
        format!("the closest Pod, {}, has {}", identity(pod).1, some_of(labels))
    });
    let cause = format!("the selector {} matches no Pod in this namespace", kinds::selector_text(selector)?);
    Ok(Finding::new(Reason::NoMatchingPods, cause, "correct spec.selector or the Pods' labels, or start the Pods")
        .with(closest))
}

async fn examine_port(lookup: Lookup<'_>, port: &Value, pod: &Value) -> Result<Option<Finding>, CliError> {
    let view = PodView::from_pod(&typed(pod)?);
    let (protocol, target) = (Protocol::parse(port["protocol"].as_str()).unwrap_or_default(), &port["targetPort"]);
    let declared: Vec<&Value> = containers(&pod["spec"]).flat_map(|container| items(&container["ports"])).collect();
    let wrong = |cause: String| {
        let name = |p: &&Value| {
            p["name"].as_str().map_or(p["containerPort"].to_string(), |n| format!("{} ({n})", p["containerPort"]))
        };
        let fix = "set targetPort to the port that the program listens on, on all addresses";
        let details = [format!("pod {} declares the ports: {}", view.name, some_of(declared.iter().map(name)))];
        Ok(Some(Finding::new(Reason::WrongTargetPort, cause, fix).with(details)))
    };
    let number = match target.as_str() {
        Some(name) => view.port_named(name, protocol),
        None => target.as_u64().and_then(|number| u16::try_from(number).ok()),
    };
    let Some(number) = number else {
        return wrong(format!(
            "port {} has the targetPort {target}, but no container port has that name",
            port["port"]
        ));
    };
    let Some(address) = view.addresses.first().copied().filter(|_| pod::is_ready(pod)) else { return Ok(None) };
    // A container need not declare its ports, so a real connection from the Pod to itself is the better evidence.
    let probed = match protocol {
        Protocol::Tcp => probe::send(lookup.0, &view, address, (protocol, number), PROBE_TIMEOUT).await.ok(),
        Protocol::Udp | Protocol::Sctp => None,
    };
    if probed == Some(ProbeOutcome::Refused) {
        return wrong(format!("nothing listens on the targetPort {number} of port {}", port["port"]));
    }
    if probed.is_none() && !declared.is_empty() && declared.iter().all(|p| p["containerPort"] != number) {
        return wrong(format!("no container declares the targetPort {number} of port {}", port["port"]));
    }
    blocked(lookup, &view, (protocol, number)).await
}

/// Whether the Pod's ingress policies have no rule at all for the port.
async fn blocked(
    lookup: Lookup<'_>,
    pod: &PodView,
    (protocol, port): (Protocol, u16),
) -> Result<Option<Finding>, CliError> {
    let query = Query { namespace: Some(pod.namespace.clone()), ..Query::default() };
    let mut policies = Policies::default();
    for object in lookup.list_if_allowed(Kind::NETWORK_POLICY, &query).await?.unwrap_or_default() {
        policies.add_policy(&object)?;
    }
    policies.list.retain(|policy| policy.selects(pod) && policy.ingress.is_some());
    policies.list.iter_mut().flat_map(|policy| policy.ingress.iter_mut().flatten()).for_each(|rule| rule.peers.clear());
    let anyone = std::net::Ipv4Addr::UNSPECIFIED.into();
    if compile(pod, &policies.list, [pod], &policies.namespaces).ingress.allows(anyone, protocol, port) {
        return Ok(None);
    }
    let names = some_of(policies.list.iter().map(|policy| &policy.name));
    let cause = format!("NetworkPolicy {names} allows no connection to port {port} of the Pods");
    let fix = "add an ingress rule for the target port; `trellis net can-reach` checks one client";
    Ok(Some(Finding::new(Reason::BlockedByPolicy, cause, fix)))
}
