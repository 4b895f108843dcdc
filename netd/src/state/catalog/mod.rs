//! Services and EndpointSlices, reduced to the fields that the data plane and DNS use.
//!
//! A Service is identified by its key, `namespace/name`. The catalog records which keys changed, so
//! that its consumers do work proportional to the change.

mod custom_dns;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use trellis_model::policy::Protocol;
use trellis_model::virtual_ip;

pub use self::custom_dns::CustomDns;
pub(crate) use self::custom_dns::DnsServers;
use crate::kernel::family::{Address, derive_default};

/// The Service whose ClusterIP is the address of the DNS server on every node.
pub(crate) const DNS_SERVICE: &str = "kube-system/kube-dns";
/// The port of the cluster DNS address.
pub(crate) const DNS_PORT: u16 = 53;
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The condition in whose message the load balancer controller lists a Service's ports, such as `80/TCP, 53/UDP`.
const PORTS_ASSIGNED: &str = "trellis.dev/LoadBalancerPortsAssigned";
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const DEFAULT_AFFINITY_SECONDS: u32 = 10_800;

/// A port of a Service or of an EndpointSlice. The two are matched by name and protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRecord {
    /// Empty if the port is unnamed.
    pub name: String,
    /// IANA protocol number.
    pub protocol: u8,
    /// The Service port, or in a slice the target port.
    pub port: u16,
    /// Never set in a slice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_port: Option<u16>,
}

/// A Service, with the addresses of one family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, bound = "")]
pub struct ServiceRecord<A: Address = Ipv4Addr> {
    /// Creation time in Unix seconds. The older Service wins when two claim the same address and port.
    pub created: i64,
    /// `None` for headless and ExternalName Services, and for those without this family.
    pub cluster_ip: Option<A>,
    /// `clusterIP: None`
    pub headless: bool,
    /// Set for ExternalName Services only.
    pub external_name: Option<String>,
    /// `spec.ports`
    pub ports: Vec<PortRecord>,
    /// `spec.externalIPs`
    pub external_ips: Vec<A>,
    /// `status.loadBalancer.ingress`
    pub load_balancer_ips: Vec<A>,
    /// The protocols and ports that the control plane has not assigned to it on those addresses. After an edit, the
    /// addresses are still listed for a moment although a new port may be another Service's.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unassigned_ports: Vec<(u8, u16)>,
    /// Those addresses are the nodes' own, and each node has others that serve it too. Only in IPv6, where the published
    /// one changes whenever a router announces a better prefix.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub on_all_addresses: bool,
    /// Clients that may use the load balancer addresses; `None` allows all.
    pub source_ranges: Option<Vec<A::Network>>,
    /// The timeout of ClientIP session affinity, if that is enabled.
    pub affinity_seconds: Option<u32>,
    /// `internalTrafficPolicy: Local`
    pub internal_local: bool,
    /// `externalTrafficPolicy: Local`
    pub external_local: bool,
    /// `spec.healthCheckNodePort`
    pub health_check_port: Option<u16>,
    /// It has the label `service.kubernetes.io/service-proxy-name`, so netd provides only its DNS records.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub other_proxy: bool,
    /// The address for which one node answers ARP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub virtual_ip: Option<A>,
    /// That node, according to the status.
    #[serde(skip)]
    pub holder: Option<String>,
    /// Only for [`DNS_SERVICE`], and only if it has a selector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub custom_dns: Option<Box<CustomDns>>,
}

derive_default!(ServiceRecord {
    created,
    cluster_ip,
    headless,
    external_name,
    ports,
    external_ips,
    load_balancer_ips,
    unassigned_ports,
    on_all_addresses,
    source_ranges,
    affinity_seconds,
    internal_local,
    external_local,
    health_check_port,
    other_proxy,
    virtual_ip,
    holder,
    custom_dns,
});

/// One endpoint of a slice, with Kubernetes' defaults for absent conditions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct EndpointRecord<A: Address = Ipv4Addr> {
    /// The first address; Kubernetes gives the others no meaning.
    pub address: A,
    /// The DNS label under a headless Service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// `nodeName`
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// `conditions.ready`
    pub ready: bool,
    /// `conditions.serving`
    pub serving: bool,
    /// `conditions.terminating`
    pub terminating: bool,
}

/// An EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct SliceRecord<A: Address = Ipv4Addr> {
    /// Target ports, the same for all endpoints.
    pub ports: Vec<PortRecord>,
    /// In the order of the slice.
    pub endpoints: Vec<EndpointRecord<A>>,
    /// It has the label `service.kubernetes.io/headless`, so its endpoints get DNS records but no traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub headless: bool,
}

derive_default!(SliceRecord { ports, endpoints, headless });

/// The Services and their slices in one family. The catalog for IPv4 has every Service, and the one for IPv6 only those
/// with a ClusterIP.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, bound = "")]
pub struct Catalog<A: Address = Ipv4Addr> {
    services: BTreeMap<String, Arc<ServiceRecord<A>>>,
    /// By Service key, then by slice key. A slice may arrive before its Service.
    slices: BTreeMap<String, BTreeMap<String, Arc<SliceRecord<A>>>>,
    /// Slice key to Service key.
    #[serde(skip)]
    owners: BTreeMap<String, String>,
    /// How many Services have each ClusterIP. Two can while a list replaces older state.
    #[serde(skip)]
    cluster_ips: BTreeMap<A, u32>,
    /// The keys of the Services that have a virtual IP.
    #[serde(skip)]
    with_virtual_ip: BTreeSet<String>,
    #[serde(skip)]
    changed: BTreeSet<String>,
}

derive_default!(Catalog { services, slices, owners, cluster_ips, with_virtual_ip, changed });

impl<A: Address> Catalog<A> {
    pub(crate) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.slices.is_empty()
    }

    /// Rebuilds the indexes after deserialization, and marks every Service as changed.
    pub fn restored(&mut self) {
        for (service, slices) in &self.slices {
            self.owners.extend(slices.keys().map(|slice| (slice.clone(), service.clone())));
        }
        for address in self.services.values().filter_map(|service| service.cluster_ip) {
            *self.cluster_ips.entry(address).or_default() += 1;
        }
        let with_virtual_ip = self.services.iter().filter(|(_, service)| service.virtual_ip.is_some());
        self.with_virtual_ip = with_virtual_ip.map(|(key, _)| key.clone()).collect();
        self.changed = self.services.keys().cloned().collect();
    }

    /// The keys of all Services.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// The Service with this key.
    pub fn service(&self, key: &str) -> Option<&ServiceRecord<A>> {
        self.services.get(key).map(Arc::as_ref)
    }

    /// The slices of the Service with this key. An endpoint may appear in more than one.
    pub fn slices(&self, key: &str) -> impl Iterator<Item = &SliceRecord<A>> {
        self.slices.get(key).into_iter().flat_map(BTreeMap::values).map(Arc::as_ref)
    }

    /// Those of [`Catalog::slices`] whose endpoints may get the Service's traffic.
    pub(crate) fn proxied_slices(&self, key: &str) -> impl Iterator<Item = &SliceRecord<A>> {
        self.slices(key).filter(|slice| !slice.headless)
    }

    /// Each virtual IP, with its Service's key and record.
    pub(crate) fn virtual_ips(&self) -> impl Iterator<Item = (A, &str, &ServiceRecord<A>)> {
        self.with_virtual_ip.iter().filter_map(|key| {
            let service = self.service(key)?;
            Some((service.virtual_ip?, key.as_str(), service))
        })
    }

    /// The ClusterIP of [`DNS_SERVICE`].
    pub(crate) fn dns_address(&self) -> Option<A> {
        self.service(DNS_SERVICE)?.cluster_ip
    }

    /// Whether [`DNS_SERVICE`] has a selector.
    pub(crate) fn has_custom_dns(&self) -> bool {
        self.service(DNS_SERVICE).is_some_and(|service| service.custom_dns.is_some())
    }

    /// For each /16 or /112 that has ClusterIPs, the smallest network that contains them. These networks lie
    /// inside the Service CIDR whatever its size, so netd does not need to be configured with it.
    pub(crate) fn cluster_ip_ranges(&self) -> Vec<A::Network> {
        let mut ranges = Vec::new();
        let mut next = self.cluster_ips.keys().next();
        while let Some(first) = next {
            let end = A::from_number(first.number() | 0xffff);
            let last = self.cluster_ips.range(..=end).next_back().map_or(first, |(last, _)| last);
            let host_bits = u128::BITS - (first.number() ^ last.number()).leading_zeros();
            let network = A::from_number(first.number() & (u128::MAX << host_bits));
            ranges.extend(network.with_prefix(A::BITS - host_bits as u8));
            next = self.cluster_ips.range(end..).map(|(address, _)| address).find(|address| **address > end);
        }
        ranges
    }

    /// The keys of the Services that were added, changed or removed, or whose slices were, since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.changed)
    }

    /// Stores a Service, or removes it. Returns whether anything changed.
    pub(crate) fn set_service(&mut self, key: &str, service: Option<&Service>) -> bool {
        let record = service.map(|service| service_record::<A>(key, service));
        let record = record.filter(|record| !A::IS_IPV6 || record.cluster_ip.is_some());
        if self.service(key) == record.as_ref() {
            return false;
        }
        let virtual_ips = [self.service(key), record.as_ref()].map(|service| service?.virtual_ip);
        if virtual_ips[0] != virtual_ips[1] {
            // An external IP is served only while it is not a virtual IP.
            for address in virtual_ips.iter().flatten() {
                let affected = self.services.iter().filter(|(_, other)| other.external_ips.contains(address));
                self.changed.extend(affected.map(|(key, _)| key.clone()));
            }
        }
        if let Some(address) = self.services.remove(key).and_then(|old| old.cluster_ip)
            && let Some(count) = self.cluster_ips.remove(&address)
            && count > 1
        {
            self.cluster_ips.insert(address, count - 1);
        }
        self.with_virtual_ip.remove(key);
        if let Some(record) = record {
            self.with_virtual_ip.extend(record.virtual_ip.map(|_| key.to_owned()));
            if let Some(address) = record.cluster_ip {
                *self.cluster_ips.entry(address).or_default() += 1;
            }
            self.services.insert(key.to_owned(), Arc::new(record));
        }
        self.changed.insert(key.to_owned());
        true
    }

    /// Stores an EndpointSlice, or removes it. Returns whether anything changed.
    pub(crate) fn set_slice(&mut self, key: &str, slice: Option<&EndpointSlice>) -> bool {
        let new = slice.and_then(|slice| Some((owner_of::<A>(key, slice)?, slice_record(slice))));
        let old = self.owners.get(key).and_then(|owner| Some((owner, self.slices.get(owner)?.get(key)?.as_ref())));
        if old == new.as_ref().map(|(owner, record)| (owner, record)) {
            return false;
        }
        if let Some(owner) = self.owners.remove(key) {
            if let Some(slices) = self.slices.get_mut(&owner) {
                slices.remove(key);
                if slices.is_empty() {
                    self.slices.remove(&owner);
                }
            }
            self.changed.insert(owner);
        }
        if let Some((owner, record)) = new {
            self.slices.entry(owner.clone()).or_default().insert(key.to_owned(), Arc::new(record));
            self.owners.insert(key.to_owned(), owner.clone());
            self.changed.insert(owner);
        }
        true
    }

    /// Removes the Services that a complete list does not contain.
    pub(crate) fn retain_services(&mut self, listed: &BTreeSet<String>) {
        let removed: Vec<String> = self.services.keys().filter(|key| !listed.contains(*key)).cloned().collect();
        for key in removed {
            self.set_service(&key, None);
        }
    }

    /// Removes the slices that a complete list does not contain.
    pub(crate) fn retain_slices(&mut self, listed: &BTreeSet<String>) {
        let removed: Vec<String> = self.owners.keys().filter(|key| !listed.contains(*key)).cloned().collect();
        for key in removed {
            self.set_slice(&key, None);
        }
    }
}

/// The key of the slice's Service; `None` for a slice that netd has no use for.
fn owner_of<A: Address>(key: &str, slice: &EndpointSlice) -> Option<String> {
    let (namespace, _) = key.split_once('/')?;
    let service = slice.metadata.labels.as_ref()?.get(SERVICE_NAME_LABEL)?;
    (slice.address_type == A::NAME).then(|| format!("{namespace}/{service}"))
}

pub(crate) fn port_number(port: Option<i32>) -> Option<u16> {
    u16::try_from(port?).ok().filter(|port| *port != 0)
}

fn port_record(name: Option<&str>, protocol: Option<&str>, port: Option<i32>) -> Option<PortRecord> {
    Some(PortRecord {
        name: name.unwrap_or_default().to_owned(),
        protocol: Protocol::parse(protocol)?.number(),
        port: port_number(port)?,
        node_port: None,
    })
}

fn service_record<A: Address>(key: &str, service: &Service) -> ServiceRecord<A> {
    let Some(spec) = &service.spec else { return ServiceRecord::default() };
    let is = |field: &Option<String>, value: &str| field.as_deref() == Some(value);
    let ports = spec.ports.iter().flatten().filter_map(|port| {
        let record = port_record(port.name.as_deref(), port.protocol.as_deref(), Some(port.port))?;
        Some(PortRecord { node_port: port_number(port.node_port), ..record })
    });
    let status = service.status.as_ref().filter(|_| is(&spec.type_, "LoadBalancer"));
    let ingress = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    // Traffic to a load balancer in Proxy mode has to reach the load balancer itself.
    let ingress = ingress.into_iter().flatten().filter(|ingress| !is(&ingress.ip_mode, "Proxy"));
    let timeout = spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
    let timeout = timeout.and_then(|seconds| u32::try_from(seconds).ok()).filter(|seconds| *seconds > 0);
    let is_external_name = is(&spec.type_, "ExternalName");
    ServiceRecord {
        created: service.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
        cluster_ip: if is_external_name {
            None
        } else {
            trellis_model::service::cluster_ips(spec).find_map(A::from_ip)
        },
        headless: is(&spec.cluster_ip, "None"),
        external_name: spec.external_name.clone().filter(|_| is_external_name),
        ports: ports.collect(),
        external_ips: spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect(),
        load_balancer_ips: ingress.filter_map(|ingress| ingress.ip.as_ref()?.parse().ok()).collect(),
        unassigned_ports: unassigned_ports(service).unwrap_or_default(),
        on_all_addresses: A::IS_IPV6 && unassigned_ports(service).is_some(),
        source_ranges: source_ranges::<A>(service),
        affinity_seconds: is(&spec.session_affinity, "ClientIP").then(|| timeout.unwrap_or(DEFAULT_AFFINITY_SECONDS)),
        internal_local: is(&spec.internal_traffic_policy, "Local"),
        external_local: is(&spec.external_traffic_policy, "Local"),
        health_check_port: port_number(spec.health_check_node_port),
        other_proxy: has_label(&service.metadata, PROXY_NAME_LABEL),
        virtual_ip: virtual_ip::address(service).and_then(|address| A::from_ip(address.into())),
        holder: virtual_ip::holder(service).map(str::to_owned),
        custom_dns: if key == DNS_SERVICE { CustomDns::of(spec).map(Box::new) } else { None },
    }
}

fn has_label(metadata: &ObjectMeta, label: &str) -> bool {
    metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(label))
}

/// `None` if the addresses come from another controller, or from a release that assigned no ports.
fn unassigned_ports(service: &Service) -> Option<Vec<(u8, u16)>> {
    let conditions = service.status.as_ref()?.conditions.as_ref()?;
    let condition = conditions.iter().find(|condition| condition.type_ == PORTS_ASSIGNED)?;
    let assigned: BTreeSet<&str> = condition.message.split(", ").collect();
    let mut unassigned = Vec::new();
    for port in service.spec.as_ref()?.ports.iter().flatten() {
        let protocol = port.protocol.as_deref();
        if !assigned.contains(format!("{}/{}", port.port, protocol.unwrap_or("TCP")).as_str()) {
            unassigned.extend(port_record(None, protocol, Some(port.port)).map(|port| (port.protocol, port.port)));
        }
    }
    Some(unassigned)
}

/// A list that has no range of this family admits none of its clients.
fn source_ranges<A: Address>(service: &Service) -> Option<Vec<A::Network>> {
    let field = service.spec.as_ref()?.load_balancer_source_ranges.as_ref().filter(|ranges| !ranges.is_empty());
    let ranges: Vec<&str> = match field {
        Some(ranges) => ranges.iter().map(String::as_str).collect(),
        None => {
            let annotation = service.metadata.annotations.as_ref()?.get(SOURCE_RANGES_ANNOTATION);
            annotation.filter(|text| !text.trim().is_empty())?.split(',').collect()
        }
    };
    Some(ranges.into_iter().filter_map(|range| range.trim().parse().ok()).collect())
}

fn slice_record<A: Address>(slice: &EndpointSlice) -> SliceRecord<A> {
    let ports = slice.ports.iter().flatten();
    let endpoints = slice.endpoints.iter().flatten().filter_map(|endpoint| {
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        Some(EndpointRecord {
            address: endpoint.addresses.first()?.parse().ok()?,
            hostname: endpoint.hostname.clone(),
            node: endpoint.node_name.clone(),
            ready: conditions.ready.unwrap_or(true),
            serving: conditions.serving.unwrap_or(true),
            terminating: conditions.terminating.unwrap_or(false),
        })
    });
    SliceRecord {
        ports: ports.filter_map(|p| port_record(p.name.as_deref(), p.protocol.as_deref(), p.port)).collect(),
        endpoints: endpoints.collect(),
        headless: has_label(&slice.metadata, HEADLESS_LABEL),
    }
}
