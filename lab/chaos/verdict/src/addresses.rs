//! No IP address is held twice: at no revision do two Pods, two Services or two nodes' Pod ranges share one.

use std::collections::BTreeMap;

use trellis_model::{AnyObject, Resource};

use crate::{
    Seconds,
    objects::{self, PodState, Workload, text},
    outcome::{Outcome, Violation},
};

pub const NAME: &str = "No IP address held twice";

#[derive(Clone, Debug)]
struct Holder {
    address: String,
    description: String,
    /// For a Pod.
    node: String,
    /// The Pod's Node was deleted, which declares that the machine is gone.
    released: bool,
}

/// Follows every change of Pods, Services and Nodes.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    /// Keyed by UID.
    holders: BTreeMap<String, Holder>,
    assignments: usize,
    violations: Vec<Violation>,
}

impl Addresses {
    pub fn observe(&mut self, object: &AnyObject, deleted: bool, now: Seconds) {
        let uid = object.uid();
        if deleted && object.kind() == Resource::Node {
            let on_node = self.holders.values_mut().filter(|holder| holder.node == object.name());
            on_node.for_each(|holder| holder.released = true);
        }
        let Some(address) = address_of(object).filter(|_| !deleted) else {
            self.holders.remove(uid);
            return;
        };
        if self.holders.get(uid).is_some_and(|holder| holder.address == address) {
            return;
        }
        let description = Workload::named(object).to_string().replace(" /", " ");
        if let Some(other) = self.holders.values().find(|holder| holder.address == address && !holder.released) {
            let message = format!("{description} got {address}, which {} still holds.", other.description);
            self.violations.push(Violation::at(now, message));
        }
        let (address, node) = (address.to_owned(), object.downcast_ref().map_or("", objects::node_of).to_owned());
        self.holders.insert(uid.to_owned(), Holder { address, description, node, released: false });
        self.assignments += 1;
    }
}

fn address_of(object: &AnyObject) -> Option<&str> {
    let address = match object {
        AnyObject::Pod(pod) if !objects::uses_host_network(pod) && PodState::of(pod) != PodState::Gone => {
            objects::pod_ip(pod)
        }
        AnyObject::Service(service) => objects::cluster_ip(service),
        AnyObject::Node(node) => text(&node.spec.as_ref()?.pod_cidr),
        _ => return None,
    };
    Some(address).filter(|address| !["", "None"].contains(address))
}

pub fn check(addresses: &Addresses) -> Outcome {
    Outcome::new(NAME, format!("{} assignments followed", addresses.assignments), addresses.violations.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::fixtures::{self, any};

    fn pod(name: &str) -> Value {
        let mut pod = fixtures::pod(name, "n1");
        pod["status"]["podIP"] = json!("10.244.1.5");
        pod
    }

    fn observe(changes: &[(Value, bool)]) -> Outcome {
        let mut addresses = Addresses::default();
        changes.iter().for_each(|(object, deleted)| addresses.observe(&any(object), *deleted, 1.0));
        check(&addresses)
    }

    #[test]
    fn an_address_is_reused_only_after_its_release() {
        let (a, b) = ((pod("a"), false), (pod("b"), false));
        observe(&[a.clone(), a.clone(), (pod("a"), true), b.clone()]).assert_passes();
        observe(&[a.clone(), (fixtures::node("n1"), true), a.clone(), b.clone()]).assert_passes();
        observe(&[a, b, (pod("a"), true)]).assert_fails("Pod default/b got 10.244.1.5, which Pod default/a still");
        let mut other = fixtures::service();
        other["metadata"]["uid"] = json!("other");
        observe(&[(fixtures::service(), false), (other, false)]).assert_fails("10.96.0.7");
    }
}
