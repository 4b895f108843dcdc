//! The workloads and policies that decide connectivity.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, Ipv4Network};
use trellis_model::dual_stack::IpFamily;
use trellis_model::policy::{Peer, PodView};

use super::families::address_in;
use super::policies::Policies;

/// The most Pods that differ in owner, labels, ports or address block. Every pair of them is evaluated.
const MAX_MEMBERS: usize = 2_000;
/// Stands for the node of a hostNetwork Pod that does not exist yet (RFC 5737).
const UNKNOWN_NODE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// Names an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// Its `metadata.name`.
    pub name: String,
    /// Such as `Deployment`.
    pub kind: String,
}

/// One Pod, real or made from a template, that stands for all equivalent Pods of its workload.
#[derive(Clone, Debug)]
pub struct Member {
    /// The topmost owner of the Pod.
    pub workload: Id,
    /// What policies see of it.
    pub pod: PodView,
    /// Its real IPv4 address, or an assumed one. `pod` has the IPv6 address too.
    pub address: IpAddr,
}

/// A cluster or a set of manifests, as policies see it.
#[derive(Debug, Default)]
pub struct World {
    /// The policies of all Namespaces.
    pub policies: Policies,
    /// No two of them are equivalent.
    pub members: Vec<Member>,
    /// Assumptions and invalid input that the user should know of.
    pub warnings: Vec<String>,
}

/// Why Pods cannot be added to a [`World`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WorldError {
    /// The range for Pods without an address is used up.
    #[error("{0} has too few addresses")]
    TooFewAddresses(Ipv4Network),
    /// Evaluating every pair would take too long.
    #[error("more than {MAX_MEMBERS} distinct kinds of Pod, which is the limit")]
    TooManyMembers,
}

impl World {
    /// Every IPv4 network that an `ipBlock` names.
    pub fn blocks(&self) -> BTreeSet<Ipv4Network> {
        let all = self.all_blocks().into_iter();
        all.filter_map(|network| if let IpNetwork::V4(v4) = network { Some(v4) } else { None }).collect()
    }

    pub(super) fn all_blocks(&self) -> BTreeSet<IpNetwork> {
        let rules = self.policies.list.iter().flat_map(|policy| policy.ingress.iter().chain(&policy.egress).flatten());
        let networks = rules.flat_map(|rule| &rule.peers).flat_map(|peer| match peer {
            Peer::Block { cidr, except } => except.iter().chain([cidr]).copied().collect(),
            Peer::Pods { .. } => Vec::new(),
        });
        networks.collect()
    }

    pub(super) fn has_ipv6(&self) -> bool {
        self.members.iter().any(|member| address_in(&member.pod, IpFamily::V6).is_some())
    }

    /// Call it after the policies are added. `pod_cidr` supplies addresses for the Pods that have none. Those
    /// get IPv6 too if another Pod has it.
    pub fn add_members(&mut self, pods: Vec<(Id, PodView)>, pod_cidr: Ipv4Network) -> Result<(), WorldError> {
        let blocks = self.all_blocks();
        let on_pod_network = pods.iter().filter(|(_, pod)| !pod.host_network);
        let example = on_pod_network.filter_map(|(_, pod)| address_in(pod, IpFamily::V6)).next();
        let taken: BTreeSet<IpAddr> = pods.iter().flat_map(|(_, pod)| pod.addresses.iter().copied()).collect();
        // A node's range begins with its network and gateway addresses, which `net suggest` may name in an ipBlock.
        let of_pods = pod_cidr.iter().filter(|address| address.octets()[3] > 1);
        let mut free = of_pods.map(IpAddr::V4).filter(|address| !taken.contains(address));
        let (mut seen, mut assumed) = (BTreeSet::new(), false);
        for (workload, mut pod) in pods {
            let address = match pod.addresses.iter().copied().find(IpAddr::is_ipv4) {
                Some(address) => address,
                None if pod.host_network => UNKNOWN_NODE.into(),
                None => {
                    assumed = true;
                    free.next().ok_or(WorldError::TooFewAddresses(pod_cidr))?
                }
            };
            let ipv6 = if pod.addresses.is_empty() && !pod.host_network {
                example.and_then(|example| with_prefix_of(example, address))
            } else {
                address_in(&pod, IpFamily::V6)
            };
            pod.addresses = [address].into_iter().chain(ipv6).collect();
            let is_inside = |block: &IpNetwork| pod.addresses.iter().any(|address| block.contains(*address));
            let inside: Vec<bool> = blocks.iter().map(is_inside).chain([ipv6.is_some()]).collect();
            let ports: Vec<_> = pod.ports.iter().map(|port| (port.name.clone(), port.protocol, port.port)).collect();
            if seen.insert((workload.clone(), pod.labels.clone(), ports, inside, pod.host_network)) {
                self.policies.namespace(&pod.namespace);
                self.members.push(Member { workload, pod, address });
            }
            if self.members.len() > MAX_MEMBERS {
                return Err(WorldError::TooManyMembers);
            }
        }
        if let Some(block) = blocks.iter().find(|block| block.is_ipv6()).filter(|_| !self.has_ipv6()) {
            self.warnings.push(format!("no Pod has an IPv6 address, so the effect of ipBlock {block} is not shown"));
        }
        let blocks = self.blocks();
        let partial = blocks
            .iter()
            .filter(|block| assumed && block.prefix() > pod_cidr.prefix() && pod_cidr.contains(block.ip()));
        self.warnings.extend(partial.map(|block| {
            format!(
                "ipBlock {block} covers part of the Pod CIDR, so its effect on future Pods depends on their addresses"
            )
        }));
        Ok(())
    }
}

/// The IPv6 address of the Pod with the address `ipv4`, from that of any other Pod.
fn with_prefix_of(example: IpAddr, ipv4: IpAddr) -> Option<IpAddr> {
    let (IpAddr::V6(example), IpAddr::V4(ipv4)) = (example, ipv4) else { return None };
    let prefix = example.to_bits() & !u128::from(u32::MAX);
    Some(Ipv6Addr::from_bits(prefix | u128::from(ipv4.to_bits())).into())
}
