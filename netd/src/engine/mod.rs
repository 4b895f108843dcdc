//! The engine: one thread that owns the cluster state and runs the subsystems.
//!
//! ```text
//!   API watches ─┐
//!   gossip view ─┤                 ┌── address allocation (saved in the background, before the answer)
//!   attach.sock ─┼─ Event ─► work ─┼── kernel pass: policy ─► tunnel ─► masquerade ─► pods ─► routes
//!   handoff.sock ┤                 ├── services ─► probes of connections to lost Pods
//!   kernel events, ticks           └── answers, applied revision
//! ```
//! An event only updates state and tells the subsystems what has changed. `work` then recomputes the desired
//! state of those that depend on it. Nothing is planned until every required kind has been listed, in
//! this run or an earlier one. Until they have been listed in this run the engine is not synced: the
//! saved state may be older than the kernel, so policy is only added.
//!
//! The subsystems that handle addresses form a `Family`. A dual-stack node has two, and runs each phase for both.
//!
//! This thread never waits for a write to the disk, except when it stops.

mod apply;
mod checkpoint;
mod event;
mod family;
#[cfg(test)]
mod tests;

pub use self::event::{Event, Outputs, Status};
pub(crate) use self::family::withdraw_ipv6;
pub use crate::state::inputs::Config;
pub use crate::subsystems::pods::{AttachedPod, Attachment, EngineError};
pub use crate::subsystems::routes::Unrouted;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};
use trellis_gossip::View;

use self::checkpoint::CheckpointWriter;
use self::family::{Family, each_family};
use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::rtnl::Rtnl;
use crate::state::cluster::{Cluster, Incoming, Kind, ObjectError};
use crate::state::ipam::Ipam;
use crate::state::store::{Store, StoreError};
use crate::subsystems::dns::SharedZone;
use crate::subsystems::fast_path::FastPath;
use crate::subsystems::flows::Recorder;
use crate::subsystems::ipv6::Problem;
use crate::subsystems::paths::{self, Paths};
use crate::subsystems::pods::{PendingAttach, Pods};
use crate::subsystems::services::Listeners;
use crate::subsystems::tunnel::Tunnel;
use crate::subsystems::{Change, Subsystem, virtual_ips};

/// The capacity of the event queue.
pub(crate) const QUEUE: usize = 1024;
/// The most events that are handled before the kernel is updated.
const BATCH: usize = 256;
/// The interval of a full comparison with the kernel, which finds drift that raises no event.
const RESYNC_PERIOD: Duration = Duration::from_secs(3);
/// The interval of [`Event::Tick`].
pub const TICK_PERIOD: Duration = Duration::from_secs(1);
/// The control plane counts as reachable for this long after its last answer.
const API_FRESH: Duration = Duration::from_secs(3);

/// See the module documentation.
pub struct Engine {
    config: Config,
    cluster: Cluster,
    /// The kinds that were listed since the start.
    listed: BTreeSet<Kind>,
    view: Arc<View>,
    /// The revision that every live node has applied.
    min_applied: u64,
    /// Cleared after [`API_FRESH`].
    api_answered: Option<Instant>,
    checkpoint: CheckpointWriter,

    rtnl: Rtnl,
    conntrack: Conntrack,
    pods: Pods,
    v4: Family<Ipv4Addr>,
    v6: Option<Box<Family<Ipv6Addr>>>,
    tunnel: Tunnel,
    paths: Paths,
    virtual_ips: virtual_ips::Planner,
    zone: SharedZone,
    flows: Recorder,
    fast_path: FastPath,
    ipv6_listeners: Listeners,

    /// The next pass compares everything with the kernel.
    resync: bool,
    /// Pods were attached since the last tick, so the next tick resyncs.
    resync_at_tick: bool,
    last_resync: Instant,
    /// The nftables generation minus netd's own transactions. Only other programs change it.
    foreign_generation: Option<u32>,
    /// Announcements to acknowledge once the kernel is up to date.
    announcements: Vec<oneshot::Sender<()>>,
    stopping: bool,
    repairs: u64,
    applied: watch::Sender<u64>,
    node_addresses: watch::Sender<Vec<IpAddr>>,
    has_other_nodes: watch::Sender<bool>,
    gossip_port_claimed: watch::Sender<bool>,
    nftables_drift: watch::Sender<()>,
    has_features: watch::Sender<bool>,
}

/// The engine cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// A netlink socket cannot be opened.
    #[error(transparent)]
    Kernel(#[from] KernelError),
    /// The state on disk cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The node's network namespace cannot be opened.
    #[error("/proc/thread-self/ns/net: {0}")]
    Netns(std::io::Error),
}

impl Engine {
    /// Loads the saved state and opens sockets in the calling thread's network namespace.
    pub fn start(config: Config, store: Store) -> Result<(Self, Outputs), StartError> {
        let mut cluster = store.load_cluster()?.unwrap_or_default();
        for error in cluster.restored() {
            tracing::error!(%error, "cannot decode a stored object");
        }
        // Before the DNS server starts, so that it never denies a name that it knew before the restart.
        let zone = SharedZone::default();
        zone.sync_both(&cluster.services, &cluster.ipv6_services, cluster.services.keys());
        let paths = Paths::default();
        let netns = std::fs::File::open("/proc/thread-self/ns/net").map_err(StartError::Netns)?;
        let engine = Self {
            has_other_nodes: watch::Sender::new(has_other_nodes(&cluster, &config)),
            has_features: watch::Sender::new(cluster.features().is_some()),
            cluster,
            listed: BTreeSet::new(),
            view: Arc::default(),
            min_applied: 0,
            api_answered: None,
            rtnl: Rtnl::open()?,
            conntrack: Conntrack::open()?,
            pods: Pods::open(config.clone(), store.clone(), store.load_ipam()?, netns.into())?,
            v4: Family::open(None, paths.channels.events.clone(), Listeners::default())?,
            v6: None,
            tunnel: Tunnel::open(store.clone())?,
            paths,
            virtual_ips: virtual_ips::Planner::default(),
            zone,
            flows: Recorder::open()?,
            fast_path: FastPath::new(config.short_path),
            ipv6_listeners: Listeners::default(),
            checkpoint: CheckpointWriter::new(store),
            config,
            resync: true,
            resync_at_tick: false,
            last_resync: Instant::now(),
            foreign_generation: None,
            announcements: Vec::new(),
            stopping: false,
            repairs: 0,
            applied: watch::Sender::new(0),
            node_addresses: watch::Sender::new(Vec::new()),
            gossip_port_claimed: watch::Sender::new(false),
            nftables_drift: watch::Sender::new(()),
        };
        let outputs = Outputs {
            pod_cidr: engine.pods.watch_pod_cidr(),
            nodes: engine.node_addresses.subscribe(),
            has_other_nodes: engine.has_other_nodes.subscribe(),
            gossip_port_claimed: engine.gossip_port_claimed.subscribe(),
            nftables_drift: engine.nftables_drift.subscribe(),
            applied: engine.applied.subscribe(),
            unrouted: engine.v4.routes.watch_unrouted(),
            tunnel: engine.tunnel.watch_unpublished(),
            virtual_ips: engine.virtual_ips.watch(),
            health_checks: engine.v4.services.listeners.health_checks.subscribe(),
            ipv6_health_checks: engine.ipv6_listeners.health_checks.subscribe(),
            ipv6_loopback_ports: engine.ipv6_listeners.loopback_ports.subscribe(),
            loopback_ports: engine.v4.services.listeners.loopback_ports.subscribe(),
            zone: engine.zone.clone(),
            flows: engine.flows.clone(),
        };
        Ok((engine, outputs))
    }

    /// Runs until [`Event::Stop`], and then saves its state. If all senders are dropped instead, it
    /// returns without saving, as if it had been killed.
    pub fn run(mut self, mut events: mpsc::Receiver<Event>) {
        self.pods.remove_orphans();
        // The saved cluster state can be older than a Detach that the allocations have.
        if let Some(ipam) = &self.pods.ipam {
            self.cluster.local.retain(|uid, _| ipam.address_of(uid).is_some());
        }
        self.check_nftables();
        self.work();
        while !self.stopping
            && let Some(event) = self.next_event(&mut events)
        {
            self.on_event(event);
            for _ in 1..BATCH {
                match events.try_recv() {
                    Ok(event) => self.on_event(event),
                    Err(_) => break,
                }
            }
            self.work();
            // After the work, so that the file is never newer than the kernel.
            self.checkpoint.poll(&self.cluster);
        }
        if self.stopping {
            self.pods.flush();
            self.checkpoint.flush(&self.cluster);
        }
        self.pods.wait();
        self.checkpoint.wait();
    }

    /// Blocks until an event arrives. Meanwhile it answers the Pods whose addresses have reached the disk.
    fn next_event(&mut self, events: &mut mpsc::Receiver<Event>) -> Option<Event> {
        let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
        let mut context = Context::from_waker(&waker);
        loop {
            while let Poll::Ready(result) = self.pods.poll_saved(&mut context) {
                self.pods.on_saved(result);
            }
            match events.poll_recv(&mut context) {
                Poll::Ready(event) => return event,
                Poll::Pending => std::thread::park(),
            }
        }
    }

    pub(crate) fn path_channels(&self) -> paths::Channels {
        self.paths.channels.clone()
    }

    /// Becomes true once the cluster can no longer be rolled back below feature level 7.
    pub(crate) fn watch_has_features(&self) -> watch::Receiver<bool> {
        self.has_features.subscribe()
    }

    fn is_synced(&self) -> bool {
        has_listed(&self.listed, &Kind::REQUIRED)
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Listed { revision, objects } => {
                for (kind, objects) in objects {
                    self.on_list(kind, revision, &objects);
                }
            }
            Event::Changed { kind, revision, object } => {
                let result = self.cluster.upsert(kind, &object);
                self.on_object(kind, revision, result);
            }
            Event::Removed { kind, revision, object } => {
                let result = self.cluster.remove(kind, &object);
                self.on_object(kind, revision, result);
            }
            Event::Bookmark { revision } => self.cluster.seen(revision),
            Event::MinApplied(revision) => {
                self.min_applied = revision;
                if self.api_answered.replace(Instant::now()).is_none() {
                    self.notify(Change::Liveness);
                }
            }
            Event::View(view) => {
                if *view != *self.view {
                    self.notify(Change::Liveness);
                }
                self.view = view;
            }
            Event::Handoff { uid, netns, socket, reply } => {
                let may_change_network = self.cluster.may_change_network(&uid);
                self.pods.hand_over(uid, netns, Rtnl::from_fd(socket), may_change_network);
                let _ = reply.send(());
            }
            Event::Attach { uid, reply } => {
                self.pods.attaching.push(PendingAttach { uid, since: Instant::now(), reply });
            }
            Event::PluginsRan { uid } => self.pods.on_plugins_ran(&uid),
            Event::Detach { uid, reply } => {
                self.cluster.forget_local(&uid);
                self.pods.detach(&uid, reply);
            }
            Event::PodAnnounced { uid, address, node, applied } => {
                if self.cluster.announce(&uid, address, node) {
                    self.notify(Change::Pods);
                    self.announcements.push(applied);
                }
            }
            Event::Reuse(event) => self.on_reuse(event),
            Event::Status { reply } => drop(reply.send(self.status())),
            Event::KernelChanged => {
                // While Pods are being attached, most events are netd's own, and a resync costs O(local Pods).
                // It can wait for the tick unless the policy table was modified.
                self.resync |= !(self.resync_at_tick && self.is_policy_intact());
                self.check_nftables();
            }
            Event::NftablesChanged => self.check_nftables(),
            Event::Tick => self.on_tick(),
            Event::Stop => self.stopping = true,
        }
    }

    fn is_policy_intact(&mut self) -> bool {
        let mut is_intact = true;
        each_family!(self, |family| is_intact = is_intact && family.policy.is_intact());
        is_intact
    }

    /// Schedules a resync if another program has changed nftables since the last call.
    fn check_nftables(&mut self) {
        let own = self.subsystems().map(|subsystem| subsystem.commits()).fold(0, u32::wrapping_add);
        let foreign = self.v4.policy.nft.generation().ok().map(|all| all.wrapping_sub(own));
        if std::mem::replace(&mut self.foreign_generation, foreign) != foreign || foreign.is_none() {
            self.resync = true;
            self.notify(Change::Nftables);
            self.nftables_drift.send_replace(());
        }
    }

    fn on_tick(&mut self) {
        if self.last_resync.elapsed() >= RESYNC_PERIOD {
            self.last_resync = Instant::now();
            self.resync = true;
            self.pods.inspect_all();
            self.fast_path.look_again();
        }
        self.resync |= std::mem::take(&mut self.resync_at_tick);
        self.resync |= self.pods.retry_failed() || self.fast_path.is_ready();
        each_family!(self, |family| self.resync |= family.needs_retry());
        if self.api_answered.take_if(|at| at.elapsed() >= API_FRESH).is_some() {
            self.notify(Change::Liveness);
        }
        self.pods.on_tick(Instant::now());
    }

    fn on_list(&mut self, kind: Kind, revision: u64, objects: &[Incoming]) {
        for error in self.cluster.reset(kind, revision, objects) {
            tracing::error!(%error, "cannot decode an object");
        }
        // Rules that were preserved until the state synced can now be removed.
        self.resync |= self.listed.insert(kind) && self.is_synced();
        self.on_kind_changed(kind);
    }

    fn on_object(&mut self, kind: Kind, revision: u64, result: Result<(), ObjectError>) {
        if let Err(error) = result {
            tracing::error!(%error, "cannot decode an object");
        }
        if kind.is_required() {
            self.cluster.seen(revision);
        }
        self.on_kind_changed(kind);
    }

    fn on_kind_changed(&mut self, kind: Kind) {
        match kind {
            Kind::Node => {
                self.notify(Change::Nodes);
                let nodes = self.cluster.nodes.values();
                let addresses: Vec<IpAddr> = nodes.filter_map(|node| node.address).map(IpAddr::V4).collect();
                if *self.node_addresses.borrow() != addresses {
                    self.node_addresses.send_replace(addresses);
                }
                let has_others = has_other_nodes(&self.cluster, &self.config);
                if *self.has_other_nodes.borrow() != has_others {
                    self.has_other_nodes.send_replace(has_others);
                    // A boot without an address depends on it.
                    self.checkpoint.urgent = true;
                }
            }
            Kind::Namespace => {
                self.notify(Change::Namespaces);
                // `kube-system` says whether gossip counts.
                self.notify(Change::Liveness);
                // After a reboot, an outdated mode could send unencrypted packets.
                if self.cluster.take_mode_changed() {
                    (self.checkpoint.urgent, self.resync) = (true, true);
                    self.has_features.send_replace(self.cluster.features().is_some());
                }
                self.checkpoint.policy_changed = true;
            }
            Kind::NetworkPolicy => {
                self.notify(Change::NetworkPolicies);
                self.checkpoint.policy_changed = true;
            }
            Kind::Pod => {
                self.notify(Change::Pods);
                if self.cluster.gossip_port_claims.contains(&self.config.node_name) {
                    self.gossip_port_claimed.send_replace(true);
                }
            }
            Kind::Service => self.notify(Change::Services),
            Kind::EndpointSlice if self.cluster.services.has_custom_dns() => self.notify(Change::DnsServers),
            // The catalog itself tracks which Services changed.
            Kind::EndpointSlice => {}
        }
    }

    fn subsystems(&mut self) -> impl Iterator<Item = &mut dyn Subsystem> {
        let shared: [&mut dyn Subsystem; 3] = [&mut self.tunnel, &mut self.paths, &mut self.virtual_ips];
        let ipv6 = self.v6.iter_mut().flat_map(|family| family.subsystems());
        shared.into_iter().chain(self.v4.subsystems()).chain(ipv6)
    }

    fn notify(&mut self, change: Change) {
        for subsystem in self.subsystems() {
            subsystem.on_change(change);
        }
    }

    fn status(&self) -> Status {
        let ipv6_cidr = self.cluster.nodes.get(&self.config.node_name).and_then(|node| node.ipv6_cidr);
        let ipv6_problem = match &self.v6 {
            Some(_) if ipv6_cidr.is_some() && self.pods.has_outdated_ipv6_range() => Some(&Problem::OutdatedRange),
            Some(ipv6) => ipv6.problem.as_ref(),
            None if ipv6_cidr.is_some() && !self.pods.kernel_has_ipv6() => Some(&Problem::NoKernelSupport),
            None => None,
        };
        Status {
            attached: self.pods.attached(),
            pod_cidr: self.pods.ipam.as_ref().map(Ipam::cidr),
            ipv6_cidr,
            ipv6_problem: ipv6_problem.map(ToString::to_string),
            applied_revision: *self.applied.borrow(),
            repairs: self.repairs,
            cluster_dns: self.zone.read().server_address(),
        }
    }
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn has_other_nodes(cluster: &Cluster, config: &Config) -> bool {
    cluster.nodes.keys().any(|name| *name != config.node_name)
}

fn has_listed(listed: &BTreeSet<Kind>, kinds: &[Kind]) -> bool {
    kinds.iter().all(|kind| listed.contains(kind))
}

/// The gossip addresses of these machines.
pub(crate) fn gossip_seeds(nodes: &[IpAddr]) -> Vec<SocketAddr> {
    nodes.iter().map(|ip| SocketAddr::new(*ip, trellis_proto::ports::GOSSIP)).collect()
}
