//! Runs the subsystems in order after a batch of events.

use std::sync::Arc;

use super::Engine;
use super::family::{Family, each_family, withdraw_ipv6};
use crate::kernel::{KernelError, conntrack, sysctl};
use crate::state::cluster::{Hop, Kind};
use crate::state::inputs::Inputs;
use crate::state::interfaces::Host;
use crate::state::ipam::Ipam;
use crate::state::stack::Stack;
use crate::subsystems::Change;
use crate::subsystems::ipv6::Uplink;
use crate::subsystems::pods::{self, ReuseEvent};
use crate::subsystems::policy::Gateways;

/// Borrows only the fields of [`Inputs`], so that a subsystem can be borrowed mutably at the same time.
macro_rules! inputs {
    ($engine:ident) => {
        &Inputs {
            config: &$engine.config,
            cluster: &$engine.cluster,
            view: &$engine.view,
            ipam: $engine.pods.ipam.as_ref(),
            api_is_fresh: $engine.api_answered.is_some(),
            synced: super::has_listed(&$engine.listed, &Kind::REQUIRED),
        }
    };
}

impl Engine {
    /// Allocates addresses, updates the kernel, and answers the requests that waited for it.
    pub(super) fn work(&mut self) {
        let synced = self.is_synced();
        self.pods.update_allocator(&mut self.cluster, synced);
        if self.cluster.is_complete()
            && let Err(error) = self.follow_ipv6_range()
        {
            tracing::error!(%error, "cannot apply the node's IPv6 range; trying again");
        }
        let admitted = self.pods.admit(&self.cluster, self.min_applied);
        self.propagate_pod_changes();
        let mut pass = Ok(());
        if self.cluster.is_complete() {
            // Before the routes and endpoints of a returning node, so that no new connection meets the old rules.
            each_family!(self, |family| {
                if family.lost.sync(inputs!(self), &mut self.conntrack) {
                    self.resync |= self.fast_path.forget().is_err();
                }
            });
            if self.resync || !admitted.is_empty() || self.needs_pass() {
                pass = self.kernel_pass().map_err(Arc::new);
            }
            self.sync_services();
            each_family!(self, |family| family.lost.probe(&mut self.conntrack));
            match &pass {
                Ok(()) => self.note_applied(),
                Err(error) => tracing::error!(%error, "cannot apply all changes to the kernel; trying again"),
            }
        }
        self.announcements.clear();
        let notify = |uid: &str| self.cluster.nodes_admitting(uid, &self.config.node_name, &self.view);
        self.pods.answer(admitted, &pass, *self.applied.borrow(), notify);
    }

    /// Starts or ends IPv6 when the node's range has changed, which it does only while no Pod has an address in it.
    fn follow_ipv6_range(&mut self) -> Result<(), KernelError> {
        let range = self.pods.ipv6_stack().map(Stack::cidr);
        let uplink = self.v6.as_ref().and_then(|family| family.uplink.as_ref());
        if let Some(old) = uplink.filter(|old| Some(old.pods) != range) {
            self.pods.set_ipv6_ready(false);
            withdraw_ipv6(&mut self.rtnl, Some(old.gateway))?;
            self.ipv6_listeners.close();
            self.v6 = None;
            self.resync = true;
        }
        if let (None, Some(stack)) = (&self.v6, self.pods.ipv6_stack()) {
            tracing::info!(cidr = %stack.cidr(), "the node has an IPv6 range");
            self.flows.open_ipv6()?;
            let events = self.paths.channels.events.clone();
            let uplink = Uplink::open(stack.cidr(), stack.gateway())?;
            self.v6 = Some(Box::new(Family::open(Some(uplink), events, self.ipv6_listeners.clone())?));
            // Before the next Pod is admitted, because the pass finds out whether it can have IPv6.
            self.resync = true;
            self.propagate_pod_changes();
            self.kernel_pass()?;
        }
        Ok(())
    }

    pub(super) fn on_reuse(&mut self, event: ReuseEvent) {
        let applied = *self.applied.borrow();
        match event {
            ReuseEvent::Propose(reply) => {
                let proposal = self.pods.propose_reuse(inputs!(self), self.min_applied, applied, &mut self.conntrack);
                if let Some(proposal) = proposal {
                    let _ = reply.send(proposal);
                }
            }
            ReuseEvent::Confirm(freed, reply) => {
                let _ = reply.send(pods::forgotten(freed, inputs!(self), applied, &mut self.conntrack));
            }
            ReuseEvent::Reclaim(freed) => self.pods.reclaim(&freed),
        }
    }

    fn propagate_pod_changes(&mut self) {
        if std::mem::take(&mut self.pods.allocated) {
            self.checkpoint.urgent = true;
            self.resync_at_tick = true;
        }
        if self.pods.has_changed() {
            self.notify(Change::LocalPods);
        }
        if self.v4.policy.is_dirty() {
            self.cluster.remember_local(self.pods.ipam.iter().flat_map(Ipam::in_use).map(|(uid, _)| uid));
        }
    }

    /// Whether the desired state of a dirty subsystem changed. Usually it has not: every node hears of every Pod.
    pub(super) fn needs_pass(&mut self) -> bool {
        let inputs = inputs!(self);
        let mut is_needed = self.pods.needs_sync() || self.tunnel.needs_sync(inputs);
        each_family!(self, |family| is_needed = is_needed || family.needs_sync(inputs, &self.tunnel));
        is_needed
    }

    /// Updates policy, the tunnel, masquerading, links and routes, and invalidates the fast path's flow cache.
    pub(super) fn kernel_pass(&mut self) -> Result<(), KernelError> {
        let resync = std::mem::take(&mut self.resync);
        let result = self.sync_subsystems(resync);
        // Also after a failure, and before any request is answered.
        match self.fast_path.forget().and(result) {
            Ok(repairs) => {
                self.count_repairs(repairs);
                Ok(())
            }
            Err(error) => {
                self.resync = true;
                each_family!(self, |family| family.policy.invalidate());
                Err(error)
            }
        }
    }

    /// Both policies of a Pod are committed before its link exists. Returns the number of repairs.
    fn sync_subsystems(&mut self, resync: bool) -> Result<u64, KernelError> {
        let mut host = Host::read(&mut self.rtnl, self.config.advertise)?;
        if self.v6.is_some() {
            host.read_ipv6(&mut self.rtnl)?;
        }
        each_family!(self, |family| family.services.set_host(&host));
        self.virtual_ips.set_host(&host);
        sysctl::set("ipv4/ip_forward", "1")?;
        self.fast_path.set_ipv6(self.v6.is_some());
        let mut repairs = self.fast_path.tend(&host.links, host.underlay.map(|(index, _)| index), resync);
        repairs += self.sync_policies(&host, resync)?;
        if resync {
            conntrack::tune();
        }
        self.tunnel.sync(inputs!(self), &mut host, &mut self.rtnl, resync)?;
        Ok(repairs + self.connect(&mut host, resync)?)
    }

    fn sync_policies(&mut self, host: &Host, resync: bool) -> Result<u64, KernelError> {
        if let Some(ipv6) = &mut self.v6 {
            let is_tunneled = |node| matches!(self.tunnel.hop(node), Some(Hop::Tunnel { .. }));
            ipv6.policy.set_gateways(Gateways::new(inputs!(self), is_tunneled));
        }
        let mut repairs = 0;
        each_family!(self, |family| {
            if resync && family.is_ipv6() {
                repairs += self.pods.close_ipv4_only_links(host)?;
            }
            let removed = self.pods.removed_addresses();
            repairs += family.sync_policy(inputs!(self), host, &removed, &mut self.conntrack, resync)?;
            // The new policy must not wait for the later steps, which can take a second.
            self.fast_path.forget()?;
        });
        if self.v4.policy.is_recording() {
            self.flows.sync(inputs!(self), self.v6.as_ref().is_some_and(|family| family.policy.is_recording()));
        }
        Ok(repairs)
    }

    /// IPv4 creates the Pods' links, and IPv6 adds its addresses to them.
    fn connect(&mut self, host: &mut Host, resync: bool) -> Result<u64, KernelError> {
        let mut repairs = 0;
        each_family!(self, |family| {
            let is_ready = family.sync_uplink(host, &self.tunnel, &mut self.rtnl, resync);
            if family.is_ipv6() {
                self.pods.set_ipv6_ready(is_ready);
            }
            if is_ready {
                repairs += family.masquerade.sync(inputs!(self), &self.tunnel, &mut self.conntrack, resync);
                if family.is_ipv6() {
                    repairs += self.pods.sync_ipv6(host)?;
                } else {
                    repairs += self.pods.sync(host, resync)?;
                    self.paths.sync_link(inputs!(self), host, &mut self.rtnl);
                }
                if resync {
                    family.adjuster.sync(inputs!(self), host, &mut self.rtnl);
                    if !family.is_ipv6() {
                        self.virtual_ips.set_forwards_only_pods(family.adjuster.forwards_only_pods);
                    }
                }
                let mut failures = Vec::new();
                repairs += family.routes.sync(inputs!(self), host, &self.tunnel, &mut self.rtnl, &mut failures)?;
                self.pods.blame_routes(failures);
            }
        });
        Ok(repairs)
    }

    /// Runs apart from the kernel pass, so that endpoint churn lists no links and flushes no flows.
    fn sync_services(&mut self) {
        if let Some(avoided) = self.paths.sync(inputs!(self), &self.tunnel) {
            each_family!(self, |family| family.services.set_avoided(avoided.cidrs.clone()));
            self.virtual_ips.set_avoided(avoided);
        }
        let changed = self.cluster.services.take_changed();
        let changed_ipv6 = self.cluster.ipv6_services.take_changed();
        let listed = super::has_listed(&self.listed, &Kind::OPTIONAL);
        let mut repairs = 0;
        each_family!(self, |family| {
            let changed = if family.is_ipv6() { &changed_ipv6 } else { &changed };
            repairs += family.services.sync(inputs!(self), changed, listed, &mut self.conntrack);
        });
        // After the rules, so that a name never resolves to a ClusterIP that does not work yet.
        let names = changed.union(&changed_ipv6).map(String::as_str);
        self.zone.sync_both(&self.cluster.services, &self.cluster.ipv6_services, names);
        if !changed.is_empty() {
            self.notify(Change::Catalog);
        }
        self.virtual_ips.sync(inputs!(self), self.v4.services.is_in_sync());
        self.count_repairs(repairs);
    }

    /// A repair is a change that was needed although the desired state had not changed.
    fn count_repairs(&mut self, repairs: u64) {
        if repairs > 0 {
            self.repairs += repairs;
            tracing::warn!(repairs, "repaired drift in the kernel");
        }
    }

    /// Everything up to the cluster's current revision is in the kernel.
    fn note_applied(&mut self) {
        let revision = self.cluster.revision();
        self.applied.send_if_modified(|applied| std::mem::replace(applied, revision) != revision);
        for applied in self.announcements.drain(..) {
            let _ = applied.send(());
        }
    }
}
