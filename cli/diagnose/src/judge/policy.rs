//! NetworkPolicies that close a Service, block DNS, or have no effect.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use trellis_model::Resource;
use trellis_model::dual_stack::IpFamily;
use trellis_model::k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use trellis_model::k8s_openapi::api::networking::v1::NetworkPolicy;
use trellis_model::policy::{Peer, PodView, Policy, Port, Protocol, Rule};
use trellis_model::selector::LabelSelector;
use trellis_model::service::{self, cluster_ip};

use super::families;
use super::ports::{Endpoint, ServicePort};
use crate::context::Context;
use crate::net::dns;
use crate::net::mesh::Proxy;
use crate::net::policies::{Decision, Direction, Policies, Remote};
use crate::net::ports::protocol_name;
use crate::object::{Named, Parts, items, template, template_labels, text};
use crate::report::{Finding, Reason, Report};
use crate::text::some_of;

/// For a user who may not read the Service `kube-dns`.
const DEFAULT_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

/// The policies of these namespaces, as far as they may be read.
pub(super) fn load<'a>(cx: Context<'a>, namespaces: &[&'a str]) -> Policies {
    let mut policies = Policies::default();
    for namespace in namespaces.iter().collect::<BTreeSet<_>>() {
        policies.namespace(namespace);
        for policy in cx.in_namespace(namespace).all::<NetworkPolicy>() {
            if let Err(error) = policies.add_policy(policy) {
                cx.skipped(error.to_string());
            }
        }
    }
    if policies.list.is_empty() {
        return policies;
    }
    if let Some(all) = cx.list::<Namespace>() {
        all.into_iter().for_each(|namespace| policies.add_namespace(namespace));
        return policies;
    }
    // Without the Namespaces' labels, assume that every namespaceSelector matches, and blame no policy wrongly.
    policies.namespace("kube-system");
    let rules = policies.list.iter_mut().flat_map(|policy| policy.ingress.iter_mut().chain(&mut policy.egress));
    for peer in rules.flatten().flat_map(|rule| &mut rule.peers) {
        if let Peer::Pods { namespaces: Some(selector), .. } = peer {
            *selector = LabelSelector::everything();
        }
    }
    policies
}

fn dns_service(cx: Context<'_>) -> Option<&Service> {
    cx.in_namespace("kube-system").get::<Service>("kube-dns").object()
}

pub(super) fn dns_address(cx: Context<'_>) -> IpAddr {
    dns_service(cx).and_then(|service| cluster_ip(service.spec())).unwrap_or(DEFAULT_DNS_ADDRESS).into()
}

/// The Pods and ports that get a query: the Ready ones that `kube-dns` selects, or else those that netd counts as.
fn dns_servers(cx: Context<'_>, protocol: Protocol) -> Vec<(PodView, u16)> {
    let (address, service) = (dns_address(cx), dns_service(cx));
    let stand_in = service.and_then(|service| dns::stand_in(service, address, protocol));
    let mut servers = Vec::new();
    if let (Some(service), Some((selected, _))) = (service, &stand_in) {
        let pods = cx.in_namespace("kube-system").selected_by(&selected.labels).unwrap_or_default();
        for pod in pods.into_iter().filter(|pod| super::pod_info::is_ready(pod)).map(PodView::from_pod) {
            servers.extend(dns::target_port(service, &pod, protocol).map(|port| (pod, port)));
        }
    }
    if servers.is_empty() {
        servers.extend([(PodView::dns_server(address), 53)].into_iter().chain(stand_in));
    }
    servers
}

/// Whether the Pod's egress policies keep it from resolving names.
pub(super) fn blocked_dns(cx: Context<'_>, pod: &PodView) -> Option<Finding> {
    let policies = load(cx, &[cx.namespace]);
    if !policies.list.iter().any(|policy| policy.egress.is_some() && policy.selects(pod)) {
        return None;
    }
    let decide = |protocol| {
        let decisions = dns_servers(cx, protocol).into_iter().filter_map(|(server, port)| {
            let remote = Remote { address: *server.addresses.first()?, pod: Some(&server) };
            Some(policies.decide(pod, Direction::Egress, remote, (protocol, port)))
        });
        decisions.max_by_key(Decision::allows).unwrap_or(Decision::Open)
    };
    let Decision::Denied { policies: names, .. } = decide(Protocol::Udp) else { return None };
    let (server, port) = dns_service(cx)
        .and_then(|service| dns::stand_in(service, dns_address(cx), Protocol::Udp))
        .unwrap_or_else(|| (PodView::dns_server(dns_address(cx)), 53));
    let cause = format!("NetworkPolicy {} blocks DNS: no egress rule allows UDP port {port}", some_of(names));
    let labels = crate::text::labels_text(&server.labels);
    let fix = format!("add an egress rule for port {port}, UDP and TCP, to the Pods with {labels} in kube-system");
    let detail = "a rule allows port 53 only for TCP, the default protocol; queries use UDP";
    let detail = decide(Protocol::Tcp).allows().then(|| detail.to_owned());
    Some(Finding::new(Reason::BlockedByPolicy, cause, fix).with(detail))
}

/// Whether the ingress policies of a Service's Pods leave anybody who may connect.
pub(super) fn examine_service(cx: Context<'_>, service: &Service, endpoints: &[Endpoint<'_>]) -> Vec<Finding> {
    let policies = load(cx, &[cx.namespace]);
    let mut findings = Vec::new();
    let mut seen = Vec::new();
    for Endpoint { view, proxy, .. } in endpoints {
        let selecting: Vec<&Policy> =
            policies.list.iter().filter(|policy| policy.ingress.is_some() && policy.selects(view)).collect();
        if selecting.is_empty() || seen.contains(&selecting) {
            continue;
        }
        let ingress = Ingress { policies: &policies, selecting: &selecting, pod: view, proxy: proxy.as_ref() };
        for port in ServicePort::all(service) {
            findings.extend(ingress.examine(cx, service, port));
        }
        seen.push(selecting);
    }
    if cx.objects(Resource::NetworkPolicy).is_some() {
        cx.checked(match seen.is_empty() {
            true => "no NetworkPolicy restricts connections to its Pods",
            false => "NetworkPolicies admit some clients to each port; `trellis net can-reach` checks one client",
        });
    }
    findings
}

/// The ingress policies of one Pod.
struct Ingress<'a> {
    policies: &'a Policies,
    selecting: &'a [&'a Policy],
    pod: &'a PodView,
    proxy: Option<&'a Proxy>,
}

impl Ingress<'_> {
    fn rules_for(&self, protocol: Protocol, number: u16) -> Vec<&Rule> {
        let fits = |port: &Port| match port {
            Port::Any(allowed) => *allowed == protocol,
            Port::Range(allowed, first, last) => *allowed == protocol && (*first..=*last).contains(&number),
            Port::Named(allowed, name) => *allowed == protocol && self.pod.port_named(name, protocol) == Some(number),
        };
        let rules = self.selecting.iter().flat_map(|policy| policy.ingress.iter().flatten());
        rules.filter(|rule| rule.ports.is_empty() || rule.ports.iter().any(fits)).collect()
    }

    fn examine(&self, cx: Context<'_>, service: &Service, port: ServicePort<'_>) -> Option<Finding> {
        let target = port.target_in(self.pod)?;
        let names = some_of(self.selecting.iter().map(|policy| &policy.name));
        let mut rules = self.rules_for(port.protocol, target);
        let is_exposed = matches!(text(&service.spec().type_), "NodePort" | "LoadBalancer") && !cx.is_dependency;
        // Meshed clients connect to the tunnel port, and external ones never do.
        let tunnel = self.proxy.and_then(|proxy| proxy.tunnel_port_for((port.protocol, target)));
        if let Some(tunnel) = tunnel.filter(|_| !is_exposed) {
            rules.extend(self.rules_for(Protocol::Tcp, tunnel));
        }
        if rules.is_empty() {
            let cause = format!("NetworkPolicy {names} allows no connection to port {target} of the Pods");
            let fix = "add the target port to the ingress rule for its clients, or add such a rule; one without `from` \
                       admits everyone. `trellis net can-reach` checks one client";
            return Some(Finding::new(Reason::BlockedByPolicy, cause, fix).with(self.near_miss(service, port, target)));
        }
        let peers: Vec<&Peer> = rules.iter().flat_map(|rule| &rule.peers).collect();
        if rules.iter().any(|rule| rule.peers.is_empty()) {
            return None;
        }
        let blocks =
            peers.iter().filter_map(|peer| if let Peer::Block { cidr, .. } = peer { Some(*cidr) } else { None });
        let blocks: Vec<_> = blocks.collect();
        let has_block = |family: &IpFamily| blocks.iter().any(|block| IpFamily::of(block.ip()) == *family);
        let closed_family = service::families(service.spec()).into_iter().find(|family| !has_block(family))?;
        let mut details = Vec::new();
        let mut admits_a_pod = false;
        for peer in peers.into_iter().filter(|peer| matches!(peer, Peer::Pods { .. })) {
            match unmatched(cx, self.policies, peer) {
                Some(detail) => details.push(detail),
                None => admits_a_pod = true,
            }
        }
        if let Some(block) = blocks.first() {
            if admits_a_pod && !is_exposed {
                return None;
            }
            let cause = format!("in NetworkPolicy {names}, the ipBlock {block} matches no {closed_family} address");
            let fix = format!("add an ipBlock for the {closed_family} clients of port {target}");
            return families::weigh(cx, service, closed_family, Finding::new(Reason::BlockedByPolicy, cause, fix));
        }
        if !admits_a_pod {
            let cause = format!("NetworkPolicy {names} admits no existing Pod to port {target}");
            let fix = "correct the selectors under `from`, or label the clients";
            return Some(Finding::new(Reason::BlockedByPolicy, cause, fix).with(details));
        }
        let type_ = text(&service.spec().type_);
        let cause =
            format!("NetworkPolicy {names} admits only Pods to port {target}, not a {type_}'s external clients");
        let fix = "add an ingress rule without `from`, or with an ipBlock for the clients and the nodes";
        is_exposed.then(|| Finding::new(Reason::BlockedByPolicy, cause, fix))
    }

    fn near_miss(&self, service: &Service, port: ServicePort<'_>, target: u16) -> Option<String> {
        if !self.rules_for(port.protocol, port.number).is_empty() {
            return Some(format!("a rule allows the Service's port {}, but policies see the targetPort", port.number));
        }
        let listed = items(&service.spec().ports).find(|listed| listed.port == i32::from(port.number));
        let node_port = listed.and_then(|listed| u16::try_from(listed.node_port?).ok());
        if let Some(node_port) = node_port.filter(|number| !self.rules_for(port.protocol, *number).is_empty()) {
            return Some(format!("a rule allows the Service's nodePort {node_port}, but policies see the targetPort"));
        }
        let other = Protocol::ALL.into_iter().find(|other| !self.rules_for(*other, target).is_empty())?;
        Some(format!("a rule allows it for {}, but the port is {}", protocol_name(other), protocol_name(port.protocol)))
    }
}

/// Explains a peer that matches no Pod.
pub(super) fn unmatched(cx: Context<'_>, policies: &Policies, peer: &Peer) -> Option<String> {
    let Peer::Pods { pods, namespaces } = peer else { return None };
    let is_candidate = |namespace: &str| match namespaces {
        Some(selector) => policies.namespaces.get(namespace).is_some_and(|ns| selector.matches(&ns.labels)),
        None => namespace == cx.namespace,
    };
    if namespaces.is_some() && cx.objects(Resource::Namespace).is_none() {
        return None;
    }
    let candidates: Vec<&String> = policies.namespaces.keys().filter(|name| is_candidate(name)).collect();
    if let Some(selector) = namespaces.as_ref().filter(|_| candidates.is_empty()) {
        return Some(format!("no Namespace has the labels {selector}"));
    }
    if candidates.iter().any(|namespace| has_pod(cx.in_namespace(namespace), pods) != Some(false)) {
        return None;
    }
    if namespaces.is_some() || pods.is_everything() {
        return Some(format!("no Pod in the selected Namespaces matches {:?}", pods.to_string()));
    }
    let elsewhere = cx.everywhere::<Pod>().unwrap_or_default().into_iter().find(|pod| pods.matches(pod.labels()));
    Some(match elsewhere.map(Named::namespace) {
        Some(namespace) => format!("the Pods with {pods} are in {namespace}, which needs a namespaceSelector"),
        None => format!("no Pod has the labels {pods}"),
    })
}

/// Whether the selector matches a Pod, or the template of a workload that may have none at the moment.
fn has_pod(cx: Context<'_>, selector: &LabelSelector) -> Option<bool> {
    if cx.list::<Pod>()?.iter().any(|pod| selector.matches(pod.labels())) {
        return Some(true);
    }
    for kind in [Resource::Deployment, Resource::StatefulSet, Resource::CronJob] {
        if cx.objects(kind)?.all.iter().filter_map(template).any(|template| selector.matches(template_labels(template)))
        {
            return Some(true);
        }
    }
    Some(false)
}

/// A policy that does less than it says.
pub(super) fn examine(cx: Context<'_>, object: &NetworkPolicy) -> Report {
    let mut findings = Vec::new();
    if let Ok(policy) = Policy::from_k8s(object)
        && !policy.pods.is_everything()
        && has_pod(cx, &policy.pods) == Some(false)
    {
        let cause = format!("the podSelector {} matches no Pod, so the policy has no effect", policy.pods);
        findings.push(Finding::new(Reason::NoMatchingPods, cause, "correct spec.podSelector or the Pods' labels"));
    }
    let spec = object.spec.clone().unwrap_or_default();
    let types: Vec<&str> = items(&spec.policy_types).map(String::as_str).collect();
    for (field, type_, rules) in
        [("ingress", "Ingress", items(&spec.ingress).len()), ("egress", "Egress", items(&spec.egress).len())]
    {
        if rules > 0 && !types.contains(&type_) {
            let cause = format!("its {field} rules are ignored, because policyTypes lacks {type_}");
            findings.push(Finding::new(Reason::IneffectivePolicy, cause, format!("add {type_} to spec.policyTypes")));
        }
    }
    if let Some(policy) = Policy::from_k8s(object).ok().filter(|_| findings.is_empty()) {
        findings = super::policy_effect::examine(cx, &policy);
    }
    cx.checked("its podSelector applies to Pods, and policyTypes covers its rules");
    Report::new(object, format!("restricts {}", types.join(" and ")), findings)
}
