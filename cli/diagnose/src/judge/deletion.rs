//! Why a deleted object, or a Namespace, does not go away.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::resources::is_finished;
use trellis_model::{Resource, storage};

use super::{admission, clone, pod, pod_info};
use crate::context::Context;
use crate::gather::cluster::Contents;
use crate::gather::objects::Key;
use crate::object::{Named, Parts, containers, items, text};
use crate::report::{Finding, Reason, Report, distinct};
use crate::text::{quoted, some_of};

const MAX_EXPLAINED: usize = 10;
/// What a healthy node needs at most to remove a Pod after its grace period.
const CLEANUP_SECONDS: i64 = 10;

/// `None` unless the object is deleted and has a finalizer.
pub(super) fn examine(cx: Context<'_>, kind: Resource, meta: &ObjectMeta) -> Option<Finding> {
    let since = format!("deleted at {}", meta.deletion_timestamp.as_ref()?.0);
    let resource = kind.name().to_ascii_lowercase();
    Some(held(cx, &resource, text(&meta.name), items(&meta.finalizers).as_slice())?.with([since]))
}

/// Those that protect data must not be removed by hand.
fn is_built_in(finalizer: &str) -> bool {
    [storage::CLAIM_PROTECTION, storage::VOLUME_PROTECTION, "foregroundDeletion", "orphan"].contains(&finalizer)
        || finalizer == trellis_model::CRD_FINALIZER
        || finalizer.starts_with("trellis.dev/")
        || finalizer.starts_with("batch.kubernetes.io/")
}

fn release_claim(cx: Context<'_>, name: &str) -> String {
    const RELEASE: &str = "delete the Pods that mount it";
    const RETAIN: &str = r#"'{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"#;
    let Some(volume) = cx.get::<PersistentVolumeClaim>(name).object().map_or(Some("VOLUME"), storage::volume_name)
    else {
        return RELEASE.to_owned();
    };
    let volume = quoted(volume);
    format!("to keep its data, first run `trellis patch pv/{volume} --type=merge -p {RETAIN}`. Then {RELEASE}")
}

fn held(cx: Context<'_>, resource: &str, name: &str, finalizers: &[String]) -> Option<Finding> {
    let has = |wanted: &str| finalizers.iter().any(|finalizer| finalizer == wanted);
    if has(storage::CLAIM_PROTECTION) {
        let users = cx.find::<Pod>(&Key::Claim(name.to_owned())).unwrap_or_default();
        if users.is_empty()
            && let Some(finding) = clone::holding(cx, name)
        {
            return Some(finding);
        }
        let workloads: BTreeSet<String> = users.iter().map(|user| pod_info::workload_name(user)).collect();
        let cause = format!("claim {name} was deleted, and remains until no Pod uses it");
        let fix = release_claim(cx, name);
        return Some(
            Finding::new(Reason::Terminating, cause, fix).with([format!("it is used by: {}", some_of(workloads))]),
        );
    }
    if has(storage::VOLUME_PROTECTION)
        && let Some(claim) =
            cx.get::<PersistentVolume>(name).object().and_then(|volume| volume.spec().claim_ref.as_ref())
    {
        let cause = format!(
            "volume {name} was deleted, and remains while it is bound to claim {}/{}",
            text(&claim.namespace),
            text(&claim.name)
        );
        return Some(Finding::new(Reason::Terminating, cause, "delete that claim if its data is no longer needed"));
    }
    let cause = |finalizer: &str| format!("{resource}/{name} was deleted, and waits for the finalizer {finalizer}");
    let Some(foreign) = finalizers.iter().find(|finalizer| !is_built_in(finalizer)) else {
        return Some(Finding::unknown(Reason::Terminating, cause(finalizers.first()?)));
    };
    let kept: Vec<&String> = finalizers.iter().filter(|other| *other != foreign).collect();
    let patch = serde_json::json!({"metadata": {"finalizers": kept}});
    let (object, patch) = (quoted(&format!("{resource}/{name}")), quoted(&patch.to_string()));
    let command = cx.command(&format!("patch {object} --type=merge -p {patch}"));
    let fix = format!(
        "run the controller that owns the finalizer. If it is gone for good, and you need neither the object nor \
         any claim that it owns, skip its cleanup with {command}"
    );
    Some(Finding::new(Reason::Terminating, cause(foreign), fix))
}

pub(super) fn of_pod(cx: Context<'_>, pod: &Pod) -> Finding {
    let is_running =
        pod_info::statuses(pod).any(|status| status.state.as_ref().is_some_and(|state| state.running.is_some()));
    if let Some(finding) = examine(cx, Resource::Pod, &pod.metadata).filter(|held| !is_running || !held.is_unknown()) {
        return finding;
    }
    if is_finished(pod) && !is_running {
        let node = text(&pod.spec().node_name);
        let cause = format!("the Pod was deleted and has stopped, but node {node} has not removed it yet");
        let fix = "if this lasts, check the node's agent, and the driver of each volume that it has to unmount";
        let warning = cx.warnings(pod.uid()).first().map(|event| text(&event.message).to_owned());
        return Finding::new(Reason::Terminating, cause, fix).with(warning);
    }
    let overdue = pod.metadata.deletion_timestamp.as_ref().map(|end| cx.now().duration_since(end.0).as_secs());
    if let Some(seconds) = overdue.filter(|seconds| *seconds > CLEANUP_SECONDS) {
        let cause = format!("the Pod was deleted and its grace period ended {seconds} s ago, but it is still there");
        return Finding::new(
            Reason::Terminating,
            cause,
            "check the node's agent, and whether its disk or a volume hangs",
        );
    }
    let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or_default();
    let until = pod.metadata.deletion_timestamp.as_ref().map(|time| format!("it may run until {}", time.0));
    let has_hook = containers(pod.spec())
        .any(|container| container.lifecycle.as_ref().is_some_and(|hooks| hooks.pre_stop.is_some()));
    let (waits_for, fix) = match has_hook {
        true => ("its preStop hook and its program to end", "wait, or shorten the hook if it saves no data"),
        false => (
            "its program to exit on SIGTERM",
            "wait, or lower terminationGracePeriodSeconds if the program has no data to save. Process 1 ignores SIGTERM \
             unless it handles it",
        ),
    };
    Finding::new(Reason::Terminating, format!("the Pod was deleted, and waits up to {grace} s for {waits_for}"), fix)
        .with(until)
}

pub(super) fn examine_namespace<'a>(cx: Context<'a>, namespace: &'a Namespace) -> Report {
    let (name, phase) = (namespace.name(), text(&namespace.status().phase));
    if !namespace.is_deleted() {
        cx.checked(format!("it is not being deleted; `trellis why -n {name}` examines what is in it"));
        return Report::new(namespace, phase, []);
    }
    let holding: Vec<_> =
        items(&namespace.status().conditions).filter(|condition| condition.status == "True").collect();
    let inside = cx.in_namespace(name);
    let mut findings = Vec::new();
    for refusal in holding.iter().filter(|condition| condition.type_ == "NamespaceDeletionContentFailure") {
        findings.extend(admission::by_webhook_or_policy(
            inside,
            text(&refusal.message),
            "the deletion of its contents",
        ));
    }
    // Nothing else is deleted until the Pods are gone.
    let pods: Vec<&Pod> = inside.all::<Pod>().into_iter().filter(|pod| pod.is_deleted()).collect();
    for pod in pod_info::sample(pods, MAX_EXPLAINED, pod_info::controller_uid) {
        findings.extend(pod::examine(inside, pod).into_causes());
    }
    let contents = cx.ask(Contents { namespace: name.to_owned() }).into_iter().flatten();
    let deleted = contents.filter(|object| object.deletion_timestamp.is_some() && object.resource != "pods");
    findings.extend(
        deleted
            .filter_map(|object| held(inside, &object.resource, &object.name, &object.finalizers))
            .take(MAX_EXPLAINED),
    );
    findings.extend(examine(cx, Resource::Namespace, &namespace.metadata));
    for finalizer in items(&namespace.spec().finalizers).filter(|finalizer| *finalizer != "kubernetes") {
        let cause = format!("namespace {name} waits for {finalizer} in its spec.finalizers");
        let fix = format!(
            "run the controller that owns it. If it is gone for good, send the Namespace without it to \
             `kubectl replace --raw /api/v1/namespaces/{name}/finalize -f FILE`"
        );
        findings.push(Finding::new(Reason::Terminating, cause, fix));
    }
    if findings.is_empty() {
        let messages = holding.iter().map(|condition| text(&condition.message).to_owned());
        findings
            .push(Finding::unknown(Reason::Terminating, format!("namespace {name} is being deleted")).with(messages));
    }
    Report::new(namespace, phase, distinct(findings))
}
