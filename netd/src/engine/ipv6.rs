//! The second instance of each subsystem, on a node that has an IPv6 range.
//!
//! A node without one opens no socket and writes nothing to the kernel for IPv6.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use ipnetwork::Ipv6Network;

use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::rtnl::Rtnl;
use crate::state::inputs::Inputs;
use crate::state::interfaces::Host;
use crate::state::node_events::NodeEvents;
use crate::state::stack::Stack;
use crate::subsystems::host::Adjuster;
use crate::subsystems::ipv6::{Problem, Uplink};
use crate::subsystems::lost::Resetter;
use crate::subsystems::masquerade::Masquerader;
use crate::subsystems::policy::Enforcer;
use crate::subsystems::routes::Routes;
use crate::subsystems::services::{Listeners, Proxy};
use crate::subsystems::tunnel::Tunnel;
use crate::subsystems::{Subsystem, host, ipv6, lost, masquerade, policy, services};

pub(super) struct Ipv6 {
    pub(super) cidr: Ipv6Network,
    pub(super) gateway: Ipv6Addr,
    /// As of the last pass.
    pub(super) problem: Option<Problem>,
    pub(super) policy: Enforcer<Ipv6Addr>,
    /// Why this pass could not write the policy table.
    policy_error: Option<KernelError>,
    uplink: Uplink,
    pub(super) masquerade: Masquerader<Ipv6Addr>,
    pub(super) adjuster: Adjuster<Ipv6Addr>,
    pub(super) routes: Routes<Ipv6Addr>,
    pub(super) services: Proxy<Ipv6Addr>,
    pub(super) lost: Resetter<Ipv6Addr>,
}

impl Ipv6 {
    pub(super) fn open(
        stack: Stack<'_, Ipv6Addr>,
        events: NodeEvents,
        listeners: Listeners,
    ) -> Result<Self, KernelError> {
        Ok(Self {
            cidr: stack.cidr(),
            gateway: stack.gateway(),
            problem: None,
            policy: Enforcer::open()?,
            policy_error: None,
            uplink: Uplink::open(stack.cidr())?,
            masquerade: Masquerader::open()?,
            adjuster: Adjuster::open(events)?,
            routes: Routes::default(),
            services: Proxy::open(listeners)?,
            lost: Resetter::open()?,
        })
    }

    pub(super) fn subsystems(&mut self) -> [&mut dyn Subsystem; 7] {
        [
            &mut self.policy,
            &mut self.uplink,
            &mut self.masquerade,
            &mut self.adjuster,
            &mut self.routes,
            &mut self.services,
            &mut self.lost,
        ]
    }

    pub(super) fn needs_sync(&mut self, inputs: &Inputs<'_>, tunnel: &Tunnel) -> bool {
        if self.problem.is_some() && !has_pods(inputs) {
            // Each resync tries again.
            return false;
        }
        self.policy.needs_sync(inputs)
            || (self.problem.is_none()
                && (self.routes.needs_sync(inputs, tunnel) || self.masquerade.needs_sync(inputs, tunnel)))
    }

    pub(super) fn needs_retry(&self) -> bool {
        self.problem.is_none() && self.routes.needs_retry()
    }

    /// The first part of a pass; returns the number of repairs. As for IPv4, a failure ends the pass. But while no Pod has
    /// IPv6 it is only a [`Problem`], so that the node still starts IPv4 Pods.
    pub(super) fn sync_policy(
        &mut self,
        inputs: &Inputs<'_>,
        host: &Host,
        removed: &BTreeSet<Ipv6Addr>,
        conntrack: &mut Conntrack,
        resync: bool,
    ) -> Result<u64, KernelError> {
        self.policy_error = None;
        match self.policy.sync(inputs, host, removed, conntrack, resync) {
            Err(error) if !has_pods(inputs) => {
                self.policy_error = Some(error);
                Ok(0)
            }
            result => result,
        }
    }

    /// The second part. Returns whether the Pods' links and routes can follow.
    pub(super) fn sync_uplink(&mut self, host: &Host, tunnel: &Tunnel, rtnl: &mut Rtnl, resync: bool) -> bool {
        let problem = match self.policy_error.take() {
            Some(error) => Some(Problem::Kernel(error)),
            None => self.uplink.sync(host, tunnel, rtnl, resync).err(),
        };
        let text = |problem: &Option<Problem>| problem.as_ref().map(ToString::to_string);
        if text(&problem) != text(&self.problem) {
            match &problem {
                Some(problem) => tracing::error!(%problem, "new Pods get no IPv6 address"),
                None => tracing::info!("new Pods get an IPv6 address again"),
            }
        }
        self.problem = problem;
        self.problem.is_none()
    }
}

fn has_pods(inputs: &Inputs<'_>) -> bool {
    inputs.stack::<Ipv6Addr>().is_some_and(|stack| stack.pods().next().is_some())
}

/// Removes from the kernel all that netd makes for IPv6, apart from the Pods' links. Idempotent.
pub(crate) fn withdraw(rtnl: &mut Rtnl, gateway: Option<Ipv6Addr>) -> Result<(), KernelError> {
    host::withdraw::<Ipv6Addr>(rtnl)?;
    ipv6::withdraw(rtnl, gateway)?;
    for open in [services::open_twin::<Ipv6Addr>, lost::open_twin, masquerade::open_twin, policy::open_twin] {
        open()?.delete()?;
    }
    Ok(())
}
