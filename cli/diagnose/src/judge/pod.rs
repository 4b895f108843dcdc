//! Why a Pod is not Ready: its node, its scheduling, what it refers to, then its containers.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::apps::v1::StatefulSet;
use trellis_model::k8s_openapi::api::batch::v1::Job;
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_model::resources::is_finished;
use trellis_model::table::pod_status;
use trellis_model::workload::REVISION_LABEL;
use trellis_model::{AnyObject, Resource, conditions};

use super::pod_info::{controller_uid, data_loss_warning, is_ready, sample, statuses, workload_name};
use super::references::Need;
use super::suspect::Suspect;
use super::{
    access, addresses, claim, cni, csi, deletion, dependencies, devices, environment, eviction, failover, image,
    mounts, node, precautions, program, references, revision, scheduling, stateful_set,
};
use crate::context::Context;
use crate::facts::Extent;
use crate::net::mesh::Proxy;
use crate::object::{Named, Parts, items, text};
use crate::report::{Certainty, Code, Finding, Reason, Report, distinct};
use crate::text::some_of;

/// The most Pods of a workload or Service that are examined.
const MAX_EXAMINED: usize = 10;
/// How long a node may take to remove a Pod after its grace period.
const REMOVAL_SECONDS: i64 = 10;

fn waiting_reason(pod: &Pod) -> Option<&str> {
    statuses(pod).find_map(|status| Some(text(&status.state.as_ref()?.waiting.as_ref()?.reason)))
}

fn symptom(cx: Context<'_>, pod: &Pod) -> String {
    if is_ready(pod) {
        return "Running and Ready".to_owned();
    }
    let status = pod_status::columns(&AnyObject::from(pod.clone()).to_value(), cx.now()).status;
    if status == "Running" { "Running, but not Ready".to_owned() } else { status }
}

pub(super) fn examine<'a>(cx: Context<'a>, pod: &'a Pod) -> Report {
    let mut findings = findings(cx, pod);
    let latent = |finding: Finding| finding.latent_if(is_ready(pod));
    if !is_finished(pod) && !pod.is_deleted() && !cx.is_dependency && pod.spec().priority.unwrap_or(0) == 0 {
        findings
            .extend(references::follow(cx, &references::of_pod(pod.spec(), Need::Priority)).into_iter().map(latent));
    }
    // A StatefulSet's Service is checked once, for the StatefulSet.
    if pod.controller().is_none_or(|owner| owner.kind != "StatefulSet") && !is_finished(pod) {
        findings
            .extend(stateful_set::subdomain(cx, "subdomain", text(&pod.spec().subdomain), pod.labels()).map(latent));
    }
    if let Some(first) = findings.first_mut().filter(|first| first.reason != Reason::Starting && !is_ready(pod)) {
        revision::compare_pod(cx, pod, first);
        failover::add_to(cx, pod, first);
    }
    if !pod.is_deleted() && !is_finished(pod) {
        image::warn_if_outdated(cx, pod);
    }
    let step = step_after_edit(cx, pod).unwrap_or_default();
    // A finding with a path is about another object.
    for finding in findings.iter_mut().filter(|finding| finding.path.is_empty() && !finding.fix.is_empty()) {
        if !finding.past && finding.reason != Reason::Starting {
            finding.fix += &step;
        }
        precautions::add(cx, pod, finding);
    }
    Report { warnings: cni::warnings(cx, &[pod]), ..Report::new(pod, symptom(cx, pod), findings) }
}

/// Ends a fix, if an edit of the Pod's template would not replace the Pod.
fn step_after_edit(cx: Context<'_>, pod: &Pod) -> Option<String> {
    let owner = pod.controller().filter(|_| !pod.is_deleted())?;
    match owner.kind.as_str() {
        "Job" => {
            // A CronJob's next Job has the new template.
            cx.get::<Job>(&owner.name).object().filter(|job| job.metadata.owner_references.is_none())?;
            Some(
                ". To change the Job's template, delete the Job and create it again, which repeats its work".to_owned(),
            )
        }
        "StatefulSet" if !is_ready(pod) => {
            let set = cx.get::<StatefulSet>(&owner.name).object()?;
            let is_ordered = text(&set.spec().pod_management_policy) != "Parallel";
            let is_held = is_ordered && pod.labels().get(REVISION_LABEL) == set.status().current_revision.as_ref();
            is_held.then(|| {
                let warning = data_loss_warning(pod);
                format!(
                    ". If you change the template, also delete the Pod: the update waits until it is Ready{warning}"
                )
            })
        }
        _ => None,
    }
}

/// The causes behind these Pods, each told once.
pub(super) fn examine_all<'a>(cx: Context<'a>, pods: &[&'a Pod]) -> Vec<Finding> {
    let mut counted: Vec<(Finding, usize)> = Vec::new();
    for finding in suspects(cx, pods).into_iter().flat_map(|pod| examine(cx, pod).into_causes()) {
        match counted.iter_mut().find(|(other, _)| (other.reason, &other.cause) == (finding.reason, &finding.cause)) {
            Some((_, others)) => *others += 1,
            None => counted.push((finding, 0)),
        }
    }
    for (finding, others) in &mut counted {
        if let Some(first) = finding.path.first_mut().filter(|_| *others > 0) {
            *first += &format!(" (and {others} more like it)");
        }
    }
    counted.into_iter().map(|(finding, _)| finding).chain(outside_mesh(pods)).collect()
}

/// While `needed` Pods are Ready, others that terminate on time are no failure, and a move back is not even a warning.
pub(super) fn examine_replicas<'a>(cx: Context<'a>, pods: &[&'a Pod], needed: usize) -> Vec<Finding> {
    let mut deadlines = pods.iter().filter_map(|pod| pod.metadata.deletion_timestamp.as_ref());
    let is_routine = pods.iter().filter(|pod| is_ready(pod)).count() >= needed
        && deadlines.all(|deadline| cx.now().duration_since(deadline.0).as_secs() < REMOVAL_SECONDS);
    let is_examined = |pod: &&Pod| !is_routine || !failover::is_moving_back(cx, pod);
    let mut findings = examine_all(cx, &pods.iter().copied().filter(is_examined).collect::<Vec<_>>());
    for finding in &mut findings {
        finding.latent |= is_routine && finding.reason == Reason::Terminating && finding.path.len() == 1;
    }
    findings
}

/// The Pods of one controller have one template, so those without their siblings' proxy have missed its injection.
fn outside_mesh(pods: &[&Pod]) -> Option<Finding> {
    let live = pods.iter().copied().filter(|pod| !is_finished(pod) && !pod.is_deleted());
    let (meshed, plain): (Vec<&Pod>, Vec<&Pod>) = live.partition(|pod| Proxy::of(pod).is_some());
    // A StatefulSet or a DaemonSet also owns the Pods of its earlier templates.
    let template = |pod: &Pod| (controller_uid(pod).to_owned(), pod.labels().get("controller-revision-hash").cloned());
    let templates: BTreeSet<_> = meshed.into_iter().map(template).collect();
    let missed: Vec<&Pod> = plain.into_iter().filter(|pod| templates.contains(&template(pod))).collect();
    let warning = data_loss_warning(missed.first()?);
    let names = some_of(missed.iter().map(|pod| pod.name()));
    let cause = format!("these Pods run outside the mesh, without the sidecar proxy of their replicas: {names}");
    let fix = format!(
        "delete them while the mesh's injector runs, one at a time{warning}. Give its webhook failurePolicy: Fail, so \
         that no Pod is created without it"
    );
    Some(Finding::new(Reason::Misconfigured, cause, fix))
}

/// Those that are not Ready or have restarted, then the others as far as the limit allows.
fn suspects<'p>(cx: Context<'_>, pods: &[&'p Pod]) -> Vec<&'p Pod> {
    let unfinished = pods.iter().copied().filter(|pod| text(&pod.status().phase) != "Succeeded");
    let (mut troubled, healthy): (Vec<_>, Vec<_>) =
        unfinished.partition(|pod| !is_ready(pod) || statuses(pod).any(|status| status.restart_count > 0));
    let count = troubled.len() + healthy.len();
    if count == 0 {
        return Vec::from_iter(pods.first().copied());
    }
    troubled.sort_by_key(|pod| is_ready(pod));
    let mut chosen = sample(troubled, MAX_EXAMINED, |pod| {
        (controller_uid(pod), &pod.status().phase, waiting_reason(pod), pod.is_deleted())
    });
    // These read no log of a ready container, so one healthy Pod tells as much as all.
    let is_shallow = cx.extent() == Extent::Cluster || cx.is_dependency;
    let limit = if is_shallow { 1 } else { MAX_EXAMINED };
    let room = limit.saturating_sub(chosen.len());
    chosen.extend(sample(healthy, room, controller_uid));
    if cx.extent() == Extent::Cluster {
        cx.skipped("the logs and processes of Ready Pods: ask about one namespace");
    } else if chosen.len() < count && !is_shallow {
        let workload = pods.first().map(|pod| workload_name(pod)).unwrap_or_default();
        cx.skipped(format!("{} of the {count} Pods of {workload}: ask about them by name", count - chosen.len()));
    }
    chosen
}

fn findings<'a>(cx: Context<'a>, pod: &'a Pod) -> Vec<Finding> {
    let (phase, node_name) = (text(&pod.status().phase), text(&pod.spec().node_name));
    if is_finished(pod)
        && let Some(finding) = deletion::examine(cx, Resource::Pod, &pod.metadata)
    {
        return vec![finding];
    }
    let is_overdue = pod.metadata.deletion_timestamp.as_ref().is_some_and(|end| end.0 < cx.now());
    if phase == "Succeeded" && !is_overdue {
        cx.checked("finished Pods have succeeded");
        return Vec::new();
    }
    if phase == "Failed" && pod.status().reason.is_some() {
        return vec![devices::rejected(pod).unwrap_or_else(|| eviction::examine(pod))];
    }
    if phase != "Failed"
        && let Some(node) = cx.get::<Node>(node_name).object().filter(|node| !node::is_ready(node))
        && (!is_ready(pod) || trellis_model::node_loss::is_lost(pod) || node::strands_pods(node))
    {
        // Deleting the Node does not help a Pod whose data is there.
        let volumes = claim::examine_all(cx, pod);
        if !volumes.is_empty() {
            return volumes;
        }
        return csi::on_lost_node(cx, pod, node)
            .or_else(|| failover::waiting(cx, pod, node))
            .or_else(|| failover::staying(cx, pod, node))
            .into_iter()
            .chain(node::examine(node, cx.now()).into_causes())
            .collect();
    }
    if let Some(finding) = failover::returning(cx, pod) {
        return vec![finding];
    }
    let is_waiting = phase == "Pending" || waiting_reason(pod).is_some();
    if !node_name.is_empty()
        && (is_waiting || pod.is_deleted())
        && let Some(finding) = cni::examine(cx, pod).or_else(|| csi::examine(cx, pod))
    {
        return vec![finding];
    }
    if pod.is_deleted() {
        return vec![deletion::of_pod(cx, pod)];
    }
    if let Some(finding) = devices::of_pod(cx, pod, is_waiting).or_else(|| csi::stale_mount(cx, pod)) {
        return vec![finding];
    }
    let missing = if is_waiting { prerequisites(cx, pod) } else { Vec::new() };
    if !missing.is_empty() {
        return missing;
    }
    if node_name.is_empty() {
        return vec![scheduling::examine(cx, pod)];
    }
    let subjects = Suspect::all(cx, pod);
    let mut found = Vec::from_iter(subjects.iter().find_map(environment::changed_since_failure));
    found.extend(on_node(cx, pod, &subjects));
    if found.is_empty() && !is_ready(pod) { vec![not_ready(cx, pod)] } else { found }
}

/// An unscheduled Pod waits only for its claims.
fn prerequisites<'a>(cx: Context<'a>, pod: &'a Pod) -> Vec<Finding> {
    let mut findings = references::follow(cx, &references::of_pod(pod.spec(), Need::SchedulePod));
    findings.extend(claim::examine_all(cx, pod));
    if pod.spec().node_name.is_some() {
        findings.extend(references::follow(cx, &references::of_pod(pod.spec(), Need::Work)));
    }
    if let Some(lost) = findings.iter_mut().find(|finding| finding.reason == Reason::VolumeLost) {
        // The agent may know where the data went.
        lost.details.extend(cx.warning(pod.uid(), &["FailedMount"]).map(str::to_owned));
    }
    findings
}

/// The containers' own findings, after the causes elsewhere that may explain them.
fn on_node<'a>(cx: Context<'a>, pod: &'a Pod, subjects: &[Suspect<'a>]) -> Vec<Finding> {
    let mut own: Vec<Finding> = subjects.iter().flat_map(Suspect::examine).collect();
    if is_ready(pod) {
        cx.checked("every container is ready, and none has crashed, run out of memory or failed a probe");
    }
    if let Some(proxy) = Proxy::of(pod) {
        cx.skipped(format!(
            "what the mesh refuses or reroutes: the sidecar proxy {:?} hides that; read its log",
            proxy.container
        ));
    }
    let is_open = |finding: &Finding| {
        let is_slow_start = finding.code == Some(Code::SlowStart);
        (is_slow_start || matches!(finding.reason, Reason::Crash | Reason::ProbeFailing | Reason::InitNotFinished))
            && finding.certainty != Certainty::Observed
            && !finding.past
            && !matches!(finding.code, Some(Code::UnsetVariable | Code::MissingCapability | Code::NeedsRoot))
    };
    let is_failing = own.iter().any(is_open);
    if !cx.is_dependency && is_ready(pod) && !is_failing && !own.is_empty() && own.iter().all(Finding::is_warning) {
        own.extend(dependencies::of_recovered(cx, pod, subjects));
    }
    if cx.is_dependency || !(is_failing || (own.is_empty() && is_ready(pod))) {
        return own;
    }
    let latent = |finding: Finding| finding.latent_if(!is_failing);
    let mut causes = access::examine(cx, pod);
    if causes.is_empty() {
        causes.extend(access::misplaced_subject(cx, pod).map(latent));
    }
    if let Some(warning) = cx.warning(pod.uid(), &["FailedTokenRequest"]) {
        let missing = references::follow(cx, &references::of_pod(pod.spec(), Need::Token));
        causes.extend(missing.into_iter().map(|finding| finding.with([warning.to_owned()])));
    }
    causes.extend(dependencies::examine(cx, pod, subjects, is_failing));
    causes.extend(references::misspelt_optional(cx, pod.spec()).into_iter().map(latent));
    if !causes.is_empty() {
        for finding in
            own.iter_mut().filter(|finding| is_open(finding) && finding.code.is_none_or(|code| code == Code::SlowStart))
        {
            finding.explain_by_others();
        }
    }
    causes.extend(own);
    causes.extend(mounts::unmounted_claims(pod).into_iter().map(latent));
    causes.extend(subjects.iter().filter_map(program::data::misplaced).map(latent));
    distinct(causes)
}

fn not_ready(cx: Context<'_>, pod: &Pod) -> Finding {
    if text(&pod.status().phase) == "Pending" {
        if let Some(message) = cx.warning(pod.uid(), &["FailedMount"]) {
            return mounts::failed(pod, message);
        }
        if let Some(message) = cx.warning(pod.uid(), &["FailedCreatePodSandBox"]) {
            return addresses::exhausted(pod, message)
                .unwrap_or_else(|| Finding::unknown(Reason::CannotStart, message));
        }
        if let Some(message) = cx.warning(pod.uid(), &["VolumeBusy"]) {
            return Finding::new(Reason::Starting, message, "wait until it has finished");
        }
    }
    let gates = items(&pod.spec().readiness_gates).map(|gate| gate.condition_type.as_str());
    let closed: Vec<&str> = gates.filter(|gate| !conditions::is_true(pod.status().conditions.as_ref(), gate)).collect();
    if closed.is_empty() {
        return Finding::new(
            Reason::Starting,
            "the Pod is still starting, and nothing has failed",
            "wait, then ask again",
        );
    }
    let cause = format!("the readiness gate {} is not True", some_of(closed));
    Finding::new(
        Reason::Starting,
        cause,
        "run the controller that sets this condition, or remove it from readinessGates",
    )
}
