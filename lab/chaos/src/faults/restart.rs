//! The graceful end of a Pod: its `preStop` hooks, SIGTERM and its whole grace period.

use std::time::{Duration, Instant};

use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::{Context, Injector, Observation, pod::current};
use crate::{Result, job::Progress, plan::PodTarget, record::FaultRecord};

const DEFAULT_GRACE_SECONDS: u64 = 30;

struct Termination {
    pod: PodTarget,
    grace: Duration,
    /// From the deletion until the Pod was removed.
    took: Option<Duration>,
}

pub(super) struct RestartPod {
    terminations: Vec<Termination>,
    deleted: Instant,
}

impl RestartPod {
    pub fn new(pods: Vec<PodTarget>) -> Self {
        let termination = |pod| Termination { pod, grace: Duration::ZERO, took: None };
        Self { terminations: pods.into_iter().map(termination).collect(), deleted: Instant::now() }
    }
}

impl Injector for RestartPod {
    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("restart {targets}");
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.deleted = Instant::now();
        for Termination { pod, grace, .. } in &mut self.terminations {
            let seconds = current(cx, pod).and_then(|pod| pod.spec?.termination_grace_period_seconds?.try_into().ok());
            *grace = Duration::from_secs(seconds.unwrap_or(DEFAULT_GRACE_SECONDS));
            cx.api.delete::<Pod>(&pod.namespace, &pod.name, None)?;
        }
        Ok(())
    }

    fn advance(&mut self, cx: &Context<'_>) -> Result<Progress> {
        let mut progress = Progress::Done;
        for Termination { pod, took, .. } in &mut self.terminations {
            if current(cx, pod).is_some() {
                progress = Progress::Waiting(format!("Pod {pod} is still terminating"));
            } else {
                took.get_or_insert(self.deleted.elapsed());
            }
        }
        Ok(progress)
    }

    fn prove_effect(&mut self, _: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.terminations, |Termination { pod, grace, took }| {
            Ok(match took {
                Some(took) => {
                    Observation::Seen(format!("Pod {pod} ended in {took:.1?}, with a grace period of {grace:?}"))
                }
                None => Observation::NotYet(format!("Pod {pod} is still terminating")),
            })
        })
    }

    fn conclude(&self, record: &mut FaultRecord) {
        let overdue = self.terminations.iter().filter(|one| one.took.is_some_and(|took| took >= one.grace));
        let note = |Termination { pod, grace, .. }: &Termination| {
            format!(
                "Pod {pod} took its whole grace period of {grace:?}, so it may have been killed before it had shut down."
            )
        };
        record.notes = overdue.map(note).collect();
    }

    fn prove_undone(&mut self, _: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.terminations, |Termination { pod, .. }| {
            Ok(Observation::Seen(format!("the deleted Pod {pod} has been removed")))
        })
    }
}
