//! What a valid NetworkPolicy allows or blocks that its author probably did not intend.

use std::net::IpAddr;

use trellis_model::dual_stack::{IpFamily, pod_ip};
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};
use trellis_model::policy::{Peer, PodView, Policy, Rule};
use trellis_model::resources::is_finished;
use trellis_model::service::cluster_ips;

use super::{flows, pod_info, policy, ports};
use crate::context::Context;
use crate::net::policies::{Direction, Policies};
use crate::object::{Named, Parts, map, selects};
use crate::report::{Finding, Reason, Report, distinct};

const MAX_PODS: usize = 10;

fn rules(policy: &Policy, direction: Direction) -> Option<&[Rule]> {
    if direction == Direction::Ingress { policy.ingress.as_deref() } else { policy.egress.as_deref() }
}

fn allows_all(rule: &Rule) -> bool {
    rule.peers.is_empty() && rule.ports.is_empty()
}

pub(super) fn examine(cx: Context<'_>, policy: &Policy) -> Vec<Finding> {
    let mut pods = cx.all::<Pod>();
    pods.retain(|pod| !is_finished(pod) && policy.pods.matches(pod.labels()));
    if !pods.is_empty() && pods.iter().all(|pod| pod.spec().host_network == Some(true)) {
        let cause = "it selects only Pods with hostNetwork, to which policies do not apply";
        return vec![Finding::new(Reason::IneffectivePolicy, cause, "remove hostNetwork, or use the nodes' firewall")];
    }
    let pods = pod_info::sample(pods, MAX_PODS, pod_info::controller_uid);
    let policies = policy::load(cx, &[cx.namespace]);
    for direction in [Direction::Ingress, Direction::Egress] {
        let Some(own) = rules(policy, direction) else { continue };
        warn_of_rules(cx, &policies, direction, own);
        let overriding = policies.list.iter().find(|other| {
            rules(other, direction).is_some_and(|rules| rules.iter().any(allows_all))
                && pods.iter().all(|pod| other.pods.matches(pod.labels()))
        });
        if let Some(other) = overriding.filter(|_| !pods.is_empty() && !own.iter().any(allows_all)) {
            cx.warn(format!("it restricts no {direction}: policies add up, and NetworkPolicy {} allows everything for the same Pods; narrow or remove that one", other.name));
        }
    }
    // A survey reports what is blocked for the Services and their clients.
    if cx.is_survey() { Vec::new() } else { blocked(cx, policy, &pods) }
}

fn warn_of_rules(cx: Context<'_>, policies: &Policies, direction: Direction, rules: &[Rule]) {
    for (index, rule) in rules.iter().enumerate() {
        let warn = |what: &str| cx.warn(format!("spec.{direction}[{index}] {what}"));
        let follows_peers =
            rules[..index].last().is_some_and(|before| !before.peers.is_empty() && before.ports.is_empty());
        if allows_all(rule) && (rules.len() > 1 || !cx.is_survey()) {
            warn("is empty, so it allows everything; to allow nothing, leave the rule out");
        } else if rule.peers.is_empty() && follows_peers && direction == Direction::Ingress {
            warn(
                "opens its ports to everyone, and the rule before it opens all ports; to combine them, remove the dash before `ports`",
            );
        }
        let is_namespace =
            |peer: &Peer| matches!(peer, Peer::Pods { pods, namespaces: Some(_) } if pods.is_everything());
        let is_local = |peer: &Peer| matches!(peer, Peer::Pods { pods, namespaces: None } if !pods.is_everything());
        if rule.peers.len() == 2 && rule.peers.iter().any(is_namespace) && rule.peers.iter().any(is_local) {
            warn(
                "allows every Pod of the selected namespaces, because its namespaceSelector and podSelector are separate entries; to require both, remove the second dash",
            );
        }
        for peer in &rule.peers {
            if let Some(detail) = policy::unmatched(cx, policies, peer).filter(|_| !is_cluster_dns(cx, peer, policies))
            {
                warn(&format!("has a peer that matches nothing: {detail}"));
            }
            if let Some(service) = service_in_block(cx, peer) {
                warn(&format!(
                    "names the cluster IP of Service {}, but policies see the addresses of its Pods; use a podSelector",
                    service.name()
                ));
            }
        }
    }
}

/// netd answers DNS queries in place of such Pods.
fn is_cluster_dns(cx: Context<'_>, peer: &Peer, policies: &Policies) -> bool {
    let Peer::Pods { pods, namespaces: Some(namespaces) } = peer else { return false };
    let server = PodView::dns_server(policy::dns_address(cx));
    pods.matches(&server.labels)
        && policies.namespaces.get(&server.namespace).is_some_and(|namespace| namespaces.matches(&namespace.labels))
}

fn service_in_block<'a>(cx: Context<'a>, peer: &Peer) -> Option<&'a Service> {
    let Peer::Block { cidr, .. } = peer else { return None };
    let is_inside = |address: IpAddr| cidr.contains(address);
    let family = IpFamily::of(cidr.ip());
    if cx.all::<Pod>().iter().any(|pod| pod_ip(pod.status(), family).is_some_and(is_inside)) || cidr.prefix() == 0 {
        return None;
    }
    cx.all::<Service>()
        .into_iter()
        .find(|service| service.spec().selector.is_some() && cluster_ips(service.spec()).any(is_inside))
}

fn blocked(cx: Context<'_>, policy: &Policy, pods: &[&Pod]) -> Vec<Finding> {
    let (mut findings, mut maybe_intended) = (Vec::new(), Vec::new());
    if policy.ingress.is_some() {
        // A policy without rules is meant to close its Pods.
        for service in cx.all::<Service>().into_iter().filter(|_| policy.ingress.iter().flatten().next().is_some()) {
            let own: Vec<&Pod> =
                pods.iter().copied().filter(|pod| selects(map(&service.spec().selector), pod.labels())).collect();
            let closed = policy::examine_service(cx.for_dependency(cx.namespace), service, &ports::sample(&own));
            findings.extend(Report::new(service, "selects the same Pods", closed).into_causes());
        }
        if findings.is_empty() {
            maybe_intended.extend(flows::denied_to(cx, pods));
        }
    }
    for pod in pods.iter().filter(|_| policy.egress.is_some()) {
        match policy::blocked_dns(cx, &PodView::from_pod(pod)) {
            Some(finding) if flows::dns_was_denied(cx, pod) == Some(true) => findings.push(finding),
            dns => maybe_intended.extend(dns.into_iter().chain(flows::denied_from(cx, pod))),
        }
    }
    for finding in maybe_intended {
        cx.warn(format!("{}; {}", finding.cause, finding.fix));
    }
    cx.skipped("connections without recent traffic: `trellis net can-reach` checks one");
    distinct(findings)
}
