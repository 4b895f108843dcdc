//! Decides whether a restored application is back. The backup is the baseline: a workload whose Pods were not ready then
//! need not be ready now.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod, Service};
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_apiserver::queries::controller_of;
use trellis_base::reader;
use trellis_model::resources::is_finished;
use trellis_model::service::ServiceType;
use trellis_model::{AnyObject, Resource, batch, conditions, storage};
use trellis_proto::api::namespace_problem::Cause;
use trellis_proto::api::{ExpectedObject, NamespaceProblem, VerifyNamespaceRequest};

use super::contents::{Contents, Objects, name_of};
use super::selection::{is_pod, owners};
use super::tokens;

const FAILED_CREATE: &str = "FailedCreate";
/// A container that waits for another reason cannot start. A crash may only mean that its database is not up yet.
const TRANSIENT_REASONS: [&str; 3] = ["ContainerCreating", "PodInitializing", "CrashLoopBackOff"];

/// A kind and a name.
type Identity<'a> = (&'a str, &'a str);

/// A rollout replaces ReplicaSets, so their Pods count for the Deployment.
fn workload_of<'a>(pod: &'a Pod, contents: &'a Contents) -> Identity<'a> {
    let Some(owner) = controller_of(&pod.metadata) else { return (Resource::Pod.name(), name_of(pod)) };
    let set = contents.get::<ReplicaSet>(&owner.name).filter(|_| owner.kind == Resource::ReplicaSet.name());
    let top = set.and_then(|set| controller_of(&set.metadata)).unwrap_or(owner);
    (&top.kind, &top.name)
}

fn pods_by_workload(contents: &Contents) -> BTreeMap<Identity<'_>, Vec<&Pod>> {
    let mut workloads: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for pod in contents.all::<Pod>().filter(|pod| pod.metadata.deletion_timestamp.is_none()) {
        workloads.entry(workload_of(pod, contents)).or_default().push(pod);
    }
    workloads
}

fn by_identity(objects: &Objects) -> BTreeMap<Identity<'_>, &AnyObject> {
    objects.values().map(|object| ((object.kind().name(), object.name()), object)).collect()
}

fn is_ready(pod: &Pod) -> bool {
    conditions::is_true(pod.status.as_ref().and_then(|status| status.conditions.as_ref()), "Ready")
}

fn has_succeeded(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Succeeded"))
}

fn count<'a>(pods: impl Iterator<Item = &'a &'a Pod>) -> u32 {
    u32::try_from(pods.count()).unwrap_or(u32::MAX)
}

/// What must exist after the restore of `wanted`.
pub(super) fn expected(saved: &Contents, wanted: &Objects) -> Vec<ExpectedObject> {
    let (restored, mut expected) = (by_identity(wanted), Vec::new());
    for ((kind, name), pods) in pods_by_workload(saved) {
        let active = || pods.iter().filter(|pod| !is_finished(pod));
        if restored.contains_key(&(kind, name)) && active().next().is_some() {
            let ready_pods = if kind == Resource::Job.name() { 0 } else { count(active().filter(|pod| is_ready(pod))) };
            expected.push(ExpectedObject { kind: kind.into(), name: name.into(), pods: count(active()), ready_pods });
        }
    }
    let claims = wanted.values().filter_map(AnyObject::downcast_ref::<PersistentVolumeClaim>);
    for claim in claims.filter(|claim| !owners(&claim.metadata).iter().any(is_pod)) {
        let (kind, name) = (Resource::PersistentVolumeClaim.name().into(), name_of(claim).into());
        expected.push(ExpectedObject { kind, name, pods: 0, ready_pods: 0 });
    }
    for service in saved.all::<Service>().filter(|service| has_external_address(service) == Some(true)) {
        let (kind, name) = (Resource::Service.name(), name_of(service));
        if restored.contains_key(&(kind, name)) {
            expected.push(ExpectedObject { kind: kind.into(), name: name.into(), pods: 0, ready_pods: 0 });
        }
    }
    expected
}

/// `None` unless it is a LoadBalancer.
fn has_external_address(service: &Service) -> Option<bool> {
    let addresses = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let is_balancer = ServiceType::of(service.spec.as_ref()?) == ServiceType::LoadBalancer;
    is_balancer.then(|| addresses.is_some_and(|all| !all.is_empty()))
}

/// What keeps the Namespace from working as it did in the backup.
pub async fn verify(ops: &Ops, request: &VerifyNamespaceRequest) -> Result<Vec<NamespaceProblem>, ApiError> {
    super::check_name(&request.namespace)?;
    ops.backend().read_barrier().await?;
    let current = Contents::load(ops, &request.namespace).await?;
    let events = reader::list::<Event>(ops.store(), Some(&request.namespace), FAILED_CREATE);
    Ok(problems(&current, &request.expected, &Vec::from_iter(events.into_iter().map(|event| event.object))))
}

fn problem(cause: Cause, (kind, name): Identity<'_>, message: String) -> NamespaceProblem {
    NamespaceProblem { cause: cause.into(), kind: kind.to_owned(), name: name.to_owned(), message }
}

fn problems(current: &Contents, expected: &[ExpectedObject], events: &[Event]) -> Vec<NamespaceProblem> {
    if current.namespace.as_ref().is_none_or(|namespace| namespace.meta().deletion_timestamp.is_some()) {
        return vec![problem(Cause::Failing, (Resource::Namespace.name(), &current.name), "was deleted".to_owned())];
    }
    let (objects, workloads, mut problems) = (by_identity(&current.objects), pods_by_workload(current), Vec::new());
    for expected in expected {
        let identity = (expected.kind.as_str(), expected.name.as_str());
        let pods = workloads.get(&identity).map_or(&[][..], Vec::as_slice);
        let found = match objects.get(&identity) {
            Some(AnyObject::Service(service)) if has_external_address(service) == Some(false) => {
                Some((Cause::Starting, "had an external address in the backup, and has none".to_owned()))
            }
            Some(object) => check_pods(expected, object, pods, || refusal(object, current, events)),
            // Its TTL or its CronJob may have removed it after it finished.
            None if expected.kind == Resource::Job.name() => None,
            None => Some((Cause::Failing, "was deleted after the restore".to_owned())),
        };
        problems.extend(found.map(|(cause, message)| problem(cause, identity, message)));
    }
    for (identity, object) in objects {
        problems.extend(check_object(object, current).map(|message| problem(Cause::Failing, identity, message)));
    }
    problems
}

fn check_object(object: &AnyObject, current: &Contents) -> Option<String> {
    let finalizers = object.meta().finalizers.as_deref().unwrap_or_default();
    match object {
        _ if object.meta().deletion_timestamp.is_some() => (!finalizers.is_empty()).then(|| {
            let finalizers = finalizers.join(", ");
            format!("is still terminating; remove its finalizers if no controller will: {finalizers}")
        }),
        AnyObject::Secret(secret) if tokens::awaits_token(secret, current) => Some("has no token".to_owned()),
        AnyObject::PersistentVolumeClaim(claim) if storage::claim_phase(claim) == "Lost" => {
            Some("has lost its volume".to_owned())
        }
        _ => None,
    }
}

/// How many Pods the workload wants at most. An autoscaler or a lost node may have lowered that since the backup.
fn desired(object: &AnyObject) -> Option<i32> {
    match object {
        AnyObject::Deployment(deployment) => deployment.spec.replicas,
        AnyObject::ReplicaSet(set) => set.spec.replicas,
        AnyObject::ReplicationController(set) => set.spec.as_ref()?.replicas,
        AnyObject::StatefulSet(set) => set.spec.replicas,
        AnyObject::DaemonSet(set) => {
            let status = set.status.as_ref().filter(|status| status.observed_generation >= set.metadata.generation)?;
            Some(status.desired_number_scheduled)
        }
        AnyObject::Job(job) => {
            let is_suspended = job.spec.as_ref().is_some_and(|spec| spec.suspend == Some(true));
            Some(i32::from(batch::finished(job).is_none() && !is_suspended))
        }
        _ => None,
    }
}

fn check_pods(
    expected: &ExpectedObject,
    object: &AnyObject,
    pods: &[&Pod],
    refusal: impl FnOnce() -> Option<String>,
) -> Option<(Cause, String)> {
    if let Some(failure) = object.downcast_ref().and_then(|job| batch::true_condition(job, "Failed")) {
        let reason = failure.reason.as_deref().unwrap_or("no reason given");
        return Some((Cause::Failing, format!("was running in the backup, and has failed: {reason}")));
    }
    let limit = desired(object).map_or(u32::MAX, |desired| u32::try_from(desired).unwrap_or_default());
    let (needed, needed_ready) = (expected.pods.min(limit), expected.ready_pods.min(limit));
    let is_up = |pod: &Pod| is_ready(pod) || has_succeeded(pod);
    let (existing, ready) = (count(pods.iter()), count(pods.iter().filter(|pod| is_up(pod))));
    let unready = pods.iter().filter(|pod| !is_up(pod)).map(|pod| why_not_ready(pod)).max();
    match unready {
        Some((cause, why)) if ready < needed_ready => {
            Some((cause, format!("has {ready} of {needed_ready} Pods ready; {why}")))
        }
        // A StatefulSet creates its next Pod only when the previous one is ready.
        Some(_) if object.kind() == Resource::StatefulSet => None,
        _ if existing < needed => {
            let why = refusal().map(|why| format!("; {why}")).unwrap_or_default();
            Some((Cause::Failing, format!("has {existing} of {needed} Pods{why}")))
        }
        _ => None,
    }
}

fn why_not_ready(pod: &Pod) -> (Cause, String) {
    let (name, status) = (name_of(pod), pod.status.clone().unwrap_or_default());
    let detail = |message: &Option<String>| message.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
    if is_finished(pod) {
        return (Cause::Failing, format!("Pod {name} has failed{}", detail(&status.message)));
    }
    if let Some(scheduled) = conditions::find(status.conditions.as_ref(), "PodScheduled")
        && scheduled.status == "False"
    {
        return (Cause::Unschedulable, format!("Pod {name} has no node{}", detail(&scheduled.message)));
    }
    let containers = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    let waiting = containers.filter_map(|container| container.state.as_ref()?.waiting.as_ref()).map(|waiting| {
        let reason = waiting.reason.as_deref().unwrap_or_default();
        let cause = if TRANSIENT_REASONS.contains(&reason) { Cause::Starting } else { Cause::Failing };
        (cause, format!("Pod {name} is waiting in {reason}{}", detail(&waiting.message)))
    });
    waiting.max().unwrap_or_else(|| (Cause::Starting, format!("Pod {name} is not ready")))
}

/// The latest reason why the workload, or one of its ReplicaSets, could not create a Pod.
fn refusal(workload: &AnyObject, current: &Contents, events: &[Event]) -> Option<String> {
    let sets = current.all::<ReplicaSet>().map(|set| &set.metadata);
    let own_sets = sets.filter(|set| controller_of(set).is_some_and(|owner| owner.uid == workload.uid()));
    let uids: Vec<&str> = own_sets.filter_map(|set| set.uid.as_deref()).chain([workload.uid()]).collect();
    let own = events.iter().filter(|event| {
        event.reason.as_deref() == Some(FAILED_CREATE)
            && event.involved_object.uid.as_deref().is_some_and(|uid| uids.contains(&uid))
    });
    own.max_by_key(|event| event.last_timestamp.as_ref().map(|time| time.0))?.message.clone()
}
