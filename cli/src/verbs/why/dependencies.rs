//! Causes outside a Pod: DNS, and the Services that it connects to.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use serde_json::Value;
use trellis_model::policy::PodView;

use super::hosts::{self, Evidence, Host, ServiceName};
use super::lookup::{Lookup, some_of, text};
use super::ports::{self, ServicePort};
use super::report::{Finding, Reason, Report, Role};
use super::{cache, pod, policy, service};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, identity};
use crate::verbs::net::policies::{Decision, Direction, Policies, Remote, typed};

/// The most Services that are followed from one Pod.
const MAX_SERVICES: usize = 8;
/// Words by which a log blames the network.
const NETWORK_ERRORS: [&str; 8] =
    ["resol", "bad address", "no such host", "getaddrinfo", "nslookup", "refused", "timed out", "unreachable"];

/// Adds to the findings about a Pod's containers, and marks those that the additions explain.
pub async fn examine(lookup: Lookup<'_>, pod: &Value, findings: &mut Vec<Finding>) -> Result<(), CliError> {
    let may_depend =
        |finding: &Finding| matches!(finding.reason, Reason::Crash | Reason::ProbeFailing | Reason::InitNotFinished);
    let is_failing = findings.iter().any(may_depend);
    if lookup.is_dependency() || !(is_failing || findings.is_empty()) {
        return Ok(());
    }
    let lines = findings.iter().filter(|finding| may_depend(finding)).flat_map(|finding| &finding.details);
    let log: Vec<&str> = lines.map(String::as_str).collect();
    let hosts = hosts::of_pod(&pod["spec"], &log);
    let blames_network = log.iter().any(|line| NETWORK_ERRORS.iter().any(|word| line.to_lowercase().contains(word)));
    if hosts.is_empty() && !is_failing {
        return Ok(());
    }
    let view = PodView::from_pod(&typed(pod)?);
    let client = Client { lookup, pod, view, policies: policy::load(lookup).await?, is_failing };
    let causes = client.causes(&hosts).await?;
    for finding in findings.iter_mut().filter(|finding| may_depend(finding) && !causes.is_empty()) {
        if blames_network || finding.reason == Reason::InitNotFinished {
            finding.role = Role::Symptom;
        }
    }
    findings.extend(causes);
    Ok(())
}

struct Client<'a> {
    lookup: Lookup<'a>,
    pod: &'a Value,
    view: PodView,
    policies: Policies,
    is_failing: bool,
}

impl Client<'_> {
    async fn causes(&self, hosts: &[Host]) -> Result<Vec<Finding>, CliError> {
        let mut findings = Vec::new();
        let mut followed = BTreeSet::new();
        let mut missing = Vec::new();
        for host in hosts {
            let Some(service) = self.resolve(host).await? else {
                missing.extend(self.missing(host).await?);
                continue;
            };
            let (namespace, name) = identity(&service);
            if followed.len() < MAX_SERVICES && followed.insert((name.to_owned(), namespace.to_owned(), host.port)) {
                findings.extend(self.examine_service(host, &service).await?);
                self.lookup.checked(format!("the Pod's address for Service {name}, and the policies on the way"));
            }
        }
        let dns = self.dns(!followed.is_empty()).await?;
        // Without DNS, a failed lookup says nothing about the name.
        let mut causes = if dns.is_some() { Vec::from_iter(dns) } else { missing };
        causes.extend(findings);
        let mut seen = BTreeSet::new();
        causes.retain(|finding| seen.insert(finding.cause.clone()));
        Ok(causes)
    }

    async fn dns(&self, names_a_service: bool) -> Result<Option<Finding>, CliError> {
        let spec = &self.pod["spec"];
        let (cause, fix) = match text(&spec["dnsPolicy"]) {
            "Default" => ("its dnsPolicy is Default, which means the node's resolvers", "set dnsPolicy: ClusterFirst"),
            "ClusterFirst" if spec["hostNetwork"] == true => {
                ("with hostNetwork it uses the node's resolvers", "set dnsPolicy: ClusterFirstWithHostNet")
            }
            "None" => return Ok(None),
            _ if self.is_failing || names_a_service => {
                return policy::blocked_dns(self.lookup, &self.policies, &self.view).await;
            }
            _ => return Ok(None),
        };
        let cause = format!("the Pod cannot resolve the names of Services: {cause}");
        Ok(names_a_service.then(|| Finding::new(Reason::NoClusterDns, cause, fix)))
    }

    /// A name such as `example.com` has the form of a Service's, but there is no such Namespace.
    async fn candidates<'h>(&'h self, host: &'h Host) -> Result<Vec<ServiceName<'h>>, CliError> {
        let mut candidates = ServiceName::candidates(&host.name, &self.view.namespace);
        let is_local = |service: &ServiceName<'_>| service.namespace == self.view.namespace;
        if ServiceName::qualified(&host.name).is_none() && !candidates.iter().all(is_local) {
            let namespaces = self.lookup.all(Kind::NAMESPACE).await?.unwrap_or_default();
            candidates.retain(|service| is_local(service) || namespaces.named(service.namespace).is_some());
        }
        Ok(candidates)
    }

    async fn resolve(&self, host: &Host) -> Result<Option<Value>, CliError> {
        for ServiceName { name, namespace } in self.candidates(host).await? {
            let session = self.lookup.0.in_namespace(namespace);
            let services = self.lookup.with(&session).all(Kind::SERVICE).await?.unwrap_or_default();
            if let Some(service) = services.named(name) {
                return Ok(Some(service.clone()));
            }
        }
        Ok(None)
    }

    async fn missing(&self, host: &Host) -> Result<Option<Finding>, CliError> {
        let is_qualified = ServiceName::qualified(&host.name).is_some();
        if !self.is_failing || (host.evidence != Evidence::Unresolved && !is_qualified) {
            return Ok(None);
        }
        let Some(ServiceName { name, namespace }) = self.candidates(host).await?.pop() else { return Ok(None) };
        let is_external = !is_qualified && host.name.ends_with(&format!(".{name}"));
        let session = self.lookup.0.in_namespace(namespace);
        let Some(services) = self.lookup.with(&session).all(Kind::SERVICE).await?.filter(|_| !is_external) else {
            return Ok(None);
        };
        let query = Query { fields: format!("metadata.name={name}"), ..Query::default() };
        let namesakes = self.lookup.list_if_allowed(Kind::SERVICE, &query).await?.unwrap_or_default();
        let fix = match namesakes.first().map(identity) {
            Some((other, _)) => format!("use the name {name}.{other}: namespace {other} has such a Service"),
            None => "create the Service, or correct its name in the Pod".to_owned(),
        };
        let cause = format!("Service {name:?} does not exist in namespace {namespace}");
        let known = format!("its Services: {}", some_of(services.all.iter().map(|service| identity(service).1)));
        Ok(Some(Finding::new(Reason::MissingObject, cause, fix).with([known])))
    }

    async fn examine_service(&self, host: &Host, service: &Value) -> Result<Vec<Finding>, CliError> {
        let (namespace, name) = identity(service);
        let spec = &service["spec"];
        let is_headless = spec["clusterIP"] == "None";
        if namespace == self.view.namespace && cache::selects(&spec["selector"], &self.pod["metadata"]["labels"]) {
            let waits_for_itself = is_headless
                && host.evidence == Evidence::Unresolved
                && spec["publishNotReadyAddresses"] != true
                && !pod::is_ready(self.pod);
            let cause = format!("the headless Service {name} has DNS records only for Pods that are already Ready");
            let fix = "set publishNotReadyAddresses: true in the Service, so that starting Pods find each other";
            return Ok(Vec::from_iter(waits_for_itself.then(|| Finding::new(Reason::NoClusterDns, cause, fix))));
        }
        let mut ports = ServicePort::all(service);
        if let Some(number) = host.port.filter(|_| !is_headless && spec["externalName"].is_null()) {
            let known = format!("its ports: {}", some_of(ports.iter().map(|port| port.number.to_string())));
            ports.retain(|port| port.number == number);
            if ports.is_empty() {
                let cause = format!("the Pod connects to port {number} of Service {name}, which has no such port");
                let fix = "use the Service's port, not its targetPort, or add the port to the Service";
                return Ok(vec![Finding::new(Reason::WrongPort, cause, fix).with([known])]);
            }
        }
        let session = self.lookup.0.in_namespace(namespace);
        let scope = self.lookup.dependency_scope();
        let there = Lookup::new(&session, &scope);
        let mut servers = service::pods_of(there, service).await?.unwrap_or_default();
        servers.retain(pod::is_ready);
        if self.is_failing {
            let mut report = examine_boxed(there, service).await?;
            // While some Pods serve, the trouble of others does not explain this one's.
            report.findings.retain(|finding| servers.is_empty() || finding.path.is_empty());
            if !report.findings.is_empty() {
                return Ok(report.into_causes());
            }
        }
        servers.truncate(1);
        let Some(server) = ports::sample(&servers)?.pop() else { return Ok(Vec::new()) };
        let mut theirs = policy::load(there).await?;
        theirs.namespace(&self.view.namespace);
        let mut denials = Vec::new();
        for port in ports {
            // The Pod may use any of the ports.
            let Some(denial) = self.denial(&theirs, &server.view, port) else { return Ok(Vec::new()) };
            denials.push(denial);
        }
        let findings = denials.into_iter().take(1).map(|Denial { policies, direction, target }| {
            let cause = format!("NetworkPolicy {} blocks the Pod's connections to Service {name}", some_of(policies));
            let source = &self.view.name;
            let check = self.lookup.command(&format!("net can-reach {source} {namespace}/service/{name}"));
            let fix = format!("add an {direction} rule for the Pods and the target port {target}; {check} checks it");
            Finding::new(Reason::BlockedByPolicy, cause, fix)
        });
        Ok(findings.collect())
    }

    fn denial(&self, theirs: &Policies, server: &PodView, port: ServicePort<'_>) -> Option<Denial> {
        // Policy depends on which nodes such Pods are on.
        if self.view.host_network || server.host_network {
            return None;
        }
        let target = port.target_in(server)?;
        let to = (port.protocol, target);
        let mut ours = self.policies.clone();
        ours.namespace(&server.namespace);
        let destination = Remote { address: *server.addresses.first()?, pod: Some(server) };
        let source = Remote { address: *self.view.addresses.first()?, pod: Some(&self.view) };
        let egress = ours.decide(&self.view, Direction::Egress, destination, to);
        let ingress = theirs.decide(server, Direction::Ingress, source, to);
        [egress, ingress].into_iter().find_map(|decision| match decision {
            Decision::Denied { policies, direction } => Some(Denial { policies, direction, target }),
            Decision::Open | Decision::Allowed { .. } => None,
        })
    }
}

struct Denial {
    policies: Vec<String>,
    direction: Direction,
    target: u16,
}

/// A Service leads back to Pods, so the future needs a name.
fn examine_boxed<'a>(lookup: Lookup<'a>, service: &'a Value) -> BoxFuture<'a, Result<Report, CliError>> {
    Box::pin(service::examine(lookup, service))
}
