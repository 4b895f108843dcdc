//! Finds the Pods behind an IngressClass or GatewayClass. No field links them, so this goes by well-known names.

use std::collections::BTreeMap;

use trellis_model::Resource;
use trellis_model::k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Service};
use trellis_model::policy::PodView;
use trellis_model::resources::is_finished;

use super::server::Server;
use crate::Url;
use crate::context::{Context, Found};
use crate::gather::objects::List;
use crate::judge::ports::{self, ServicePort};
use crate::judge::{access, pod, pod_info, policy, service, workload};
use crate::object::{Labels, Named, Parts, items, map, selects, template, template_labels, text};
use crate::report::{Finding, Report};
use crate::text::some_of;

/// The start of a class's controller name, and the name of its program. Each proxies requests in its own Pods.
const PROGRAMS: [(&str, &str); 5] = [
    ("traefik.io/", "traefik"),
    ("k8s.io/ingress-nginx", "ingress-nginx"),
    ("nginx.org/ingress-controller", "nginx-ingress"),
    ("haproxy.org/", "kubernetes-ingress"),
    ("haproxy-ingress.github.io/", "haproxy-ingress"),
];

/// The controllers whose annotations and defaults are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Product {
    Traefik,
    IngressNginx,
    Other,
}

impl Product {
    pub fn of(controller: &str) -> Self {
        match program(controller) {
            Some("traefik") => Self::Traefik,
            Some("ingress-nginx") => Self::IngressNginx,
            _ => Self::Other,
        }
    }
}

fn program(controller: &str) -> Option<&'static str> {
    PROGRAMS.iter().find(|(start, _)| controller.starts_with(start)).map(|(_, program)| *program)
}

fn runs(program: &str, labels: &Labels, spec: &PodSpec) -> bool {
    let is_program = |container: &Container| {
        let mut paths = container.image.iter().chain(items(&container.command).take(1));
        container.name == program
            || text(&container.image).contains(&format!("{program}/controller"))
            || paths.any(|path| path.rsplit('/').next().and_then(|name| name.split([':', '@']).next()) == Some(program))
    };
    let is_labeled =
        ["app.kubernetes.io/name", "app"].iter().any(|key| labels.get(*key).is_some_and(|name| name == program))
            && labels.get("app.kubernetes.io/component").is_none_or(|component| component == "controller");
    is_labeled || spec.containers.iter().any(is_program)
}

pub(crate) fn is_controller(pod: &Pod) -> bool {
    PROGRAMS.iter().any(|(_, program)| runs(program, pod.labels(), pod.spec()))
}

/// The Pods' options, with their names in lower case. A switch has an empty value.
fn flags(pod: &Pod) -> BTreeMap<String, &str> {
    let words =
        pod.spec().containers.iter().flat_map(|container| items(&container.command).chain(items(&container.args)));
    let (mut words, mut flags) = (words.peekable(), BTreeMap::new());
    while let Some(word) = words.next() {
        let Some(flag) = word.strip_prefix("--") else { continue };
        let (name, value) = flag
            .split_once('=')
            .unwrap_or_else(|| (flag, words.next_if(|next| !next.starts_with('-')).map_or("", String::as_str)));
        flags.insert(name.to_ascii_lowercase(), value);
    }
    // Traefik ignores its other flags if it has a file.
    if flags.contains_key("configfile") { BTreeMap::new() } else { flags }
}

/// One installation, represented by its newest Pod that is Ready, if any is.
pub(crate) struct Controller<'a> {
    pub pod: &'a Pod,
    pub flags: BTreeMap<String, &'a str>,
    program: &'static str,
}

/// Of several installations, takes the one that `fit` ranks highest. A tie is not guessed.
pub(crate) fn find<'a, K: Ord>(
    cx: Context<'a>,
    name: &str,
    fit: impl Fn(&Controller<'a>) -> K,
) -> Found<Controller<'a>> {
    let Some(program) = program(name) else {
        cx.skipped(format!("the controller {name}: its Pods cannot be identified"));
        return Found::Unknown;
    };
    let Some(mut pods) = cx.everywhere::<Pod>() else {
        cx.skipped("the controller: you may not list the Pods of all namespaces");
        return Found::Unknown;
    };
    pods.retain(|pod| !is_finished(pod) && !pod.is_deleted() && runs(program, pod.labels(), pod.spec()));
    pods.sort_by_key(|pod| (pod_info::is_ready(pod), pod.metadata.creation_timestamp.clone()));
    let by_workload: BTreeMap<_, _> =
        pods.into_iter().map(|pod| ((pod.namespace(), pod_info::workload_name(pod)), pod)).collect();
    let mut all: Vec<_> = by_workload.into_values().map(|pod| Controller { pod, flags: flags(pod), program }).collect();
    let rank = |controller: &Controller<'a>| (fit(controller), controller.pod.namespace() == cx.namespace);
    let best = all.iter().map(rank).max();
    all.retain(|controller| Some(rank(controller)) == best);
    if all.len() > 1 {
        cx.skipped(format!("the controller: it may be any of {}", some_of(all.iter().map(Controller::title))));
        return Found::Unknown;
    }
    if all.is_empty() {
        cx.skipped(format!("the controller: no Pod of {program} was found"));
    }
    all.pop().map_or(Found::Missing, Found::Object)
}

/// Why the controller's workload has no Pod.
pub(crate) fn without_pods(cx: Context<'_>, name: &str) -> Vec<Finding> {
    let Some(program) = program(name) else { return Vec::new() };
    let lists = [Resource::Deployment, Resource::DaemonSet]
        .into_iter()
        .filter_map(|kind| cx.try_ask(List::new(kind, ""))?.ok());
    let found = lists.flat_map(|listed| listed.iter()).find(|object| {
        template(object).is_some_and(|pod| pod.spec.iter().any(|spec| runs(program, template_labels(pod), spec)))
    });
    found
        .map(|object| workload::examine(cx.for_dependency(object.namespace()), object).into_causes())
        .unwrap_or_default()
}

fn is_exposed(service: &Service) -> bool {
    matches!(text(&service.spec().type_), "LoadBalancer" | "NodePort") || items(&service.spec().external_ips).len() > 0
}

impl<'a> Controller<'a> {
    pub fn title(&self) -> String {
        format!("{} in namespace {}", pod_info::workload_name(self.pod), self.pod.namespace())
    }

    /// `None` also if the value comes from a variable.
    pub fn flag(&self, name: &str) -> Option<&'a str> {
        self.flags.get(name).copied().filter(|value| !value.is_empty() && !value.contains("$("))
    }

    pub fn has_flags(&self, start: &str) -> bool {
        self.flags.keys().any(|name| name.starts_with(start)) && self.flag(start) != Some("false")
    }

    /// Traefik's, with their ports.
    pub(crate) fn entry_points(&self) -> impl Iterator<Item = (&str, Option<u16>)> {
        self.flags.iter().filter_map(|(flag, address)| {
            let name = flag.strip_prefix("entrypoints.")?.strip_suffix(".address")?;
            Some((name, address.trim_end_matches("/tcp").rsplit(':').next()?.parse().ok()))
        })
    }

    /// Those that select its Pod, or else the one that is named after it. Exposed ones hide the others.
    fn services(&self, cx: Context<'a>) -> Vec<&'a Service> {
        let all = cx.in_namespace(self.pod.namespace()).all::<Service>().into_iter();
        let (mut own, others): (Vec<_>, Vec<_>) =
            all.partition(|service| selects(map(&service.spec().selector), self.pod.labels()));
        if own.is_empty() {
            own.extend(
                others.into_iter().filter(|service| service.name().trim_end_matches("-controller") == self.program),
            );
        }
        if own.iter().copied().any(is_exposed) {
            own.retain(|service| is_exposed(service));
        }
        own
    }

    /// The port of its Pod that a port or node port of its Service leads to.
    pub(crate) fn behind_port(&self, cx: Context<'a>, number: u16) -> Option<Server<'a>> {
        let port = self.services(cx).into_iter().find_map(|service| ServicePort::dialed(service, number))?;
        Some(Server { pod: self.pod, port: port.target_in(&PodView::from_pod(self.pod))? })
    }

    /// Where the URL's request arrives. An unknown port is taken to be forwarded to the scheme's usual one.
    pub fn entry(&self, cx: Context<'a>, url: &Url) -> Option<Server<'a>> {
        let (usual, names) = if url.is_https { (443, ["https", "websecure"]) } else { (80, ["http", "web"]) };
        self.behind_port(cx, url.port()).or_else(|| self.behind_port(cx, usual)).or_else(|| {
            let mut declared = self.pod.spec().containers.iter().flat_map(|container| items(&container.ports));
            let port = match declared.find(|port| names.contains(&text(&port.name))) {
                Some(port) => port.container_port.try_into().ok()?,
                None => self.entry_points().find(|(name, _)| names.contains(name))?.1?,
            };
            Some(Server { pod: self.pod, port })
        })
    }

    /// Its Service has port 80 or 443, but not the other one, which the URL needs.
    pub(crate) fn lacks_port(&self, cx: Context<'a>, url: &Url) -> bool {
        url.port.is_none()
            && self.behind_port(cx, url.port()).is_none()
            && self.behind_port(cx, url.with_other_scheme().port()).is_some()
    }

    /// Whether it is Ready, and whether clients can reach it.
    pub fn examine(&self, cx: Context<'a>) -> Vec<Finding> {
        let there = cx.in_namespace(self.pod.namespace()).quietly();
        if !pod_info::is_ready(self.pod) {
            return self.causes(pod::examine(there, self.pod).findings);
        }
        cx.checked(format!("the controller, {}, is Ready", self.title()));
        let (services, spec) = (self.services(cx), self.pod.spec());
        let mut declared = spec.containers.iter().flat_map(|container| items(&container.ports));
        let is_on_node = spec.host_network == Some(true) || declared.any(|port| port.host_port.is_some());
        if !is_on_node && !services.iter().copied().any(is_exposed) && there.objects(Resource::Service).is_some() {
            cx.warn(format!("the controller, {}, has no LoadBalancer or NodePort Service, so it is reachable only within the cluster", self.title()));
        }
        let mut findings = Vec::new();
        for service in
            services.into_iter().filter(|service| is_exposed(service) || ServicePort::dialed(service, 80).is_some())
        {
            let mut report = service::examine(cx.for_dependency(service.namespace()), service);
            // One Ready replica is enough.
            report.findings.retain(|finding| finding.path.is_empty());
            if report.findings.is_empty() {
                report = Report::new(
                    service,
                    "exposes the controller",
                    policy::examine_service(there, service, &ports::sample(&[self.pod])),
                );
            }
            findings.extend(report.into_causes());
            cx.checked(format!("the selector and ports of the controller's Service {}", service.name()));
        }
        findings
    }

    /// A controller stays Ready while RBAC keeps it from reading its configuration.
    pub fn refusals(&self, cx: Context<'a>) -> Vec<Finding> {
        self.causes(access::examine(cx.in_namespace(self.pod.namespace()), self.pod))
    }

    pub fn causes(&self, findings: impl IntoIterator<Item = Finding>) -> Vec<Finding> {
        Report::new(self.pod, format!("the controller, in namespace {}", self.pod.namespace()), findings).into_causes()
    }
}
