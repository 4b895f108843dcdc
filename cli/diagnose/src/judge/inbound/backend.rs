//! The Pod at the end of a route, and whether NetworkPolicies let the controller reach it.

use trellis_model::Resource;
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service, ServicePort as PortSpec};
use trellis_model::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::policy::{Peer, PodView, Protocol};

use super::controller::Controller;
use super::route::{Route, Target};
use super::server::Server;
use crate::context::Context;
use crate::judge::ports::{GENERATED_LABELS, ServicePort};
use crate::judge::{pod_info, policy, service};
use crate::net::families::address_in;
use crate::net::flows::rule::{RulePeer, rule};
use crate::net::mesh::{self, Proxy};
use crate::net::policies::{Decision, Direction, Remote};
use crate::object::{Labels, Named, Parts, items, text};
use crate::report::{Finding, Reason, distinct};
use crate::text::{labels_text, some_of};

const MAX_ROUTES: usize = 64;

#[derive(Clone, Copy)]
pub(crate) struct Backend<'a> {
    pub service: &'a Service,
    pub port: &'a PortSpec,
    pub server: Server<'a>,
}

impl<'a> Backend<'a> {
    /// `None` unless the Service selects a Ready Pod, so that no test request is sent towards an external backend.
    pub fn of(cx: Context<'a>, target: &Target<'a>) -> Option<Self> {
        let cx = cx.in_namespace(target.namespace);
        let service =
            cx.get::<Service>(target.service).object().filter(|service| service.spec().external_name.is_none())?;
        let port = items(&service.spec().ports).find(|port| match &target.port {
            IntOrString::Int(number) => port.port == *number,
            IntOrString::String(name) => text(&port.name) == name,
        })?;
        let pod = service::pods_of(cx, service)?.into_iter().find(|pod| pod_info::is_ready(pod))?;
        let number = ServicePort::dialed(service, port.port.try_into().ok()?)?.target_in(&PodView::from_pod(pod))?;
        Some(Self { service, port, server: Server { pod, port: number } })
    }
}

/// Adds the policies that block the controller. They replace what the Service says about its clients in general.
pub(crate) fn check_policies<'a>(
    cx: Context<'a>,
    controller: &Controller<'a>,
    routes: &[Route<'a>],
    findings: &mut Vec<Finding>,
) {
    let mut denials = Vec::new();
    for backend in routes.iter().take(MAX_ROUTES).filter_map(|route| Backend::of(cx, route.target.as_ref()?)) {
        let Some(found) = denials_of(cx, controller, backend) else {
            cx.skipped(format!("NetworkPolicies between the controller and Service {}", backend.service.name()));
            continue;
        };
        cx.checked(format!("no NetworkPolicy keeps the controller from Service {}", backend.service.name()));
        let is_general = |finding: &mut Finding| {
            finding.reason == Reason::BlockedByPolicy && finding.origin.uid == backend.service.uid()
        };
        let evidence: Vec<String> = findings.extract_if(.., is_general).flat_map(|finding| finding.details).collect();
        denials.extend(found.into_iter().map(|finding| finding.with(evidence.clone())));
    }
    findings.extend(distinct(denials));
}

/// For a controller whose Pods are unknown, for example to a user who may read only the application's namespace.
pub(crate) fn check_policies_without_controller<'a>(cx: Context<'a>, routes: &[Route<'a>]) {
    for backend in routes.iter().take(MAX_ROUTES).filter_map(|route| Backend::of(cx, route.target.as_ref()?)) {
        let (service, namespace) = (backend.service.name(), backend.service.namespace());
        let (policies, view) = (policy::load(cx, &[namespace]), PodView::from_pod(backend.server.pod));
        let selecting: Vec<_> =
            policies.list.iter().filter(|policy| policy.ingress.is_some() && policy.selects(&view)).collect();
        if selecting.is_empty() || view.host_network {
            continue;
        }
        cx.skipped(format!("NetworkPolicies between the controller and Service {service}"));
        let is_local = |peer: &Peer| matches!(peer, Peer::Pods { namespaces: None, .. });
        let mut rules = selecting.iter().flat_map(|policy| policy.ingress.iter().flatten());
        if rules.all(|rule| !rule.peers.is_empty() && rule.peers.iter().all(is_local)) {
            cx.warn(format!(
                "NetworkPolicy {} allows no traffic from outside namespace {namespace} to Service {service}. If the \
                 controller runs in another, add an ingress rule with a namespaceSelector for it",
                some_of(selecting.iter().map(|policy| &policy.name))
            ));
        }
    }
}

/// Those that name the application, which an upgrade does not change.
fn stable_labels(pod: &Pod) -> Labels {
    let mut labels = pod.labels().clone();
    let name = ["app.kubernetes.io/name", "app"].into_iter().find(|key| labels.contains_key(*key));
    labels.retain(|key, _| name.map_or(!GENERATED_LABELS.contains(&key.as_str()), |name| key == name));
    labels
}

/// `None` if that cannot be decided.
fn denials_of<'a>(cx: Context<'a>, controller: &Controller<'a>, backend: Backend<'a>) -> Option<Vec<Finding>> {
    let (client, Server { pod: server, port }) = (controller.pod, backend.server);
    let policies = policy::load(cx, &[client.namespace(), server.namespace()]);
    let tunnel = mesh::tunneled(Proxy::of(client).as_ref(), Proxy::of(server).as_ref(), port, (Protocol::Tcp, port));
    let port = tunnel.unwrap_or(port);
    let family = *trellis_model::service::families(backend.service.spec()).first()?;
    let mut findings = Vec::new();
    for (direction, own, other) in [(Direction::Egress, client, server), (Direction::Ingress, server, client)] {
        cx.in_namespace(own.namespace()).objects(Resource::NetworkPolicy)?;
        let (view, peer) = (PodView::from_pod(own), PodView::from_pod(other));
        if view.host_network {
            continue;
        }
        let remote = Remote { address: address_in(&peer, family)?, pod: Some(&peer).filter(|peer| !peer.host_network) };
        let Decision::Denied { policies: names, .. } = policies.decide(&view, direction, remote, (Protocol::Tcp, port))
        else {
            continue;
        };
        let fix = if peer.host_network {
            // A node has several addresses, and always reaches its own Pods.
            let rules = policies.list.iter().flat_map(|policy| policy.ingress.iter().chain(&policy.egress).flatten());
            let has_blocks = rules.flat_map(|rule| &rule.peers).any(|peer| matches!(peer, Peer::Block { .. }));
            if has_blocks || own.spec().node_name == other.spec().node_name {
                return None;
            }
            format!(
                "add an {direction} rule with an ipBlock for the address that `trellis net flows --denied` shows: pod {} has hostNetwork, so no selector matches it",
                peer.name
            )
        } else {
            let peer = RulePeer::Pods { namespace: peer.namespace.clone(), labels: stable_labels(other) };
            format!(
                "add this {direction} rule: {}",
                rule(direction, own.namespace(), &[peer], &[(Protocol::Tcp, port)])
            )
        };
        let cause = format!(
            "NetworkPolicy {} blocks connections from the controller, {}, to port {port} of the Pods of Service {}",
            some_of(names),
            controller.title(),
            backend.service.name()
        );
        let labels = policies.namespaces.get(other.namespace()).map(|namespace| {
            format!("namespace {} has the labels {}", other.namespace(), labels_text(&namespace.labels))
        });
        findings.push(Finding::new(Reason::BlockedByPolicy, cause, fix).with(labels));
    }
    Some(findings)
}
