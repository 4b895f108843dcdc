//! What a fix must add, so that following it literally loses no data. Most fixes change a Pod's template, and the judge
//! that finds one does not know what that does to the Pod's volumes.

use trellis_model::k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use trellis_model::k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodSpec, Volume};

use super::pod_info;
use crate::context::Context;
use crate::object::{Named, Parts, containers, items, text};
use crate::report::{Code, Finding, Reason, Role};

pub(super) const RECREATE: &str = "set the Deployment's strategy to {type: Recreate, rollingUpdate: null}";
pub(super) const EMPTY_CLAIM: &str = "A new claim starts empty: copy the data before you delete the old one";

/// The volumes in which two Pods with this spec would write to the same files.
pub(super) fn shared_volumes(spec: &PodSpec) -> impl Iterator<Item = &Volume> {
    let mounts = containers(spec).flat_map(|container| items(&container.volume_mounts));
    let written = mounts.filter(|mount| mount.read_only != Some(true));
    items(&spec.volumes).filter(move |volume| {
        let is_special = |type_: &str| matches!(type_, "Socket" | "CharDevice");
        let is_lasting = volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only != Some(true))
            || volume.nfs.as_ref().is_some_and(|export| export.read_only != Some(true))
            || volume.host_path.as_ref().is_some_and(|host| !is_special(text(&host.type_)));
        is_lasting && written.clone().any(|mount| mount.name == volume.name)
    })
}

/// Ends a fix that leads to more Pods with this spec.
pub(super) fn for_more_replicas(spec: &PodSpec) -> Option<String> {
    let name = &shared_volumes(spec).next()?.name;
    Some(format!(
        ". All replicas write to the same files in volume {name}: run only one, unless the program is made to share them"
    ))
}

fn stateful_set<'a>(cx: Context<'a>, pod: &Pod) -> Option<&'a StatefulSet> {
    cx.get(&pod.controller().filter(|owner| owner.kind == "StatefulSet")?.name).object()
}

/// Whether another replica would write to this Pod's files.
pub(super) fn would_share_files(cx: Context<'_>, pod: &Pod) -> bool {
    let templates = stateful_set(cx, pod).into_iter().flat_map(|set| items(&set.spec().volume_claim_templates));
    shared_volumes(pod.spec()).any(|volume| templates.clone().all(|own| own.name() != volume.name))
}

/// The volume to which the Deployment can give a second writer. Even `maxSurge: 0` does not wait for the old Pod to stop.
fn overlap<'a>(cx: Context<'_>, deployment: &Deployment, pod: &'a Pod) -> Option<&'a Volume> {
    let recreates = deployment.spec().strategy.as_ref().is_some_and(|strategy| text(&strategy.type_) == "Recreate");
    if recreates && deployment.spec().replicas <= Some(1) {
        return None;
    }
    shared_volumes(pod.spec()).find(|volume| {
        let Some(source) = &volume.persistent_volume_claim else { return true };
        let found = cx.get::<PersistentVolumeClaim>(&source.claim_name);
        let mut modes = found.object().into_iter().flat_map(|claim| items(&claim.spec().access_modes));
        let is_safe = |mode: &String| {
            mode == "ReadWriteOncePod" || (mode == "ReadWriteMany" && deployment.spec().replicas > Some(1))
        };
        !found.is_missing() && !modes.any(is_safe)
    })
}

/// `finding` is about the Pod itself, and has a fix.
pub(super) fn add(cx: Context<'_>, pod: &Pod, finding: &mut Finding) {
    if pod.is_deleted() || finding.role == Role::Symptom || finding.reason == Reason::Starting {
        return;
    }
    let may_move = matches!(finding.reason, Reason::Unschedulable | Reason::Evicted | Reason::DeviceUnavailable);
    let may_scale_down = matches!(finding.reason, Reason::Unschedulable | Reason::SharedClaim)
        || matches!(finding.code, Some(Code::NotReadable | Code::NotWritable));
    let fix = &mut finding.fix;

    let retention = || stateful_set(cx, pod)?.spec().persistent_volume_claim_retention_policy.as_ref();
    if may_scale_down && retention().is_some_and(|policy| text(&policy.when_scaled) == "Delete") {
        *fix = format!(
            "before you scale down, set the StatefulSet's persistentVolumeClaimRetentionPolicy.whenScaled to Retain, or \
             it deletes the claims. Then {fix}"
        );
    }
    if let Some(warning) = for_more_replicas(pod.spec())
        && let Some(name) = pod_info::workload_name(pod).strip_prefix("deployment/")
        && let Some(deployment) = cx.get::<Deployment>(name).object()
        && let Some(volume) = overlap(cx, deployment, pod)
    {
        if deployment.spec().replicas > Some(1) {
            *fix += &warning;
        } else if !fix.contains(RECREATE) {
            *fix = format!("before any rollout, {RECREATE}, or two Pods write to volume {}. Then {fix}", volume.name);
        }
    }
    if may_move && let Some(volume) = shared_volumes(pod.spec()).find(|volume| volume.host_path.is_some()) {
        *fix += &format!(". The data in the hostPath volume {} does not follow the Pod to another node", volume.name);
    }
    let has_run = pod_info::statuses(pod)
        .any(|status| status.restart_count > 0 || status.state.as_ref().is_some_and(|state| state.waiting.is_none()));
    let warning = pod_info::data_loss_warning(pod);
    if has_run && pod_info::temporary_volumes(pod).next().is_some() && !fix.contains(&warning) {
        *fix += &format!(". A change to the Pod's spec replaces the Pod{warning}");
    }
}
