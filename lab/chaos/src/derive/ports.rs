//! The ports of an application's Services, and the checks that its objects suggest for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use toml::Table;
use trellis_model::k8s_openapi::{
    api::{
        core::v1::{Container, Pod, Probe, Service, ServicePort},
        networking::v1::{Ingress, IngressBackend},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::{Candidate, pages};
use crate::{
    data,
    dependencies::Graph,
    impact,
    objects::{self, Metadata, PodState, Workload},
    scenario::{PresetKind, Request, preset_of_image},
};

/// Parts of the names of Services that lead to a database's read-only replicas.
const READ_ONLY: [&str; 9] = ["r", "ro", "read", "readonly", "repl", "replica", "replicas", "slave", "follower"];

/// A TCP port of a workload, and the Service through which it is checked.
#[derive(Clone)]
pub(super) struct Port {
    pub workload: Workload,
    pub service: String,
    pub address: SocketAddr,
    pub database: Option<PresetKind>,
    pub has_claim: bool,
    /// Whether a database gets a preset, which it does not if the user's own commands write.
    pub wants_preset: bool,
    spec: ServicePort,
    target: u16,
    is_headless: bool,
    publishes_unready: bool,
    /// Each Pod of the workload has such a Service, which is rightly unreachable while that Pod's node is off.
    is_of_member: bool,
    containers: Vec<Container>,
    /// What its pages need.
    headers: BTreeMap<String, String>,
}

/// A port that several Services lead to is listed once.
pub(super) fn all(graph: &Graph, is_included: impl Fn(&Workload) -> bool) -> Vec<Port> {
    let mut ports = Vec::new();
    for object in graph.0.of::<Service>() {
        let ready = graph.pods_of(object).into_iter().filter(|pod| PodState::of(pod) == PodState::Ready);
        let included = ready.filter(|pod| is_included(&Workload::of(pod)));
        let Some(pod) = included.min_by_key(|pod| pod.name()) else { continue };
        let Some(service) = &object.spec else { continue };
        let tcp = service.ports.iter().flatten().filter(|port| port.protocol.as_deref().unwrap_or("TCP") == "TCP");
        let found = tcp.filter_map(|port| Port::of(object.name(), service.cluster_ip.as_deref()?, port, pod));
        let publishes_unready = service.publish_not_ready_addresses == Some(true);
        let is_of_sibling = |other: &Service| {
            let is_sibling = |one: &&Pod| one.uid() != pod.uid() && Workload::of(one) == Workload::of(pod);
            selects_by_name(other) && graph.pods_of(other).iter().any(is_sibling)
        };
        let is_of_member = selects_by_name(object) && graph.0.of::<Service>().any(is_of_sibling);
        ports.extend(found.map(|port| Port { publishes_unready, is_of_member, ..port }));
    }
    ports.sort_by_key(|port| {
        (
            port.workload.clone(),
            port.target,
            port.is_read_only(),
            port.is_of_member,
            port.is_headless,
            port.service.clone(),
        )
    });
    ports.dedup_by_key(|port| (port.workload.clone(), port.target));
    ports
}

/// Whether the Service selects one Pod of a StatefulSet.
fn selects_by_name(service: &Service) -> bool {
    let mut keys = objects::service_spec(service).selector.iter().flat_map(BTreeMap::keys);
    keys.any(|key| matches!(key.as_str(), "statefulset.kubernetes.io/pod-name" | "apps.kubernetes.io/pod-index"))
}

impl Port {
    fn of(service: &str, cluster_ip: &str, spec: &ServicePort, pod: &Pod) -> Option<Self> {
        let containers = objects::pod_spec(pod).containers.clone();
        let target =
            objects::port_number(spec.target_port.as_ref().unwrap_or(&IntOrString::Int(spec.port)), &containers)?;
        let is_headless = cluster_ip == "None";
        let address = if is_headless {
            SocketAddr::new(objects::pod_ip(pod).parse().ok()?, target)
        } else {
            SocketAddr::new(cluster_ip.parse().ok()?, spec.port.try_into().ok()?)
        };
        let mut images = containers.iter().filter_map(|container| container.image.as_deref());
        Some(Self {
            workload: Workload::of(pod),
            service: service.to_owned(),
            address,
            database: images.find_map(|image| preset_of_image(image).filter(|kind| data::listens_on(*kind, target))),
            has_claim: impact::has_claim(pod),
            wants_preset: true,
            spec: spec.clone(),
            target,
            is_headless,
            publishes_unready: false,
            is_of_member: false,
            containers,
            headers: BTreeMap::new(),
        })
    }

    pub fn headers(&self) -> &BTreeMap<String, String> {
        &self.headers
    }

    pub(crate) fn with_headers(&self, headers: BTreeMap<String, String>) -> Self {
        Self { headers, ..self.clone() }
    }

    /// The hosts that its probes send, and those of its Ingresses.
    pub(crate) fn host_names(&self, graph: &Graph) -> Vec<String> {
        let probes =
            self.containers.iter().flat_map(|one| [&one.readiness_probe, &one.liveness_probe, &one.startup_probe]);
        let headers =
            probes.flatten().flat_map(|probe| &probe.http_get).flat_map(|get| objects::items(&get.http_headers));
        let probed =
            headers.filter(|header| header.name.eq_ignore_ascii_case("host")).map(|header| header.value.clone());
        let routed = self.routes(graph).into_iter().filter_map(|(host, _)| host);
        let mut seen = BTreeSet::new();
        routed.chain(probed).filter(|host| seen.insert(host.clone())).collect()
    }

    /// Whether the request names its Service and its port. A name without a Namespace is in `default`.
    pub fn serves(&self, request: &Request) -> bool {
        let mut labels = request.host.split('.');
        let (service, namespace) = (labels.next(), labels.next().unwrap_or("default"));
        let is_named = service == Some(&self.service) && namespace == self.workload.namespace;
        request.port == self.address.port() && (is_named || request.host == self.address.ip().to_string())
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.service.split('-').skip(1).any(|part| READ_ONLY.contains(&part))
    }

    /// Whether the Pod is Ready as soon as its containers run.
    pub(crate) fn is_unprobed(&self) -> bool {
        self.containers.iter().all(|one| one.readiness_probe.is_none() && one.startup_probe.is_none())
    }

    pub fn authority(&self) -> String {
        format!("{}.{}:{}", self.service, self.workload.namespace, self.address.port())
    }

    pub fn http(&self, path: &str, reason: &str) -> Candidate {
        let authority = self.authority();
        let url = format!("http://{}{path}", authority.strip_suffix(":80").unwrap_or(&authority));
        Candidate::check(format!("{reason} of {}", self.workload)).with("http", url).with_headers(&self.headers)
    }

    /// The path of a `Location` on the same server, which may know only its container's port.
    pub fn redirection(&self, from: &str, location: &str) -> Option<String> {
        let own_host = self.headers.get("Host");
        let on_own_host = own_host.and_then(|host| location.split_once("://")?.1.strip_prefix(host.as_str()));
        if let Some(path) = on_own_host.filter(|path| path.starts_with('/')) {
            return pages::resolve(from, path);
        }
        let Ok(url) = Request::http(location) else { return pages::resolve(from, location) };
        let is_same = url.host == format!("{}.{}", self.service, self.workload.namespace);
        url.http.filter(|_| is_same && (url.port == 80 || self.has_number(url.port))).map(|http| http.path)
    }

    pub(crate) fn is_published(&self) -> bool {
        self.spec.node_port.is_some()
    }

    pub(crate) fn has_number(&self, port: u16) -> bool {
        [self.address.port(), self.target].contains(&port) || self.spec.node_port == Some(port.into())
    }

    pub fn tcp(&self) -> Candidate {
        let check = Candidate::check(format!("A port of {}; this only connects", self.workload));
        Candidate {
            is_for_peers: self.publishes_unready || self.is_of_member,
            ..check.with("tcp", self.authority()).shallow()
        }
    }

    pub fn data(&self, preset: PresetKind) -> Candidate {
        let reason = format!("{} must keep acknowledged writes; this leaves test data in it", self.workload);
        let candidate = Candidate { key: "data", ..Candidate::check(reason) };
        candidate.with("preset", preset.to_string()).with("service", self.authority()).with("rate", 20)
    }

    /// A probe of another port says nothing about this one.
    pub fn probe(&self) -> Option<Candidate> {
        let readiness = self.containers.iter().filter_map(|container| container.readiness_probe.as_ref());
        let liveness = self.containers.iter().filter_map(|container| container.liveness_probe.as_ref());
        readiness.chain(liveness).find_map(|probe| self.repeat(probe))
    }

    fn repeat(&self, probe: &Probe) -> Option<Candidate> {
        let reason = format!("The probe of {}; a health check rarely uses the dependencies", self.workload);
        if let Some(grpc) = probe.grpc.as_ref().filter(|grpc| grpc.port == i32::from(self.target)) {
            let url = format!("grpc://{}/{}", self.authority(), grpc.service.as_deref().unwrap_or_default());
            return Some(Candidate::check(reason).with("grpc", url));
        }
        let get = probe
            .http_get
            .as_ref()
            .filter(|get| objects::port_number(&get.port, &self.containers) == Some(self.target))?;
        let path = format!("/{}", get.path.as_deref().unwrap_or_default().trim_start_matches('/'));
        let mut candidate = Candidate { reason, ..self.http(&path, "") };
        if get.scheme.as_deref() == Some("HTTPS") {
            candidate = candidate.with("http", format!("https://{}{path}", self.authority())).with("insecure", true);
        }
        let headers = get.http_headers.iter().flatten();
        let headers: Table = headers.map(|header| (header.name.clone(), header.value.as_str().into())).collect();
        Some(if headers.is_empty() { candidate } else { candidate.with("headers", headers) })
    }

    /// The host and the path of each Ingress route that leads to it.
    fn routes<'g>(&self, graph: &'g Graph) -> Vec<(Option<String>, &'g str)> {
        let own = graph.0.of::<Ingress>().filter(|ingress| ingress.namespace() == self.workload.namespace);
        let mut routes = Vec::new();
        for rule in own.filter_map(|ingress| ingress.spec.as_ref()?.rules.as_ref()).flatten() {
            let host = rule.host.as_ref().map(|host| host.replace('*', "www"));
            let paths = rule.http.iter().flat_map(|http| &http.paths).filter(|route| self.is(&route.backend));
            routes.extend(paths.map(|route| (host.clone(), route.path.as_deref().unwrap_or("/"))));
        }
        routes
    }

    pub(crate) fn ingress_routes(&self, graph: &Graph) -> Vec<Candidate> {
        let check = |(host, path): (Option<String>, &str)| {
            let site = self.with_headers(host.map(|host| ("Host".to_owned(), host)).into_iter().collect());
            Candidate { reach: crate::call_graph::Reach::Route, ..site.http(path, "An Ingress route") }
        };
        self.routes(graph).into_iter().map(check).collect()
    }

    fn is(&self, backend: &IngressBackend) -> bool {
        let service = backend.service.as_ref().filter(|service| service.name == self.service);
        let port = service.and_then(|service| service.port.as_ref());
        port.is_some_and(|port| port.number.map_or(port.name == self.spec.name, |number| number == self.spec.port))
    }
}
