//! Allocates cluster IPs and node ports, and records the virtual IPs that controllers choose.
//!
//! Each value in use is an entry of the system keyspace that names its Service. Entries are written and removed in the
//! transaction that changes the Service, so a value is never held twice and never leaks.

mod cluster_ips;
mod families;
mod notation;
mod requested;
pub mod restored;
mod virtual_ip_users;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use rand::RngExt as _;
use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::{Service, ServiceSpec};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::service::{self, NODE_PORTS, ServiceType, allocates_node_ports, needs_health_check};
use trellis_model::{AnyObject, FieldError, Resource, Subresource};
use trellis_store::{Key, Op, Store, SysWhen, When};

use self::cluster_ips::ServiceName;
use super::{Admission, Plugin, Request, parse};
use crate::error::ApiError;
use crate::settings;

pub(super) struct ServiceAllocation;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    Ip(IpAddr),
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
    ports.map(Claim::NodePort).chain(service::cluster_ips(spec).map(Claim::Ip)).collect()
}

pub(super) fn holder_of_ip(store: &Store, ip: IpAddr) -> Option<String> {
    Claim::Ip(ip).holder(store)
}

fn name_of(metadata: &ObjectMeta) -> ServiceName<'_> {
    let namespace = metadata.namespace.as_deref().unwrap_or_default();
    ServiceName { namespace, name: metadata.name.as_deref().unwrap_or_default() }
}

/// A random free value. The lowest sixteenth of the range, at most 256 values, is used last, which leaves it for
/// manifests that choose their own. Random choice keeps concurrent creates from colliding.
fn pick(range: RangeInclusive<u128>, is_free: impl Fn(u128) -> bool) -> Option<u128> {
    let (first, last) = range.into_inner();
    let size = last.checked_sub(first)? + 1;
    let dynamic = first + (size / 16).min(256);
    let start = rand::rng().random_range(dynamic..=last);
    (start..=last).chain(dynamic..start).chain(first..dynamic).find(|value| is_free(*value))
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
        let is_free = |port: i32| {
            !own.contains(&Claim::NodePort(port))
                && Claim::NodePort(port).holder(store).is_none()
                && !balanced.contains_key(&port)
        };
        let full = || ApiError::Precondition(format!("cannot allocate a node port: the range {first}-{last} is full"));
        let picked = pick(first.into()..=last.into(), |port| i32::try_from(port).is_ok_and(is_free));
        let port = picked.and_then(|port| i32::try_from(port).ok()).ok_or_else(full)?;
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
        families::complete(request.store, name_of(&service.metadata), spec, request.old.and_then(spec_of))?;
        allocate_ports(request.store, &service.metadata, spec)
    }

    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let Some(spec) = spec_of(object) else { return Ok(()) };
        if let (Subresource::Main, AnyObject::Service(service)) = (request.subresource, object) {
            warnings.extend(notation::warnings(spec));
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
        let name = name_of(object.meta());
        if let (Subresource::Main, Err(why)) = (request.subresource, families::check_ipv6(request.store, name)) {
            ApiError::refuse_invalid(Resource::Service, object.name(), families::refusals(spec, why))?;
        }
        for ip in service::cluster_ips(spec).filter(|ip| !held.contains(&Claim::Ip(*ip))) {
            if let Some(why) = cluster_ips::problem(request.store, name, ip)? {
                let requested = spec.cluster_ips.clone().unwrap_or_default();
                let why = format!("failed to allocate IP {ip}: {why}");
                causes.push(FieldError::invalid(&path.child("clusterIPs"), requested, &why));
            }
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
