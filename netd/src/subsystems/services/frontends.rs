//! Decides, for one Service or Pod, which addresses and ports this node serves and where they lead. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use trellis_model::virtual_ip::API_SERVICE;
use trellis_proto::ports;

use super::{DNS_SERVER_PORT, HealthCheck, TCP, UDP};
use crate::kernel::family::{Address, Network, derive_default};
use crate::state::catalog::{Catalog, DNS_PORT, DNS_SERVICE, EndpointRecord, PortRecord, ServiceRecord};
use crate::state::cluster::HostPort;

/// An address and port that clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Frontend<A: Address = Ipv4Addr> {
    pub(super) address: A,
    pub(super) protocol: u8,
    pub(super) port: u16,
}

impl<A: Address> Frontend<A> {
    /// From the start of a key, in which the protocol and the port are padded to four bytes.
    pub(super) fn decode(key: &[u8]) -> Option<Self> {
        let (address, rest) = key.split_at_checked(A::BYTES)?;
        let [protocol, _, _, _, high, low, ..] = *rest else { return None };
        Some(Self { address: A::from_bytes(address)?, protocol, port: u16::from_be_bytes([high, low]) })
    }
}

/// What happens to a new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action<A: Address = Ipv4Addr> {
    /// The Service has no endpoints.
    Reject,
    /// The traffic policy is Local, and only other nodes have endpoints.
    Drop,
    /// Another proxy implements the Service, so its packets are neither translated nor rejected.
    Pass,
    /// To one of these, at random. Never empty.
    Forward(Vec<A::Socket>),
}

/// The treatment of one frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target<A: Address = Ipv4Addr> {
    /// For all clients; `None` leaves their packets alone.
    pub(super) any: Option<Action<A>>,
    /// Overrides `any` for this node and its Pods.
    pub(super) internal: Option<Action<A>>,
    pub(super) source_ranges: Option<Vec<A::Network>>,
    pub(super) affinity_seconds: Option<u32>,
    /// The endpoints that keep their UDP flows and TCP handshakes, whether or not they get new ones.
    pub(super) serving: BTreeSet<A::Socket>,
}

derive_default!(Target { any, internal, source_ranges, affinity_seconds, serving });

/// How a frontend is exposed. When several claim the same one, the earlier variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Exposure {
    ClusterIp,
    NodePort,
    HostPort,
    LoadBalancer,
    ExternalIp,
    /// A load balancer, on an address of the node that it does not publish.
    UnlistedAddress,
}

/// A request to serve a frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Claim<A: Address = Ipv4Addr> {
    pub(super) frontend: Frontend<A>,
    /// The lowest wins: by exposure, then by creation time.
    pub(super) rank: (Exposure, i64),
    pub(super) target: Target<A>,
}

/// What this node knows about itself and the others. A change affects every Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Topology<A: Address = Ipv4Addr> {
    pub(super) name: String,
    pub(super) pod_cidr: A::Network,
    pub(super) gateway: A,
    /// The addresses that serve node ports and host ports: all but loopback addresses and the gateway.
    pub(super) addresses: BTreeSet<A>,
    /// The addresses of the other machines of the cluster.
    pub(super) peers: BTreeSet<A>,
    /// The nodes that gossip reports dead, and whether the control plane still hears from their agent.
    pub(super) dead: BTreeMap<String, bool>,
    /// The pod CIDRs that probes do not reach.
    pub(super) avoided: Vec<A::Network>,
}

impl<A: Address> Topology<A> {
    /// Whether a connection from this address comes from the node or one of its Pods.
    pub(super) fn is_internal(&self, client: A) -> bool {
        self.pod_cidr.contains(client) || self.addresses.contains(&client)
    }

    /// Whether serving the frontend would capture the cluster's own traffic.
    pub(super) fn is_reserved(&self, frontend: Frontend<A>) -> bool {
        let Frontend { address, port, .. } = frontend;
        address.is_loopback()
            || address == self.gateway
            || ports::is_reserved(port) && (self.addresses.contains(&address) || self.peers.contains(&address))
    }

    fn is_local(&self, endpoint: &EndpointRecord<A>) -> bool {
        endpoint.node.as_ref() == Some(&self.name)
    }

    fn is_serving(&self, endpoint: &EndpointRecord<A>) -> bool {
        let is_lost = endpoint.node.as_ref().and_then(|node| self.dead.get(node)) == Some(&false);
        (endpoint.serving || endpoint.ready) && !is_lost
    }

    /// Only the endpoints with the lowest value get traffic, and those with `None` never do. The flag says that probes
    /// do not reach the endpoint, which only orders those of one rank: the probes alone may be filtered.
    fn preference(&self, endpoint: &EndpointRecord<A>) -> Option<(Rank, bool)> {
        let rank = match endpoint.node.as_ref().and_then(|node| self.dead.get(node)) {
            None if endpoint.ready => Rank::Ready,
            None if endpoint.serving && endpoint.terminating => Rank::Terminating,
            Some(true) if endpoint.ready => Rank::MissedByGossip,
            _ => return None,
        };
        let is_avoided = self.avoided.iter().any(|cidr| cidr.contains(endpoint.address));
        Some((rank, is_avoided))
    }
}

/// The endpoints that can get traffic, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ready,
    Terminating,
    /// Probably only its node's netd is restarting. Trying is better than rejecting.
    MissedByGossip,
}

/// The frontends of one Service on this node.
pub(super) fn of_service<A: Address>(key: &str, catalog: &Catalog<A>, topology: &Topology<A>) -> Vec<Claim<A>> {
    let Some(service) = catalog.service(key) else { return Vec::new() };
    let Some(cluster_ip) = service.cluster_ip else { return Vec::new() };
    let mut claims = Vec::new();
    let mut claim = |exposure, address, protocol, port, target| {
        claims.push(Claim {
            frontend: Frontend { address, protocol, port },
            rank: (exposure, service.created),
            target,
        });
    };
    if service.other_proxy {
        for port in &service.ports {
            let target = Target { any: Some(Action::Pass), ..Target::default() };
            claim(Exposure::ClusterIp, cluster_ip, port.protocol, port.port, target);
        }
        return claims;
    }
    // The node's DNS server has only an IPv4 address.
    let is_dns_service = key == DNS_SERVICE && !A::IS_IPV6;
    if is_dns_service {
        for protocol in [TCP, UDP] {
            claim(
                Exposure::ClusterIp,
                cluster_ip,
                protocol,
                DNS_PORT,
                dns_target(service, protocol, catalog, topology),
            );
        }
    }
    if let (API_SERVICE, Some(address), Some(port)) = (key, service.virtual_ip, service.ports.first()) {
        let mut members = endpoints(key, port, catalog);
        // The node's own member sees the client's address, and does not fail with another machine.
        if members.iter().any(|(member, _)| member.ready && topology.is_local(member)) {
            members.retain(|(member, _)| topology.is_local(member));
        }
        claim(Exposure::LoadBalancer, address, TCP, ports::API, targets(service, &members, topology).0);
    }
    // All ports of a virtual IP belong to its Services, also those that they leave closed.
    let mut external_ips = service.external_ips.clone();
    external_ips.retain(|address| catalog.virtual_ips().all(|(taken, ..)| taken != *address));
    for port in &service.ports {
        let is_dns = is_dns_service && port.port == DNS_PORT;
        if is_dns && service.custom_dns.is_none() {
            continue;
        }
        let (internal, external) = targets(service, &endpoints(key, port, catalog), topology);
        if !is_dns {
            claim(Exposure::ClusterIp, cluster_ip, port.protocol, port.port, internal);
        }
        if let Some(node_port) = port.node_port {
            for address in &topology.addresses {
                claim(Exposure::NodePort, *address, port.protocol, node_port, external.clone());
            }
        }
        for address in &external_ips {
            claim(Exposure::ExternalIp, *address, port.protocol, port.port, external.clone());
        }
        if service.unassigned_ports.contains(&(port.protocol, port.port)) {
            continue;
        }
        for address in &service.load_balancer_ips {
            // Another node serves its own address, unless its policy is Local: clients in the cluster are exempt from that.
            let is_peer = topology.peers.contains(address);
            if !is_peer || service.external_local {
                let any = external.any.clone().filter(|_| !is_peer);
                let target = Target { any, source_ranges: service.source_ranges.clone(), ..external.clone() };
                claim(Exposure::LoadBalancer, *address, port.protocol, port.port, target);
            }
        }
        if service.on_all_addresses && service.load_balancer_ips.iter().any(|ip| topology.addresses.contains(ip)) {
            for address in topology.addresses.iter().filter(|address| !service.load_balancer_ips.contains(address)) {
                let target = Target { source_ranges: service.source_ranges.clone(), ..external.clone() };
                claim(Exposure::UnlistedAddress, *address, port.protocol, port.port, target);
            }
        }
    }
    claims
}

/// The ready Pods of a user's own DNS server on live nodes, or else this node's server.
fn dns_target<A: Address>(
    service: &ServiceRecord<A>,
    protocol: u8,
    catalog: &Catalog<A>,
    topology: &Topology<A>,
) -> Target<A> {
    let port = service.ports.iter().find(|port| (port.protocol, port.port) == (protocol, DNS_PORT));
    if let Some(port) = port.filter(|_| service.custom_dns.is_some()) {
        let mut pods = endpoints(DNS_SERVICE, port, catalog);
        // The ClusterIP is still listed for a moment after the selector is added.
        pods.retain(|(pod, _)| {
            matches!(topology.preference(pod), Some((Rank::Ready, _))) && Some(pod.address) != service.cluster_ip
        });
        let (target, _) = targets(service, &pods, topology);
        if matches!(target.any, Some(Action::Forward(_))) {
            return target;
        }
    }
    let server = Action::Forward(vec![topology.gateway.with_port(DNS_SERVER_PORT)]);
    Target { internal: Some(server), ..Target::default() }
}

/// The fewest networks that cover exactly the virtual IPs. Their other ports are rejected: no interface has these
/// addresses, so the packets would be routed back to the LAN.
pub(super) fn virtual_ip_ranges<A: Address>(catalog: &Catalog<A>, topology: &Topology<A>) -> Vec<A::Network> {
    let proxied = catalog.virtual_ips().filter(|(_, _, service)| !service.other_proxy).map(|(address, ..)| address);
    let addresses: BTreeSet<A> =
        proxied.filter(|address| !topology.addresses.contains(address) && !topology.peers.contains(address)).collect();
    let mut ranges: Vec<A::Network> = Vec::new();
    for mut range in addresses.into_iter().map(A::host) {
        while let Some(last) = ranges.last().filter(|last| last.prefix() == range.prefix())
            && let Some(both) = last.ip().with_prefix(last.prefix() - 1)
            && both.contains(range.ip())
        {
            ranges.pop();
            range = both;
        }
        ranges.push(range);
    }
    ranges
}

/// The frontends of a local Pod. A `hostIP` that this node does not have is not served.
pub(super) fn of_pod<A: Address>(pod: A, ports: &[HostPort<A>], topology: &Topology<A>) -> Vec<Claim<A>> {
    let mut claims = Vec::new();
    for port in ports {
        let action = Action::Forward(vec![pod.with_port(port.container_port)]);
        for address in topology.addresses.iter().filter(|address| port.host_ip.is_none_or(|ip| ip == **address)) {
            claims.push(Claim {
                frontend: Frontend { address: *address, protocol: port.protocol, port: port.host_port },
                rank: (Exposure::HostPort, i64::from(port.host_ip.is_none())),
                target: Target { any: Some(action.clone()), ..Target::default() },
            });
        }
    }
    claims
}

/// The answer of the Service's `healthCheckNodePort`, if it has one.
pub(super) fn health_check<A: Address>(key: &str, catalog: &Catalog<A>, topology: &Topology<A>) -> Option<HealthCheck> {
    let port = catalog
        .service(key)
        .filter(|service| !service.other_proxy && service.cluster_ip.is_some())?
        .health_check_port?;
    let endpoints = catalog.proxied_slices(key).flat_map(|slice| &slice.endpoints);
    let ready = endpoints.filter(|endpoint| endpoint.ready && topology.is_local(endpoint));
    let addresses: BTreeSet<A> = ready.map(|endpoint| endpoint.address).collect();
    Some(HealthCheck { port, local_endpoints: addresses.len() })
}

/// All endpoints of a Service port, each with its target port.
fn endpoints<'a, A: Address>(
    key: &str,
    port: &PortRecord,
    catalog: &'a Catalog<A>,
) -> Vec<(&'a EndpointRecord<A>, u16)> {
    let mut endpoints = Vec::new();
    for slice in catalog.proxied_slices(key) {
        if let Some(target) = slice.ports.iter().find(|p| p.name == port.name && p.protocol == port.protocol) {
            endpoints.extend(slice.endpoints.iter().map(|endpoint| (endpoint, target.port)));
        }
    }
    endpoints
}

/// The targets of the ClusterIP and of the external frontends.
fn targets<A: Address>(
    service: &ServiceRecord<A>,
    endpoints: &[(&EndpointRecord<A>, u16)],
    topology: &Topology<A>,
) -> (Target<A>, Target<A>) {
    let select = |local_only: bool| {
        let candidates = endpoints.iter().filter(|(endpoint, _)| !local_only || topology.is_local(endpoint));
        let best = candidates.clone().filter_map(|(endpoint, _)| topology.preference(endpoint)).min()?;
        let selected = candidates.filter(|(endpoint, _)| topology.preference(endpoint) == Some(best));
        let unique: BTreeSet<_> = selected.map(|(endpoint, port)| endpoint.address.with_port(*port)).collect();
        Some(Action::Forward(unique.into_iter().collect()))
    };
    let cluster = select(false).unwrap_or(Action::Reject);
    let action = |local_only: bool| match &cluster {
        Action::Forward(_) if local_only => select(true).unwrap_or(Action::Drop),
        action => action.clone(),
    };
    let serving = endpoints.iter().filter(|(endpoint, _)| topology.is_serving(endpoint));
    let serving = serving.map(|(endpoint, port)| endpoint.address.with_port(*port)).collect();
    let base = Target { affinity_seconds: service.affinity_seconds, serving, ..Target::default() };
    let internal = Target { any: Some(action(service.internal_local)), ..base.clone() };
    let exempt = service.external_local.then(|| cluster.clone());
    (internal, Target { any: Some(action(service.external_local)), internal: exempt, ..base })
}
