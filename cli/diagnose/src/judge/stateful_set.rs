//! Mistakes in a StatefulSet that its Pods do not show: its Service, its volumes and its updates.

use trellis_model::k8s_openapi::api::apps::v1::StatefulSet;
use trellis_model::k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodSpec, Service, Volume};
use trellis_model::service::is_headless;
use trellis_model::workload::REVISION_LABEL;

use super::precautions::EMPTY_CLAIM;
use super::{mounts, pod_info};
use crate::context::{Context, Found};
use crate::object::{Labels, Named, Parts, containers, items, map, selects, template_labels, text};
use crate::report::{Finding, Reason};
use crate::text::{labels_text, some_of};

/// A plain deletion takes the claims along under `whenDeleted: Delete`.
const ORPHAN: &str = "To recreate a StatefulSet, delete it with --cascade=orphan, which keeps its Pods and claims";

pub(super) fn examine(cx: Context<'_>, set: &StatefulSet, pods: &[&Pod]) -> Vec<Finding> {
    let mut findings = Vec::new();
    match text(&set.spec().service_name) {
        "" => cx.skipped("the DNS names of a StatefulSet's Pods: it has no serviceName"),
        name => findings.extend(subdomain(cx, "serviceName", name, template_labels(&set.spec().template))),
    }
    if let Some(spec) = &set.spec().template.spec {
        findings
            .extend(items(&set.spec().volume_claim_templates).filter_map(|claim| unmounted(cx, spec, claim.name())));
        findings.extend(items(&spec.volumes).filter_map(|volume| shared_claim(cx, set, spec, volume)));
    }
    findings.extend(earlier_subdomain(set, pods));
    if pods.iter().all(|pod| pod_info::is_ready(pod)) {
        findings.iter_mut().for_each(|finding| finding.latent = true);
    }
    // A single replica has no peers to find.
    findings.retain(|finding| finding.reason != Reason::NotHeadless || set.spec().replicas > Some(1));
    findings.extend(held_update(cx, set, pods));
    findings.extend(held_ordinals(set, pods));
    findings
}

/// Checks the Service that gives the Pods with these labels their DNS names. `field` names it.
pub(super) fn subdomain(cx: Context<'_>, field: &str, name: &str, labels: &Labels) -> Option<Finding> {
    let service = match cx.get::<Service>(name) {
        Found::Object(service) => service,
        Found::Unknown => return None,
        Found::Missing => {
            let mut selecting = cx.all::<Service>();
            selecting.retain(|service| selects(map(&service.spec().selector), labels));
            let known = format!("Services that select the Pods: {}", some_of(selecting.iter().map(|one| one.name())));
            let cause = format!("Service {name:?} of {field} does not exist, so the Pods have no DNS names");
            let create = format!("create a Service {name} with clusterIP: None that selects the Pods");
            let fix = match selecting.iter().find(|service| is_headless(service.spec())).map(|service| service.name()) {
                Some(headless) => format!(
                    "for the names POD.{headless}, recreate the workload with {field}: {headless}, which deletes any \
                     data outside its claims; or {create}, and use the names POD.{name}. {ORPHAN}; then \
                     delete the Pods one at a time, because they keep their subdomain"
                ),
                None => create,
            };
            return Some(Finding::new(Reason::MissingObject, cause, fix).with([known]));
        }
    };
    let selector = map(&service.spec().selector);
    if !selects(selector, labels) {
        let cause = format!("Service {name:?} of {field} does not select the Pods, so they have no DNS names");
        let details =
            [format!("its selector: {}", labels_text(selector)), format!("their labels: {}", labels_text(labels))];
        return Some(Finding::new(Reason::NoMatchingPods, cause, "correct the Service's selector").with(details));
    }
    if !is_headless(service.spec()) {
        let cause = format!("Service {name:?} of {field} is not headless, so its name does not list the Pods");
        let fix = "recreate it with clusterIP: None, and use a second Service for clients that want one address";
        return Some(Finding::new(Reason::NotHeadless, cause, fix));
    }
    cx.checked(format!("Service {name} of {field} exists, is headless and selects the Pods"));
    None
}

/// Pods that were adopted from a StatefulSet with another `serviceName`.
fn earlier_subdomain(set: &StatefulSet, pods: &[&Pod]) -> Option<Finding> {
    let name = set.spec().service_name.as_deref().filter(|name| !name.is_empty())?;
    let pod =
        pods.iter().find(|pod| pod.spec().subdomain.as_ref().is_some_and(|own| own != name) && !pod.is_deleted())?;
    let cause = format!(
        "pod {} keeps the subdomain {}, so it has no DNS name under {name}",
        pod.name(),
        text(&pod.spec().subdomain)
    );
    Some(Finding::new(Reason::UpdateHeld, cause, format!("delete the Pod{}", pod_info::data_loss_warning(pod))))
}

fn unmounted(cx: Context<'_>, spec: &PodSpec, name: &str) -> Option<Finding> {
    if mounts::is_mounted(spec, name) {
        cx.checked(format!("a container mounts the volumeClaimTemplate {name}"));
        return None;
    }
    let cause = format!("no container mounts the volumeClaimTemplate {name:?}, so no data is kept on it");
    let fix = format!("copy the data out, then add a volumeMount named {name}: the update replaces the Pods");
    Some(Finding::new(Reason::VolumeNotMounted, cause, fix))
}

fn shared_claim(cx: Context<'_>, set: &StatefulSet, spec: &PodSpec, volume: &Volume) -> Option<Finding> {
    let name = &volume.persistent_volume_claim.as_ref().filter(|source| source.read_only != Some(true))?.claim_name;
    let is_replaced = items(&set.spec().volume_claim_templates).any(|template| template.name() == volume.name);
    let is_written = containers(spec)
        .flat_map(|container| items(&container.volume_mounts))
        .any(|mount| mount.name == volume.name && mount.read_only != Some(true) && mount.sub_path_expr.is_none());
    if set.spec().replicas < Some(2) || is_replaced || !is_written {
        return None;
    }
    let claim = cx.get::<PersistentVolumeClaim>(name).object()?;
    let is_shareable = items(&claim.spec().access_modes).any(|mode| mode.ends_with("Many"));
    let cause = format!("all replicas write to the single-node claim {name:?}");
    let fix = format!(
        "give each its own with volumeClaimTemplates, or use ReadWriteMany if they are meant to share. {EMPTY_CLAIM}. \
         {ORPHAN}"
    );
    (!is_shareable).then(|| Finding::new(Reason::SharedClaim, cause, fix))
}

fn ordinal(pod: &Pod) -> i32 {
    pod.name().rsplit('-').next().and_then(|suffix| suffix.parse().ok()).unwrap_or_default()
}

/// Pods that the update strategy leaves on an earlier template.
fn held_update(cx: Context<'_>, set: &StatefulSet, pods: &[&Pod]) -> Option<Finding> {
    let revision = set.status().update_revision.as_ref()?;
    let mut outdated = pods.to_vec();
    outdated.retain(|pod| pod.labels().get(REVISION_LABEL) != Some(revision) && !pod.is_deleted());
    if outdated.is_empty() {
        cx.checked("all Pods have the current template");
    }
    let strategy = set.spec().update_strategy.as_ref()?;
    let partition = strategy.rolling_update.as_ref().and_then(|rolling| rolling.partition).unwrap_or(0);
    let (cause, fix) = if text(&strategy.type_) == "OnDelete" {
        ("its updateStrategy is OnDelete".to_owned(), "delete those Pods one at a time, or use RollingUpdate")
    } else if partition > 0 {
        let start = set.spec().ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
        outdated.retain(|pod| ordinal(pod) < start.saturating_add(partition));
        (format!("its partition is {partition}"), "lower updateStrategy.rollingUpdate.partition to update them")
    } else {
        outdated.retain(|pod| !pod_info::is_ready(pod));
        ("an update waits until they are Ready".to_owned(), "if the current template fixes them, delete those Pods")
    };
    let cause = format!(
        "these Pods keep an earlier template, because {cause}: {}",
        some_of(outdated.iter().map(|pod| pod.name()))
    );
    let warning = pod_info::data_loss_warning(outdated.first()?);
    Some(Finding::new(Reason::UpdateHeld, cause, format!("{fix}{warning}")))
}

/// With `OrderedReady`, one Pod that is not Ready holds back all later ones.
fn held_ordinals(set: &StatefulSet, pods: &[&Pod]) -> Option<Finding> {
    let absent = usize::try_from(set.spec().replicas?).ok()?.checked_sub(pods.len()).filter(|absent| *absent > 0)?;
    if text(&set.spec().pod_management_policy) == "Parallel" {
        return None;
    }
    let blocker = pods.iter().filter(|pod| !pod_info::is_ready(pod)).min_by_key(|pod| ordinal(pod))?;
    let cause = format!("the other Pods ({absent}) are not created until {} is Ready", blocker.name());
    let fix = format!("fix that Pod. If it needs its peers to start, it needs podManagementPolicy: Parallel. {ORPHAN}");
    Some(Finding::new(Reason::Starting, cause, fix).into_symptom())
}
