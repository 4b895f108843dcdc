//! Chooses each LoadBalancer Service's virtual IP. Admission records it in the transaction that writes the status.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::{Node, Service, ServiceStatus};
use trellis_model::virtual_ip::{self, Pool, sharing};

use super::ports;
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

/// The Services that have this one's virtual IP.
pub(super) fn at_same_address(service: &Item<Service>, cache: &Cache) -> Vec<ObjectKey> {
    assigned(service).iter().flat_map(|address| cache.indexed(&BY_ADDRESS, address)).map(|other| other.key()).collect()
}

/// The Service's address, unless it can no longer share it with a Service that got it earlier and stays there.
pub(super) fn kept_address(service: &Item<Service>, cache: &Cache) -> Option<Ipv4Addr> {
    let address = virtual_ip::address(&service.object)?;
    let arrival = |service: &Item<Service>| {
        let mut conditions = service.object.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let assigned = conditions.find(|condition| condition.type_ == virtual_ip::ASSIGNED);
        let created = cache.meta(&service.key()).map(|meta| meta.created);
        (assigned.map(|condition| condition.last_transition_time.0), created, service.key())
    };
    let mut users: Vec<_> = cache.indexed(&BY_ADDRESS, &address.to_string()).collect();
    users.sort_by_cached_key(|user| arrival(user));
    let mut staying: Vec<&Service> = Vec::new();
    for user in users {
        let fits = staying.iter().all(|earlier| sharing::conflict(&user.object, earlier).is_none());
        if user.uid() == service.uid() {
            return fits.then_some(address);
        }
        let moves = virtual_ip::requests(&user.object).next().is_some_and(|request| request.address() != Some(address));
        if fits && !moves && !ports::wanted(user).is_empty() {
            staying.push(&user.object);
        }
    }
    Some(address)
}

/// Why a Service cannot share an address with one that has it.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error(transparent)]
    Conflict(sharing::Conflict),
    #[error("an address can have at most {} Services", sharing::MAX_SERVICES)]
    Full,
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
    #[error("{0} {1} is in use by {2}, and cannot be shared: {3}")]
    NotShared(&'static str, Ipv4Addr, ObjectKey, Box<Obstacle>),
    #[error(
        "{0} is not applied, because the Service got its address before an upgrade; remove the annotation and add it again"
    )]
    Grandfathered(&'static str),
}

impl Shortage {
    pub(super) fn reason(&self) -> &'static str {
        match self {
            Self::Exhausted(_) => virtual_ip::POOL_EXHAUSTED,
            Self::Invalid(_)
            | Self::OutsidePool(..)
            | Self::InUse(..)
            | Self::NotShared(..)
            | Self::Grandfathered(_) => virtual_ip::ADDRESS_UNAVAILABLE,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Allocator {
    pub pool: Pool,
    /// Choices that the cache does not show yet. They only avoid conflicts; the store decides.
    in_flight: BTreeMap<Ipv4Addr, BTreeMap<ObjectKey, Service>>,
    /// The Services to reconcile when an address becomes free.
    pub waiting: BTreeSet<ObjectKey>,
}

impl Allocator {
    /// Called at the start of each reconcile. Returns whether the Service had a choice in flight.
    pub(super) fn forget(&mut self, key: &ObjectKey) -> bool {
        self.waiting.remove(key);
        let had_choice = self.in_flight.values_mut().any(|services| services.remove(key).is_some());
        self.in_flight.retain(|_, services| !services.is_empty());
        had_choice
    }

    /// The requested address, or else the current one, or else one to share, or else the lowest that no Service has or
    /// names.
    pub(super) fn allocate(&mut self, service: &Item<Service>, cache: &Cache) -> Result<Ipv4Addr, Shortage> {
        let request = virtual_ip::requests(&service.object).next();
        let requested = match request {
            Some(request) => Some((request.source, request.address().ok_or(Shortage::Invalid(request.source))?)),
            None => None,
        };
        if let Some(current) = kept_address(service, cache) {
            let Some(unmet) = request.filter(|request| request.address() != Some(current)) else { return Ok(current) };
            if unmet.is_annotation() && !is_marked_allocated(&service.object) {
                return Err(Shortage::Grandfathered(unmet.source));
            }
        }
        let chosen = self.choose(service, requested, cache);
        if let Ok(address) = &chosen {
            self.in_flight.entry(*address).or_default().insert(service.key(), service.object.clone());
        } else {
            self.waiting.insert(service.key());
        }
        chosen
    }

    fn choose(
        &self,
        service: &Item<Service>,
        requested: Option<(&'static str, Ipv4Addr)>,
        cache: &Cache,
    ) -> Result<Ipv4Addr, Shortage> {
        let (pool, nodes) = (self.pool.addresses(), node_addresses(cache));
        if let Some((source, address)) = requested {
            if !pool.contains(&address) {
                return Err(Shortage::OutsidePool(source, address));
            }
            if let Some(node) = nodes.get(&address) {
                return Err(Shortage::InUse(source, address, node.clone()));
            }
            return match self.obstacle(service, address, cache) {
                Some((user, obstacle)) => Err(Shortage::NotShared(source, address, user, Box::new(obstacle))),
                None => Ok(address),
            };
        }
        let candidates = || pool.iter().copied().filter(|address| !nodes.contains_key(address));
        let is_used = |address: Ipv4Addr| !self.users(address, cache).is_empty();
        let is_named = |address: Ipv4Addr| cache.indexed(&BY_REQUEST, &address.to_string()).next().is_some();
        let shared = sharing::key(&service.object).and_then(|_| {
            candidates().find(|address| is_used(*address) && self.obstacle(service, *address, cache).is_none())
        });
        let free = || candidates().find(|address| !is_used(*address) && !is_named(*address));
        shared.or_else(free).ok_or(Shortage::Exhausted(pool.len()))
    }

    fn users<'a>(&'a self, address: Ipv4Addr, cache: &'a Cache) -> BTreeMap<ObjectKey, &'a Service> {
        let chosen = self.in_flight.get(&address).into_iter().flatten();
        let mut users: BTreeMap<_, _> = chosen.map(|(key, service)| (key.clone(), service)).collect();
        users.extend(cache.indexed(&BY_ADDRESS, &address.to_string()).map(|user| (user.key(), &user.object)));
        users
    }

    /// The first other Service at the address that keeps this one from having it.
    fn obstacle(&self, service: &Item<Service>, address: Ipv4Addr, cache: &Cache) -> Option<(ObjectKey, Obstacle)> {
        let mut users = self.users(address, cache);
        users.remove(&service.key());
        let is_full = users.len() >= sharing::MAX_SERVICES;
        users.into_iter().find_map(|(key, user)| match sharing::conflict(&service.object, user) {
            Some(conflict) => Some((key, Obstacle::Conflict(conflict))),
            None => is_full.then_some((key, Obstacle::Full)),
        })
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
