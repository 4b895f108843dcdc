//! A user's own DNS server behind `kube-system/kube-dns`, and what it means for egress policy. Pure.
//!
//! The policy table judges a query twice: at the ClusterIP, for netd's server, and at the endpoint that DNAT has chosen.
//! So that only the second verdict counts, a Pod that may reach any selected Pod may also reach the ClusterIP. It then
//! keeps its DNS when netd takes over.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::ServiceSpec;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::{Deserialize, Serialize};
use trellis_model::policy::{Allow, NamedPort, Peers, PodView, PortRange, Protocol, Rules};

use super::{Catalog, DNS_PORT, DNS_SERVICE, PortRecord, port_number};

/// What the Service says about its Pods, also while none exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomDns {
    selector: BTreeMap<String, String>,
    /// The targets of port 53. A named one has the number 53 here, because only a Pod knows the real one.
    targets: Vec<PortRecord>,
}

impl CustomDns {
    pub(super) fn of(spec: &ServiceSpec) -> Option<Self> {
        let selector = spec.selector.clone().filter(|selector| !selector.is_empty())?;
        let targets = spec.ports.iter().flatten().filter(|port| port.port == i32::from(DNS_PORT)).filter_map(|port| {
            let (name, number) = match &port.target_port {
                Some(IntOrString::Int(number)) => (port.name.clone(), port_number(Some(*number))),
                Some(IntOrString::String(name)) => (Some(name.clone()), None),
                None => (port.name.clone(), None),
            };
            let protocol = Protocol::parse(port.protocol.as_deref())?.number();
            Some(PortRecord {
                name: name.unwrap_or_default(),
                protocol,
                port: number.unwrap_or(DNS_PORT),
                node_port: None,
            })
        });
        Some(Self { selector, targets: targets.collect() })
    }
}

/// All that policy needs to know of the cluster's DNS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DnsServers {
    address: Ipv4Addr,
    /// A Pod with the selector's labels, at the ClusterIP.
    stand_in: Option<PodView>,
    /// The ports of the stand-in and of the real Pods, ready or not.
    targets: BTreeSet<(Ipv4Addr, Protocol, u16)>,
}

impl DnsServers {
    pub(crate) fn of(catalog: &Catalog) -> Option<Self> {
        let service = catalog.service(DNS_SERVICE)?;
        let mut servers = Self { address: service.cluster_ip?, stand_in: None, targets: BTreeSet::new() };
        let Some(custom) = &service.custom_dns else { return Some(servers) };
        let protocol = |port: &PortRecord| {
            Protocol::ALL.into_iter().find(|protocol| protocol.number() == port.protocol).unwrap_or_default()
        };
        let named =
            |port: &PortRecord| NamedPort { name: port.name.clone(), protocol: protocol(port), port: port.port };
        let (labels, ports) = (custom.selector.clone(), custom.targets.iter().map(named).collect());
        servers.stand_in = Some(PodView { labels, ports, ..PodView::dns_server(servers.address.into()) });
        servers.targets.extend(custom.targets.iter().map(|port| (servers.address, protocol(port), port.port)));
        let is_dns =
            |target: &&PortRecord| service.ports.iter().any(|own| own.port == DNS_PORT && own.name == target.name);
        for slice in catalog.proxied_slices(DNS_SERVICE) {
            for port in slice.ports.iter().filter(is_dns) {
                servers.targets.extend(slice.endpoints.iter().map(|to| (to.address, protocol(port), port.port)));
            }
        }
        Some(servers)
    }

    /// The Pods that netd's server counts as.
    pub(crate) fn pods(&self) -> impl Iterator<Item = PodView> {
        [PodView::dns_server(self.address.into())].into_iter().chain(self.stand_in.clone())
    }

    /// Opens the ClusterIP for each protocol over which `egress` allows one of the servers.
    pub(crate) fn open_cluster_ip(&self, egress: &mut Rules) {
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let allows = |address: Ipv4Addr, port| egress.allows(address.into(), protocol, port);
            let mut targets = self.targets.iter().filter(|target| target.1 == protocol);
            if !allows(self.address, DNS_PORT) && targets.any(|(address, _, port)| allows(*address, *port)) {
                let peers = Peers::Set { addresses: [self.address.into()].into(), blocks: Vec::new() };
                egress
                    .allow
                    .push(Allow { peers, ports: vec![PortRange { protocol, first: DNS_PORT, last: DNS_PORT }] });
            }
        }
    }
}
