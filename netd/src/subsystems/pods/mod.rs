//! The Pods of this node: their addresses, their veth pairs ([`links`]), and the
//! agent's requests to attach and detach them.

mod attach;
mod ipv6;
pub mod links;
pub mod record;
mod replies;
mod reuse;
mod sandbox;
mod saving;
mod veth;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnetwork::Ipv4Network;
use tokio::sync::{oneshot, watch};

#[cfg(test)]
pub(crate) use attach::ATTACH_TIMEOUT;

use self::links::{DesiredLinks, host_interface};
pub use self::replies::{AttachedPod, Attachment, EngineError};
pub(crate) use self::reuse::forgotten;
pub use self::reuse::{Proposal, ReuseEvent};
use self::sandbox::Sandbox;
use self::writer::AllocationWriter;
use crate::kernel::KernelError;
use crate::kernel::family::{Address, Network};
use crate::kernel::rtnl::Rtnl;
use crate::state::inputs::Config;
use crate::state::ipam::Ipam;
use crate::state::stack::Stack;
use crate::state::store::Store;

/// An Attach request that has not been answered.
pub(crate) struct PendingAttach {
    pub(crate) uid: String,
    pub(crate) since: Instant,
    pub(crate) reply: oneshot::Sender<Result<Attachment, EngineError>>,
}

/// The state of this subsystem.
pub(crate) struct Pods {
    config: Config,
    writer: AllocationWriter,
    /// When the allocations were last given to the writer.
    last_save: Instant,
    started: Instant,
    /// The node's network namespace, and a socket in it.
    netns: OwnedFd,
    rtnl: Rtnl,
    pub(crate) ipam: Option<Ipam>,
    /// The allocator was created from scratch, and the cluster state has not synced since.
    ipam_is_new: bool,
    /// A new pod CIDR that waits for the Pods of the old one to go; kept to log it once.
    deferred_cidr: Option<Ipv4Network>,
    pod_cidr: watch::Sender<Option<Ipv4Network>>,
    sandboxes: BTreeMap<String, Sandbox>,
    pub(crate) attaching: Vec<PendingAttach>,
    /// Connected Pods, whose answer waits for their address to be saved.
    unsaved: Vec<(PendingAttach, Attachment)>,
    /// Pods that had an address but no interface at the start, and that the agent has not handed over since.
    vanished: BTreeSet<String>,
    detaching: Vec<oneshot::Sender<Result<(), EngineError>>>,
    /// Interfaces and addresses of detached Pods, until they are gone from the kernel.
    removed: BTreeMap<String, Ipv4Addr>,
    /// Pods that the last pass could not connect.
    pub(crate) failed: BTreeMap<String, Arc<KernelError>>,
    /// Pods whose own namespace the next pass reads.
    inspect: BTreeSet<String>,
    mtu: u32,
    ipv6: ipv6::State,
    applied: Option<DesiredLinks>,
    /// The pod CIDR or the set of allocated addresses changed.
    dirty: bool,
    /// An address was allocated since the engine last cleared this flag.
    pub(crate) allocated: bool,
}

impl Pods {
    /// Opens a socket in the calling thread's network namespace, which must be `netns`.
    pub(crate) fn open(
        config: Config,
        store: Store,
        mut ipam: Option<Ipam>,
        netns: OwnedFd,
    ) -> Result<Self, KernelError> {
        if let Some(ipam) = &mut ipam {
            ipam.restarted(Duration::ZERO);
        }
        Ok(Self {
            config,
            writer: AllocationWriter::new(store, ipam.clone()),
            last_save: Instant::now(),
            started: Instant::now(),
            netns,
            rtnl: Rtnl::open()?,
            pod_cidr: watch::Sender::new(ipam.as_ref().map(Ipam::cidr)),
            ipam,
            ipam_is_new: false,
            deferred_cidr: None,
            sandboxes: BTreeMap::new(),
            attaching: Vec::new(),
            unsaved: Vec::new(),
            vanished: BTreeSet::new(),
            detaching: Vec::new(),
            removed: BTreeMap::new(),
            failed: BTreeMap::new(),
            inspect: BTreeSet::new(),
            mtu: 0,
            ipv6: ipv6::State::new(),
            applied: None,
            dirty: true,
            allocated: false,
        })
    }

    pub(crate) fn watch_pod_cidr(&self) -> watch::Receiver<Option<Ipv4Network>> {
        self.pod_cidr.subscribe()
    }

    /// The Pod's namespace is read with the Attach that follows, or at the next resync.
    pub(crate) fn hand_over(&mut self, uid: String, netns: OwnedFd, rtnl: Rtnl, may_change_network: bool) {
        self.sandboxes.insert(uid.clone(), Sandbox::new(netns, rtnl, may_change_network));
        self.vanished.remove(&uid);
        self.inspect.insert(uid);
    }

    /// The Attach that follows also restores an eth0 that was hidden from Multus.
    pub(crate) fn on_plugins_ran(&mut self, uid: &str) {
        if let Some(sandbox) = self.sandboxes.get_mut(uid) {
            sandbox.follows_plugins = true;
        }
    }

    /// Makes the next pass read every Pod's namespace.
    pub(crate) fn inspect_all(&mut self) {
        self.inspect.extend(self.sandboxes.keys().cloned());
    }

    /// Schedules another try for the Pods that could not be connected. Returns whether there are any.
    pub(crate) fn retry_failed(&mut self) -> bool {
        self.inspect.extend(self.failed.keys().cloned());
        !self.failed.is_empty()
    }

    /// Whether the pod CIDR or the set of allocated addresses has changed since the last pass.
    pub(crate) fn has_changed(&self) -> bool {
        self.dirty
    }

    pub(crate) fn needs_sync(&self) -> bool {
        self.dirty || !self.detaching.is_empty()
    }

    /// The addresses of detached Pods whose interfaces still exist.
    pub(crate) fn removed_addresses<A: Address>(&self) -> BTreeSet<A> {
        let stack = self.ipam.as_ref().and_then(Stack::<A>::of);
        self.removed.values().filter_map(|address| Some(stack?.mapping.address(*address))).collect()
    }

    /// A Pod whose own route has failed is not connected.
    pub(crate) fn blame_routes<N: Network>(&mut self, failures: Vec<(N, KernelError)>) {
        for (destination, error) in failures {
            let mut pods = self.ipam.iter().filter_map(Stack::<N::Address>::of).flat_map(Stack::pods);
            if let Some((uid, _)) = pods.find(|(_, address)| address.host() == destination) {
                self.failed.insert(uid.to_owned(), Arc::new(error));
            }
        }
    }

    fn has_removed_address<A: Address>(&self, uid: &str) -> bool {
        let record = self.sandboxes.get(uid).and_then(|sandbox| sandbox.record.as_ref());
        record.is_some_and(|record| record.has_removed_address::<A>())
    }

    pub(crate) fn attached(&self) -> Vec<AttachedPod> {
        let describe = |(uid, address): (&str, Ipv4Addr)| AttachedPod {
            uid: uid.into(),
            address,
            ipv6: self.ipv6_address(address).filter(|_| !self.has_removed_address::<Ipv6Addr>(uid)),
            has_removed_ipv4: self.has_removed_address::<Ipv4Addr>(uid),
            interface: host_interface(uid),
            netns_held: self.sandboxes.contains_key(uid),
        };
        self.ipam.iter().flat_map(Ipam::in_use).map(describe).collect()
    }
}
