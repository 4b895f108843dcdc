//! The system records that say which certificates and join tokens are accepted.
//!
//! Of the member's and the backup's record of one holder, that with the higher revision counts.

use std::collections::BTreeMap;

use trellis_apiserver::keys::put;
use trellis_apiserver::names::{self, delete_if_present};
use trellis_apiserver::ops::encode::key_of;
use trellis_model::Resource;
use trellis_store::{Op, Store, SysValue};

use super::Objects;
use crate::pki::administrators;

/// A member's records.
#[derive(Debug, Default)]
pub(super) struct Records {
    /// Of users, administrators and locked-out members, by key.
    people: BTreeMap<String, SysValue>,
    /// By node name.
    machines: BTreeMap<String, Machine>,
    /// By key.
    join_tokens: BTreeMap<String, SysValue>,
}

/// The last machine that has joined under a name. Earlier ones are refused.
#[derive(Debug)]
struct Machine {
    registration: SysValue,
    has_departed: bool,
    is_replaceable: bool,
}

impl Machine {
    fn read(store: &Store, name: &str) -> Option<Self> {
        let current = store.sys_get(&names::registration(name));
        Some(Self {
            has_departed: current.is_none(),
            is_replaceable: store.sys_get(&names::replaceable(name)).is_some(),
            registration: current.or_else(|| store.sys_get(&names::departed(name)))?,
        })
    }
}

impl Records {
    pub fn of(member: &Store) -> Self {
        let people = [names::user(""), names::revoked_user(""), names::administrator(""), names::locked_out("")];
        let mut machines = BTreeMap::new();
        for prefix in [names::registration(""), names::departed("")] {
            for (key, _) in member.sys_list(&prefix) {
                let name = &key[prefix.len()..];
                machines.extend(Machine::read(member, name).map(|machine| (name.to_owned(), machine)));
            }
        }
        Self {
            people: people.iter().flat_map(|prefix| member.sys_list(prefix)).collect(),
            machines,
            join_tokens: member.sys_list(names::TOKENS).into_iter().collect(),
        }
    }

    /// Drops the records that the backup has a later version of.
    pub(crate) fn retain_current(&mut self, backup: &Store) {
        let is_current = |key: &String, own: &mut SysValue| {
            backup.sys_get(key).is_none_or(|backed_up| backed_up.revision <= own.revision)
        };
        self.people.retain(is_current);
        self.join_tokens.retain(is_current);
        self.machines.retain(|name, own| {
            let backed_up = Machine::read(backup, name);
            backed_up.is_none_or(|backed_up| backed_up.registration.revision <= own.registration.revision)
        });
    }

    pub fn of_people(&self, restored: &Store) -> Vec<Op> {
        let mut writes = Vec::new();
        for (key, own) in &self.people {
            // A member that was itself restored from an older backup may have missed the revocation.
            let administrator = key.strip_prefix(&names::administrator(""));
            if !administrator.is_some_and(|name| administrators::would_readmit(restored, name, &own.value)) {
                writes.push(put(key, own.value.clone()));
            }
        }
        writes
    }

    pub fn of_machines(&self, restored: &Store, objects: &Objects) -> Vec<Op> {
        let mut writes = Vec::new();
        for (name, machine) in &self.machines {
            let node = key_of(Resource::Node, "", name);
            let is_registered = restored.sys_get(&names::registration(name)).is_some();
            // A name that the backup does not have stays free to join with.
            let key = if is_registered { names::registration(name) } else { names::departed(name) };
            writes.push(put(&key, machine.registration.value.clone()));

            // The Node of a removed machine returns, but the mark keeps it from renewing an expired certificate.
            let was_removed = machine.has_departed && !objects.contains_key(&node);
            let is_taken = is_registered || restored.get(&node).is_some();
            if is_taken && (was_removed || machine.is_replaceable) {
                writes.push(put(&names::replaceable(name), Vec::new()));
            } else {
                writes.extend(delete_if_present(restored, &names::replaceable(name)));
            }
        }
        writes
    }

    /// A token that the member does not know may have been used, so it is deleted.
    pub(crate) fn of_join_tokens(&self, restored: &Store) -> Vec<Op> {
        let mut writes = Vec::new();
        for (key, _) in restored.sys_list(names::TOKENS) {
            match self.join_tokens.get(&key) {
                Some(own) => writes.push(put(&key, own.value.clone())),
                None => writes.extend(delete_if_present(restored, &key)),
            }
        }
        writes
    }
}
