//! Cluster IPs, node ports and virtual IPs for the Services of a Namespace that is restored into a running cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;

use trellis_model::dual_stack::IpFamily;
use trellis_model::k8s_openapi::api::core::v1::{Service, ServiceSpec, ServiceStatus};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::service::{self, FamilyPolicy, is_headless};
use trellis_model::virtual_ip::{self, sharing};
use trellis_store::{Op, Store};

use super::cluster_ips::{self, ServiceName};
use super::virtual_ip_users::Users;
use super::{Claim, ServiceAllocation, allocate_ports, claims, families, load_balancer_ports, name_of, port_problem};
use crate::admission::{Admission, Plugin as _, stored};
use crate::error::ApiError;
use crate::virtual_ips;

/// Replaces the values that are no longer available to the Services' Namespace, and returns a warning for each. A
/// Service that exists keeps its current value instead, so a repeated restore does not change it again.
///
/// # Errors
/// A range is full.
pub fn reallocate(store: &Store, services: &mut [&mut Service]) -> Result<Vec<String>, ApiError> {
    let wanted: Vec<Claim> = services.iter().flat_map(|service| claims(service.spec.as_ref())).collect();
    let mut warnings = Vec::new();
    let mut earlier: Vec<&Service> = Vec::new();
    for service in services {
        warnings.extend(reallocate_one(store, service, &wanted)?);
        warnings.extend(keep_virtual_ip(store, service, &earlier)?);
        earlier.push(service);
    }
    Ok(warnings)
}

fn reallocate_one(store: &Store, service: &mut Service, wanted: &[Claim]) -> Result<Vec<String>, ApiError> {
    let saved = trellis_model::AnyObject::from(service.clone());
    let (namespace, name) = (saved.namespace(), saved.name());
    let Some(spec) = service.spec.as_mut() else { return Ok(Vec::new()) };
    let current: ServiceSpec = stored::<Service>(store, namespace, name)?.and_then(|s| s.spec).unwrap_or_default();
    let is_local = |holder: &str| holder.split('/').next() == Some(namespace);
    let is_held_locally = |claim: Claim| claim.holder(store).is_some_and(|holder| is_local(&holder));
    let mut warnings = Vec::new();

    let id = name_of(saved.meta());
    warnings.extend(drop_unavailable_ipv6(store, id, spec));
    let mut addresses = Vec::new();
    for family in addressed_families(spec) {
        if let Some(ip) = address_in(spec, family) {
            let problem = if is_held_locally(Claim::Ip(ip)) { None } else { cluster_ips::problem(store, id, ip)? };
            let Some(why) = problem else {
                addresses.push(ip);
                continue;
            };
            warnings.push(format!("Service {name} cannot keep cluster IP {ip} and gets another: {why}"));
        }
        addresses.push(match address_in(&current, family).filter(|ip| !wanted.contains(&Claim::Ip(*ip))) {
            Some(ip) => ip,
            None => cluster_ips::allocate(store, id, family)?,
        });
    }
    set_addresses(spec, &addresses);

    let mut balanced = load_balancer_ports(store, saved.meta());
    balanced.retain(|_, holder| !is_local(holder));
    let current_port = |number| current.ports.iter().flatten().find(|port| port.port == number)?.node_port;
    let ports = spec.ports.iter_mut().flatten().map(|port| (current_port(port.port), &mut port.node_port));
    for (substitute, slot) in ports.chain([(current.health_check_node_port, &mut spec.health_check_node_port)]) {
        if let Some(port) = slot.filter(|port| !is_held_locally(Claim::NodePort(*port)))
            && let Some(why) = port_problem(store, port, &balanced)
        {
            *slot = substitute.filter(|port| !wanted.contains(&Claim::NodePort(*port)));
            warnings.push(format!("Service {name} cannot keep node port {port} and gets another: {why}"));
        }
    }
    allocate_ports(store, saved.meta(), spec)?;
    Ok(warnings)
}

/// Makes a Service IPv4 only if it cannot have IPv6 here, and returns a warning. The caller sets its addresses.
fn drop_unavailable_ipv6(store: &Store, id: ServiceName<'_>, spec: &mut ServiceSpec) -> Option<String> {
    let why = families::check_ipv6(store, id).err()?;
    if !families::is_limited(spec) || !service::families(spec).contains(&IpFamily::V6) {
        return None;
    }
    spec.ip_families = Some(vec![IpFamily::V4.name().to_owned()]);
    if FamilyPolicy::of(spec) == FamilyPolicy::RequireDualStack {
        spec.ip_family_policy = Some("PreferDualStack".to_owned());
    }
    Some(format!("Service {} cannot keep IPv6 and gets only IPv4: {why}", id.name))
}

/// The families in which the Service needs a cluster IP.
fn addressed_families(spec: &ServiceSpec) -> Vec<IpFamily> {
    if spec.cluster_ip.is_none() || is_headless(spec) { Vec::new() } else { service::families(spec) }
}

fn address_in(spec: &ServiceSpec, family: IpFamily) -> Option<IpAddr> {
    service::cluster_ips(spec).find(|ip| IpFamily::of(*ip) == family)
}

fn set_addresses(spec: &mut ServiceSpec, addresses: &[IpAddr]) {
    if !service::cluster_ips(spec).eq(addresses.iter().copied()) {
        spec.cluster_ip = addresses.first().map(IpAddr::to_string);
        spec.cluster_ips = Some(addresses.iter().map(IpAddr::to_string).collect());
    }
}

/// Clears a virtual IP that is no longer available, so that the load balancer controller assigns another. Of the
/// Namespace's own Services, only those count that are restored `earlier`.
fn keep_virtual_ip(store: &Store, service: &mut Service, earlier: &[&Service]) -> Result<Option<String>, ApiError> {
    let Some(ip) = virtual_ip::address(service) else { return Ok(None) };
    let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
    let name = service.metadata.name.as_deref().unwrap_or_default();
    let current = stored::<Service>(store, namespace, name)?;
    let survivor = current.filter(|current| current.metadata.uid == service.metadata.uid);
    if let Some(survivor) = survivor.as_ref().filter(|survivor| virtual_ip::address(survivor) == Some(ip)) {
        service.status.clone_from(&survivor.status);
        return Ok(None);
    }
    let mut users = Users::read(store, ip)?;
    users.services.retain(|user, _| user.split('/').next() != Some(namespace));
    for &other in earlier.iter().filter(|other| virtual_ip::address(other) == Some(ip)) {
        let name = other.metadata.name.as_deref().unwrap_or_default();
        users.services.insert(format!("{namespace}/{name}"), other.clone());
    }
    let why = match users.obstacle(service) {
        Some(why) => why,
        _ if !virtual_ips::is_allowed(store, &format!("{namespace}/{name}"), ip) => {
            "it is not in load-balancer-pool".to_owned()
        }
        _ => {
            virtual_ip::set_holder(service.status.get_or_insert_default(), None, Time(Timestamp::now()));
            return Ok(None);
        }
    };
    let unassigned = ServiceStatus { load_balancer: Some(Default::default()), conditions: None };
    service.status = survivor.and_then(|survivor| survivor.status).or(Some(unassigned));
    Ok(Some(format!("Service {name} cannot keep virtual IP {ip}: {why}")))
}

/// Replaces every cluster IP and node port of Services that are copied to another Namespace. None gets a value of the
/// originals, even if that is free. A Service that exists keeps its current values. Returns a warning for each
/// Service that loses IPv6.
///
/// # Errors
/// A range is full.
pub fn allocate_copies(store: &Store, services: &mut [&mut Service]) -> Result<Vec<String>, ApiError> {
    let mut warnings = Vec::new();
    let mut taken: BTreeSet<Claim> = services.iter().flat_map(|service| claims(service.spec.as_ref())).collect();
    for Service { metadata, spec, .. } in services.iter_mut().map(|service| &mut **service) {
        let Some(spec) = spec else { continue };
        let id = name_of(metadata);
        let current = stored::<Service>(store, id.namespace, id.name)?.and_then(|s| s.spec).unwrap_or_default();
        warnings.extend(drop_unavailable_ipv6(store, id, spec));
        let mut addresses = Vec::new();
        for family in addressed_families(spec) {
            let allocate = || cluster_ips::allocate(store, id, family);
            addresses.push(match address_in(&current, family) {
                Some(ip) => ip,
                None => draw(&mut taken, allocate, |ip| BTreeSet::from([Claim::Ip(*ip)]))?,
            });
        }
        set_addresses(spec, &addresses);
        for port in spec.ports.iter_mut().flatten().filter(|port| port.node_port.is_some()) {
            let same =
                current.ports.iter().flatten().find(|old| (old.port, &old.protocol) == (port.port, &port.protocol));
            port.node_port = same.and_then(|old| old.node_port);
        }
        let kept = claims(Some(spec));
        let with_ports = || {
            let mut candidate = spec.clone();
            allocate_ports(store, metadata, &mut candidate).map(|()| candidate)
        };
        *spec = draw(&mut taken, with_ports, |candidate| &claims(Some(candidate)) - &kept)?;
    }
    Ok(warnings)
}

/// Repeats a random allocation until it has nothing that is `taken`, which the store does not know yet.
fn draw<T>(
    taken: &mut BTreeSet<Claim>,
    allocate: impl Fn() -> Result<T, ApiError>,
    claims_of: impl Fn(&T) -> BTreeSet<Claim>,
) -> Result<T, ApiError> {
    const ATTEMPTS: usize = 256;
    for _ in 0..ATTEMPTS {
        let value = allocate()?;
        let mut claims = claims_of(&value);
        if claims.is_disjoint(taken) {
            taken.append(&mut claims);
            return Ok(value);
        }
    }
    Err(ApiError::Precondition("too few cluster IPs or node ports are free for the copy's Services".to_owned()))
}

/// Whether the two have an address or a node port in common that they cannot share.
pub fn overlap(one: &Service, other: &Service) -> bool {
    let same_virtual_ip = virtual_ip::address(one).is_some_and(|ip| virtual_ip::address(other) == Some(ip));
    (same_virtual_ip && sharing::conflict(one, other).is_some())
        || !claims(one.spec.as_ref()).is_disjoint(&claims(other.spec.as_ref()))
}

/// Like [`Admission::extend`], without charging quotas: they are restored along with what they count.
///
/// # Errors
/// [`ApiError::Internal`] if a Service cannot be decoded.
pub fn record_allocations(admission: &Admission, store: &Store, ops: &mut Vec<Op>) -> Result<(), ApiError> {
    ServiceAllocation.extend(admission, store, ops)
}
