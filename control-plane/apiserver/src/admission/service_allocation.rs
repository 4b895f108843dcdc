//! Allocates cluster IPs and node ports, and records the virtual IPs that controllers choose.
//!
//! Each value in use is an entry of the system keyspace that names its Service. Entries are written and removed in the
//! transaction that changes the Service, so a value is never held twice and never leaks.
//!
//! Cluster IPs come from the range of `cluster init`, and then from the ServiceCIDRs. An IPAddress that a user has
//! created reserves its address.

mod requested;
pub mod restored;
mod virtual_ip_users;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnetwork::Ipv4Network;
use rand::RngExt as _;
use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::{Service, ServiceSpec};
use trellis_model::k8s_openapi::api::networking::v1::{IPAddress, ServiceCIDR};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::service::{
    NODE_PORTS, ServiceType, allocates_node_ports, cluster_ip, ipv4_range, is_allocator_record, is_headless,
    needs_health_check,
};
use trellis_model::{AnyObject, FieldError, Resource, Subresource};
use trellis_store::{Key, Op, Store, SysWhen, When};

use super::{Admission, Plugin, Request, parse, stored, stored_in};
use crate::cluster_config::ClusterConfig;
use crate::error::ApiError;
use crate::settings;

/// The range before the cluster's configuration is stored.
const DEFAULT_RANGE: &str = "10.96.0.0/16";
/// Services whose address is at a fixed offset in the range: namespace, name and offset.
const WELL_KNOWN: [(&str, &str, u32); 2] = [("default", "kubernetes", 1), ("kube-system", "kube-dns", 10)];

pub(super) struct ServiceAllocation;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Ip(Ipv4Addr),
    NodePort(i32),
}

impl Claim {
    fn key(self) -> String {
        match self {
            Self::Ip(ip) => format!("allocations/service-ip/{ip}"),
            Self::NodePort(port) => format!("allocations/node-port/{port}"),
        }
    }

    /// `namespace/name` of the Service that holds it.
    fn holder(self, store: &Store) -> Option<String> {
        store.sys_get(&self.key()).map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
    }
}

fn claims(spec: Option<&ServiceSpec>) -> BTreeSet<Claim> {
    let Some(spec) = spec else { return BTreeSet::new() };
    let ports = spec.ports.iter().flatten().filter_map(|port| port.node_port).chain(spec.health_check_node_port);
    ports.map(Claim::NodePort).chain(cluster_ip(spec).map(Claim::Ip)).collect()
}

pub(super) fn holder_of_ip(store: &Store, ip: Ipv4Addr) -> Option<String> {
    Claim::Ip(ip).holder(store)
}

fn is_reserved(store: &Store, ip: Ipv4Addr) -> bool {
    let found = stored::<IPAddress>(store, "", &ip.to_string());
    found.ok().flatten().is_some_and(|address| !is_allocator_record(&address.metadata))
}

/// The ranges of the ServiceCIDRs that are not being deleted, except `initial`.
fn further_ranges(store: &Store, initial: Ipv4Network) -> Result<Vec<Ipv4Network>, ApiError> {
    let all = stored_in::<ServiceCIDR>(store, "")?.into_iter().map(|(_, object)| object);
    let active = all.filter(|object| object.metadata.deletion_timestamp.is_none());
    Ok(active.filter_map(|object| ipv4_range(&object)).filter(|range| *range != initial).collect())
}

fn service_range(store: &Store) -> Result<Ipv4Network, ApiError> {
    let text = ClusterConfig::read(store).map_or_else(|| DEFAULT_RANGE.to_owned(), |config| config.service_cidr);
    text.parse()
        .map_err(|_| ApiError::Precondition(format!("the cluster's Service range {text} is not an IPv4 network")))
}

/// The addresses of the range without the network and broadcast addresses.
fn usable(range: Ipv4Network) -> RangeInclusive<u32> {
    range.network().to_bits().saturating_add(1)..=range.broadcast().to_bits().saturating_sub(1)
}

/// A random free value. The lowest sixteenth of the range, at most 256 values, is used last, which leaves it for
/// manifests that choose their own. Random choice keeps concurrent creates from colliding.
fn pick(range: RangeInclusive<u32>, is_free: impl Fn(u32) -> bool) -> Option<u32> {
    let (first, last) = range.into_inner();
    let size = last.checked_sub(first)? + 1;
    let dynamic = first + (size / 16).min(256);
    let start = rand::rng().random_range(dynamic..=last);
    (start..=last).chain(dynamic..start).chain(first..dynamic).find(|value| is_free(*value))
}

fn allocate_ip(store: &Store, namespace: &str, name: &str) -> Result<Ipv4Addr, ApiError> {
    let range = service_range(store)?;
    let at = |offset: u32| range.network().to_bits().saturating_add(offset);
    let own = WELL_KNOWN.iter().find(|known| (known.0, known.1) == (namespace, name)).map(|known| at(known.2));
    let is_free = |ip: u32| {
        WELL_KNOWN.iter().all(|known| at(known.2) != ip)
            && holder_of_ip(store, ip.into()).is_none()
            && !is_reserved(store, ip.into())
    };
    let mut found = own.filter(|ip| usable(range).contains(ip)).or_else(|| pick(usable(range), is_free));
    if found.is_none() {
        found = further_ranges(store, range)?.into_iter().find_map(|range| pick(usable(range), is_free));
    }
    let full = || {
        ApiError::Precondition(format!("cannot allocate a cluster IP: the range {range} is full; add a ServiceCIDR"))
    };
    found.map(Ipv4Addr::from).ok_or_else(full)
}

/// The ports of the other LoadBalancer Services, each with its Service. They are served on the nodes' addresses too,
/// where a node port of the same number would take their traffic.
fn load_balancer_ports(store: &Store, own: &ObjectMeta) -> BTreeMap<i32, String> {
    let page = store.list((Resource::Service.group(), Resource::Service.name()), None, None, 0, None);
    let mut ports = BTreeMap::new();
    for found in page.iter().flat_map(|page| &page.items) {
        // Most Services need not be decoded.
        if !std::str::from_utf8(&found.object.json).is_ok_and(|json| json.contains("\"LoadBalancer\"")) {
            continue;
        }
        let Ok(Service { metadata, spec: Some(spec), .. }) = parse(&found.object.json) else { continue };
        let is_own = (&metadata.namespace, &metadata.name) == (&own.namespace, &own.name);
        if !is_own && ServiceType::of(&spec) == ServiceType::LoadBalancer && spec.load_balancer_class.is_none() {
            let holder = format!("{}/{}", found.key.namespace, found.key.name);
            ports.extend(spec.ports.iter().flatten().map(|port| (port.port, holder.clone())));
        }
    }
    ports
}

fn allocate_ports(store: &Store, metadata: &ObjectMeta, spec: &mut ServiceSpec) -> Result<(), ApiError> {
    let balanced = LazyCell::new(|| load_balancer_ports(store, metadata));
    let (first, last) = NODE_PORTS.into_inner();
    let mut own = claims(Some(spec));
    let mut next = || {
        let is_free = |port: u32| {
            let claim = Claim::NodePort(port.cast_signed());
            !own.contains(&claim) && claim.holder(store).is_none() && !balanced.contains_key(&port.cast_signed())
        };
        let full = || ApiError::Precondition(format!("cannot allocate a node port: the range {first}-{last} is full"));
        let port = pick(first.into()..=last.into(), is_free).ok_or_else(full)?.cast_signed();
        own.insert(Claim::NodePort(port));
        Ok::<_, ApiError>(port)
    };
    if allocates_node_ports(spec) {
        let ports = spec.ports.as_deref_mut().unwrap_or_default();
        // Validation rejects a longer list; do not search for its ports first.
        for i in 0..ports.len().min(trellis_model::service::MAX_PORTS) {
            if ports[i].node_port.is_none() {
                // TCP and UDP on one port share the node port, as in Kubernetes.
                let sibling = ports.iter().filter(|p| p.port == ports[i].port).find_map(|p| p.node_port);
                ports[i].node_port = Some(sibling.map_or_else(&mut next, Ok)?);
            }
        }
    }
    if needs_health_check(spec) && spec.health_check_node_port.is_none() {
        spec.health_check_node_port = Some(next()?);
    }
    Ok(())
}

/// Why the Service cannot have the IP that it asks for.
fn ip_problem(store: &Store, service: &AnyObject, text: &str) -> Result<Option<String>, ApiError> {
    let range = service_range(store)?;
    let ranges = [vec![range], further_ranges(store, range)?].concat();
    let is_in_range = |ip: &Ipv4Addr| ranges.iter().any(|range| usable(*range).contains(&ip.to_bits()));
    let Some(ip) = text.parse().ok().filter(is_in_range) else {
        let valid = ranges.iter().map(Ipv4Network::to_string).collect::<Vec<_>>().join(", ");
        return Ok(Some(format!(
            "the provided IP ({text}) is not in the valid range. The range of valid IPs is {valid}"
        )));
    };
    if is_reserved(store, ip) {
        return Ok(Some(format!("provided IP is reserved by the IPAddress {ip}")));
    }
    if let Some(holder) = Claim::Ip(ip).holder(store) {
        return Ok(Some(format!("provided IP is already allocated to Service {holder}")));
    }
    let reserved = WELL_KNOWN.iter().find(|known| ip.to_bits().checked_sub(range.network().to_bits()) == Some(known.2));
    let for_another = reserved.filter(|known| (known.0, known.1) != (service.namespace(), service.name()));
    Ok(for_another.map(|(namespace, name, _)| format!("provided IP is reserved for Service {namespace}/{name}")))
}

fn port_problem(store: &Store, port: i32, balanced: &BTreeMap<i32, String>) -> Option<String> {
    if !u16::try_from(port).is_ok_and(|port| NODE_PORTS.contains(&port)) {
        let (first, last) = NODE_PORTS.into_inner();
        return Some(format!("provided port is not in the valid range. The range of valid ports is {first}-{last}"));
    }
    let holder = Claim::NodePort(port).holder(store).or_else(|| balanced.get(&port).cloned());
    holder.map(|holder| format!("provided port is already allocated to Service {holder}"))
}

fn spec_of(object: &AnyObject) -> Option<&ServiceSpec> {
    object.downcast_ref::<Service>()?.spec.as_ref()
}

fn is_service(key: &Key) -> bool {
    key.kind == Resource::Service.name() && key.group == Resource::Service.group()
}

impl Plugin for ServiceAllocation {
    fn allocate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let (AnyObject::Service(service), Subresource::Main) = (object, request.subresource) else { return Ok(()) };
        let Some(spec) = service.spec.as_mut() else { return Ok(()) };
        if ServiceType::of(spec) != ServiceType::ExternalName && spec.cluster_ip.is_none() && spec.cluster_ips.is_none()
        {
            let (namespace, name) = (service.metadata.namespace.as_deref(), service.metadata.name.as_deref());
            let ip = allocate_ip(request.store, namespace.unwrap_or_default(), name.unwrap_or_default())?.to_string();
            spec.cluster_ips = Some(vec![ip.clone()]);
            spec.cluster_ip = Some(ip);
        }
        allocate_ports(request.store, &service.metadata, spec)
    }

    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let Some(spec) = spec_of(object) else { return Ok(()) };
        if let (Subresource::Main, AnyObject::Service(service)) = (request.subresource, object) {
            warnings.extend(requested::warnings(service, || settings::read(request.store)));
            if let Some(old) = request.old.and_then(AnyObject::downcast_ref::<Service>) {
                virtual_ip_users::check_edit(request.store, old, service)?;
            }
        }
        if request.old.is_none()
            && request.store.get(&crate::encode::key_of(Resource::Service, object.namespace(), object.name())).is_some()
        {
            // The create will fail with AlreadyExists, which says more than a conflict with the Service's own values.
            return Ok(());
        }
        let held = claims(request.old.and_then(spec_of));
        let (path, mut causes) = (Path::new("spec"), Vec::new());
        let is_held = cluster_ip(spec).is_some_and(|ip| held.contains(&Claim::Ip(ip)));
        if let Some(text) = spec.cluster_ip.as_deref().filter(|_| !is_held && !is_headless(spec))
            && let Some(why) = ip_problem(request.store, object, text)?
        {
            let why = format!("failed to allocate IP {text}: {why}");
            causes.push(FieldError::invalid(&path.child("clusterIPs"), vec![text], &why));
        }
        let balanced = LazyCell::new(|| load_balancer_ports(request.store, object.meta()));
        let ports = spec.ports.iter().flatten().enumerate();
        let ports = ports.map(|(i, port)| (path.child("ports").index(i).child("nodePort"), port.node_port));
        for (path, port) in ports.chain([(path.child("healthCheckNodePort"), spec.health_check_node_port)]) {
            let Some(port) = port.filter(|port| !held.contains(&Claim::NodePort(*port))) else { continue };
            causes
                .extend(port_problem(request.store, port, &balanced).map(|why| FieldError::invalid(&path, port, &why)));
        }
        ApiError::refuse_invalid(Resource::Service, object.name(), causes)
    }

    fn extend(&self, _: &Admission, store: &Store, ops: &mut Vec<Op>) -> Result<(), ApiError> {
        let (mut extra, mut virtual_ips) = (Vec::new(), virtual_ip_users::Changes::default());
        for op in ops.iter_mut() {
            let (key, when, new) = match op {
                Op::Put { key, when, object } if is_service(key) => (key, when, Some(parse::<Service>(&object.json)?)),
                Op::Delete { key, when } if is_service(key) => (key, when, None),
                _ => continue,
            };
            let current = store.get(key).filter(|_| *when != When::Absent);
            // The claims to release are those of the version read here, so the write must depend on that version.
            let revision = current.as_ref().map(|current| current.revision);
            match (&*when, revision) {
                (When::Always | When::Exists, Some(revision)) => *when = When::Revision(revision),
                (When::Uid(uid), Some(revision)) => *when = When::RevisionAndUid(revision, uid.clone()),
                _ => {}
            }
            let old = current.map(|current| parse::<Service>(&current.object.json)).transpose()?;
            let holder = format!("{}/{}", key.namespace, key.name);
            virtual_ips.record(store, &holder, old.as_ref(), new.as_ref())?;
            let [before, after] = [old, new].map(|service| claims(service.and_then(|service| service.spec).as_ref()));
            let released = before.difference(&after).filter(|claim| claim.holder(store).as_ref() == Some(&holder));
            extra.extend(released.map(|claim| Op::SysDelete { key: claim.key(), when: SysWhen::Always }));
            let put =
                |claim: &Claim| Op::SysPut { key: claim.key(), when: SysWhen::Absent, value: holder.clone().into() };
            extra.extend(after.difference(&before).map(put));
        }
        ops.extend(extra.into_iter().chain(virtual_ips.into_ops()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::pick;

    #[test]
    fn the_low_band_is_used_last_and_a_full_range_gives_nothing() {
        assert!((0..100).all(|_| pick(1..=160, |_| true) > Some(10)));
        assert_eq!(pick(1..=160, |value| value == 3), Some(3));
        assert_eq!(pick(1..=160, |_| false), None);
        assert_eq!(pick(std::ops::RangeInclusive::new(1, 0), |_| true), None);
    }
}
