//! Chooses each LoadBalancer Service's virtual IP. Admission records it in the transaction that writes the status.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Node, Service, ServiceStatus};
use trellis_model::virtual_ip::{self, Pool};

use crate::reconcile::{Cache, Index, Item, ObjectKey};

pub(super) const BY_ADDRESS: Index<Service> = Index::new("virtual-ip", assigned);
pub(super) const BY_REQUEST: Index<Service> = Index::new("requested-ip", named_in_spec);
/// The reason of the condition with the address. An earlier release, which ignored annotations, wrote another.
const ALLOCATED: &str = "Allocated";

fn assigned(service: &Item<Service>) -> Vec<String> {
    Vec::from_iter(virtual_ip::address(&service.object).map(|address| address.to_string()))
}

pub(super) fn named_in_spec(service: &Item<Service>) -> Vec<String> {
    let Some(spec) = &service.object.spec else { return Vec::new() };
    let requested = virtual_ip::requests(&service.object).next().and_then(virtual_ip::Request::address);
    let external = spec.external_ips.iter().flatten().cloned();
    let unique: BTreeSet<String> = external.chain(requested.map(|address| address.to_string())).collect();
    unique.into_iter().collect()
}

/// Records that the address agrees with the Service's annotations, so that it follows them from now on.
pub(super) fn mark_allocated(status: &mut ServiceStatus) {
    let mut conditions = status.conditions.iter_mut().flatten();
    if let Some(condition) = conditions.find(|condition| condition.type_ == virtual_ip::ASSIGNED) {
        ALLOCATED.clone_into(&mut condition.reason);
    }
}

fn is_marked_allocated(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == virtual_ip::ASSIGNED && condition.reason == ALLOCATED)
}

/// Why a Service does not get the address that it needs.
#[derive(Debug, thiserror::Error)]
pub(super) enum Shortage {
    #[error(
        "load-balancer-pool is exhausted ({0} of {0} addresses in use); enlarge it, or delete a LoadBalancer Service"
    )]
    Exhausted(usize),
    #[error("{0} is not an IPv4 address")]
    Invalid(&'static str),
    #[error("{0} {1} is not in load-balancer-pool")]
    OutsidePool(&'static str, Ipv4Addr),
    #[error("{0} {1} is in use by {2}")]
    InUse(&'static str, Ipv4Addr, ObjectKey),
    #[error(
        "{0} is not applied, because the Service got its address before an upgrade; remove the annotation and add it again"
    )]
    Grandfathered(&'static str),
}

impl Shortage {
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::Exhausted(_) => virtual_ip::POOL_EXHAUSTED,
            Self::Invalid(_) | Self::OutsidePool(..) | Self::InUse(..) | Self::Grandfathered(_) => {
                virtual_ip::ADDRESS_UNAVAILABLE
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Allocator {
    pub pool: Pool,
    /// Choices that the cache does not show yet. They only avoid conflicts; the store decides.
    in_flight: BTreeMap<Ipv4Addr, ObjectKey>,
    /// The Services to reconcile when an address becomes free.
    pub waiting: BTreeSet<ObjectKey>,
}

impl Allocator {
    /// Called at the start of each reconcile. Returns whether the Service had a choice in flight.
    pub(super) fn forget(&mut self, key: &ObjectKey) -> bool {
        self.waiting.remove(key);
        let before = self.in_flight.len();
        self.in_flight.retain(|_, service| service != key);
        self.in_flight.len() != before
    }

    /// The requested address, or else the current one, or else the lowest that no Service has or names.
    pub(super) fn allocate(&mut self, service: &Item<Service>, cache: &Cache) -> Result<Ipv4Addr, Shortage> {
        let request = virtual_ip::requests(&service.object).next();
        let requested = match request {
            Some(request) => Some((request.source, request.address().ok_or(Shortage::Invalid(request.source))?)),
            None => None,
        };
        if let Some(current) = virtual_ip::address(&service.object) {
            let Some(unmet) = request.filter(|request| request.address() != Some(current)) else { return Ok(current) };
            if unmet.is_annotation() && !is_marked_allocated(&service.object) {
                return Err(Shortage::Grandfathered(unmet.source));
            }
        }
        let chosen = self.choose(requested, cache);
        if let Ok(address) = &chosen {
            self.in_flight.insert(*address, service.key());
        } else {
            self.waiting.insert(service.key());
        }
        chosen
    }

    fn choose(&self, requested: Option<(&'static str, Ipv4Addr)>, cache: &Cache) -> Result<Ipv4Addr, Shortage> {
        let (pool, nodes) = (self.pool.addresses(), node_addresses(cache));
        let user = |address: &Ipv4Addr| {
            let service = cache.indexed(&BY_ADDRESS, &address.to_string()).next().map(|service| service.key());
            service.or_else(|| self.in_flight.get(address).or(nodes.get(address)).cloned())
        };
        let is_named = |address: &Ipv4Addr| cache.indexed(&BY_REQUEST, &address.to_string()).next().is_some();
        match requested {
            Some((source, address)) if !pool.contains(&address) => Err(Shortage::OutsidePool(source, address)),
            Some((source, address)) => {
                user(&address).map_or(Ok(address), |user| Err(Shortage::InUse(source, address, user)))
            }
            None => {
                let free = pool.iter().copied().find(|address| user(address).is_none() && !is_named(address));
                free.ok_or(Shortage::Exhausted(pool.len()))
            }
        }
    }
}

/// A node can get an address of the pool after the pool was checked.
fn node_addresses(cache: &Cache) -> BTreeMap<Ipv4Addr, ObjectKey> {
    let mut addresses = BTreeMap::new();
    for node in cache.all::<Node>() {
        let listed = node.object.status.iter().flat_map(|status| status.addresses.iter().flatten());
        addresses.extend(listed.filter_map(|entry| Some((entry.address.parse::<Ipv4Addr>().ok()?, node.key()))));
    }
    addresses
}
