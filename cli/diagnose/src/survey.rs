//! Examines a whole namespace or cluster.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use jiff::Timestamp;
use tonic::{Code, Status};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::{AnyObject, Resource, storage};
use trellis_proto::client::Connection;

use crate::facts::{Extent, Facts, Question};
use crate::gather::gateway_api::{ListKind, Versions};
use crate::gather::objects::{Get, List, Listed};
use crate::health::Health;
use crate::judge::{Subject, pod_info, workload};
use crate::object::{Named, items};
use crate::rounds::judge_all;
use crate::summary::Survey;
use crate::{Error, gateway_api};

const CLUSTER_SCOPED: [Resource; 5] = [
    Resource::Node,
    Resource::Namespace,
    Resource::MutatingWebhookConfiguration,
    Resource::ValidatingWebhookConfiguration,
    Resource::APIService,
];
const OTHERS: [Resource; 7] = [
    Resource::Pod,
    Resource::PersistentVolumeClaim,
    Resource::Service,
    Resource::Ingress,
    Resource::NetworkPolicy,
    Resource::HorizontalPodAutoscaler,
    Resource::PodDisruptionBudget,
];

/// What a survey covers.
#[derive(Clone, Debug)]
pub enum Scope {
    /// The Namespace of this name, and what is in it.
    Namespace(String),
    /// All namespaces, and the cluster itself.
    Cluster(Health),
}

/// Finds everything that is wrong in a namespace or in the cluster.
pub async fn survey(conn: &Connection, scope: Scope) -> Result<Survey, Error> {
    let mut kinds = [&workload::KINDS[..], &OTHERS].concat();
    let mut survey = Survey::default();
    let (mut reports, mut namespace) = (Vec::new(), None);
    let extent = match scope {
        Scope::Cluster(health) => {
            kinds.splice(0..0, CLUSTER_SCOPED);
            reports = health.reports;
            survey.checked.push("the control plane and its backups".to_owned());
            Extent::Cluster
        }
        Scope::Namespace(name) => {
            namespace = match Get::new(Resource::Namespace, "", &name).fetch(conn).await {
                Ok(None) => return Err(Status::not_found(format!("namespaces {name:?} not found")).into()),
                Err(status) if status.code() == Code::PermissionDenied => None,
                found => found?,
            };
            survey.namespace = Some(name);
            Extent::Namespace
        }
    };
    let mut facts = Facts::new(extent, Timestamp::now());
    let lists = list_all(conn, &kinds, &mut facts, &mut survey).await?;
    let routing = list_gateway_api(conn, &mut facts, &mut survey).await;
    let built_in = subjects(lists.iter().flat_map(|listed| listed.iter()).chain(&namespace).collect());
    let mut subjects: Vec<Subject<'_>> = built_in.into_iter().map(Subject::BuiltIn).collect();
    subjects.extend(routing.iter().flat_map(|listed| listed.iter()).map(Subject::GatewayApi));
    let results = judge_all(conn, &mut facts, &subjects).await?;
    survey.unexamined = subjects.len() - results.len();
    let mut skipped = BTreeSet::new();
    for result in results {
        match result {
            Ok(mut report) => {
                skipped.extend(std::mem::take(&mut report.skipped));
                reports.push(report);
            }
            Err(error) => _ = skipped.insert(error.to_string()),
        }
    }
    survey.finish(reports, skipped);
    Ok(survey)
}

/// A refusal is an error only if the user may list nothing at all.
async fn list_all(
    conn: &Connection,
    kinds: &[Resource],
    facts: &mut Facts,
    survey: &mut Survey,
) -> Result<Vec<Arc<Listed>>, Status> {
    let namespace = survey.namespace.as_deref().unwrap_or_default();
    let questions: Vec<List> = kinds.iter().map(|kind| List::new(*kind, namespace)).collect();
    let requests: Vec<_> = questions.iter().map(|question| question.fetch(conn)).collect();
    let answers = futures::future::join_all(requests).await;
    let mut lists = Vec::new();
    for (question, answer) in questions.into_iter().zip(answers) {
        let plural = question.topic();
        match &answer {
            Ok(listed) => {
                let count = listed.iter().count();
                survey.checked.extend((count > 0).then(|| format!("{plural}: {count}")));
                lists.push(Arc::clone(listed));
            }
            Err(status) if status.code() == Code::PermissionDenied => {
                survey.skipped.push(format!("{plural}: {}", List::FORBIDDEN));
            }
            Err(status) => return Err(status.clone()),
        }
        facts.insert(question, answer);
    }
    if lists.is_empty() {
        let place = survey.namespace.as_ref().map_or("all namespaces".to_owned(), |name| format!("namespace {name}"));
        return Err(Status::permission_denied(format!("you may not list workloads or Pods in {place}")));
    }
    Ok(lists)
}

/// The Gateways and routes, if their definitions are installed.
async fn list_gateway_api(
    conn: &Connection,
    facts: &mut Facts,
    survey: &mut Survey,
) -> Vec<Arc<Vec<gateway_api::Object>>> {
    let (versions, mut lists) = (Versions.fetch(conn).await, Vec::new());
    for kind in [gateway_api::GATEWAY].into_iter().chain(gateway_api::ROUTES) {
        let Some(version) = versions.as_ref().ok().and_then(|versions| versions.get(kind)).cloned() else { continue };
        let question = ListKind { kind, version, namespace: survey.namespace.clone().unwrap_or_default() };
        let answer = question.fetch(conn).await;
        match &answer {
            Ok(listed) if listed.is_empty() => {}
            Ok(listed) => {
                survey.checked.push(format!("{}s: {}", kind.to_ascii_lowercase(), listed.len()));
                lists.push(Arc::clone(listed));
            }
            Err(status) if status.code() == Code::PermissionDenied => {
                survey.skipped.push(format!("{kind}: {}", ListKind::FORBIDDEN));
            }
            Err(status) => survey.skipped.push(format!("{kind}: {}", status.message())),
        }
        facts.insert(question, answer);
    }
    facts.insert(Versions, versions);
    lists
}

/// The objects to examine, in order. A workload stands for what it owns.
fn subjects(mut objects: Vec<&AnyObject>) -> Vec<&AnyObject> {
    let is_workload = |object: &AnyObject| workload::KINDS.contains(&object.kind());
    let owners: HashSet<&str> =
        objects.iter().copied().filter(|object| is_workload(object)).map(AnyObject::uid).collect();
    // Examining a claim makes its node count the files. A Ready Pod has shown that the volume is there.
    let mut mounted = HashSet::new();
    for pod in objects.iter().copied().filter_map(AnyObject::downcast_ref::<Pod>).filter(|pod| pod_info::is_ready(pod))
    {
        mounted.extend(storage::claims_of(pod).map(|(_, claim)| (pod.namespace(), claim)));
    }
    objects.retain(|object| {
        let is_owned = items(&object.meta().owner_references).any(|owner| owners.contains(owner.uid.as_str()));
        match *object {
            AnyObject::PersistentVolumeClaim(claim) => {
                claim.is_deleted() || !mounted.contains(&(claim.namespace(), claim.name().to_owned()))
            }
            AnyObject::Pod(_) => !is_owned,
            _ => !(is_workload(object) && (is_owned || workload::is_switched_off(object))),
        }
    });
    objects.sort_by_key(|object| priority(object));
    objects
}

/// Nodes, then what looks unhealthy, then what needs no probes, then the rest.
fn priority(object: &AnyObject) -> u8 {
    let looks_unhealthy = match object {
        AnyObject::Node(_) => return 0,
        AnyObject::Service(_) | AnyObject::Ingress(_) => return 3,
        AnyObject::Pod(pod) => !pod_info::is_ready(pod),
        AnyObject::PersistentVolumeClaim(claim) => storage::claim_phase(claim) != "Bound",
        _ => workload::Replicas::of(object).is_some_and(|replicas| replicas.ready < replicas.wanted),
    };
    if looks_unhealthy { 1 } else { 2 }
}
