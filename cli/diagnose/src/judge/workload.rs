//! Why a workload lacks Pods: they cannot be created, it is paused, or the Pods themselves fail.

use trellis_model::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::{AnyObject, Resource};

use super::{
    admission, autoscaler, cni, failover, job, pod, pod_info, precautions, revision, scheduling, stateful_set,
};
use crate::context::Context;
use crate::object::{Named, Parts, items, template, text};
use crate::report::{Finding, Reason, Report};

pub(crate) const KINDS: [Resource; 7] = [
    Resource::Deployment,
    Resource::StatefulSet,
    Resource::DaemonSet,
    Resource::CronJob,
    Resource::Job,
    Resource::ReplicaSet,
    Resource::ReplicationController,
];

#[derive(Default)]
pub(crate) struct Replicas {
    pub wanted: usize,
    pub ready: usize,
}

impl Replicas {
    pub fn of(workload: &AnyObject) -> Option<Self> {
        let counts = match workload {
            AnyObject::Deployment(object) => [object.spec().replicas, object.status().ready_replicas],
            AnyObject::StatefulSet(object) => [object.spec().replicas, object.status().ready_replicas],
            AnyObject::ReplicaSet(object) => [object.spec().replicas, object.status().ready_replicas],
            AnyObject::ReplicationController(object) => [object.spec().replicas, object.status().ready_replicas],
            AnyObject::DaemonSet(object) => {
                [object.status().desired_number_scheduled, object.status().number_ready].map(Some)
            }
            _ => return None,
        };
        let [wanted, ready] = counts.map(|count| usize::try_from(count.unwrap_or(0)).unwrap_or(0));
        Some(Self { wanted, ready })
    }
}

pub(crate) fn is_switched_off(workload: &AnyObject) -> bool {
    match workload {
        AnyObject::Job(job) => job.spec().suspend == Some(true),
        AnyObject::CronJob(job) => job.spec().suspend == Some(true),
        AnyObject::DaemonSet(_) => false,
        AnyObject::StatefulSet(set) if set.status().replicas > 0 => false,
        _ => Replicas::of(workload).is_some_and(|replicas| replicas.wanted + replicas.ready == 0),
    }
}

pub(super) fn examine<'a>(cx: Context<'a>, workload: &'a AnyObject) -> Report {
    let wanted = Replicas::of(workload).unwrap_or_default().wanted;
    let (pods, mut findings) = match workload {
        AnyObject::Job(job) => return job::examine(cx, job),
        AnyObject::CronJob(cron) => return job::examine_cron(cx, cron),
        AnyObject::Deployment(deployment) => of_deployment(cx, deployment),
        _ => {
            let pods = cx.owned_by::<Pod>(workload.uid()).unwrap_or_default();
            let refused = template(workload).filter(|_| pod_info::active(&pods) < wanted);
            let condition = workload.downcast_ref().and_then(replica_failure);
            (
                pods,
                refused.map(|template| admission::refusal(cx, workload.uid(), condition, template)).unwrap_or_default(),
            )
        }
    };
    cx.checked("it is not paused, suspended or scaled to zero, and the API refuses none of its Pods");
    findings.extend(pod::examine_replicas(cx, &pods, wanted));
    match workload {
        AnyObject::DaemonSet(set) => findings.extend(scheduling::skipped_nodes(cx, set)),
        _ if wanted == 0 => {
            let command = cx.command(&format!(
                "scale {}/{} --replicas=1",
                workload.kind().name().to_ascii_lowercase(),
                workload.name()
            ));
            let spec = template(workload).and_then(|template| template.spec.as_ref());
            let fix = match spec.and_then(|spec| precautions::shared_volumes(spec).next()) {
                Some(volume) => format!("if no other Pod writes to its volume {}, run {command}", volume.name),
                None => format!("run {command}"),
            };
            let manual = || Finding::new(Reason::Suspended, "it is scaled to zero", fix);
            findings.push(autoscaler::holding_at_zero(cx, workload).unwrap_or_else(manual));
        }
        AnyObject::StatefulSet(set) => findings.extend(stateful_set::examine(cx, set, &pods)),
        _ => {}
    }
    if findings.is_empty() && pods.len() < wanted {
        let cause = format!("only {} of its {wanted} Pods exist, and its controller reports no error", pods.len());
        let fix = "wait, then ask again; `trellis cluster status` shows whether the control plane has a leader";
        findings.push(Finding::new(Reason::Starting, cause, fix));
    }
    let symptom = format!("{} of {wanted} Pods are Ready", pods.iter().filter(|pod| pod_info::is_ready(pod)).count());
    let is_replaceable = findings.is_empty() && !matches!(workload, AnyObject::DaemonSet(_));
    let mut warnings = if is_replaceable { failover::warnings(cx, &pods) } else { Vec::new() };
    warnings.extend(is_replaceable.then(|| failover::stacked(cx, workload, &pods)).flatten());
    warnings.extend(cni::warnings(cx, &pods));
    Report { warnings, ..Report::about(workload.kind(), workload.meta(), symptom, findings) }
}

fn replica_failure(set: &ReplicaSet) -> Option<&str> {
    items(&set.status().conditions)
        .find(|is| text(&is.type_) == "ReplicaFailure" && text(&is.status) == "True")?
        .message
        .as_deref()
}

fn of_deployment<'a>(cx: Context<'a>, deployment: &'a Deployment) -> (Vec<&'a Pod>, Vec<Finding>) {
    let (mut pods, mut findings) = (Vec::new(), Vec::new());
    if deployment.spec().paused == Some(true) {
        let command = cx.command(&format!("rollout resume deployment/{}", deployment.name()));
        findings.push(Finding::new(Reason::Suspended, "its rollout is paused", format!("run {command}")));
    }
    if deployment.status().updated_replicas < deployment.spec().replicas
        && let Some(message) = cx.warning(deployment.uid(), &["ReplicaSetCreateError"])
    {
        findings.extend(admission::by_webhook_or_policy(cx, message, "its ReplicaSet"));
    }
    for set in cx.owned_by::<ReplicaSet>(deployment.uid()).unwrap_or_default() {
        let own = cx.owned_by::<Pod>(set.uid()).unwrap_or_default();
        if let Some(template) =
            set.spec().template.as_ref().filter(|_| i32::try_from(pod_info::active(&own)).ok() < set.spec().replicas)
        {
            let mut refusals = admission::refusal(cx, set.uid(), replica_failure(set), template);
            if let Some(first) = refusals.first_mut() {
                revision::compare_set(cx, set, first);
                if first.reason == Reason::Quota && deployment.status().ready_replicas >= deployment.spec().replicas {
                    first.fix +=
                        ". A rollout needs quota for extra Pods, unless it has maxSurge: 0 and maxUnavailable: 1";
                }
            }
            findings.extend(Report::new(set, "cannot create Pods", refusals).into_causes());
        }
        pods.extend(own);
    }
    (pods, findings)
}
