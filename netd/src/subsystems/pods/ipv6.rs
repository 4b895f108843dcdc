//! Which Pods have IPv6, and their links' IPv6 side.
//!
//! A link is created with IPv6 turned off on the node's side. It is turned on last, after the Pod's IPv6 policy and the
//! source check are in the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use nix::errno::Errno;

use super::Pods;
use super::links::{DesiredLinks, Inside, PodLink, Step, host_interface, is_host_interface};
use super::record::Record;
use crate::kernel::family::{Address, Mapping};
use crate::kernel::rtnl::Target;
use crate::kernel::{KernelError, sysctl};
use crate::state::cluster::Cluster;
use crate::state::interfaces::Host;
use crate::state::ipam::Ipam;
use crate::state::stack::Stack;

pub(super) struct State {
    kernel_has_ipv6: bool,
    /// The last pass found the node ready for IPv6 Pods.
    pub(super) is_ready: bool,
    /// The Node no longer has the range that some Pods' addresses are in, as after the restore of an older backup.
    is_outdated: bool,
    applied: Option<DesiredLinks<Ipv6Addr>>,
}

impl State {
    pub(super) fn new() -> Self {
        Self { kernel_has_ipv6: sysctl::has_ipv6(), is_ready: false, is_outdated: false, applied: None }
    }

    /// With new Pods in it, an outdated range would never be left.
    pub(super) fn is_for_new_pods(&self) -> bool {
        self.is_ready && !self.is_outdated
    }
}

impl Pods {
    pub(crate) fn kernel_has_ipv6(&self) -> bool {
        self.ipv6.kernel_has_ipv6
    }

    pub(crate) fn has_outdated_ipv6_range(&self) -> bool {
        self.ipv6.is_outdated
    }

    /// Says whether the node can carry IPv6.
    pub(crate) fn set_ipv6_ready(&mut self, is_ready: bool) {
        self.ipv6.is_ready = is_ready;
    }

    pub(crate) fn ipv6_stack(&self) -> Option<Stack<'_, Ipv6Addr>> {
        Stack::of(self.ipam.as_ref()?)
    }

    /// The second address of the Pod with this one.
    pub(super) fn ipv6_address(&self, address: Ipv4Addr) -> Option<Ipv6Addr> {
        let ipam = self.ipam.as_ref().filter(|ipam| ipam.has_ipv6(address))?;
        Some(Stack::of(ipam)?.mapping.address(address))
    }

    /// Follows the Node's IPv6 range, once the Pods with addresses from an earlier one are gone.
    pub(super) fn update_ipv6_prefix(&mut self, cluster: &Cluster, synced: bool) {
        let Some(ipam) = &mut self.ipam else { return };
        if !self.ipv6.kernel_has_ipv6 {
            return ipam.remove_ipv6();
        }
        let range = cluster.nodes.get(&self.config.node_name).and_then(|node| node.ipv6_cidr);
        // The saved cluster state may be older than the allocator.
        if synced || ipam.ipv6_prefix().is_none() {
            let prefix = range.map(|range| prefix_of(range.ip()));
            self.dirty |= ipam.set_ipv6_prefix(prefix);
            self.ipv6.is_outdated = ipam.ipv6_prefix() != prefix;
        }
    }

    /// The state file is gone but Pods run: their routes tell which of them have IPv6.
    pub(super) fn adopt_ipv6(&mut self, ipam: &mut Ipam) -> Result<(), KernelError> {
        if !self.ipv6.kernel_has_ipv6 {
            return Ok(());
        }
        let links = self.rtnl.links()?;
        let is_pod = |index| links.iter().any(|link| link.index == index && is_host_interface(&link.name));
        for route in self.rtnl.routes_of::<Ipv6Addr>()? {
            let address = route.destination.ip();
            let ipv4 = Ipv4Addr::from_number(address.number());
            if matches!(route.target, Target::Link(index) if is_pod(index)) && ipam.in_use().any(|(_, own)| own == ipv4)
            {
                ipam.set_ipv6_prefix(Some(prefix_of(address)));
                ipam.set_ipv6(ipv4, true);
            }
        }
        Ok(())
    }

    /// Turns IPv6 off on the links of Pods that have no IPv6 policy, and returns how many had it on. Another program can
    /// turn it on for all interfaces, and so does raising an MTU to 1,280.
    pub(crate) fn close_ipv4_only_links(&self, host: &Host) -> Result<u64, KernelError> {
        let pods = self.ipv6_stack().into_iter().flat_map(Stack::pods);
        let dual_stack: BTreeSet<String> = pods.map(|(uid, _)| host_interface(uid)).collect();
        let mut repairs = 0;
        for link in host.links.iter().filter(|link| is_host_interface(&link.name)) {
            if !dual_stack.contains(&link.name) && !self.removed.contains_key(&link.name) {
                repairs += u64::from(sysctl::disable_ipv6(&link.name)?);
            }
        }
        Ok(repairs)
    }

    /// Adds IPv6 to the links that [`Pods::sync`] has made. Returns the number of repairs.
    pub(crate) fn sync_ipv6(&mut self, host: &Host) -> Result<u64, KernelError> {
        let Some(stack) = self.ipv6_stack() else { return Ok(0) };
        let connected = stack.pods().filter(|(uid, _)| !self.failed.contains_key(*uid));
        let desired = DesiredLinks {
            pods: connected.map(|(uid, address)| PodLink { uid: uid.into(), address }).collect(),
            gateway: Some(stack.gateway()),
            node: None,
            mtu: self.mtu,
            gone: BTreeSet::new(),
        };
        let links: BTreeMap<_, _> = host.links.iter().map(|link| (link.name.clone(), link.clone())).collect();
        let mut actual = self.read_links(links, &host.ipv6_addresses)?;
        for pod in desired.pods.iter().filter(|pod| actual.host.contains_key(&host_interface(&pod.uid))) {
            match self.read_if_pending(&pod.uid) {
                Ok(inside) => actual.pods.extend(inside.map(|inside| (pod.uid.clone(), inside))),
                Err(error) => drop(self.failed.insert(pod.uid.clone(), Arc::new(error))),
            }
        }
        let steps = super::links::plan(&desired, &actual);
        self.execute_all(&steps, &desired)?;
        for step in &steps {
            if let Step::PodAddress(pod) = step {
                self.give_up_if_refused(pod)?;
            }
        }
        let is_unchanged = self.ipv6.applied.as_ref() == Some(&desired) && self.failed.is_empty();
        self.ipv6.applied = self.failed.is_empty().then_some(desired);
        Ok(if is_unchanged { steps.iter().filter(|step| step.is_repair()).count() as u64 } else { 0 })
    }

    /// `None` unless IPv6 is all that is left to set up in the Pod.
    fn read_if_pending(&mut self, uid: &str) -> Result<Option<Inside<Ipv6Addr>>, KernelError> {
        let Some(sandbox) = self.sandboxes.get_mut(uid) else { return Ok(None) };
        let is_due = |record: &&Record| record.setup::<Ipv6Addr>().pending && !record.setup::<Ipv4Addr>().pending;
        let Some(record) = sandbox.record.as_ref().filter(is_due).cloned() else { return Ok(None) };
        Ok(sandbox.read()?.map(|side| Inside { side, record }))
    }

    /// A Pod that has turned IPv6 off in its own namespace, by a sysctl or a small MTU, runs with IPv4 alone.
    fn give_up_if_refused(&mut self, pod: &PodLink<Ipv6Addr>) -> Result<(), KernelError> {
        let errno = self.failed.get(&pod.uid).and_then(|error| error.errno()).map(Errno::from_raw);
        if let (Some(Errno::EACCES | Errno::EINVAL), Some(ipam)) = (errno, &mut self.ipam) {
            tracing::warn!(pod = pod.uid, "a Pod has turned IPv6 off, and keeps only its IPv4 address");
            sysctl::disable_ipv6(&host_interface(&pod.uid))?;
            ipam.set_ipv6(Ipv4Addr::from_number(pod.address.number()), false);
            self.failed.remove(&pod.uid);
            self.dirty = true;
        }
        Ok(())
    }
}

/// The cluster's /96, from any address in it.
fn prefix_of(address: Ipv6Addr) -> Ipv6Addr {
    Mapping::of(address).address(Ipv4Addr::UNSPECIFIED)
}
