//! `net can-reach`: decides one connection, and names the policies and rules behind the answer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use serde_json::Value;
use trellis_client::object::{Named, Parts, items, map, text};
use trellis_diagnose::net::dns;
use trellis_diagnose::net::families::address_in;
use trellis_diagnose::net::mesh::{self, Proxy};
use trellis_model::dual_stack::{self, IpFamily};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod, Service};
use trellis_model::policy::{PodView, Protocol};
use trellis_model::service;
use trellis_proto::api::ProbeOutcome;

use super::answer::{self, Answer};
use super::endpoints::{self, Endpoint};
use super::policies::{Direction, Remote, Visible, if_readable};
use super::ports::protocol_name;
use super::{probe, virtual_ip};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::object::typed;
use crate::session::{Query, Session, identity};
use crate::{duration, output, verbs};

/// The most endpoints of a Service that are explained one by one.
const MAX_SHOWN: usize = 5;
const PROTOCOL_IGNORED: &str = "--protocol has no effect: without a port, every port and protocol is considered";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The Pod that connects; a workload stands for one of its Pods
    #[arg(value_name = "[NAMESPACE/][TYPE/]NAME")]
    source: String,
    /// A Pod, workload, Service or IP address, as in [fd00::1]:80; without a port, every port is considered
    #[arg(value_name = "DESTINATION[:PORT]")]
    destination: String,
    /// Protocol [default: that of the Service's or the named port, or tcp]
    #[arg(long, value_parser = ["tcp", "udp", "sctp"], ignore_case = true)]
    protocol: Option<String>,
    /// Consider only ipv4 or ipv6 [default: each family of the destination; yes if any works]
    #[arg(long, value_parser = parse_family)]
    family: Option<IpFamily>,
    /// Also send a real packet from the Pod, and fail unless something listens
    #[arg(long)]
    probe: bool,
    /// How long the probe waits for an answer, up to 10s
    #[arg(long, value_parser = duration::limit, default_value = "2s")]
    timeout: Duration,
}

/// A running Pod.
#[derive(Clone)]
struct Running {
    view: PodView,
    /// In the family that is being checked.
    address: IpAddr,
    node: String,
    /// What it asks Multus for.
    networks: Option<String>,
    proxy: Option<Proxy>,
}

impl Running {
    fn of(pod: &Pod) -> Result<Self, CliError> {
        let (view, proxy) = (PodView::from_pod(pod), Proxy::of(pod));
        let missing = || CliError::Local(format!("pod {0} has no IP address; see `trellis why pod/{0}`", view.name));
        let address = view.addresses.first().copied().ok_or_else(missing)?;
        let networks = pod.annotation(trellis_model::cni::NETWORKS_ANNOTATION);
        let networks = networks.map(|text| text.split_whitespace().collect::<String>()).filter(|text| !text.is_empty());
        Ok(Self { view, address, node: text(&pod.spec().node_name).to_owned(), networks, proxy })
    }

    fn in_family(&self, family: IpFamily) -> Option<Self> {
        Some(Self { address: address_in(&self.view, family)?, ..self.clone() })
    }

    /// A node without an IPv6 address of its own reaches Pods from its gateway address.
    async fn as_client(&self, session: &Session, family: IpFamily) -> Result<Option<Self>, CliError> {
        if self.view.host_network
            && family == IpFamily::V6
            && let Some(node) = if_readable(session.get_typed::<Node>("", &self.node).await)?
            && dual_stack::node_address(&node).is_none()
        {
            let gateway = dual_stack::node_pod_range(&node).map(|range| range.network().to_bits() + 1);
            return Ok(gateway.map(|bits| Self { address: Ipv6Addr::from_bits(bits).into(), ..self.clone() }));
        }
        Ok(self.in_family(family))
    }

    fn remote(&self) -> Remote<'_> {
        Remote { address: self.address, pod: Some(&self.view) }
    }

    fn name(&self) -> String {
        format!("pod {}/{}", self.view.namespace, self.view.name)
    }

    fn second_interface_note(&self) -> Option<String> {
        let networks = self.networks.as_ref().filter(|_| !self.view.host_network)?;
        Some(format!(
            "note: {} asks for more interfaces ({networks}). NetworkPolicy and this answer cover only eth0",
            self.name()
        ))
    }

    /// Why no policy applies between the two, if that is so.
    fn exempt_with(&self, other: &Self) -> Option<&'static str> {
        if self.view.uid == other.view.uid {
            return Some("a Pod can always reach itself");
        }
        let local = self.node == other.node && (self.view.host_network || other.view.host_network);
        local.then_some("traffic between a Pod and its own node is not filtered")
    }
}

/// The evaluation so far, in the family of `from`.
struct Check<'a> {
    session: &'a Session,
    visible: &'a mut Visible,
    from: Running,
    protocol: Option<Protocol>,
    lines: Vec<String>,
    /// The first destination whose sidecar proxy receives the connection, with the port if there is one.
    meshed: Option<(Running, Option<u16>)>,
    is_dns_hidden: bool,
}

/// The verdict of the policies, and where a probe should go.
struct Verdict {
    allowed: bool,
    to: String,
    target: Option<(IpAddr, (Protocol, u16))>,
}

enum Destination {
    Address(IpAddr),
    Service(Box<Service>),
    Pod(Box<Running>),
}

impl Destination {
    /// The primary one first.
    fn families(&self) -> Vec<IpFamily> {
        match self {
            Self::Address(address) => vec![IpFamily::of(*address)],
            Self::Service(service) => service::families(service.spec()),
            Self::Pod(pod) => pod.view.addresses.iter().copied().map(IpFamily::of).collect(),
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Address(address) => address.to_string(),
            Self::Service(service) => format!("service {}/{}", service.namespace(), service.name()),
            Self::Pod(pod) => pod.name(),
        }
    }
}

pub(crate) async fn run(session: &Session, args: &Args) -> Result<(), CliError> {
    let (name, port) = split_port(&args.destination)?;
    let (kind, source) = find(session, &args.source, false).await?;
    let from = pod_of(session, kind, source).await?;
    let destination = match name.parse::<IpAddr>() {
        Ok(address) => Destination::Address(address.to_canonical()),
        Err(_) => match find(session, name, true).await? {
            (kind, service) if kind == Kind::SERVICE => Destination::Service(Box::new(typed(&service)?)),
            (kind, object) => Destination::Pod(Box::new(pod_of(session, kind, object).await?)),
        },
    };
    let protocol = args.protocol.as_ref().and_then(|text| Protocol::parse(Some(&text.to_ascii_uppercase())));
    if let (Destination::Pod(_), None, Some(_)) = (&destination, port, protocol) {
        eprintln!("Warning: {PROTOCOL_IGNORED}");
    }
    let mut visible = Visible::of_cluster(session).await?;
    visible.require(session, &from.view.namespace).await?;
    let mut answers = Vec::new();
    for family in args.family.map_or_else(|| destination.families(), |family| vec![family]) {
        let lacking = |name: String| Answer::without_family(family, destination.name(), &name);
        answers.push(match from.as_client(session, family).await? {
            _ if !destination.families().contains(&family) => lacking(destination.name()),
            None => lacking(from.name()),
            Some(from) => {
                let visible = &mut visible;
                let check =
                    Check { session, visible, from, protocol, lines: Vec::new(), meshed: None, is_dns_hidden: false };
                check.answer(args, &destination, port).await?
            }
        });
    }
    output::print(&output::escaped(&answer::render(&from.name(), &answers)))?;
    if answers.iter().any(|answer| answer.is_reached) { Ok(()) } else { Err(CliError::Exit(1)) }
}

/// Splits `DESTINATION[:PORT]`. An IPv6 address needs brackets before a port.
fn split_port(text: &str) -> Result<(&str, Option<&str>), CliError> {
    let is_ipv6 = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    let invalid = || CliError::Usage(format!("{text:?} is not of the form DESTINATION[:PORT] or [IPV6_ADDRESS]:PORT"));
    if let Some(bracketed) = text.strip_prefix('[') {
        return match bracketed.split_once(']') {
            Some((address, "")) if is_ipv6(address) => Ok((address, None)),
            Some((address, rest)) if is_ipv6(address) => {
                Ok((address, Some(rest.strip_prefix(':').ok_or_else(invalid)?)))
            }
            _ => Err(invalid()),
        };
    }
    match text.split_once(':') {
        Some((name, port)) if !port.contains(':') => Ok((name, Some(port))),
        Some(_) if !is_ipv6(text) => Err(invalid()),
        _ => Ok((text, None)),
    }
}

fn parse_family(text: &str) -> Result<IpFamily, &'static str> {
    IpFamily::ALL.into_iter().find(|family| family.name().eq_ignore_ascii_case(text)).ok_or("expected ipv4 or ipv6")
}

/// Looks up `[NAMESPACE/][TYPE/]NAME`. Without a type it is a Pod, or else a Service if that is allowed.
async fn find(session: &Session, text: &str, or_service: bool) -> Result<(Kind, Value), CliError> {
    let kinds = session.kinds().await?;
    let (namespace, kind, name) = match text.split('/').collect::<Vec<_>>()[..] {
        [name] => (&*session.namespace, None, name),
        [first, name] => kinds.named(first).map_or((first, None, name), |kind| (&*session.namespace, Some(kind), name)),
        [namespace, kind, name] => (namespace, Some(kinds.named(kind)?), name),
        _ => return Err(CliError::Usage(format!("{text:?} is not of the form [NAMESPACE/][TYPE/]NAME"))),
    };
    match (session.get(kind.unwrap_or(Kind::POD), namespace, name).await, kind) {
        (Err(error), None) if error.is_not_found() && or_service => {
            match session.get(Kind::SERVICE, namespace, name).await {
                Err(error) if error.is_not_found() => {
                    Err(tonic::Status::not_found(format!("no Pod or Service {name:?} in namespace {namespace}")).into())
                }
                found => Ok((Kind::SERVICE, found?)),
            }
        }
        (found, kind) => Ok((kind.unwrap_or(Kind::POD), found?)),
    }
}

async fn pod_of(session: &Session, kind: Kind, object: Value) -> Result<Running, CliError> {
    if kind == Kind::POD {
        return Running::of(&typed(&object)?);
    }
    let (namespace, name) = identity(&object);
    Running::of(&verbs::pod_of(&session.in_namespace(namespace), kind, name).await?)
}

fn number(port: &str) -> Result<u16, CliError> {
    let parsed = port.parse().ok().filter(|port| *port > 0);
    parsed.ok_or_else(|| CliError::Usage(format!("{port:?} is neither a port from 1 to 65535 nor the name of one")))
}

fn with_port(name: &str, (protocol, port): (Protocol, u16)) -> String {
    format!("{name} on {} port {port}", protocol_name(protocol))
}

fn tunnel_line(port: u16) -> String {
    format!("Linkerd's proxies connect to each other on TCP port {port}, so policies see that port")
}

impl Check<'_> {
    fn family(&self) -> IpFamily {
        IpFamily::of(self.from.address)
    }

    fn cluster_ip(&self, service: &Service) -> Option<IpAddr> {
        service::cluster_ips(service.spec()).find(|address| IpFamily::of(*address) == self.family())
    }

    async fn answer(mut self, args: &Args, destination: &Destination, port: Option<&str>) -> Result<Answer, CliError> {
        let family = self.family();
        let mut notes = Vec::from_iter(self.from.second_interface_note());
        let verdict = match destination {
            Destination::Address(address) => self.address(*address, port).await?,
            Destination::Service(service) => self.service(service, port).await?,
            Destination::Pod(pod) => {
                let Some(pod) = pod.in_family(family) else {
                    return Ok(Answer::without_family(family, pod.name(), &pod.name()));
                };
                notes.extend(pod.second_interface_note());
                self.pod(&pod, port).await?
            }
        };
        notes.dedup();
        self.lines.extend(notes);
        let mut is_reached = verdict.allowed;
        if args.probe {
            match verdict.target {
                Some(target) => is_reached &= self.probe(target, args.timeout).await?,
                // A headless Service may have endpoints only in its other family.
                None if matches!(destination, Destination::Service(_)) && destination.families().len() > 1 => {}
                None => return Err(CliError::Usage("--probe needs a port and an address".into())),
            }
        }
        let is_tcp = verdict.target.is_none_or(|(_, (protocol, _))| protocol == Protocol::Tcp);
        let proxies = if is_reached && is_tcp { self.proxies() } else { Vec::new() };
        let mesh = if proxies.is_empty() { "" } else { ", unless the mesh refuses it" };
        let dns = if is_reached && self.is_dns_hidden { ", if its name resolves" } else { "" };
        let (conditions, details) = (format!("{dns}{mesh}"), [self.lines, proxies].concat());
        Ok(Answer { family, is_reached, to: verdict.to, conditions, details })
    }

    /// Whether a real packet confirms the verdict.
    async fn probe(&mut self, (address, to): (IpAddr, (Protocol, u16)), timeout: Duration) -> Result<bool, CliError> {
        let (works, text) = match (probe::send(self.session, &self.from.view, address, to, timeout).await?, to.0) {
            (ProbeOutcome::Answered, _) => self.behind_proxy(timeout).await?,
            (ProbeOutcome::Refused, _) => (false, "refused; nothing listens on that port"),
            (ProbeOutcome::TimedOut, Protocol::Udp) => (true, "no answer, which proves nothing for UDP"),
            (ProbeOutcome::TimedOut, _) => (false, "timed out; the packet was dropped"),
            (ProbeOutcome::Unreachable | ProbeOutcome::Unspecified, _) => (false, "unreachable; there is no route"),
        };
        self.lines.push(format!("probe to {}: {text}", SocketAddr::new(address, to.1)));
        Ok(works)
    }

    /// Whether one connection is allowed, and why.
    fn explain(&self, remote: Remote<'_>, pod: Option<&Running>, to: (Protocol, u16)) -> (bool, Vec<String>) {
        if let Some(why) = pod.and_then(|pod| self.from.exempt_with(pod)) {
            return (true, vec![format!("allowed, because {why}")]);
        }
        let egress = self.visible.policies.decide(&self.from.view, Direction::Egress, remote, to);
        let (mut allowed, mut lines) = (egress.allows(), vec![format!("egress from {}: {egress}", self.from.name())]);
        if let Some(pod) = pod {
            let ingress = self.visible.policies.decide(&pod.view, Direction::Ingress, self.from.remote(), to);
            allowed &= ingress.allows();
            lines.push(format!("ingress to {}: {ingress}", pod.name()));
        }
        (allowed, lines)
    }

    /// Like `explain`, for the port that the Pods' proxies really use. A Service translates `dialed` to `to`.
    fn explain_pod(&mut self, pod: &Running, dialed: u16, to: (Protocol, u16)) -> (bool, Vec<String>) {
        if self.meshed.is_none() && pod.proxy.as_ref().is_some_and(|proxy| proxy.intercepts_inbound(to)) {
            self.meshed = Some((pod.clone(), Some(to.1)));
        }
        let tunnel = mesh::tunneled(self.from.proxy.as_ref(), pod.proxy.as_ref(), dialed, to);
        let (allowed, mut lines) = self.explain(pod.remote(), Some(pod), (to.0, tunnel.unwrap_or(to.1)));
        lines.splice(0..0, tunnel.map(tunnel_line));
        (allowed, lines)
    }

    /// One line for each end whose proxy may refuse the connection.
    fn proxies(&self) -> Vec<String> {
        let ends = [&self.from].into_iter().chain(self.meshed.as_ref().map(|(pod, _)| pod));
        let line = |pod: &Running| {
            let container = &pod.proxy.as_ref()?.container;
            Some(format!(
                "not checked: the mesh's own rules, which the sidecar proxy {container} of {} applies",
                pod.name()
            ))
        };
        ends.filter_map(line).collect()
    }

    /// Judges a probe that was answered. A proxy answers on every port, so its Pod is asked whether anything listens.
    async fn behind_proxy(&self, timeout: Duration) -> Result<(bool, &'static str), CliError> {
        let Some((pod, Some(port))) = &self.meshed else { return Ok((true, "answered")) };
        let may_use_loopback = pod.proxy.as_ref().is_some_and(|proxy| !proxy.delivers_to_pod_address());
        let loopback = may_use_loopback.then_some(IpAddr::V4(Ipv4Addr::LOCALHOST));
        for address in loopback.into_iter().chain([pod.address]) {
            let outcome = probe::send(self.session, &pod.view, address, (Protocol::Tcp, *port), timeout).await;
            let outcome = outcome.map_err(|error| {
                CliError::Local(format!("the sidecar proxy of {} hides whether anything listens: {error}", pod.name()))
            })?;
            if outcome == ProbeOutcome::Answered {
                return Ok((true, "answered, probably by a sidecar proxy, and a program listens behind it"));
            }
        }
        Ok((false, "answered by a sidecar proxy, but nothing listens on that port behind it"))
    }

    async fn pod(&mut self, pod: &Running, port: Option<&str>) -> Result<Verdict, CliError> {
        self.visible.require(self.session, &pod.view.namespace).await?;
        let Some(port) = port else {
            if let Some(why) = self.from.exempt_with(pod) {
                self.lines.push(format!("allowed, because {why}"));
                return Ok(Verdict { allowed: true, to: pod.name(), target: None });
            }
            let egress = self.visible.policies.ports(&self.from.view, Direction::Egress, pod.remote());
            let mut ports =
                egress.intersection(&self.visible.policies.ports(&pod.view, Direction::Ingress, self.from.remote()));
            let tunnel = self.from.proxy.as_ref().zip(pod.proxy.as_ref()).and_then(|(own, other)| own.tunnel_to(other));
            if let Some(tunnel) = &tunnel {
                ports = tunnel.reachable(&ports);
            }
            let tunnel_port = tunnel.map(|tunnel| tunnel.port);
            self.meshed = pod.proxy.is_some().then(|| (pod.clone(), None));
            match ports.is_empty() {
                // A denial on one port names the policies.
                true => self.lines = self.explain(pod.remote(), Some(pod), (Protocol::Tcp, tunnel_port.unwrap_or(1))).1,
                false => self.lines.push(format!("allowed: {ports}")),
            }
            self.lines.splice(0..0, tunnel_port.map(tunnel_line));
            return Ok(Verdict { allowed: !ports.is_empty(), to: pod.name(), target: None });
        };
        let named =
            pod.view.ports.iter().find(|p| p.name == port && self.protocol.is_none_or(|given| given == p.protocol));
        let to = match named {
            Some(named) => (named.protocol, named.port),
            None => (self.protocol.unwrap_or_default(), number(port)?),
        };
        let allowed;
        (allowed, self.lines) = self.explain_pod(pod, to.1, to);
        Ok(Verdict { allowed, to: with_port(&pod.name(), to), target: Some((pod.address, to)) })
    }

    /// The address may be a Pod's or a Service's.
    async fn address(&mut self, address: IpAddr, port: Option<&str>) -> Result<Verdict, CliError> {
        let (session, text) = (self.session, address.to_string());
        let list = async |query: Query| tokio::try_join!(session.list_typed::<Pod>(&query), session.list_typed(&query));
        let (is_complete, (pods, services)) = match if_readable(list(Query::default()).await)? {
            Some(all) => (true, all),
            None => (false, list(Query::in_namespace(&self.from.view.namespace)).await?),
        };
        if let Some(pod) = holder(pods.iter().filter(|pod| pod.spec().host_network != Some(true)), address) {
            if port.is_none() && self.protocol.is_some() {
                eprintln!("Warning: {PROTOCOL_IGNORED}");
            }
            return self.pod(&pod, port).await;
        }
        if let Some(service) = services.iter().find(|service| self.cluster_ip(service) == Some(address)) {
            return self.endpoints(service, port).await;
        }
        let protocol = self.protocol;
        let has_port = |service: &Service| service_port(service, port, protocol).is_ok();
        if let Some(service) = virtual_ip::service_at(&services, &text, has_port) {
            return self.virtual_ip(&service, address, port).await;
        }
        let port =
            port.ok_or_else(|| CliError::Usage(format!("give a port, as in {}", SocketAddr::new(address, 443))))?;
        let to = (self.protocol.unwrap_or_default(), number(port)?);
        let own = pods.iter().find(|pod| pod.uid() == self.from.view.uid);
        let is_own_node = own.map(Parts::status).is_some_and(|status| {
            status.host_ip.iter().chain(items(&status.host_ips).map(|host| &host.ip)).any(|host| *host == text)
        });
        let allowed;
        (allowed, self.lines) = match is_own_node {
            true => (true, vec!["allowed, because traffic between a Pod and its own node is not filtered".to_owned()]),
            false if is_complete => self.explain(Remote { address, pod: None }, None, to),
            false => {
                return Err(CliError::Local(format!(
                    "cannot tell who has {address}: you may not list all Pods and Services"
                )));
            }
        };
        Ok(Verdict { allowed, to: with_port(&text, to), target: Some((address, to)) })
    }

    async fn virtual_ip(
        &mut self,
        service: &Service,
        address: IpAddr,
        port: Option<&str>,
    ) -> Result<Verdict, CliError> {
        if let Some(port) = port.filter(|_| service_port(service, port, self.protocol).is_err()) {
            let (namespace, name) = (service.namespace(), service.name());
            let to = (self.protocol.unwrap_or_default(), number(port)?);
            self.lines
                .push(format!("{address} is the virtual IP of service {namespace}/{name}, and that port is closed"));
            return Ok(Verdict {
                allowed: false,
                to: with_port(&address.to_string(), to),
                target: Some((address, to)),
            });
        }
        let mut verdict = self.endpoints(service, port).await?;
        verdict.target = verdict.target.map(|(_, to)| (address, to));
        if let Some((allowed, why)) = virtual_ip::admits(service, self.from.address) {
            verdict.allowed &= allowed;
            self.lines.insert(0, why);
        }
        Ok(verdict)
    }

    /// A client reaches a Service by name, so it needs DNS too.
    async fn service(&mut self, service: &Service, port: Option<&str>) -> Result<Verdict, CliError> {
        let mut verdict = self.endpoints(service, port).await?;
        let (lines, protocol) = (std::mem::take(&mut self.lines), self.protocol.replace(Protocol::Udp));
        // The DNS server has only an IPv4 address.
        let resolver = self.from.in_family(IpFamily::V4).unwrap_or_else(|| self.from.clone());
        let from = std::mem::replace(&mut self.from, resolver);
        let resolved = self.dns().await;
        (self.lines, self.protocol, self.from) = (lines, protocol, from);
        match resolved {
            Ok(Some((resolves, line))) => {
                self.lines.insert(0, format!("DNS: {line}"));
                verdict.allowed &= resolves;
            }
            Err(CliError::Server(refusal)) if refusal.code() == tonic::Code::PermissionDenied => {
                self.lines.push(format!("not checked: DNS, because {}", refusal.message()));
                self.is_dns_hidden = true;
            }
            Err(error) if !error.is_not_found() => return Err(error),
            _ => {}
        }
        Ok(verdict)
    }

    /// Whether the source reaches the cluster's DNS, and why.
    async fn dns(&mut self) -> Result<Option<(bool, String)>, CliError> {
        let dns = self.session.get_typed("kube-system", "kube-dns").await?;
        self.visible.require(self.session, "kube-system").await?;
        if has_selector(&dns) && service_port(&dns, Some("53"), Some(Protocol::Udp)).is_ok() {
            let resolves = self.endpoints(&dns, Some("53")).await?.allowed;
            let denial = format!("denied, so the Service's name may not resolve\n  {}", self.lines.join("\n  "));
            return Ok(Some((
                resolves,
                format!("service kube-system/kube-dns is {}", if resolves { "allowed" } else { &denial }),
            )));
        }
        let Some(address) = self.cluster_ip(&dns) else { return Ok(None) };
        let remote = Remote { address, pod: Some(&PodView::dns_server(address)) };
        let decision = self.visible.policies.decide(&self.from.view, Direction::Egress, remote, (Protocol::Udp, 53));
        let consequence = if decision.allows() { "" } else { ", so the Service's name does not resolve" };
        Ok(Some((decision.allows(), format!("{decision}{consequence}"))))
    }

    /// netd's server, which counts as the usual DNS Pod and as one that the Service selects.
    fn builtin_dns(&mut self, service: &Service, address: IpAddr, to: (Protocol, u16)) -> Verdict {
        let usual = (PodView::dns_server(address), to.1);
        let selected = dns::stand_in(service, address, to.0);
        let outcomes = [usual].into_iter().chain(selected);
        let outcomes =
            outcomes.map(|(pod, port)| self.explain(Remote { address, pod: Some(&pod) }, None, (to.0, port)));
        let (allowed, lines) = outcomes.max_by_key(|(allowed, _)| *allowed).unwrap_or_default();
        self.lines.extend(lines);
        Verdict { allowed, to: with_port("service kube-system/kube-dns", to), target: Some((address, to)) }
    }

    /// Policy applies to the endpoint that a connection is sent to, and that may be any of the selected ones.
    async fn endpoints(&mut self, service: &Service, port: Option<&str>) -> Result<Verdict, CliError> {
        let (namespace, name) = (service.namespace(), service.name());
        let (port_name, to) = service_port(service, port, self.protocol)?;
        self.visible.require(self.session, namespace).await?;
        let dns_address =
            self.cluster_ip(service).filter(|_| (namespace, name, to.1) == ("kube-system", "kube-dns", 53));
        if let Some(address) = dns_address.filter(|_| !has_selector(service)) {
            return Ok(self.builtin_dns(service, address, to));
        }
        let here = Query::in_namespace(namespace);
        let (slices, pods) = tokio::try_join!(verbs::slices_of(self.session, service), self.session.list_typed(&here))?;
        let selection = endpoints::select(service, &slices, &port_name, &self.from.node, self.family());
        if let Some(address) = dns_address.filter(|_| selection.terminating) {
            self.lines.push("no Pod of the Service is ready, so netd answers".to_owned());
            return Ok(self.builtin_dns(service, address, to));
        }
        let mut results = Vec::new();
        for &Endpoint { address, port } in &selection.endpoints {
            let (allowed, lines) = match &holder(pods.iter(), address) {
                Some(pod) => self.explain_pod(pod, to.1, (to.0, port)),
                None => self.explain(Remote { address, pod: None }, None, (to.0, port)),
            };
            results
                .push((allowed, format!("endpoint {}\n    {}", SocketAddr::new(address, port), lines.join("\n    "))));
        }
        results.sort();
        let open = results.iter().filter(|(allowed, _)| *allowed).count();
        let state = if selection.terminating { "terminating" } else { "ready" };
        let summary = match results.len() {
            0 if !selection.notes.is_empty() => "no endpoint is left for this client".to_owned(),
            0 if self.family() == IpFamily::V6 => {
                format!("the Service has no ready IPv6 endpoint; see `trellis why -n {namespace} service/{name}`")
            }
            0 => format!("the Service has no ready endpoint; see `trellis why -n {namespace} service/{name}`"),
            all => format!("{open} of {all} {state} endpoints are allowed"),
        };
        self.lines.extend(selection.notes);
        self.lines.push(summary);
        let allowed = open > 0 && open == results.len();
        self.lines.extend(results.into_iter().take(MAX_SHOWN).map(|(_, text)| text));
        let first = selection.endpoints.first().map(|endpoint| (endpoint.address, (to.0, endpoint.port)));
        let target = self.cluster_ip(service).map(|address| (address, to)).or(first);
        Ok(Verdict { allowed, to: with_port(&format!("service {namespace}/{name}"), to), target })
    }
}

fn holder<'a>(pods: impl Iterator<Item = &'a Pod>, address: IpAddr) -> Option<Running> {
    let family = IpFamily::of(address);
    let mut holders = pods.filter(|pod| dual_stack::pod_ip(pod.status(), family) == Some(address));
    holders.find_map(|pod| Running::of(pod).ok()?.in_family(family))
}

fn has_selector(service: &Service) -> bool {
    !map(&service.spec().selector).is_empty()
}

/// The name, protocol and number of the Service's port that is meant.
fn service_port(
    service: &Service,
    port: Option<&str>,
    protocol: Option<Protocol>,
) -> Result<(String, (Protocol, u16)), CliError> {
    let name = service.name();
    if let Some(target) = &service.spec().external_name {
        return Err(CliError::Usage(format!("service {name} is an alias for {target}; give that host's address")));
    }
    let all = items(&service.spec().ports).filter_map(|port| {
        Some((text(&port.name).to_owned(), (Protocol::parse(port.protocol.as_deref())?, port.port.try_into().ok()?)))
    });
    let all: Vec<(String, (Protocol, u16))> = all.collect();
    let mut meant: Vec<_> = all.iter().filter(|(_, to)| protocol.is_none_or(|given| given == to.0)).collect();
    meant.retain(|(name, to)| port.is_none_or(|port| port == name || port == to.1.to_string()));
    meant.sort_by_key(|(_, to)| *to);
    match meant[..] {
        [only] => Ok(only.clone()),
        [first, ..] if port.is_some() => Ok(first.clone()),
        _ => {
            let known: Vec<String> = all.iter().map(|(_, to)| format!("{}/{}", to.1, protocol_name(to.0))).collect();
            Err(CliError::Usage(format!("give one of the ports of service {name}: {}", known.join(", "))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_takes_a_port_only_after_brackets() {
        for (text, expected) in [
            ("db", Some(("db", None))),
            ("shop/svc/db:sql", Some(("shop/svc/db", Some("sql")))),
            ("fd43::5", Some(("fd43::5", None))),
            ("[fd43::5]", Some(("fd43::5", None))),
            ("[fd43::5]:80", Some(("fd43::5", Some("80")))),
            ("[fd43::5]80", None),
            ("[fd43::5", None),
            ("[db]:80", None),
            ("fd43::5:http", None),
        ] {
            assert_eq!(split_port(text).ok(), expected, "{text}");
        }
    }
}
