//! Which faults the user's own cluster can have.

use crate::{
    Error, Result,
    backend::{ChaosTarget, KubeContext, Power, context::Settings},
    scenario::{Action, Fault, Target},
};

/// Why the fault cannot be injected.
pub(crate) fn obstacle(fault: &Fault, settings: &Settings) -> Option<&'static str> {
    if fault.targets().any(|target| matches!(target, Target::Leader | Target::Follower)) {
        return Some("only a lab shows its leader; name a node or a Pod");
    }
    match &fault.action {
        Action::Kill | Action::RestartNodes => settings.power_command.is_none().then_some("it needs --power-command"),
        Action::Partition { .. } => Some("it would cut off the node's helper; use partition-pod, or loss with `from`"),
        Action::Loss(_) | Action::Delay(_) => Some("it would affect the node's helper; aim it at a `service`"),
        Action::DnsFailure => Some("only a lab has DNS servers that may fail; name the callers with `from`"),
        Action::ClockJump { .. } => Some("it would affect every process of the node; aim it at a `pod`"),
        Action::Corrupt { .. } => Some("the damage would outlast the test"),
        Action::Rollout(change) => (!change.rollback).then_some("without `rollback` it would outlast the test"),
        Action::Pause
        | Action::Shutdown
        | Action::Wipe
        | Action::Crash { .. }
        | Action::DiskFull
        | Action::DeviceFailure
        | Action::Overload => Some("it needs a lab"),
        Action::KillPod
        | Action::RestartPod
        | Action::KillContainer { .. }
        | Action::FreezePod
        | Action::PartitionPod
        | Action::Ports { .. }
        | Action::Http { .. }
        | Action::Dns(_)
        | Action::Pressure(_)
        | Action::Intercept { .. }
        | Action::Drain
        | Action::RestartWorkload(_)
        | Action::Command(_) => None,
    }
}

/// Needs no helper.
pub(crate) fn check_support(context: &KubeContext, fault: &Fault) -> Result<()> {
    if let Some(why) = obstacle(fault, context.settings()) {
        let what = format!("this {} fault is not available with --context", fault.action.kind());
        return Err(Error::Lacking { what, how: why.to_owned() });
    }
    for node in context.topology().nodes.iter().filter(|_| fault.action.cuts_power()) {
        if context.power(&node.name)? != Power::On {
            let how = "switch it on; after a killed test, `chaos clean` does";
            return Err(Error::lacking(format!("the power command reports that node {} is off", node.name), how));
        }
    }
    Ok(())
}
