//! Damage to a file in a Pod's volume. The Pod's processes are frozen before it and killed after it, so only their
//! successors can see it.

use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::{
    Context, Injector, Observation,
    pod::{Victims, check_volumes, containers, current, observe_restart, volumes},
};
use crate::{
    Result,
    fault::corruption::{Corruption, Damage},
    helper::Request,
    job::Progress,
    objects::{self, PodState, items},
    plan::{PodTarget, Targets},
    record::FaultRecord,
};

pub(super) struct Corrupt {
    victims: Victims,
    corruption: Corruption,
    volume: Option<String>,
    seed: u32,
    /// As the helpers have read them back.
    changes: Vec<String>,
    /// Of each Pod's containers, before the damage.
    restarts: Vec<i32>,
    notes: Vec<String>,
}

/// The most restarts of any of the Pod's containers.
fn restarts(pod: &Pod) -> i32 {
    items(&objects::pod_status(pod).container_statuses).map(|status| status.restart_count).max().unwrap_or(0)
}

impl Corrupt {
    pub fn new(corruption: Corruption, volume: Option<String>, seed: Option<u32>, targets: Targets) -> Self {
        let seed = seed.unwrap_or(targets.seed);
        let (changes, restarts, notes) = Default::default();
        Self { victims: Victims::new(targets.pods), corruption, volume, seed, changes, restarts, notes }
    }
}

impl Injector for Corrupt {
    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        self.victims.pods.iter().try_for_each(|pod| check_volumes(cx, pod, self.volume.as_deref()))
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.victims.start_helpers(cx)
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        let damage = match self.corruption.damage {
            Damage::Flip => "bit flip",
            Damage::Truncate => "truncated file",
            Damage::Tear => "torn write",
        };
        record.label = format!("{damage} in {targets}");
        record.seed = Some(self.seed);
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        for (pod, helper) in self.victims.each() {
            helper.call::<usize>(&Request::Freeze(containers(pod)))?;
            self.restarts.push(current(cx, pod).as_ref().map_or(0, restarts));
        }
        for ((pod, helper), seed) in self.victims.each().zip(u64::from(self.seed)..) {
            let (volumes, corruption) = (volumes(cx, pod, self.volume.as_deref())?, self.corruption.clone());
            let change: String =
                helper.call(&Request::Corrupt { containers: containers(pod), volumes, corruption, seed })?;
            self.changes.push(format!("the containers of Pod {pod} have exited, and {change}"));
        }
        // A helper keeps the original file.
        if !self.corruption.restore {
            self.victims.release();
        }
        Ok(())
    }

    /// The file is not restored before the server has met the damage.
    fn advance(&mut self, cx: &Context<'_>) -> Result<Progress> {
        for (pod, before) in self.victims.pods.iter().zip(&self.restarts).filter(|_| self.corruption.restore) {
            if current(cx, pod).is_some_and(|now| PodState::of(&now) != PodState::Gone && restarts(&now) == *before) {
                return Ok(Progress::Waiting(format!("the containers of Pod {pod} have not restarted")));
            }
        }
        Ok(Progress::Done)
    }

    fn prove_effect(&mut self, _: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.changes, |change| Ok(Observation::Seen(change.clone())))
    }

    /// The agent restarts the containers. The damage stays, unless the server refuses it and `restore` is set.
    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        for ((pod, helper), before) in self.victims.each().zip(&self.restarts) {
            let has_refused = |now: &Pod| PodState::of(now) != PodState::Ready || restarts(now) > before + 1;
            let Some(now) = current(cx, pod).filter(|now| cx.is_running(&pod.node) && has_refused(now)) else {
                continue;
            };
            let result = match helper.call(&Request::RestoreFile(containers(&PodTarget::of(&now)))) {
                Ok(true) => "The test restored the file. In production, this replica would need a repair.".to_owned(),
                Ok(false) => "The file was not restored: it has changed since, or exceeds 256 MiB.".to_owned(),
                Err(error) => format!("The file was not restored: {error}"),
            };
            self.notes.push(format!("Pod {pod} did not run with the damaged file. {result}"));
        }
        self.victims.release();
        Ok(())
    }

    fn conclude(&self, record: &mut FaultRecord) {
        record.notes.clone_from(&self.notes);
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.victims.pods, |pod| Ok(observe_restart(pod, current(cx, pod).as_ref())))
    }
}
