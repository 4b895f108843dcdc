//! Causes outside a Pod: DNS, and the Services that it connects to.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use trellis_model::dual_stack::IpFamily;
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};
use trellis_model::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use trellis_model::policy::PodView;
use trellis_model::resources::is_finished;
use trellis_model::service::{cluster_ips, families as families_of, is_headless};

use super::hosts::{Evidence, Host};
use super::ports::ServicePort;
use super::suspect::Suspect;
use super::{
    connections, families, flows, hosts, localhost, logins, names, pod_info, policy, references, service, sockets,
};
use crate::context::Context;
use crate::net::families::shared;
use crate::net::mesh::{self, Proxy};
use crate::net::policies::{Decision, Direction, Remote};
use crate::object::{Named, Parts, items, map, selects, text};
use crate::report::{Code, Finding, Reason};
use crate::text::{labels_text, some_of};

/// The most Services that are followed from one Pod.
const MAX_SERVICES: usize = 8;
/// Words by which a log says that a connection failed.
const CONNECTION_ERRORS: [&str; 7] =
    ["refused", "timed out", "timeout", "unreachable", "no route", "can't connect", "failed to connect"];
/// How clients say that they expected TLS and got plain text.
const NO_TLS: [&str; 4] =
    ["wrong version number", "http response to https client", "plaintext connection", "not look like a tls handshake"];
/// From here up, a Pod's port in a log is more likely a client's than a server's.
const FIRST_EPHEMERAL_PORT: u16 = 32768;

struct Client<'s, 'a> {
    cx: Context<'a>,
    pod: &'a Pod,
    containers: &'s [Suspect<'a>],
    view: PodView,
    proxy: Option<Proxy>,
    /// It crashes or is not ready, or its log reports a failed connection.
    is_failing: bool,
    /// The last line of its logs that reports a failed connection.
    error: Option<&'a String>,
}

pub(super) fn examine<'a>(cx: Context<'a>, pod: &'a Pod, all: &[Suspect<'a>], is_failing: bool) -> Vec<Finding> {
    let proxy = Proxy::of(pod);
    // A proxy's log is also about its Pod's clients and its own retries, so it says nothing about the application.
    let is_proxy = |container: &Suspect<'a>| proxy.as_ref().is_some_and(|proxy| proxy.container == container.name);
    let without_proxy_log =
        |container: &Suspect<'a>| Suspect { log: if is_proxy(container) { &[] } else { container.log }, ..*container };
    let all = &all.iter().map(without_proxy_log).collect::<Vec<_>>();
    let error = all.iter().find_map(|container| {
        container.logged(&CONNECTION_ERRORS).or_else(|| Some(connections::in_log(container.log).first()?.line))
    });
    let view = PodView::from_pod(pod);
    let client = Client { cx, pod, containers: all, view, proxy, is_failing: is_failing || error.is_some(), error };
    let hosts = hosts::of_pod(all, &flows::unresolved(cx, pod));
    if let Some(malformed) = all.iter().find_map(|container| names::malformed(container, &hosts)) {
        return vec![client.dns(true, true).unwrap_or(malformed)];
    }
    let (mut findings, mut unresolved, mut followed) = (Vec::new(), Vec::new(), BTreeSet::new());
    for host in &hosts {
        let Some(service) = names::resolve(cx, &host.name) else {
            unresolved.extend(names::unresolved(cx, pod, host, client.is_failing));
            continue;
        };
        if followed.len() < MAX_SERVICES && followed.insert((service.uid(), host.port)) {
            findings.extend(client.examine_service(host, service));
            cx.checked(format!("the Pod's address for Service {}, and the policies on the way", service.name()));
        }
    }
    let lookups_fail = hosts.iter().any(|host| host.evidence == Evidence::Unresolved);
    // Without DNS, a failed lookup says nothing about the name.
    let mut causes = client.dns(!followed.is_empty(), lookups_fail).map_or(unresolved, |finding| vec![finding]);
    causes.extend(findings);
    let denied = flows::denied_from(cx, pod);
    if !client.is_failing && !lookups_fail && denied.is_empty() && flows::dns_was_denied(cx, pod) != Some(true) {
        causes.iter_mut().for_each(|finding| finding.latent = true);
    }
    if causes.iter().all(|finding| finding.reason != Reason::BlockedByPolicy) {
        causes.extend(denied);
    }
    if causes.is_empty() {
        causes.extend(all.iter().find_map(localhost::examine).or_else(|| client.fixed_address()));
    }
    causes
}

/// The faults of the Services that a Ready Pod with warnings uses. Its logs may be those of a run that failed long ago.
pub(super) fn of_recovered<'a>(cx: Context<'a>, pod: &'a Pod, all: &[Suspect<'a>]) -> Vec<Finding> {
    let without_logs: Vec<Suspect<'a>> = all.iter().map(|container| Suspect { log: &[], ..*container }).collect();
    let mut findings = examine(cx, pod, &without_logs, false);
    findings.retain(|finding| !finding.path.is_empty());
    findings
}

impl<'a> Client<'_, 'a> {
    fn dns(&self, names_a_service: bool, lookups_fail: bool) -> Option<Finding> {
        if (lookups_fail || self.error.is_some())
            && let Some(warning) = self.cx.warning(self.pod.uid(), &["NoReachableResolver"])
        {
            let fix = "set dnsPolicy: ClusterFirst, or name a server in dnsConfig.nameservers";
            return Some(
                Finding::new(Reason::NoClusterDns, "the Pod has no DNS server", fix).with([warning.to_owned()]),
            );
        }
        let spec = self.pod.spec();
        let (cause, fix) = match text(&spec.dns_policy) {
            "Default" => ("its dnsPolicy is Default, which means the node's resolvers", "set dnsPolicy: ClusterFirst"),
            "ClusterFirst" if self.view.host_network => {
                ("with hostNetwork it uses the node's resolvers", "set dnsPolicy: ClusterFirstWithHostNet")
            }
            "None" => {
                let config = spec.dns_config.as_ref().filter(|_| self.is_failing || lookups_fail)?;
                let has_server = items(&config.nameservers).next() == Some(&policy::dns_address(self.cx).to_string());
                if has_server && items(&config.searches).next().is_some() {
                    return None;
                }
                (
                    "its dnsPolicy is None, and dnsConfig lacks the cluster's server or search domains",
                    "set dnsPolicy: ClusterFirst",
                )
            }
            _ if names_a_service
                || lookups_fail
                || flows::dns_was_denied(self.cx, self.pod).unwrap_or(self.is_failing) =>
            {
                return policy::blocked_dns(self.cx, &self.view);
            }
            _ => return None,
        };
        let cause = format!("the Pod cannot resolve the names of Services: {cause}");
        names_a_service.then(|| Finding::new(Reason::NoClusterDns, cause, fix))
    }

    /// An address in the cluster's ranges that is written in the Pod or its log, and that nothing has.
    fn fixed_address(&self) -> Option<Finding> {
        let (all, error) = (self.containers, self.error?);
        let mut texts: Vec<&str> = all.iter().flat_map(hosts::settings).map(|(_, value)| value).collect();
        // A running program may only have met a server that was replaced since.
        let attempts =
            all.iter().filter(|container| !container.status.ready).map(|container| connections::in_log(container.log));
        let logged: Vec<String> = attempts.filter_map(|found| Some(found.into_iter().next()?.to.host)).collect();
        texts.extend(logged.iter().map(String::as_str));
        let ipv4 = texts.iter().flat_map(|text| text.split(|c: char| !c.is_ascii_digit() && c != '.'));
        let ipv6 = texts.iter().flat_map(|text| text.split(|c: char| !c.is_ascii_hexdigit() && c != ':'));
        let mut written = ipv4.chain(ipv6).filter_map(|word| word.parse::<IpAddr>().ok());
        self.view.addresses.first().filter(|_| !self.view.host_network)?;
        let known = self.view.addresses.iter().copied().chain([policy::dns_address(self.cx)]);
        let range_around = |address: IpAddr| IpNetwork::new(address, if address.is_ipv4() { 16 } else { 112 }).ok();
        let ranges: Vec<IpNetwork> = known.filter_map(range_around).collect();
        let is_internal = |address| ranges.iter().any(|range| range.contains(address));
        let last_byte = |address: &IpAddr| match address {
            IpAddr::V4(address) => address.octets()[3],
            IpAddr::V6(address) => address.octets()[15],
        };
        // A node's range begins with its network and gateway addresses.
        let address = written.find(|address| is_internal(*address) && last_byte(address) > 1)?;
        let is_held =
            self.cx.everywhere::<Pod>()?.iter().any(|pod| pod_info::has_address(pod, address) && !is_finished(pod))
                || self
                    .cx
                    .everywhere::<Service>()?
                    .iter()
                    .any(|service| cluster_ips(service.spec()).any(|own| own == address));
        let cause = format!("the Pod uses the address {address}, which no Pod or Service has");
        let fix = "use the name of a Service: addresses change when objects are recreated";
        (!is_held).then(|| Finding::new(Reason::MissingObject, cause, fix).likely().with([error.clone()]))
    }

    fn examine_service(&self, host: &Host, service: &'a Service) -> Vec<Finding> {
        let (name, spec) = (service.name(), service.spec());
        let there = self.cx.for_dependency(service.namespace());
        let mut servers = service::pods_of(there, service).unwrap_or_default();
        servers.retain(|server| pod_info::is_ready(server));
        if let Some(finding) =
            names::wrong_form(there, host, service).or_else(|| families::of_client(self.cx, self.pod, service))
        {
            return vec![finding];
        }
        if service.namespace() == self.cx.namespace && selects(map(&spec.selector), self.pod.labels()) {
            return Vec::from_iter(self.waits_for_itself(host, service, !servers.is_empty()));
        }
        let mut ports = ServicePort::all(service);
        if let Some(number) = host.port.filter(|_| !is_headless(spec)) {
            if let Some(finding) = references::wrong_port(service, &IntOrString::Int(number.into())) {
                let cause = format!("the Pod connects to port {number} of Service {name}, which has no such port");
                return vec![Finding { cause, ..finding }.with(self.error.cloned())];
            }
            ports.retain(|port| port.number == number);
        }
        if self.is_failing || servers.is_empty() || host.evidence == Evidence::Unresolved {
            let mut report = service::examine(there, service);
            // While some Pods serve, the trouble of others does not explain this one's.
            report.findings.retain(|finding| {
                finding.reason != Reason::NoLoadBalancer && (servers.is_empty() || finding.path.is_empty())
            });
            if !report.findings.is_empty() {
                return report.into_causes();
            }
        }
        let Some(&server) = servers.first() else { return Vec::new() };
        let finding = self
            .closed_port(host, service, server)
            .or_else(|| self.denial(host, service, server, &ports))
            .or_else(|| self.without_tls(host, service))
            .or_else(|| logins::examine(there, self.containers, server));
        Vec::from_iter(finding)
    }

    /// A headless Service's name leads straight to its Pods, whichever ports it lists.
    fn closed_port(&self, host: &Host, service: &'a Service, server: &Pod) -> Option<Finding> {
        let error = self.error.filter(|_| is_headless(service.spec()))?;
        let port = host.port.filter(|port| *port < FIRST_EPHEMERAL_PORT)?;
        let listeners = sockets::current(self.cx.for_dependency(service.namespace()), server)?;
        if listeners.truncated || listeners.sockets.iter().any(|socket| socket.port == u32::from(port)) {
            return None;
        }
        let reachable = sockets::tcp(listeners).filter(|socket| !sockets::is_loopback(socket));
        let open: BTreeSet<u32> = reachable.map(|socket| socket.port).collect();
        open.first()?;
        let cause = format!(
            "the Pod connects to port {port} of the headless Service {}, whose Pod does not listen there",
            service.name()
        );
        let fix = format!("use a port on which it listens: {}", some_of(open));
        Some(Finding::new(Reason::WrongPort, cause, fix).likely().with([error.clone()]))
    }

    fn without_tls(&self, host: &Host, service: &Service) -> Option<Finding> {
        let (container, line) =
            self.containers.iter().find_map(|container| Some((container, container.logged(&NO_TLS)?)))?;
        let is_url = |word: &str| {
            word.starts_with("https://")
                && hosts::parse(word).is_some_and(|url| (&url.name, url.port) == (&host.name, host.port))
        };
        hosts::settings(container).iter().find(|(_, value)| hosts::tokens(value).any(is_url))?;
        let cause = format!("the Pod uses https:// for Service {}, and gets an answer without TLS", service.name());
        let fix = format!("use http://{}:{}, or a port that has TLS", host.name, host.port?);
        Some(Finding::new(Reason::WrongPort, cause, fix).code(Code::WrongScheme).likely().with([line.clone()]))
    }

    fn waits_for_itself(&self, host: &Host, service: &Service, has_servers: bool) -> Option<Finding> {
        let name = service.name();
        if service.spec().publish_not_ready_addresses == Some(true) || pod_info::is_ready(self.pod) {
            return None;
        }
        if is_headless(service.spec()) {
            let cause = format!("the headless Service {name} has DNS records only for Pods that are already Ready");
            let fix = "set publishNotReadyAddresses: true in the Service, so that starting Pods find each other";
            return (host.evidence <= Evidence::Failed).then(|| Finding::new(Reason::NoClusterDns, cause, fix));
        }
        let cause = format!("the Pod connects to its own Service {name}, which has no endpoint until the Pod is Ready");
        let fix = "do not make the Pod's start or readiness depend on its own Service; a probe should use localhost";
        (host.gates_readiness && !has_servers).then(|| Finding::new(Reason::NoMatchingPods, cause, fix).likely())
    }

    fn denial(&self, host: &Host, service: &'a Service, server: &Pod, ports: &[ServicePort<'_>]) -> Option<Finding> {
        let (server_proxy, server) = (Proxy::of(server), &PodView::from_pod(server));
        // Policy depends on which nodes such Pods are on.
        if self.view.host_network || server.host_network {
            return None;
        }
        let policies = policy::load(self.cx, &[self.cx.namespace, service.namespace()]);
        let usable = match host.name.parse() {
            Ok(address) => vec![IpFamily::of(address)],
            Err(_) => families_of(service.spec()),
        };
        let paths = shared(&self.view, server).filter(|(source, _)| usable.contains(&IpFamily::of(*source)));
        let deny = |((source, destination), port): ((IpAddr, IpAddr), &ServicePort<'_>)| {
            let destination = Remote { address: destination, pod: Some(server) };
            let source = Remote { address: source, pod: Some(&self.view) };
            let target = (port.protocol, port.target_in(server)?);
            let tunnel = mesh::tunneled(self.proxy.as_ref(), server_proxy.as_ref(), port.number, target);
            let to = (port.protocol, tunnel.unwrap_or(target.1));
            let egress = policies.decide(&self.view, Direction::Egress, destination, to);
            let ingress = policies.decide(server, Direction::Ingress, source, to);
            Some((to.1, [egress, ingress].into_iter().find(|decision| !decision.allows())?))
        };
        // The Pod may use any of the ports, and fall back on the other family.
        let attempts = paths.flat_map(|path| ports.iter().map(move |port| (path, port)));
        let denials: Vec<(u16, Decision)> = attempts.map(deny).collect::<Option<_>>()?;
        let (target, Decision::Denied { policies, direction }) = denials.first()? else { return None };
        let (namespace, name) = (service.namespace(), service.name());
        let cause = format!("NetworkPolicy {} blocks the Pod's connections to Service {name}", some_of(policies));
        let check = self.cx.command(&format!("net can-reach {} {namespace}/service/{name}", self.view.name));
        let selector = if namespace == self.cx.namespace { "" } else { ", with a namespaceSelector," };
        let port = if mesh::tunnel_port(server) == Some(*target) { "the mesh proxy's port" } else { "the target port" };
        let fix = format!("add an {direction} rule{selector} for the Pods and {port} {target}; {check} checks it");
        Some(
            Finding::new(Reason::BlockedByPolicy, cause, fix)
                .with([format!("the Pod's labels: {}", labels_text(self.pod.labels()))]),
        )
    }
}
