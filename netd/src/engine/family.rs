//! The subsystems of which a node has one for each address family.
//!
//! A node without an IPv6 range opens no socket and writes nothing to the kernel for IPv6.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::family::Address;
use crate::kernel::rtnl::Rtnl;
use crate::state::inputs::Inputs;
use crate::state::interfaces::Host;
use crate::state::node_events::NodeEvents;
use crate::state::stack;
use crate::subsystems::host::Adjuster;
use crate::subsystems::ipv6::{Problem, Uplink};
use crate::subsystems::lost::Resetter;
use crate::subsystems::masquerade::Masquerader;
use crate::subsystems::policy::Enforcer;
use crate::subsystems::routes::Routes;
use crate::subsystems::services::{Listeners, Proxy};
use crate::subsystems::tunnel::Tunnel;
use crate::subsystems::{Subsystem, host, ipv6, lost, masquerade, policy, services};

/// Runs one phase for IPv4, and then for IPv6 if the node has it. A closure could not take both types.
macro_rules! each_family {
    ($engine:ident, |$family:ident| $phase:expr) => {{
        let $family = &mut $engine.v4;
        $phase;
        if let Some($family) = $engine.v6.as_deref_mut() {
            $phase;
        }
    }};
}

pub(super) use each_family;

pub(super) struct Family<A: Address> {
    pub(super) policy: Enforcer<A>,
    pub(super) masquerade: Masquerader<A>,
    pub(super) adjuster: Adjuster<A>,
    pub(super) routes: Routes<A>,
    pub(super) services: Proxy<A>,
    pub(super) lost: Resetter<A>,
    /// IPv4 needs none, because the node has that family already.
    pub(super) uplink: Option<Uplink>,
    /// Why the last pass left this family out. Always `None` for IPv4, whose failures end the pass.
    pub(super) problem: Option<Problem>,
    /// Why this pass could not write the policy table.
    policy_error: Option<KernelError>,
}

impl<A: stack::Family> Family<A> {
    pub(super) fn open(uplink: Option<Uplink>, events: NodeEvents, listeners: Listeners) -> Result<Self, KernelError> {
        Ok(Self {
            policy: Enforcer::open()?,
            masquerade: Masquerader::open()?,
            adjuster: Adjuster::open(events)?,
            routes: Routes::default(),
            services: Proxy::open(listeners)?,
            lost: Resetter::open()?,
            uplink,
            problem: None,
            policy_error: None,
        })
    }

    pub(super) fn is_ipv6(&self) -> bool {
        A::IS_IPV6
    }

    pub(super) fn subsystems(&mut self) -> impl Iterator<Item = &mut dyn Subsystem> {
        let common: [&mut dyn Subsystem; 6] = [
            &mut self.policy,
            &mut self.masquerade,
            &mut self.adjuster,
            &mut self.routes,
            &mut self.services,
            &mut self.lost,
        ];
        common.into_iter().chain(self.uplink.as_mut().map(|uplink| uplink as &mut dyn Subsystem))
    }

    pub(super) fn needs_sync(&mut self, inputs: &Inputs<'_>, tunnel: &Tunnel) -> bool {
        if self.problem.is_some() {
            // Each resync tries the rest again.
            return has_pods::<A>(inputs) && self.policy.needs_sync(inputs);
        }
        self.routes.needs_sync(inputs, tunnel)
            || self.masquerade.needs_sync(inputs, tunnel)
            || self.policy.needs_sync(inputs)
    }

    pub(super) fn needs_retry(&self) -> bool {
        self.problem.is_none() && self.routes.needs_retry()
    }

    /// Returns the number of repairs. A failure ends the pass. But while no Pod has IPv6, one in that family is only a
    /// [`Problem`], so that the node still starts IPv4 Pods.
    pub(super) fn sync_policy(
        &mut self,
        inputs: &Inputs<'_>,
        host: &Host,
        removed: &BTreeSet<A>,
        conntrack: &mut Conntrack,
        resync: bool,
    ) -> Result<u64, KernelError> {
        self.policy_error = None;
        match self.policy.sync(inputs, host, removed, conntrack, resync) {
            Err(error) if A::IS_IPV6 && !has_pods::<A>(inputs) => {
                self.policy_error = Some(error);
                Ok(0)
            }
            result => result,
        }
    }

    /// Returns whether the Pods' links and routes can follow.
    pub(super) fn sync_uplink(&mut self, host: &Host, tunnel: &Tunnel, rtnl: &mut Rtnl, resync: bool) -> bool {
        let Some(uplink) = &mut self.uplink else { return true };
        let problem = match self.policy_error.take() {
            Some(error) => Some(Problem::Kernel(error)),
            None => uplink.sync(host, tunnel, rtnl, resync).err(),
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

fn has_pods<A: Address>(inputs: &Inputs<'_>) -> bool {
    inputs.stack::<A>().is_some_and(|stack| stack.pods().next().is_some())
}

/// Removes from the kernel all that netd makes for IPv6, apart from the Pods' links. Idempotent.
pub(crate) fn withdraw_ipv6(rtnl: &mut Rtnl, gateway: Option<Ipv6Addr>) -> Result<(), KernelError> {
    host::withdraw::<Ipv6Addr>(rtnl)?;
    ipv6::withdraw(rtnl, gateway)?;
    for open in [services::open_twin::<Ipv6Addr>, lost::open_twin, masquerade::open_twin, policy::open_twin] {
        open()?.delete()?;
    }
    Ok(())
}
