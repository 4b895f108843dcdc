//! Examines a whole namespace or cluster.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde_json::Value;
use tokio::time::Instant;
use trellis_proto::patience::stretched;

use super::cache::{Cache, Extent, Key, Objects, is_forbidden};
use super::certificates::ControlPlane;
use super::lookup::{Lookup, Scope, items, text};
use super::report::{Finding, Reason, Report};
use super::summary::Survey;
use super::{diagnose, pod};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Session, identity};
use crate::verbs::cluster;

/// The time for examining objects, after they are listed. Those that look unhealthy come first.
const TIME_LIMIT: Duration = Duration::from_secs(30);
const OBJECTS_AT_ONCE: usize = 32;
const WORKLOADS: [Kind; 7] = [
    Kind::DEPLOYMENT,
    Kind::STATEFUL_SET,
    Kind::DAEMON_SET,
    Kind::CRON_JOB,
    Kind::JOB,
    Kind::REPLICA_SET,
    Kind::REPLICATION_CONTROLLER,
];
const OTHERS: [Kind; 6] =
    [Kind::POD, Kind::CLAIM, Kind::SERVICE, Kind::INGRESS, Kind::NETWORK_POLICY, Kind::AUTOSCALER];

/// Examines the session's namespace, or all namespaces, the nodes and the control plane.
pub async fn survey(session: &Session, all_namespaces: bool) -> Result<Survey, CliError> {
    let extent = if all_namespaces { Extent::Cluster } else { Extent::Namespace };
    let cache = Arc::new(Cache::new(extent));
    let mut survey = Survey::new((!all_namespaces).then(|| session.namespace.clone()));
    let mut reports = Vec::new();
    let mut kinds = [&WORKLOADS[..], &OTHERS].concat();
    if all_namespaces {
        kinds.splice(0..0, [Kind::NODE, Kind::NAMESPACE]);
        reports.push(control_plane(session).await?);
        survey.checked.push("the members of the control plane".to_owned());
    } else {
        match session.get(Kind::NAMESPACE, "", &session.namespace).await {
            Ok(namespace) => reports.push(examine_namespace(&namespace)),
            Err(error) if is_forbidden(&error) => {}
            Err(error) => return Err(error),
        }
    }

    let lists = list_all(session, &cache, &kinds, &mut survey).await?;
    let subjects = subjects(&lists);
    let deadline = Instant::now() + stretched(TIME_LIMIT);
    let examinations: Vec<_> = subjects.iter().map(|(kind, object)| examine(session, &cache, *kind, object)).collect();
    let mut results = futures::stream::iter(examinations).buffer_unordered(OBJECTS_AT_ONCE);
    let mut skipped = BTreeSet::new();
    survey.unexamined = subjects.len();
    // The timeout alone never fires while results come from the cache.
    while Instant::now() < deadline
        && let Ok(Some(result)) = tokio::time::timeout_at(deadline, results.next()).await
    {
        survey.unexamined -= 1;
        match result {
            Ok(report) => {
                skipped.extend(report.skipped.iter().cloned());
                reports.extend(Some(report).filter(|report| !report.findings.is_empty()));
            }
            Err(error) if error.is_unreachable() => return Err(error),
            Err(error) => _ = skipped.insert(error.to_string()),
        }
    }
    survey.finish(reports, skipped);
    Ok(survey)
}

async fn examine(session: &Session, cache: &Arc<Cache>, kind: Kind, object: &Value) -> Result<Report, CliError> {
    if kind == Kind::NAMESPACE {
        return Ok(examine_namespace(object));
    }
    diagnose(Lookup::new(&session.in_namespace(identity(object).0), &Scope::new(Arc::clone(cache))), kind, object).await
}

/// One entry for each kind and namespace. It fails only if the user may list nothing at all.
async fn list_all(
    session: &Session,
    cache: &Cache,
    kinds: &[Kind],
    survey: &mut Survey,
) -> Result<Vec<(Kind, Arc<Objects>)>, CliError> {
    let served = session.kinds().await?;
    let requests: Vec<_> = kinds.iter().map(|kind| cache.list(session, *kind)).collect();
    let listed = futures::future::try_join_all(requests).await?;
    if listed.iter().all(Option::is_none) {
        let place = survey.namespace.as_ref().map_or("all namespaces".to_owned(), |name| format!("namespace {name}"));
        return Err(tonic::Status::permission_denied(format!("you may not list workloads or Pods in {place}")).into());
    }
    let mut lists = Vec::new();
    for (kind, namespaces) in kinds.iter().zip(listed) {
        let Some(namespaces) = namespaces else {
            survey.skipped.push(format!("{}: you may not read them", kind.plural()));
            continue;
        };
        let count: usize = namespaces.values().map(|objects| objects.all.len()).sum();
        if count > 0 {
            survey.checked.push(format!("{}: {count}", kind.plural()));
        }
        lists.extend(namespaces.values().map(|objects| (served.complete(*kind), Arc::clone(objects))));
    }
    Ok(lists)
}

/// The objects to examine, in order. A workload stands for what it owns.
fn subjects(lists: &[(Kind, Arc<Objects>)]) -> Vec<(Kind, &Value)> {
    let all = || lists.iter().flat_map(|(kind, objects)| objects.all.iter().map(|object| (*kind, object)));
    let workloads = all().filter(|(kind, _)| WORKLOADS.contains(kind));
    let owners: HashSet<&str> = workloads.map(|(_, object)| text(&object["metadata"]["uid"])).collect();
    let pod_lists = lists.iter().filter(|(kind, _)| *kind == Kind::POD);
    let pods: BTreeMap<&str, &Objects> =
        pod_lists.filter_map(|(_, pods)| Some((identity(pods.all.first()?).0, &**pods))).collect();
    let is_covered = |kind: Kind, object: &Value| {
        let (namespace, name) = identity(object);
        if kind == Kind::CLAIM {
            // Examining a claim makes its node count the files. A Ready Pod has shown that the volume is there.
            let users = pods.get(namespace).map(|pods| pods.find(&Key::Claim(name.to_owned()))).unwrap_or_default();
            return object["metadata"]["deletionTimestamp"].is_null() && users.into_iter().any(pod::is_ready);
        }
        let is_switched_off = object["spec"]["replicas"] == 0 || object["spec"]["suspend"] == true;
        let has_pods = object["status"]["replicas"].as_i64().is_some_and(|replicas| replicas > 0);
        let is_owned = items(&object["metadata"]["ownerReferences"]).any(|owner| owners.contains(text(&owner["uid"])));
        (kind == Kind::POD || WORKLOADS.contains(&kind)) && (is_owned || (is_switched_off && !has_pods))
    };
    let mut subjects: Vec<(Kind, &Value)> = all().filter(|(kind, object)| !is_covered(*kind, object)).collect();
    subjects.sort_by_key(|(kind, object)| (priority(*kind, object), identity(object)));
    subjects
}

/// Nodes, then what looks unhealthy, then what needs no probes, then the rest.
fn priority(kind: Kind, object: &Value) -> u8 {
    let status = &object["status"];
    let looks_unhealthy = match kind.name() {
        "Node" => return 0,
        "Service" | "Ingress" => return 3,
        "Pod" => !pod::is_ready(object),
        "DaemonSet" => status["numberReady"] != status["desiredNumberScheduled"],
        "PersistentVolumeClaim" => status["phase"] != "Bound",
        _ => status["readyReplicas"] != object["spec"]["replicas"] || !status["failed"].is_null(),
    };
    if looks_unhealthy { 1 } else { 2 }
}

fn examine_namespace(namespace: &Value) -> Report {
    let holding = items(&namespace["status"]["conditions"]).filter(|condition| condition["status"] == "True");
    let cause = format!("namespace {} is being deleted", identity(namespace).1);
    let fix = "wait; if it stays, check the controllers of the objects and finalizers that remain";
    let details = holding.map(|condition| text(&condition["message"]).to_owned());
    let finding = Finding::new(Reason::Terminating, cause, fix).with(details);
    let phase = text(&namespace["status"]["phase"]);
    Report::new(namespace, phase, (phase == "Terminating").then_some(finding))
}

async fn control_plane(session: &Session) -> Result<Report, CliError> {
    let fix = "start the member or repair its network; `trellis cluster status` shows the members";
    let problems = cluster::member_problems(session).await?;
    let findings = problems.into_iter().map(|problem| Finding::new(Reason::MemberUnhealthy, problem, fix));
    let (certificates, now) = (ControlPlane::fetch(session).await?, jiff::Timestamp::now());
    let findings = findings.chain(certificates.of_authorities(now)).chain(certificates.of_members(now));
    Ok(Report::named("control plane", "degraded", findings))
}
