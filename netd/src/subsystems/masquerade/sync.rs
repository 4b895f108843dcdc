//! Keeps the masquerade table in the kernel, if the kernel supports NAT.

use std::time::{Duration, Instant};

use super::Masquerade;
use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::family::{Address, Network};
use crate::kernel::table::Table;
use crate::state::cluster::NodeRecord;
use crate::state::inputs::Inputs;
use crate::subsystems::tunnel::Tunnel;
use crate::subsystems::{Change, Subsystem};

/// The delay after a refusal. Each try makes the kernel search for modules.
const BACKOFF: Duration = Duration::from_secs(60);

/// The state of this subsystem.
pub(crate) struct Masquerader<A: Address> {
    dirty: bool,
    pub(crate) nft: Table<A>,
    /// What the last pass tried to write.
    attempted: Option<Masquerade<A>>,
    /// The error that was logged last.
    error: Option<String>,
    pub(crate) retry_at: Option<Instant>,
}

impl<A: Address> Subsystem for Masquerader<A> {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(change, Change::Nodes | Change::LocalPods);
    }

    fn commits(&self) -> u32 {
        self.nft.commits()
    }
}

impl<A: Address> Masquerader<A> {
    pub(crate) fn open() -> Result<Self, KernelError> {
        let nft = super::open_twin()?;
        Ok(Self { dirty: true, nft, attempted: None, error: None, retry_at: None })
    }

    /// A tunnel carries only traffic between Pod CIDRs, so the address of a node behind it counts as outside.
    fn desired(inputs: &Inputs<'_>, tunnel: &Tunnel) -> Option<Masquerade<A>> {
        let nodes = &inputs.cluster.nodes;
        let own_ipv6 = nodes.get(&inputs.config.node_name).and_then(|own| own.ipv6_address);
        let sees_pods = |node: &NodeRecord| {
            let is_direct = node.address.is_some_and(|ip| ip == inputs.config.advertise || tunnel.is_direct(ip));
            is_direct && (!A::IS_IPV6 || own_ipv6.is_some_and(|own| node.shares_subnet(own)))
        };
        Some(Masquerade::of_nodes(inputs.stack::<A>()?.cidr(), nodes.values(), sees_pods))
    }

    /// Whether the desired table changed since the last pass. Does not ask the kernel.
    pub(crate) fn needs_sync(&mut self, inputs: &Inputs<'_>, tunnel: &Tunnel) -> bool {
        self.dirty = self.dirty && self.attempted != Self::desired(inputs, tunnel);
        self.dirty
    }

    /// Returns the number of repairs. Must run before routes are added, so that a new node sees real Pod
    /// addresses from the first packet. An error is only logged: Pods work without this table.
    pub(crate) fn sync(
        &mut self,
        inputs: &Inputs<'_>,
        tunnel: &Tunnel,
        conntrack: &mut Conntrack,
        resync: bool,
    ) -> u64 {
        self.dirty = false;
        let Some(desired) = Self::desired(inputs, tunnel) else { return 0 };
        let unchanged = self.attempted.as_ref() == Some(&desired);
        if unchanged && (!resync || self.retry_at.is_some_and(|at| Instant::now() < at)) {
            return 0;
        }
        let result = self.write(inputs, &desired, conntrack);
        self.attempted = Some(desired);
        match result {
            Ok(written) => {
                self.retry_at = None;
                let had_failed = self.error.take().is_some();
                u64::from(written && unchanged && !had_failed)
            }
            Err(error) => {
                self.retry_at = Some(Instant::now() + BACKOFF);
                let error = error.to_string();
                if self.error.as_ref() != Some(&error) {
                    tracing::warn!(
                        error,
                        "cannot set up masquerading, so Pods cannot reach addresses outside the cluster. \
                         The kernel needs nft_chain_nat and nft_masq (CONFIG_NFT_NAT, CONFIG_NFT_MASQ)"
                    );
                    self.error = Some(error);
                }
                0
            }
        }
    }

    /// Returns whether the table had to be written.
    fn write(
        &mut self,
        inputs: &Inputs<'_>,
        desired: &Masquerade<A>,
        conntrack: &mut Conntrack,
    ) -> Result<bool, KernelError> {
        let found = self.nft.read()?;
        // The kernel may know more nodes than the saved state.
        let wanted = desired.clone().keeping(found.as_ref().filter(|_| !inputs.synced)).update();
        if found.as_ref().is_some_and(|found| found.matches(&wanted)) {
            return Ok(false);
        }
        self.nft.commit(&wanted)?;
        if found.is_some() {
            delete_masqueraded_pod_connections(inputs, desired, conntrack)?;
        }
        Ok(true)
    }
}

/// A connection to a Pod whose node was not yet known was masqueraded, and would stay so for as long as
/// it is tracked. Hairpin connections, from a Pod through a Service to itself, need their translation.
fn delete_masqueraded_pod_connections<A: Address>(
    inputs: &Inputs<'_>,
    desired: &Masquerade<A>,
    conntrack: &mut Conntrack,
) -> Result<(), KernelError> {
    for tracked in conntrack.list_of::<A>()? {
        let (source, destination) = (tracked.connection.source, tracked.connection.destination);
        let mut pod_cidrs = inputs.cluster.nodes.values().flat_map(NodeRecord::cidrs::<A>);
        if tracked.translated
            && source != destination
            && desired.pods.contains(source)
            && pod_cidrs.any(|cidr| cidr.contains(destination))
        {
            conntrack.delete(&tracked)?;
        }
    }
    Ok(())
}
