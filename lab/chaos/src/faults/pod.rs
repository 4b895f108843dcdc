//! Faults of single Pods and containers. The helper on each Pod's node carries them out.

use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_proto::patience::stretched;

use super::{
    Context, Injector, Observation,
    network::{ANSWER_TIME, FEW_PROBES},
    site::{Hold, Site},
};
use crate::{
    Error, Result,
    helper::{self, Helper, Request, containers::Containers, echo::Echoes, volumes::VolumePaths},
    objects::{self, PodState, text},
    plan::PodTarget,
    record::{FaultRecord, Lapse},
};

/// The Pods of a fault, and a helper for each. A helper undoes its part when it is dropped.
pub(super) struct Victims {
    pub pods: Vec<PodTarget>,
    helpers: Vec<Helper>,
}

impl Victims {
    pub fn new(pods: Vec<PodTarget>) -> Self {
        Self { pods, helpers: Vec::new() }
    }

    pub(crate) fn start_helpers(&mut self, cx: &Context<'_>) -> Result<()> {
        self.helpers = self.pods.iter().map(|pod| Helper::start(cx.lab, &pod.node)).collect::<Result<_>>()?;
        Ok(())
    }

    pub fn each(&mut self) -> impl Iterator<Item = (&PodTarget, &mut Helper)> {
        self.pods.iter().zip(&mut self.helpers)
    }

    pub fn release(&mut self) {
        self.helpers.drain(..).for_each(Helper::finish);
    }
}

pub(super) fn containers(pod: &PodTarget) -> Containers {
    Containers { pod_uid: pod.uid.clone(), ids: pod.containers.iter().map(|container| container.id.clone()).collect() }
}

/// The Pod as the cluster has it now, unless it has been deleted.
pub(super) fn current(cx: &Context<'_>, pod: &PodTarget) -> Option<Pod> {
    cx.observed.lock().history.objects.pod(&pod.uid).cloned()
}

pub(super) fn volumes(cx: &Context<'_>, pod: &PodTarget, name: Option<&str>) -> Result<VolumePaths> {
    let gone = || Error::Format { what: format!("Pod {pod}"), why: "it has been deleted".to_owned() };
    VolumePaths::of(&current(cx, pod).ok_or_else(gone)?, name)
}

/// Fails unless a disk fault may act on the Pod's volumes.
pub(super) fn check_volumes(cx: &Context<'_>, pod: &PodTarget, name: Option<&str>) -> Result<()> {
    helper::ask(cx.lab, &pod.node, &Request::CheckVolumes(volumes(cx, pod, name)?))
}

/// The helper reports how many processes it killed only after it has seen them exit.
fn observe_killed(killed: &[(String, usize)]) -> Result<Observation> {
    Observation::of_each(killed, |(what, count)| {
        Ok(Observation::seen_if(*count > 0, format!("processes of {what} that exited after SIGKILL: {count}")))
    })
}

pub(super) struct KillPod {
    victims: Victims,
    killed: Vec<(String, usize)>,
}

impl KillPod {
    pub fn new(pods: Vec<PodTarget>) -> Self {
        Self { victims: Victims::new(pods), killed: Vec::new() }
    }
}

impl Injector for KillPod {
    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.victims.start_helpers(cx)
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("kill {targets}");
    }

    /// The Pod is deleted before the kill so that its containers do not restart, and frozen before that so that they
    /// cannot shut down cleanly.
    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        let mut frozen = Vec::new();
        for (pod, helper) in self.victims.each() {
            frozen.push(helper.call::<usize>(&Request::Freeze(containers(pod)))?);
        }
        for ((pod, helper), processes) in self.victims.each().zip(frozen) {
            // With a grace period of 0, a StatefulSet could start the successor while this Pod still exists.
            cx.api.delete::<Pod>(&pod.namespace, &pod.name, Some(1))?;
            // The agent may have killed some of them by now.
            helper.call::<usize>(&Request::Kill(containers(pod)))?;
            self.killed.push((format!("Pod {pod}"), processes));
        }
        self.victims.release();
        Ok(())
    }

    fn prove_effect(&mut self, _: &Context<'_>) -> Result<Observation> {
        observe_killed(&self.killed)
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.victims.pods, |pod| {
            Ok(match current(cx, pod) {
                Some(_) => Observation::NotYet(format!("Pod {pod} is still terminating")),
                None => Observation::Seen(format!("the killed Pod {pod} has been removed")),
            })
        })
    }
}

pub(super) struct KillContainer {
    victims: Victims,
    name: Option<String>,
    killed: Vec<(String, usize)>,
}

impl KillContainer {
    pub fn new(mut pods: Vec<PodTarget>, name: Option<String>) -> Self {
        for pod in &mut pods {
            pod.containers.retain(|container| name.as_ref().is_none_or(|name| *name == container.name));
            pod.containers.truncate(1);
        }
        Self { victims: Victims::new(pods), name, killed: Vec::new() }
    }
}

impl Injector for KillContainer {
    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.victims.start_helpers(cx)
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = match &self.name {
            Some(name) => format!("kill container {name} of {targets}"),
            None => format!("kill the first container of {targets}"),
        };
    }

    fn inject(&mut self, _: &Context<'_>) -> Result<()> {
        for (pod, helper) in self.victims.each() {
            let count = helper.call(&Request::Kill(containers(pod)))?;
            self.killed.extend(pod.containers.iter().map(|one| (format!("container {} of {pod}", one.name), count)));
        }
        self.victims.release();
        Ok(())
    }

    fn prove_effect(&mut self, _: &Context<'_>) -> Result<Observation> {
        observe_killed(&self.killed)
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.victims.pods, |pod| Ok(observe_restart(pod, current(cx, pod).as_ref())))
    }
}

/// The first container of `before` was killed.
pub(super) fn observe_restart(before: &PodTarget, now: Option<&Pod>) -> Observation {
    let now = now.filter(|pod| PodState::of(pod) != PodState::Gone);
    let (Some(now), Some(killed)) = (now, before.containers.first()) else {
        return Observation::Seen(format!("Pod {before} has ended"));
    };
    let what = format!("container {} of {before}", killed.name);
    for status in objects::container_statuses(now).filter(|status| status.name == killed.name) {
        let id = objects::container_id(status);
        if objects::is_running(status) && id != killed.id {
            return Observation::Seen(format!("{what} runs again, with the ID {id}"));
        }
        let has_terminated = status.state.as_ref().is_some_and(|state| state.terminated.is_some());
        if has_terminated && text(&objects::pod_spec(now).restart_policy) == "Never" {
            return Observation::Seen(format!("{what} has terminated, and its restartPolicy is Never"));
        }
    }
    Observation::NotYet(format!("{what} has not restarted"))
}

pub(super) struct Freeze {
    sites: Vec<Site>,
    frozen: Vec<usize>,
}

impl Freeze {
    pub fn new(pods: Vec<PodTarget>) -> Self {
        Self { sites: pods.iter().map(Site::of_pod).collect(), frozen: Vec::new() }
    }
}

impl Injector for Freeze {
    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.sites.iter_mut().try_for_each(|site| site.helper(cx).map(drop))
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("freeze {targets}");
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        for site in &mut self.sites {
            self.frozen.push(site.apply(cx, Hold::Freeze)?);
        }
        Ok(())
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        self.sites.iter_mut().filter_map(|site| site.maintain(cx, Hold::Freeze)).collect()
    }

    /// The freezer's state was read at once, because a failed liveness probe ends a frozen container.
    fn prove_effect(&mut self, _: &Context<'_>) -> Result<Observation> {
        Observation::of_each(self.sites.iter().zip(&self.frozen), |(site, count)| {
            Ok(Observation::seen_if(*count > 0, format!("processes of {} in frozen cgroups: {count}", site.name)))
        })
    }

    fn undo(&mut self, _: &Context<'_>) -> Result<()> {
        self.sites.iter_mut().for_each(Site::release);
        Ok(())
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.sites, |site| {
            cx.observe_on(&site.node, || {
                let count: usize = helper::ask(cx.lab, &site.node, &Request::CountFrozen(site.containers()))?;
                Ok(Observation::seen_if(count == 0, format!("processes of {} in frozen cgroups: {count}", site.name)))
            })
        })
    }
}

pub(super) struct Partition(Vec<Site>);

impl Partition {
    pub fn new(pods: Vec<PodTarget>) -> Self {
        Self(pods.iter().map(Site::of_pod).collect())
    }
}

/// Probes a Pod from its own node, which no NetworkPolicy keeps out.
fn probe(helper: &mut Helper, pod: &PodTarget, expect_answers: bool) -> Result<Observation> {
    let no_address = || Error::Format { what: format!("Pod {pod}"), why: "it has no IP address".to_owned() };
    let to = pod.address.ok_or_else(no_address)?;
    let echoes: Echoes = helper.call(&Request::Echo { to, count: FEW_PROBES, wait: stretched(ANSWER_TIME) })?;
    let text = format!("{} of {} probes from {} to Pod {pod} were answered", echoes.answered, echoes.sent, pod.node);
    Ok(Observation::seen_if((echoes.answered > 0) == expect_answers, text))
}

impl Injector for Partition {
    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.0.iter_mut().try_for_each(|site| site.helper(cx).map(drop))
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = format!("partition {targets}");
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.0.iter_mut().try_for_each(|site| site.apply(cx, Hold::Isolate))
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        self.0.iter_mut().filter_map(|site| site.maintain(cx, Hold::Isolate)).collect()
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let pods = self.0.iter_mut().filter_map(|site| Some((site.pod.clone()?, site)));
        Observation::of_each(pods, |(pod, site)| cx.observe_on(&pod.node, || probe(site.helper(cx)?, &pod, false)))
    }

    fn undo(&mut self, _: &Context<'_>) -> Result<()> {
        self.0.iter_mut().for_each(Site::release);
        Ok(())
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        Observation::of_each(self.0.iter().filter_map(|site| site.pod.as_ref()), |pod| {
            let Some(now) = current(cx, pod).filter(|now| PodState::of(now) != PodState::Gone) else {
                return Ok(Observation::Seen(format!("Pod {pod} is gone, and its network namespace with it")));
            };
            // A restart of its node gives a Pod a new address.
            let pod = PodTarget::of(&now);
            cx.observe_on(&pod.node, || probe(&mut Helper::start(cx.lab, &pod.node)?, &pod, true))
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::{self, typed};

    #[test]
    fn only_a_running_container_with_a_new_id_has_restarted() {
        let pod = |id: &str, state: &str| {
            let mut pod = fixtures::pod("a", "n1");
            let id = format!("trellis://{id}");
            pod["status"]["containerStatuses"] = json!([{"name": "web", "containerID": id, "state": {state: {}}}]);
            typed::<Pod>(&pod)
        };
        let before = PodTarget::of(&pod("old", "running"));
        let restarted = |now: Pod| matches!(observe_restart(&before, Some(&now)), Observation::Seen(_));
        assert!(restarted(pod("new", "running")));
        assert!(!restarted(pod("old", "running")) && !restarted(pod("new", "waiting")));
        assert!(!restarted(pod("old", "terminated")));
    }
}
