//! No IP address is held twice: at no revision do two Pods, two Services or two nodes' Pod ranges share one.

use std::collections::{BTreeMap, BTreeSet};

use trellis_model::{AnyObject, Resource};

use crate::{
    Seconds,
    objects::{self, PodState, Workload, items},
    outcome::{Outcome, Violation},
};

pub const NAME: &str = "No IP address held twice";

#[derive(Clone, Debug)]
struct Holder {
    addresses: BTreeSet<String>,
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
        let previous = self.holders.remove(uid);
        let addresses = addresses_of(object);
        if deleted || addresses.is_empty() {
            return;
        }
        if let Some(unchanged) = previous.as_ref().filter(|holder| holder.addresses == addresses) {
            self.holders.insert(uid.to_owned(), unchanged.clone());
            return;
        }
        let description = Workload::named(object).to_string().replace(" /", " ");
        let held = previous.map(|holder| holder.addresses).unwrap_or_default();
        for address in addresses.difference(&held) {
            let holds = |holder: &&Holder| holder.addresses.contains(address) && !holder.released;
            if let Some(other) = self.holders.values().find(holds) {
                let message = format!("{description} got {address}, which {} still holds.", other.description);
                self.violations.push(Violation::at(now, message));
            }
            self.assignments += 1;
        }
        let node = object.downcast_ref().map_or("", objects::node_of).to_owned();
        self.holders.insert(uid.to_owned(), Holder { addresses, description, node, released: false });
    }
}

/// Of both families. For a Node, its Pod ranges.
fn addresses_of(object: &AnyObject) -> BTreeSet<String> {
    let addresses = match object {
        AnyObject::Pod(pod) if !objects::uses_host_network(pod) && PodState::of(pod) != PodState::Gone => {
            objects::pod_ips(pod)
        }
        AnyObject::Service(service) => objects::cluster_ips(service),
        AnyObject::Node(node) => {
            let ranges = node.spec.iter().flat_map(|spec| spec.pod_cidr.iter().chain(items(&spec.pod_cidrs)));
            return ranges.filter(|range| !range.is_empty()).cloned().collect();
        }
        _ => Vec::new(),
    };
    addresses.iter().map(ToString::to_string).collect()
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
    fn a_second_address_counts_too() {
        let dual = |name: &str, ipv4: &str| {
            let mut pod = pod(name);
            pod["status"]["podIP"] = json!(ipv4);
            pod["status"]["podIPs"] = json!([{"ip": ipv4}, {"ip": "fd00::5"}]);
            (pod, false)
        };
        observe(&[(pod("a"), false), dual("a", "10.244.1.5")]).assert_passes();
        observe(&[dual("a", "10.244.1.5"), dual("b", "10.244.1.6")]).assert_fails("Pod default/b got fd00::5");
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
