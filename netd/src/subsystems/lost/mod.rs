//! Resets the TCP connections to Pods that the cluster has given up.
//!
//! A [`table`] answers every segment for such a Pod with a reset. A socket that only waits is sent a probe, so that it
//! sends a segment too. The node's own sockets cannot send without a route, and are aborted instead.
//!
//! A Pod that was merely cut off has seen none of this, and could wait forever on its half of a connection. So that half
//! is probed when its node returns. [`outage`] decides all of this; this file does the I/O.

mod outage;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(crate) use table::open_twin;

use self::outage::{Loss, Outages};
use crate::kernel::conntrack::Conntrack;
use crate::kernel::family::Address;
use crate::kernel::table::Table;
use crate::kernel::tcp_probe::ProbeSocket;
use crate::kernel::{KernelError, sock_diag};
use crate::state::inputs::Inputs;
use crate::subsystems::{Change, Subsystem};

/// The delay after the kernel has refused the table.
const BACKOFF: Duration = Duration::from_secs(2);

/// The state of this subsystem. Errors are only logged: Pods work without it.
pub(crate) struct Resetter<A: Address> {
    dirty: bool,
    /// The kernel's table may differ from `written`.
    verify: bool,
    table: Table<A>,
    written: Vec<Loss<A>>,
    retry_at: Option<Instant>,
    outages: Outages<A>,
    /// The last gossip epoch of each node.
    epochs: BTreeMap<String, u64>,
}

impl<A: Address> Subsystem for Resetter<A> {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(change, Change::Nodes | Change::Liveness);
        self.verify |= change == Change::Nftables;
    }

    fn commits(&self) -> u32 {
        self.table.commits()
    }
}

impl<A: Address> Resetter<A> {
    pub(crate) fn open() -> Result<Self, KernelError> {
        let (table, outages) = (open_twin()?, Outages::default());
        Ok(Self {
            dirty: true,
            verify: true,
            table,
            written: Vec::new(),
            retry_at: None,
            outages,
            epochs: BTreeMap::new(),
        })
    }

    /// Updates the table. Returns whether it was written, in which case the fast path must forget its flows.
    pub(crate) fn sync(&mut self, inputs: &Inputs<'_>, conntrack: &mut Conntrack) -> bool {
        let now = Instant::now();
        let expired = self.outages.expire(now);
        let due = self.dirty || self.verify || expired;
        self.dirty = due;
        if !due || self.retry_at.is_some_and(|at| now < at) {
            return false;
        }
        self.dirty = false;
        self.outages.observe(inputs, now);
        self.observe_restarts(inputs, now);
        let wanted = self.outages.losses();
        if !self.verify && wanted == self.written {
            return false;
        }
        if let Err(error) = self.forget_released(&wanted, conntrack) {
            tracing::warn!(%error, "cannot delete the tracked connections to lost Pods");
        }
        match table::write(&mut self.table, &wanted) {
            Ok(changed) => {
                (self.written, self.verify, self.retry_at) = (wanted, false, None);
                changed
            }
            Err(error) => {
                if self.retry_at.replace(now + BACKOFF).is_none() {
                    tracing::warn!(%error, "cannot reset connections to lost Pods; trying again");
                }
                self.verify = true;
                false
            }
        }
    }

    fn observe_restarts(&mut self, inputs: &Inputs<'_>, now: Instant) {
        let is_enabled = inputs.cluster.features().is_some_and(|features| features.reset_lost_connections);
        self.epochs.retain(|name, _| inputs.cluster.nodes.contains_key(name));
        for (name, node) in inputs.cluster.nodes.iter().filter(|(name, _)| **name != inputs.config.node_name) {
            let Some(epoch) = inputs.view.member(name).map(|member| member.identity.epoch) else { continue };
            if self.epochs.insert(name.clone(), epoch).is_some_and(|old| old < epoch) && is_enabled {
                self.outages.on_restart(name, node, now);
            }
        }
    }

    /// A client that missed its probe may send after the rule is gone. Without a conntrack entry, its segment belongs to no
    /// connection, and is reset for that reason.
    fn forget_released(&self, wanted: &[Loss<A>], conntrack: &mut Conntrack) -> Result<(), KernelError> {
        let is_released = |old: &&Loss<A>| wanted.iter().all(|new| new.cidrs != old.cidrs);
        let released: Vec<&Loss<A>> = self.written.iter().filter(is_released).collect();
        if released.is_empty() {
            return Ok(());
        }
        for tracked in conntrack.list_of::<A>()? {
            let Some(ends) = tracked.tcp else { continue };
            if released.iter().any(|loss| loss.is_given_up(ends.client.own) || loss.is_given_up(ends.server.own)) {
                conntrack.delete(&tracked)?;
            }
        }
        Ok(())
    }

    /// Sends the probes that are due. Call it once Services no longer lead to the lost Pods, because clients reconnect at once.
    pub(crate) fn probe(&mut self, conntrack: &mut Conntrack) {
        let now = Instant::now();
        if !self.outages.is_due(now) {
            return;
        }
        let warn = |error: KernelError| tracing::warn!(%error, "some idle connections to lost Pods may stay open");
        let tracked = if self.outages.needs_connections() {
            conntrack.list_of::<A>().map_err(warn).unwrap_or_default()
        } else {
            Vec::new()
        };
        let connections: Vec<_> = tracked.into_iter().filter_map(|tracked| tracked.tcp).collect();
        let probes = self.outages.take_probes(&connections, now);
        if probes.is_empty() {
            return;
        }
        if let Ok(socket) = ProbeSocket::<A>::open().map_err(warn) {
            let unsent = probes.iter().filter(|probe| socket.send(probe).is_err()).count();
            tracing::debug!(probes = probes.len(), unsent, "probed the connections to lost Pods");
        }
        if !self.written.is_empty() {
            sock_diag::abort::<A>(|peer| self.written.iter().any(|loss| loss.is_given_up(peer))).unwrap_or_else(warn);
        }
    }
}
