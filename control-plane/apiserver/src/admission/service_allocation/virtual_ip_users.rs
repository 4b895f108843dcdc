//! Records which Services have each virtual IP. Nodes answer ARP for whatever a status names, and clients can write
//! it too, so the rules for sharing an address are enforced here.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::Ipv4Addr;

use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::core::v1::Service;
use trellis_model::virtual_ip::{self, sharing};
use trellis_model::{FieldError, Resource};
use trellis_store::{Op, Store, SysWhen};

use crate::admission::stored;
use crate::error::ApiError;
use crate::virtual_ips;

/// The allocation of one address.
pub(super) struct Users {
    /// By `namespace/name`.
    pub services: BTreeMap<String, Service>,
    /// The condition that the allocation has not changed since it was read.
    unchanged: SysWhen,
}

impl Users {
    pub(super) fn read(store: &Store, address: Ipv4Addr) -> Result<Self, ApiError> {
        let mut services = BTreeMap::new();
        let Some(entry) = store.sys_get(&key(address)) else {
            return Ok(Self { services, unchanged: SysWhen::Absent });
        };
        for user in String::from_utf8_lossy(&entry.value).split(',') {
            let (namespace, name) = user.split_once('/').unwrap_or_default();
            services.insert(user.to_owned(), stored::<Service>(store, namespace, name)?.unwrap_or_default());
        }
        Ok(Self { services, unchanged: SysWhen::Revision(entry.revision) })
    }

    /// Why one more Service cannot have the address.
    pub(super) fn obstacle(&self, service: &Service) -> Option<String> {
        let has_room = self.services.len() < sharing::MAX_SERVICES;
        let (user, _) =
            self.services.iter().find(|(_, user)| !has_room || sharing::conflict(service, user).is_some())?;
        Some(format!("it is in use by Service {user}"))
    }
}

fn key(address: Ipv4Addr) -> String {
    format!("{}{address}", virtual_ips::ALLOCATIONS)
}

/// Refuses an edit that would take traffic from another Service at the same address.
pub(super) fn check_edit(store: &Store, old: &Service, new: &Service) -> Result<(), ApiError> {
    let Some(address) = virtual_ip::address(old) else { return Ok(()) };
    for (user, other) in Users::read(store, address)?.services {
        if other.metadata.uid != old.metadata.uid
            && sharing::traffic_conflict(old, &other).is_none()
            && let Some(conflict) = sharing::traffic_conflict(new, &other)
        {
            let why = format!("the virtual IP {address} is shared with Service {user}: {conflict}");
            let causes = vec![FieldError::forbidden(&Path::new("spec"), &why)];
            let name = new.metadata.name.clone().unwrap_or_default();
            return Err(ApiError::Invalid { kind: Resource::Service, name, causes });
        }
    }
    Ok(())
}

/// The allocations that one transaction changes.
#[derive(Default)]
pub(super) struct Changes {
    addresses: BTreeMap<Ipv4Addr, Users>,
    guard: Option<Op>,
}

impl Changes {
    /// Adds the write of the Service `user`, given as `namespace/name`.
    pub(super) fn record(
        &mut self,
        store: &Store,
        user: &str,
        old: Option<&Service>,
        new: Option<&Service>,
    ) -> Result<(), ApiError> {
        let [before, after] = [old, new].map(|service| service.and_then(virtual_ip::address));
        if before == after {
            return Ok(());
        }
        if let Some(address) = before {
            self.users(store, address)?.services.remove(user);
        }
        let (Some(address), Some(service)) = (after, new) else { return Ok(()) };
        let refuse = |why: &str| {
            Err(ApiError::Precondition(format!("Service {user} cannot have the virtual IP {address}: {why}")))
        };
        self.guard = self.guard.take().or_else(|| virtual_ips::guard_allocation(store));
        let users = self.users(store, address)?;
        users.services.remove(user);
        if let Some(why) = users.obstacle(service) {
            return refuse(&why);
        }
        if !virtual_ips::is_allowed(store, user, address) {
            return refuse("the cluster's settings do not include it");
        }
        users.services.insert(user.to_owned(), service.clone());
        Ok(())
    }

    fn users(&mut self, store: &Store, address: Ipv4Addr) -> Result<&mut Users, ApiError> {
        Ok(match self.addresses.entry(address) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(slot) => slot.insert(Users::read(store, address)?),
        })
    }

    pub(super) fn into_ops(self) -> Vec<Op> {
        let mut ops = Vec::new();
        for (address, Users { services, unchanged: when }) in self.addresses {
            let names: Vec<String> = services.into_keys().collect();
            if !names.is_empty() {
                ops.push(Op::SysPut { key: key(address), when, value: names.join(",").into() });
            } else if !matches!(when, SysWhen::Absent) {
                ops.push(Op::SysDelete { key: key(address), when });
            }
        }
        ops.extend(self.guard);
        ops
    }
}
