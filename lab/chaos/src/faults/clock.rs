//! A jump of a VM's wall clock.

use super::{Context, Injector, Observation, shares_kernel};
use crate::{
    Error, Result,
    backend::ChaosTarget,
    clock::Seconds,
    helper::{self, Helper, Request},
    record::FaultRecord,
};

/// A node's clock at one moment.
struct Reading {
    boot: String,
    /// The wall-clock time of that boot.
    base: Seconds,
}

impl Reading {
    fn take(helper: &mut Helper) -> Result<Self> {
        Ok(Self { boot: helper.call(&Request::Boot)?, base: helper.call(&Request::ClockBase)? })
    }
}

pub(super) struct ClockJump {
    nodes: Vec<String>,
    millis: i64,
    helpers: Vec<Helper>,
    before: Vec<Reading>,
}

impl ClockJump {
    pub fn new(nodes: Vec<String>, millis: i64) -> Self {
        Self { nodes, millis, helpers: Vec::new(), before: Vec::new() }
    }

    fn offset(&self) -> Seconds {
        self.millis as f64 / 1e3
    }
}

/// Whether the clock has been shifted by `expected`, to within half of the fault's `offset`.
pub(super) fn observe_shift(node: &str, shift: Seconds, expected: Seconds, offset: Seconds) -> Observation {
    let seen = (shift - expected).abs() < offset.abs() / 2.0;
    Observation::seen_if(seen, format!("the clock of {node} is off by {shift:+.1} s"))
}

impl Injector for ClockJump {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        if !shares_kernel(lab, &lab.topology().nodes[0].name)? {
            return Ok(());
        }
        let what = "the nodes of a namespace lab share this machine's clock, which a clock-jump would change";
        Err(Error::lacking(what, "give it a `pod` instead, or run the scenario on VMs, with --vagrant"))
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.helpers = self.nodes.iter().map(|node| Helper::start(cx.lab, node)).collect::<Result<_>>()?;
        self.before = self.helpers.iter_mut().map(Reading::take).collect::<Result<_>>()?;
        Ok(())
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("{:+} s clock jump on {targets}", self.offset());
    }

    fn inject(&mut self, _: &Context<'_>) -> Result<()> {
        let request = Request::JumpClock { millis: self.millis, protected_kernel: helper::kernel_boot_id()? };
        self.helpers.iter_mut().try_for_each(|helper| helper.call(&request))
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let offset = self.offset();
        Observation::of_each(self.nodes.iter().zip(&self.before).zip(&mut self.helpers), |((node, before), helper)| {
            cx.observe_on(node, || Ok(observe_shift(node, Reading::take(helper)?.base - before.base, offset, offset)))
        })
    }

    fn undo(&mut self, _: &Context<'_>) -> Result<()> {
        self.helpers.drain(..).for_each(Helper::finish);
        Ok(())
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(self.nodes.iter().zip(&self.before), |(node, before)| {
            cx.observe_on(node, || {
                let now = Reading::take(&mut Helper::start(cx.lab, node)?)?;
                if now.boot != before.boot {
                    return Ok(Observation::Seen(format!("{node} has booted again and read its hardware clock")));
                }
                Ok(observe_shift(node, now.base - before.base, 0.0, self.offset()))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_is_told_from_its_undoing() {
        let seen = |shift, expected| matches!(observe_shift("n1", shift, expected, -30.0), Observation::Seen(_));
        assert!(seen(-30.2, -30.0) && seen(-0.2, 0.0));
        assert!(!seen(0.0, -30.0) && !seen(30.0, -30.0) && !seen(-30.0, 0.0));
    }
}
