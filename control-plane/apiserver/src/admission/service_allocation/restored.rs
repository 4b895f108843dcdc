//! Cluster IPs, node ports and virtual IPs for the Services of a Namespace that is restored into a running cluster.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::core::v1::{Service, ServiceSpec, ServiceStatus};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_model::k8s_openapi::jiff::Timestamp;
use trellis_model::service::cluster_ip;
use trellis_model::virtual_ip::{self, sharing};
use trellis_store::{Op, Store};

use super::virtual_ip_users::Users;
use super::{
    Claim, ServiceAllocation, allocate_ip, allocate_ports, claims, ip_problem, load_balancer_ports, port_problem,
};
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

    if let Some(ip) = cluster_ip(spec).filter(|ip| !is_held_locally(Claim::Ip(*ip)))
        && let Some(why) = ip_problem(store, &saved, &ip.to_string())?
    {
        let substitute = match cluster_ip(&current).filter(|ip| !wanted.contains(&Claim::Ip(*ip))) {
            Some(ip) => ip,
            None => allocate_ip(store, namespace, name)?,
        };
        spec.cluster_ip = Some(substitute.to_string());
        spec.cluster_ips = Some(vec![substitute.to_string()]);
        warnings.push(format!("Service {name} cannot keep cluster IP {ip} and gets another: {why}"));
    }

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
    let why = match users.obstacle(store, service) {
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
/// originals, even if that is free. A Service that exists keeps its current values.
///
/// # Errors
/// A range is full.
pub fn allocate_copies(store: &Store, services: &mut [&mut Service]) -> Result<(), ApiError> {
    let mut taken: BTreeSet<Claim> = services.iter().flat_map(|service| claims(service.spec.as_ref())).collect();
    for Service { metadata, spec, .. } in services.iter_mut().map(|service| &mut **service) {
        let Some(spec) = spec else { continue };
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        let name = metadata.name.as_deref().unwrap_or_default();
        let current: ServiceSpec = stored::<Service>(store, namespace, name)?.and_then(|s| s.spec).unwrap_or_default();
        if cluster_ip(spec).is_some() {
            let ip = match cluster_ip(&current) {
                Some(ip) => ip,
                None => {
                    draw(&mut taken, || allocate_ip(store, namespace, name), |ip| BTreeSet::from([Claim::Ip(*ip)]))?
                }
            };
            spec.cluster_ip = Some(ip.to_string());
            spec.cluster_ips = Some(vec![ip.to_string()]);
        }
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
    Ok(())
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
