//! Keeps the Service table in the kernel, and removes the state that points to former endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnetwork::Ipv4Network;
use tokio::sync::watch;
use trellis_gossip::Liveness;

use super::affinity::{self, Entry};
use super::frontends::{self, Claim, Frontend, Topology};
use super::planner::{Owner, Planner};
use super::ruleset::{self, AFFINITY_TIMEOUTS, Subnet};
use super::{HealthChecks, LoopbackPorts, UDP, loopback};
use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::family::{Address, Socket};
use crate::kernel::table::{Table, Update};
use crate::state::cluster::{HostPort, NodeRecord};
use crate::state::inputs::Inputs;
use crate::state::interfaces::{Host, UnderlayIpv6};
use crate::state::stack::{Family, Stack};
use crate::subsystems::{Change, Subsystem};

/// After a crash the saved state can be older than the kernel's table. The table is left alone for this
/// long, unless the control plane lists the Services sooner.
const RESTART_GRACE: Duration = Duration::from_secs(3);
/// The delay after a failure.
const BACKOFF: Duration = Duration::from_secs(2);
/// Listing conntrack takes 10 ms even if it is empty, and attaching Pods wait meanwhile. So changes of TCP frontends
/// share a list if they come within this time of the last.
const HANDSHAKE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Deleting affinity entries fails as a whole if one of them has just expired.
const AFFINITY_ATTEMPTS: usize = 4;

/// How the kernel's table relates to the planner's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kernel {
    /// It has to be read and compared.
    Unknown,
    /// There is no table, and nothing has needed one.
    Absent,
    InSync,
}

/// The ports that netd serves itself, in one family.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listeners {
    pub(crate) health_checks: watch::Sender<HealthChecks>,
    pub(crate) loopback_ports: watch::Sender<LoopbackPorts>,
}

impl Listeners {
    pub(crate) fn close(&self) {
        self.health_checks.send_replace(HealthChecks::new());
        self.loopback_ports.send_replace(LoopbackPorts::new());
    }
}

/// The state of this subsystem.
pub(crate) struct Proxy<A: Address> {
    topology_dirty: bool,
    pods_dirty: bool,
    /// Another program may have modified the table.
    verify: bool,
    table: Table<A>,
    avoided: Vec<Ipv4Network>,
    kernel: Kernel,
    planner: Planner<A>,
    topology: Option<Topology<A>>,
    host_addresses: BTreeSet<A>,
    underlay: UnderlayIpv6,
    subnet: Option<Subnet<A>>,
    host_ports: BTreeMap<A, Vec<HostPort<A>>>,
    /// Owners that were refused a reserved port; kept to log each once.
    refused: BTreeSet<Owner<A>>,
    pub(crate) listeners: Listeners,
    /// Frontends that changed since conntrack was last listed. A later call checks them, at the latest on a tick.
    unchecked: BTreeSet<Frontend<A>>,
    flows_checked: Option<Instant>,
    first_sync: Option<Instant>,
    /// The last error, and when to try again.
    failure: Option<(String, Instant)>,
}

impl<A: Address> Subsystem for Proxy<A> {
    fn on_change(&mut self, change: Change) {
        self.topology_dirty |= matches!(change, Change::Nodes | Change::Liveness | Change::LocalPods);
        self.pods_dirty |= matches!(change, Change::Pods | Change::LocalPods);
        self.verify |= change == Change::Nftables;
    }

    fn commits(&self) -> u32 {
        self.table.commits()
    }
}

impl<A: Family> Proxy<A> {
    pub(crate) fn open(listeners: Listeners) -> Result<Self, KernelError> {
        Ok(Self {
            topology_dirty: true,
            pods_dirty: true,
            verify: false,
            avoided: Vec::new(),
            table: super::open_twin()?,
            kernel: Kernel::Unknown,
            planner: Planner::default(),
            topology: None,
            host_addresses: BTreeSet::new(),
            underlay: UnderlayIpv6::default(),
            subnet: None,
            host_ports: BTreeMap::new(),
            refused: BTreeSet::new(),
            listeners,
            unchecked: BTreeSet::new(),
            flows_checked: None,
            first_sync: None,
            failure: None,
        })
    }

    /// Whether the kernel has the planned table.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.kernel == Kernel::InSync
    }

    /// Takes the node's addresses from a kernel pass.
    pub(crate) fn set_host(&mut self, host: &Host) {
        let addresses = host.addresses_of().collect();
        self.topology_dirty |= self.host_addresses != addresses;
        self.host_addresses = addresses;
        if A::IS_IPV6 {
            let underlay = host.underlay_ipv6();
            self.topology_dirty |= self.underlay != underlay;
            self.underlay = underlay;
        }
    }

    /// Takes the IPv4 pod CIDRs that probes do not reach.
    pub(crate) fn set_avoided(&mut self, cidrs: Vec<Ipv4Network>) {
        self.avoided = cidrs;
        self.topology_dirty = true;
    }

    /// Applies the `changed` Services and whatever is dirty, and returns the number of repairs. `listed`
    /// says whether Services were listed since the start. An error is only logged: Pods work without Services.
    pub(crate) fn sync(
        &mut self,
        inputs: &Inputs<'_>,
        changed: &BTreeSet<String>,
        listed: bool,
        conntrack: &mut Conntrack,
    ) -> u64 {
        let Some(stack) = inputs.stack() else { return 0 };
        let update = self.plan(inputs, stack, changed);
        if self.failure.as_ref().is_some_and(|(_, retry_at)| Instant::now() < *retry_at) {
            return 0;
        }
        let in_grace = self.first_sync.get_or_insert_with(Instant::now).elapsed() < RESTART_GRACE && !listed;
        match self.write(&update, in_grace, conntrack) {
            Ok(repairs) => {
                self.failure = None;
                repairs
            }
            Err(error) => {
                let error = error.to_string();
                if self.failure.as_ref().is_none_or(|(last, _)| *last != error) {
                    tracing::error!(
                        error,
                        "cannot update Services and host ports; trying again. The kernel needs nft_chain_nat, \
                         nft_nat, nft_masq, nft_numgen, nft_reject_ipv4 and, for IPv6, nft_reject_ipv6"
                    );
                }
                (self.kernel, self.failure) = (Kernel::Unknown, Some((error, Instant::now() + BACKOFF)));
                0
            }
        }
    }

    fn plan(&mut self, inputs: &Inputs<'_>, stack: Stack<'_, A>, changed: &BTreeSet<String>) -> Update<A> {
        let previous = self.topology.take();
        let (topology, all) = match previous {
            Some(topology) if !self.topology_dirty => (topology, false),
            previous => {
                let topology = self.read_topology(inputs, stack);
                let subnet = self.read_subnet(inputs);
                let differs = previous.as_ref() != Some(&topology) || self.subnet != subnet;
                self.subnet = subnet;
                (topology, differs)
            }
        };
        self.topology_dirty = false;
        let catalog = A::catalog(inputs.cluster);
        let unchanged = catalog.keys().take_while(|_| all).filter(|key| !changed.contains(*key));
        for key in changed.iter().map(String::as_str).chain(unchanged) {
            self.claim(Owner::Service(key.into()), frontends::of_service(key, catalog, &topology), &topology);
            let check = frontends::health_check(key, catalog, &topology);
            self.listeners.health_checks.send_if_modified(|checks| match check {
                Some(check) => checks.insert(key.into(), check) != Some(check),
                None => checks.remove(key).is_some(),
            });
        }
        if all || !changed.is_empty() {
            let closed = [catalog.cluster_ip_ranges(), frontends::virtual_ip_ranges(catalog, &topology)].concat();
            self.planner.set_base(ruleset::base_chains(
                topology.pod_cidr,
                topology.gateway,
                self.subnet.as_ref(),
                &closed,
            ));
        }
        if std::mem::take(&mut self.pods_dirty) || all {
            self.plan_pods(inputs, stack, &topology);
        }
        self.topology = Some(topology);
        self.planner.take_update()
    }

    fn read_subnet(&self, inputs: &Inputs<'_>) -> Option<Subnet<A>> {
        let address = inputs.subnet_address(&self.underlay)?;
        Some(Subnet {
            interface: self.underlay.name.clone(),
            address,
            outside: inputs.ranges_outside_subnet(address).collect(),
        })
    }

    fn read_topology(&self, inputs: &Inputs<'_>, stack: Stack<'_, A>) -> Topology<A> {
        let (name, gateway) = (inputs.config.node_name.clone(), stack.gateway());
        let own = self.host_addresses.iter().copied().chain(A::from_ip(inputs.config.advertise.into()));
        let addresses: BTreeSet<A> = own.filter(|address| !address.is_loopback() && *address != gateway).collect();
        // A control-plane machine need not have a Node, but it takes part in gossip.
        let members = inputs.view.members.iter().filter_map(|member| A::from_ip(member.identity.address.ip()));
        let machines = inputs.cluster.nodes.values().filter_map(NodeRecord::address_of).chain(members);
        let peers = machines.filter(|address| !addresses.contains(address)).collect();
        let dead = inputs.view.members.iter().filter(|m| m.liveness == Liveness::Dead && m.identity.name != name);
        let dead = dead.filter(|member| inputs.cluster.follows_gossip(&member.identity.name));
        let is_heard = |name: &String| inputs.api_is_fresh && inputs.cluster.nodes.get(name).is_some_and(|n| n.heard);
        let dead = dead.map(|member| (member.identity.name.clone(), is_heard(&member.identity.name))).collect();
        let avoided = self.avoided.iter().map(|cidr| stack.mapping.network(*cidr)).collect();
        Topology { name, pod_cidr: stack.cidr(), gateway, addresses, peers, dead, avoided }
    }

    /// Costs O(local Pods).
    fn plan_pods(&mut self, inputs: &Inputs<'_>, stack: Stack<'_, A>, topology: &Topology<A>) {
        self.planner.set_pods(stack.pods().map(|(_, address)| address).collect());
        let ports_of = |uid: &str| inputs.cluster.local.get(uid).map(A::host_ports).filter(|p| !p.is_empty());
        let current: BTreeMap<_, _> =
            stack.pods().filter_map(|(uid, ip)| Some((ip, ports_of(uid)?.to_vec()))).collect();
        for address in std::mem::take(&mut self.host_ports).into_keys().filter(|ip| !current.contains_key(ip)) {
            self.claim(Owner::Pod(address), Vec::new(), topology);
        }
        for (address, ports) in &current {
            self.claim(Owner::Pod(*address), frontends::of_pod(*address, ports, topology), topology);
        }
        self.listeners.loopback_ports.send_replace(loopback::plan(&current));
        self.host_ports = current;
    }

    /// Every claim passes through here, so that none can capture a reserved port.
    fn claim(&mut self, owner: Owner<A>, mut claims: Vec<Claim<A>>, topology: &Topology<A>) {
        match claims.iter().map(|claim| claim.frontend).find(|frontend| topology.is_reserved(*frontend)) {
            Some(Frontend { address, port, .. }) => {
                if self.refused.insert(owner.clone()) {
                    tracing::warn!(?owner, %address, port, "not serving an address and port that the cluster uses itself");
                }
                claims.retain(|claim| !topology.is_reserved(claim.frontend));
            }
            None => drop(self.refused.remove(&owner)),
        }
        self.planner.set_claims(&owner, claims);
    }

    fn write(&mut self, update: &Update<A>, in_grace: bool, conntrack: &mut Conntrack) -> Result<u64, KernelError> {
        if self.kernel == Kernel::InSync {
            match self.table.commit(update) {
                Ok(()) => self.remove_stale_state(update, false, conntrack)?,
                Err(error) => {
                    tracing::warn!(%error, "Service update refused; comparing the whole table");
                    self.verify = true;
                }
            }
        }
        // The table also removes foreign marks that would exempt a packet from policy, and IPv6 may have no Service.
        let is_needed = A::IS_IPV6 || self.planner.frontends().next().is_some();
        match self.kernel {
            Kernel::InSync if !self.verify => return Ok(0),
            Kernel::Absent if !is_needed => return Ok(0),
            Kernel::Unknown if in_grace && self.table.exists()? && !self.table.is_restored()? => return Ok(0),
            _ => self.verify = false,
        }
        let found = self.table.read()?;
        if found.is_none() && !is_needed {
            self.kernel = Kernel::Absent;
            return Ok(0);
        }
        let mut repair = self.planner.repair(found.as_ref());
        drop(found);
        let was_in_sync = std::mem::replace(&mut self.kernel, Kernel::InSync) == Kernel::InSync;
        if was_in_sync && repair.is_empty() {
            return Ok(0);
        }
        if let Err(error) = self.table.commit(&repair) {
            if repair.reset {
                return Err(error);
            }
            tracing::warn!(%error, "Service table repair refused; rebuilding the table");
            repair = self.planner.repair(None);
            self.table.commit(&repair)?;
        }
        self.remove_stale_state(&repair, true, conntrack)?;
        Ok(u64::from(was_in_sync))
    }

    /// Checks the frontends that `update` touched, or `all` of them.
    fn remove_stale_state(
        &mut self,
        update: &Update<A>,
        all: bool,
        conntrack: &mut Conntrack,
    ) -> Result<(), KernelError> {
        let mut touched: BTreeSet<Frontend<A>> =
            update.remove.iter().chain(&update.add).filter_map(ruleset::frontend_of).collect();
        touched.append(&mut self.planner.take_drained());
        if all {
            touched.extend(self.planner.frontends());
        }
        // Affinity comes first: it would send the next datagram back to the old endpoint.
        if update.remove.iter().any(|element| element.set == AFFINITY_TIMEOUTS)
            || touched.iter().any(|frontend| self.planner.is_sticky(*frontend))
        {
            let mut attempt = || self.remove_stale_affinity(&touched);
            (1..AFFINITY_ATTEMPTS).fold(attempt(), |result, _| result.or_else(|_| attempt()))?;
        }
        let can_wait = touched.iter().all(|frontend| frontend.protocol != UDP)
            && self.flows_checked.is_some_and(|at| at.elapsed() < HANDSHAKE_CHECK_INTERVAL);
        self.unchecked.append(&mut touched);
        if can_wait || self.unchecked.is_empty() {
            return Ok(());
        }
        self.remove_stale_flows(&self.unchecked, conntrack)?;
        self.unchecked.clear();
        self.flows_checked = Some(Instant::now());
        Ok(())
    }

    fn endpoints(&self, client: A, frontend: Frontend<A>) -> Option<&[A::Socket]> {
        self.planner.endpoints(frontend, self.topology.as_ref()?.is_internal(client))
    }

    fn is_current(&self, entry: &Entry<A>, touched: &BTreeSet<Frontend<A>>) -> bool {
        let endpoints = match entry.client {
            Some(client) => self.endpoints(client, entry.frontend),
            // An unknown client counts as external, which has the fewest endpoints, and so only after a change.
            None => self.planner.endpoints(entry.frontend, !touched.contains(&entry.frontend)),
        };
        self.planner.is_sticky(entry.frontend) && endpoints.unwrap_or_default().iter().any(|end| entry.leads_to(*end))
    }

    fn remove_stale_affinity(&mut self, touched: &BTreeSet<Frontend<A>>) -> Result<(), KernelError> {
        let mut remove = self.table.elements(affinity::MAP)?;
        remove.retain(|element| !Entry::decode(element).is_some_and(|entry| self.is_current(&entry, touched)));
        // A dump can return an element twice while packets resize the map.
        remove.sort();
        remove.dedup();
        self.table.commit(&Update { remove, ..Update::default() })
    }

    /// A UDP flow never ends while its client keeps sending, so it would stay with an endpoint that is
    /// gone, or stay untranslated if it began before its Service. Like a TCP connection, it stays with an endpoint that
    /// still serves.
    ///
    /// An unanswered SYN keeps its endpoint for two minutes. Its retransmissions would go there too, and so would a new
    /// connection that happens to get the same source port.
    fn remove_stale_flows(
        &self,
        frontends: &BTreeSet<Frontend<A>>,
        conntrack: &mut Conntrack,
    ) -> Result<(), KernelError> {
        let has_udp = frontends.iter().any(|frontend| frontend.protocol == UDP);
        let flows = if has_udp { conntrack.list_of::<A>()? } else { conntrack.list_unanswered()? };
        for tracked in flows.into_iter().filter(|tracked| tracked.connection.protocol == UDP || !tracked.answered) {
            let (connection, original) = (tracked.connection, tracked.original_destination);
            let frontend = Frontend { address: *original.ip(), protocol: connection.protocol, port: original.port() };
            let actual = connection.destination.with_port(connection.port);
            let is_valid = || {
                self.planner.is_serving(frontend, actual)
                    || self.endpoints(connection.source, frontend).unwrap_or(&[original]).contains(&actual)
            };
            if frontends.contains(&frontend) && !is_valid() {
                conntrack.delete(&tracked)?;
            }
        }
        Ok(())
    }
}
