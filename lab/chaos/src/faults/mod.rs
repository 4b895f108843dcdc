//! Injects faults, undoes them, and proves both by observation.
//!
//! Each family of faults is one module that implements [`Injector`]. To add one, give it an [`Action`], an arm in
//! [`injector`] and, if it can outlive a killed test, a step in [`heal_all`]. What must happen inside a node or a Pod
//! is a request to the node's [`helper`].

mod calls;
mod clock;
mod command;
mod corrupt;
mod device;
mod dns;
mod flap;

mod intercept;

mod journal;
mod network;
mod node;
mod operations;
mod overload;
mod partial;
mod pod;
mod ports;
mod pressure;

mod restart;

pub(crate) mod on_context;
mod rollout;
mod site;
pub(crate) mod trigger;

use std::collections::BTreeMap;

use self::node::{Outage, Stop};
pub(crate) use self::{
    calls::{Callers, targets::Calls},
    dns::server as dns_server,
    intercept::Tracers,
    ports::service_backends,
    rollout::rolls_out,
    site::successor,
};
use super::{
    clock::Shared,
    observer::Observed,
    plan::Targets,
    scenario::{Action, Fault, Layout},
};
use crate::{
    Result,
    backend::{ChaosTarget, Power},
    cluster::{Client, up},
    helper,
    job::Progress,
    record::{FaultRecord, Lapse},
};

/// One occurrence of a fault. The runner calls the methods in the order in which they are declared.
pub(crate) trait Injector {
    /// Fails, without disturbing the lab, if the lab cannot have this fault. Called before the test, without targets.
    fn check_support(&self, _lab: &dyn ChaosTarget) -> Result<()> {
        Ok(())
    }

    /// Fails if something that it names, other than a node or Pod, does not exist. Called before the first fault.
    fn check_target(&self, _cx: &Context<'_>) -> Result<()> {
        Ok(())
    }

    /// Does what takes time but has no effect yet, so that the fault's recorded start is accurate.
    fn prepare(&mut self, _cx: &Context<'_>) -> Result<()> {
        Ok(())
    }

    /// Adjusts the record. By default its label is the kind and the `targets`, and no node is impaired.
    fn describe(&self, _cx: &Context<'_>, _targets: &str, _record: &mut FaultRecord) {}

    fn inject(&mut self, cx: &Context<'_>) -> Result<()>;

    /// Continues an injection that takes time, without blocking. The fault's duration starts when it is done.
    fn advance(&mut self, _cx: &Context<'_>) -> Result<Progress> {
        Ok(Progress::Done)
    }

    /// Extends the fault to targets that have appeared or restarted, and returns those that were without it. Called
    /// regularly while it is in effect.
    fn maintain(&mut self, _cx: &Context<'_>) -> Vec<Lapse> {
        Vec::new()
    }

    /// Looks once for the fault's effect. The runner tries again after [`Observation::NotYet`] and after an error.
    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation>;

    /// Does nothing by default, for a fault that the cluster ends by restarting or replacing its target.
    fn undo(&mut self, _cx: &Context<'_>) -> Result<()> {
        Ok(())
    }

    /// After `undo`: adds to the record what it has counted, and notes, which do not change the verdict.
    fn conclude(&self, _record: &mut FaultRecord) {}

    /// Like [`Injector::prove_effect`]. It may be called long after `undo`, and after other faults of its targets.
    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation>;
}

pub(crate) fn injector(fault: &Fault, targets: Targets) -> Box<dyn Injector> {
    let nodes = targets.nodes();
    match &fault.action {
        Action::Kill => Box::new(Outage::new(nodes, Stop::PowerCut)),
        Action::Shutdown => Box::new(Outage::new(nodes, Stop::Shutdown)),
        Action::Wipe => Box::new(Outage::new(nodes, Stop::Wipe)),
        Action::Pause => Box::new(Outage::new(nodes, Stop::Pause)),
        Action::Crash { daemon } => Box::new(node::Crash::new(nodes, daemon)),
        Action::DeviceFailure => Box::new(device::DeviceFailure::new(nodes)),
        Action::DiskFull => Box::new(node::DiskFull::new(nodes)),
        Action::Partition { layout, flap: None } => partition(*layout, targets.groups),
        Action::Partition { layout, flap: Some(period) } => {
            Box::new(flap::Flapping::new(partition(*layout, targets.groups), *period))
        }
        Action::Loss(share) => Box::new(network::Loss { nodes, share: *share }),
        Action::Delay(by) => Box::new(network::Delay::new(nodes, *by)),
        Action::KillPod => Box::new(pod::KillPod::new(targets.pods)),
        Action::RestartPod => Box::new(restart::RestartPod::new(targets.pods)),
        Action::KillContainer { container } => Box::new(pod::KillContainer::new(targets.pods, container.clone())),
        Action::FreezePod => Box::new(pod::Freeze::new(targets.pods)),
        Action::PartitionPod => Box::new(pod::Partition::new(targets.pods)),
        Action::Pressure(load) => Box::new(pressure::Pressure::new(fault, *load, &targets)),
        Action::Ports { effect, scope } => Box::new(ports::PortFault::new(fault, *effect, scope.clone(), targets.pods)),
        Action::Http { .. } | Action::Dns(_) => Box::new(calls::CallFault::new(fault, targets.seed)),
        Action::DnsFailure => Box::new(dns::DnsFailure::new(nodes)),
        Action::Overload => Box::new(overload::Overload::new(nodes)),
        Action::Drain => Box::new(operations::Drain::new(nodes)),
        Action::RestartNodes => Box::new(operations::RestartNode::new(nodes)),
        Action::RestartWorkload(workload) => Box::new(operations::RestartWorkload::new(workload.clone())),
        Action::Rollout(change) => Box::new(rollout::Rollout::new(change.clone())),
        Action::Command(commands) => Box::new(command::CommandFault::new(commands, &fault.directory, &targets)),
        Action::ClockJump { millis } => Box::new(clock::ClockJump::new(nodes, *millis)),
        Action::Intercept { fault, volume } => {
            Box::new(intercept::Intercept::new(fault.clone(), volume.clone(), targets))
        }
        Action::Corrupt { corruption, volume } => {
            Box::new(corrupt::Corrupt::new(corruption.clone(), volume.clone(), fault.seed, targets))
        }
    }
}

fn partition(layout: Layout, groups: Vec<Vec<String>>) -> Box<dyn Injector> {
    match layout {
        Layout::Partial(shape) => Box::new(partial::PartialPartition { shape, groups }),
        Layout::Split | Layout::OneWay => Box::new(network::Partition { groups, one_way: layout == Layout::OneWay }),
    }
}

/// What one look at the lab showed. The text is the evidence, or what was seen instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Observation {
    Seen(String),
    NotYet(String),
    /// Another fault makes the observation impossible for now.
    Masked(String),
    /// Seen for some targets, and masked for the others.
    Partly(String),
}

impl Observation {
    pub(crate) fn seen_if(seen: bool, text: String) -> Self {
        if seen { Self::Seen(text) } else { Self::NotYet(text) }
    }

    /// Observes each item, and stops at the first that does not show the expected state yet.
    pub(crate) fn of_each<T>(
        items: impl IntoIterator<Item = T>,
        mut observe: impl FnMut(T) -> Result<Self>,
    ) -> Result<Self> {
        let (mut texts, mut any_seen, mut any_masked) = (Vec::new(), false, false);
        for item in items {
            let observed = observe(item)?;
            any_seen |= matches!(observed, Self::Seen(_) | Self::Partly(_));
            any_masked |= matches!(observed, Self::Masked(_) | Self::Partly(_));
            match observed {
                Self::NotYet(_) => return Ok(observed),
                Self::Seen(text) | Self::Masked(text) | Self::Partly(text) => texts.push(text),
            }
        }
        let text = texts.join("; ");
        Ok(match (any_seen, any_masked) {
            (true, false) => Self::Seen(text),
            (true, true) => Self::Partly(text),
            (false, true) => Self::Masked(text),
            (false, false) => Self::NotYet("there is nothing to observe".to_owned()),
        })
    }
}

pub(crate) struct Context<'a> {
    pub lab: &'a dyn ChaosTarget,
    pub api: &'a Client,
    pub observed: &'a Shared<Observed>,
    pub tracers: &'a Tracers,
    pub callers: &'a Shared<Callers>,
    /// The other faults that are in effect.
    pub others: Vec<Overlap<'a>>,
}

pub(crate) struct Overlap<'a> {
    pub action: &'a Action,
    pub groups: Vec<Vec<String>>,
}

impl Overlap<'_> {
    fn hits(&self, node: &str) -> bool {
        self.groups.iter().flatten().any(|own| own == node)
    }
}

impl Context<'_> {
    /// Whether no other fault keeps the node off or frozen.
    pub fn is_running(&self, node: &str) -> bool {
        !self.others.iter().any(|other| other.action.stops_nodes() && other.hits(node))
    }

    pub(crate) fn is_powered_off(&self, node: &str) -> bool {
        self.others.iter().any(|other| other.action.cuts_power() && other.hits(node))
    }

    /// Makes an observation for which the node must be running.
    pub(crate) fn observe_on(&self, node: &str, observe: impl FnOnce() -> Result<Observation>) -> Result<Observation> {
        if self.is_running(node) {
            return observe();
        }
        Ok(Observation::Masked(format!("another fault has stopped {node}")))
    }
}

/// Fails, without disturbing the lab, if it cannot inject this fault.
pub(crate) fn check_support(lab: &dyn ChaosTarget, fault: &Fault) -> Result<()> {
    lab.remote().map_or(Ok(()), |context| on_context::check_support(context, fault))?;
    injector(fault, Targets::default()).check_support(lab)
}

/// Undoes every fault, whoever injected it. One failure does not keep the other nodes from being healed.
pub(crate) fn heal_all(lab: &dyn ChaosTarget) -> Result<()> {
    let mut healed = lab.heal();
    // There, the helpers undo their own faults, and a node may be off on purpose.
    let Some(machines) = lab.as_lab() else { return healed.and(journal::heal(lab)) };
    let heal = |node: &str| {
        match lab.power(node)? {
            Power::Paused => machines.resume(node)?,
            Power::On if machines.daemons_start_themselves() => {}
            // For a running node this starts the daemons that are missing.
            Power::On | Power::Off => lab.restart(node)?,
        }
        device::heal(lab, node)?;
        node::heal(lab, node)?;
        helper::ask(lab, node, &helper::Request::Heal)
    };
    // A wiped node needs the control plane to rejoin, so it is tried again after the others.
    let failed: Vec<_> = lab.topology().nodes.iter().filter(|node| heal(&node.name).is_err()).collect();
    for node in failed {
        healed = healed.and(heal(&node.name));
    }
    healed.and(journal::heal(lab))
}

/// Whether the node runs on this machine's kernel, and so shares its clock, processors and memory.
fn shares_kernel(lab: &dyn ChaosTarget, node: &str) -> Result<bool> {
    let boot: String = helper::ask(lab, node, &helper::Request::Boot)?;
    Ok(boot.starts_with(&helper::kernel_boot_id()?))
}

/// Runs a script on a node and returns its output.
pub(crate) fn shell(lab: &dyn ChaosTarget, node: &str, script: &str) -> Result<String> {
    let output = lab.require_lab("a command on a node")?.run(node, &["sh", "-ec", script], &BTreeMap::new())?;
    up::succeeded(&format!("a command on {node}"), &output).map(|()| output.stdout)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::Observation::{self, Masked, NotYet, Partly, Seen};

    #[test]
    fn every_target_that_can_be_observed_must_show_the_effect() {
        let all = |observations: &[Observation]| Observation::of_each(observations, |one| Ok(one.clone())).unwrap();
        let (seen, masked, missing) = (Seen("a".into()), Masked("b".into()), NotYet("c".into()));
        assert_eq!(all(&[seen.clone(), masked.clone()]), Partly("a; b".into()));
        assert_eq!(all(&[seen.clone(), seen.clone()]), Seen("a; a".into()));
        assert_eq!(all(&[seen, missing.clone()]), missing);
        assert_eq!(all(std::slice::from_ref(&masked)), masked);
        assert!(matches!(all(&[]), NotYet(_)));
    }
}
