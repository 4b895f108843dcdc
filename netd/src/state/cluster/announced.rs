//! Pod addresses that nodes announce to each other before the API shows them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use trellis_gossip::{Liveness, View};
use trellis_model::policy::Policy;

use super::{Cluster, PodRecord};
use crate::kernel::family::Mapping;

impl Cluster {
    /// The addresses of the other live nodes that run a Pod whose ingress policy may admit this one.
    /// Empty if the API already shows the Pod's address.
    pub(crate) fn nodes_admitting(&self, uid: &str, own: &str, view: &View) -> Vec<Ipv4Addr> {
        let Some(record) = self.pods.get(uid).filter(|pod| pod.addresses.is_empty() && !self.parsed.is_empty()) else {
            return Vec::new();
        };
        let (client, namespaces) = (record.view(uid, None), self.namespaces());
        let policies: Vec<&Policy> = self
            .parsed
            .values()
            .filter(|policy| policy.ingress.is_some() && policy.names(&client, &namespaces))
            .collect();
        let is_selected = |pod: &&PodRecord| {
            policies.iter().any(|policy| policy.namespace == pod.namespace && policy.pods.matches(&pod.labels))
        };
        let servers = self.pods.values().filter(|pod| !pod.finished && !pod.host_network).filter(is_selected);
        let nodes: BTreeSet<&str> = servers.map(|pod| pod.node.as_str()).filter(|node| *node != own).collect();
        let live = nodes.into_iter().filter(|node| view.member(node).is_none_or(|m| m.liveness != Liveness::Dead));
        live.filter_map(|node| self.nodes.get(node)?.address).collect()
    }

    /// Records the address that the node at `sender` announced for a Pod. Returns whether the Pod now has it.
    ///
    /// A node can only announce an address from its own pod CIDR, for a Pod that is bound to it, and the
    /// API's address takes precedence.
    pub(crate) fn announce(&mut self, uid: &str, address: Ipv4Addr, sender: Ipv4Addr) -> bool {
        let Some(pod) = self.pods.get_mut(uid).filter(|pod| !pod.finished && !pod.host_network) else { return false };
        let Some(node) = self.nodes.get(&pod.node).filter(|node| node.address == Some(sender)) else { return false };
        if !pod.addresses.is_empty() || !node.pod_cidrs.iter().any(|cidr| cidr.contains(address)) {
            return pod.addresses.contains(&IpAddr::V4(address));
        }
        let old = pod.clone();
        pod.addresses.push(address.into());
        // The IPv6 address derives from the IPv4 one, so it is unused if this Pod has no IPv6.
        pod.addresses.extend(node.ipv6_cidr.map(|cidr| IpAddr::V6(Mapping::of(cidr.ip()).address(address))));
        self.announced.insert(uid.to_owned(), pod.addresses.clone());
        self.note_pod(uid, Some(&old));
        true
    }

    /// Carries an announced address over to a newer record, until the API shows an address itself.
    pub(super) fn keep_announced(&mut self, uid: &str, record: &mut PodRecord) {
        if record.addresses.is_empty() && !record.finished {
            record.addresses.extend(self.announced.get(uid).into_iter().flatten());
        } else {
            self.announced.remove(uid);
        }
    }
}
