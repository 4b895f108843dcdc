//! What a host name means in a Pod, and what one that does not resolve was meant to be.

use std::net::IpAddr;

use trellis_model::Resource;
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};
use trellis_model::service::{cluster_ips, is_headless};

use super::environment::Variables;
use super::hosts::{self, Evidence, Host, ServiceName};
use super::pod_info;
use super::suspect::Suspect;
use crate::context::Context;
use crate::object::{Named, Parts, containers, items, map, selects, text};
use crate::report::{Code, Finding, Reason};
use crate::text::{near_match, quoted, some_of};

/// A name such as `example.com` has the form of a Service's, but there is no such Namespace.
fn candidates<'a, 'h>(cx: Context<'a>, host: &'h str) -> Vec<(&'h str, Context<'a>)>
where
    'a: 'h,
{
    let locate = |ServiceName { name, namespace }: ServiceName<'h>| {
        if namespace == cx.namespace {
            return Some((name, cx));
        }
        let known = cx.objects(Resource::Namespace)?.named(namespace)?;
        Some((name, cx.in_namespace(known.name())))
    };
    ServiceName::candidates(host, cx.namespace).into_iter().filter_map(locate).collect()
}

pub(super) fn resolve<'a>(cx: Context<'a>, host: &str) -> Option<&'a Service> {
    if let Ok(address) = host.parse() {
        return with_address(cx, address);
    }
    candidates(cx, host)
        .into_iter()
        .find_map(|(name, there)| there.objects(Resource::Service)?.named(name)?.downcast_ref())
}

/// The Service with this cluster IP, or else a headless one whose name resolves to this Pod address.
fn with_address<'a>(cx: Context<'a>, address: IpAddr) -> Option<&'a Service> {
    let has_it = |service: &&Service| cluster_ips(service.spec()).any(|own| own == address);
    let local = cx.all::<Service>();
    if let Some(service) = local.iter().copied().find(has_it) {
        return Some(service);
    }
    match cx.all::<Pod>().into_iter().find(|pod| pod_info::has_address(pod, address) && pod_info::is_ready(pod)) {
        Some(pod) => local
            .into_iter()
            .find(|service| is_headless(service.spec()) && selects(map(&service.spec().selector), pod.labels())),
        None => cx.everywhere::<Service>()?.into_iter().find(has_it),
    }
}

/// The name of an existing Service, in a form that the program cannot look up. `hosts` are all of its Pod's.
pub(super) fn malformed(container: &Suspect<'_>, hosts: &[Host]) -> Option<Finding> {
    let is_absent = |host: &Host| host.evidence <= Evidence::Failed && resolve(container.cx, &host.name).is_none();
    container.log.iter().rev().find_map(|line| {
        let finding = |(cause, fix): (String, String)| {
            Finding::new(Reason::UnresolvedName, cause, fix).code(Code::MalformedHost).with([line.clone()])
        };
        match hosts::after_failed_lookup(line) {
            Some(rest) => more_than_a_name(container, line, Some(rest)).map(finding),
            None if !hosts::is_failed_lookup(line) => without_search_domains(container.cx, line).map(finding),
            // Python's error has no name, so it may be about any that has failed.
            None if hosts.iter().any(is_absent) => None,
            None => more_than_a_name(container, line, None).map(finding).map(Finding::likely),
        }
    })
}

/// `rest` is the end of the line from the name on. A finding does not quote the value, which may be a Secret's.
fn more_than_a_name(container: &Suspect<'_>, line: &str, rest: Option<&str>) -> Option<(String, String)> {
    Variables::of(container, true).by_name.iter().find_map(|(variable, value)| {
        let is_host = ["HOST", "HOSTNAME", "SERVER"].iter().any(|suffix| variable.ends_with(suffix));
        let value = str::from_utf8(value.value).ok().filter(|_| is_host)?;
        let name = hosts::parse(hosts::tokens(value).next()?)?.name;
        let is_value = |text: &str| text.starts_with(value.trim_end());
        // The name may follow a quote.
        let was_looked_up = rest.is_none_or(|rest| is_value(rest) || rest.get(1..).is_some_and(is_value));
        let extra = if value.contains("://") {
            "a scheme"
        } else if value.contains(['"', '\'']) {
            "quotes"
        } else if value.contains(char::is_whitespace) {
            "a space or newline"
        } else if value.contains(':') && !line.contains("bad address") {
            // BusyBox prints the port after a name that it has split correctly.
            "a port"
        } else {
            return None;
        };
        let service = resolve(container.cx, &name).filter(|_| was_looked_up)?.name();
        let cause =
            format!("{variable} is looked up as a host name, but has {extra} besides the name of Service {service}");
        Some((cause, format!("set {variable} to {name} alone")))
    })
}

/// nginx's `resolver` does not read `/etc/resolv.conf`.
fn without_search_domains(cx: Context<'_>, line: &str) -> Option<(String, String)> {
    let (before, _) = line.split_once(" could not be resolved (")?;
    let name = hosts::tokens(before).last().filter(|name| !name.ends_with(".cluster.local"))?;
    let service = resolve(cx, name)?;
    let cause =
        format!("Service {} exists, but nginx's resolver does not add search domains to {name}", service.name());
    Some((cause, format!("use the name {}.{}.svc.cluster.local", service.name(), service.namespace())))
}

/// For `HOST.SERVICE`, whose Service exists. `cx` is in its namespace.
pub(super) fn wrong_form(cx: Context<'_>, host: &Host, service: &Service) -> Option<Finding> {
    let (first, _) = host
        .name
        .split_once('.')
        .filter(|(first, _)| *first != service.name() && host.evidence == Evidence::Unresolved)?;
    let name = service.name();
    let (cause, fix) = if first == cx.namespace {
        ("the Service comes before the namespace".to_owned(), format!("use the name {name}.{first}"))
    } else if cx.get::<Pod>(first).object().is_some_and(|pod| text(&pod.spec().subdomain) != name) {
        let fix = format!("set the StatefulSet's serviceName to {name}, or the Pod's hostname and subdomain");
        (format!("the subdomain of Pod {first} is not {name}"), fix)
    } else if !is_headless(service.spec()) {
        (format!("Service {name} is not headless"), format!("use the name {name}, or a Service with clusterIP: None"))
    } else {
        return None;
    };
    Some(Finding::new(Reason::UnresolvedName, format!("{} does not resolve: {cause}", host.name), fix))
}

/// For a name that no Service has.
pub(super) fn unresolved(cx: Context<'_>, client: &Pod, host: &Host, is_failing: bool) -> Option<Finding> {
    let full = host.name.as_str();
    let is_qualified = ServiceName::qualified(full).is_some();
    // Working programs also look up names that do not exist, so one of their lookups alone proves nothing.
    let is_relevant = match host.evidence {
        Evidence::Unresolved => true,
        Evidence::Failed => is_failing,
        Evidence::Address | Evidence::Word => is_failing && is_qualified,
    };
    if !is_relevant {
        return None;
    }
    let observed = (host.evidence <= Evidence::Failed).then(|| format!("the Pod's lookup of {full} failed"));
    let located = candidates(cx, full).pop().filter(|(name, _)| is_qualified || !full.ends_with(&format!(".{name}")));
    let finding = match located {
        Some((name, there)) => missing_service(there, client, name, host.port)?,
        None => wrong_domain(cx, full).or_else(|| (host.evidence == Evidence::Unresolved).then(|| external(full)))?,
    };
    Some(if host.evidence == Evidence::Unresolved { finding } else { finding.likely() }.with(observed))
}

fn external(name: &str) -> Finding {
    Finding::unknown(Reason::UnresolvedName, format!("{name} does not resolve, and is not the name of a Service"))
}

/// The first label names a Service, but the rest is not its domain.
fn wrong_domain(cx: Context<'_>, full: &str) -> Option<Finding> {
    let (name, domain) = full.split_once('.')?;
    let namespaces = cx.objects(Resource::Namespace)?;
    let local = cx.get::<Service>(name).object().map(|_| cx.namespace);
    let namespace = local.or_else(|| cx.namespaces_with(Resource::Service, name).pop())?;
    let second = domain.split('.').next()?;
    let is_internal = domain.split('.').any(|label| matches!(label, "svc" | "cluster" | "local"))
        || namespaces.named(second).is_some()
        || near_match(second, [namespace]).is_some();
    let cause =
        format!("{full} does not resolve: Service {name} is in namespace {namespace}, and {domain} is not its domain");
    is_internal.then(|| {
        Finding::new(Reason::UnresolvedName, cause, format!("use the name {name}.{namespace}.svc.cluster.local"))
    })
}

/// The usual HTTP ports are too common to identify a Service.
fn only_with_port<'a>(services: &[&'a Service], client: &Pod, port: u16) -> Option<&'a str> {
    let others = services.iter().copied().filter(|service| !selects(map(&service.spec().selector), client.labels()));
    let mut fitting = others.filter(|service| items(&service.spec().ports).any(|has| has.port == i32::from(port)));
    let only = fitting.next().filter(|_| !matches!(port, 80 | 443 | 8080))?;
    fitting.next().is_none().then(|| only.name())
}

fn missing_service(cx: Context<'_>, client: &Pod, name: &str, port: Option<u16>) -> Option<Finding> {
    let services = cx.list::<Service>()?;
    let names = || services.iter().map(|service| service.name());
    let is_named = |pod: &&Pod| pod.name() == name || pod_info::workload_name(pod).ends_with(&format!("/{name}"));
    let has_container = |pod: &&Pod| pod.spec().containers.iter().any(|container| container.name == name);
    let pods = cx.all::<Pod>();
    let is_own_container = containers(client.spec()).any(|container| container.name == name);
    let fix = if is_own_container && cx.namespace == client.namespace() {
        format!("use localhost: {name} is a container of the same Pod, and containers have no DNS names")
    } else if let Some(server) = pods.iter().copied().find(is_named) {
        let selecting = services.iter().find(|service| selects(map(&service.spec().selector), server.labels()));
        let workload = pod_info::workload_name(server);
        match (selecting, &server.spec().subdomain) {
            (_, Some(subdomain)) if server.name() == name => {
                format!("use the name {name}.{subdomain}: a Pod's name alone does not resolve")
            }
            (Some(service), _) => format!("use the name {}, the Service of {workload}", service.name()),
            (None, _) => {
                let declared: Vec<_> =
                    containers(server.spec()).flat_map(|container| items(&container.ports)).collect();
                let number = match declared[..] {
                    [only] if port.is_none_or(|port| i32::from(port) == only.container_port) => {
                        only.container_port.to_string()
                    }
                    _ => "PORT".to_owned(),
                };
                let command = cx.command(&format!("expose {} --port={number}", quoted(&workload)));
                format!("{workload} has no DNS name without a Service: run {command}")
            }
        }
    } else if let Some(near) = near_match(name, names()) {
        format!("use the name {near} if that was meant; otherwise create the Service")
    } else if pods.iter().any(has_container) {
        format!(
            "{name} is a container, which has no DNS name: use localhost within its Pod, and a Service from other Pods"
        )
    } else if let Some(other) = cx.namespaces_with(Resource::Service, name).first() {
        format!(
            "use the name {name}.{other} if the Service of namespace {other} was meant; otherwise create the Service"
        )
    } else if let Some((port, only)) = port.and_then(|port| Some((port, only_with_port(&services, client, port)?))) {
        format!(
            "use the name {only}, the only Service with port {port}, if that was meant; otherwise create the Service"
        )
    } else {
        "create the Service, or correct its name in the Pod".to_owned()
    };
    let cause = format!("Service {name:?} does not exist in namespace {}", cx.namespace);
    Some(Finding::new(Reason::MissingObject, cause, fix).with([format!("existing services: {}", some_of(names()))]))
}
