//! Lists the workloads for which 0.9 keeps the behavior of 0.5 or earlier, and later releases do not.
//!
//! No object shows which release created it, so this relies on the traces that 0.9 leaves on Pods and in Events.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use trellis_model::accessors::text;
use trellis_model::k8s_openapi::api::apps::v1::{DaemonSet, ReplicaSet, StatefulSet};
use trellis_model::k8s_openapi::api::batch::v1::Job;
use trellis_model::k8s_openapi::api::core::v1::{Event, Pod, ReplicationController};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use trellis_model::{AnyObject, Typed};

use crate::error::CliError;
use crate::output::{self, table};
use crate::session::{Query, Session};

/// The feature level of the first release without the exceptions.
const LEVEL: u32 = 10;
const EVENT_REASON: &str = "FieldsIgnored";
/// The annotations of a Pod that has an exception, with their values.
const MARKS: [(&str, &str, Exception); 4] = [
    ("trellis.dev/level-4-behavior", "true", Exception::Level4Behavior),
    ("trellis.dev/legacy-node-rules", "true", Exception::LegacyNodeRules),
    ("trellis.dev/best-effort-propagation", "true", Exception::BestEffortPropagation),
    ("trellis.dev/user-namespace", "false", Exception::HostUsers),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Exception {
    FieldsIgnored,
    HostUsers,
    Level4Behavior,
    LegacyNodeRules,
    BestEffortPropagation,
}

/// The names in the upgrade notes.
impl fmt::Display for Exception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FieldsIgnored => EVENT_REASON,
            Self::HostUsers => "hostUsers",
            Self::Level4Behavior => "level-4-behavior",
            Self::LegacyNodeRules => "legacy-node-rules",
            Self::BestEffortPropagation => "best-effort-propagation",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Workload {
    namespace: String,
    kind: String,
    name: String,
}

/// Prints the workloads, if the upgrade takes the cluster to [`LEVEL`] or beyond.
pub(super) async fn warn(session: &Session, level: u32, target_level: Option<u32>) -> Result<(), CliError> {
    if level >= LEVEL || target_level.is_some_and(|target| target < LEVEL) {
        return Ok(());
    }
    let pods: Vec<Pod> = session.list_typed(&Query::default()).await?;
    let ignored = Query { fields: format!("reason={EVENT_REASON}"), ..Query::default() };
    let events: Vec<Event> = session.list_typed(&ignored).await?;
    let mut owners = list::<ReplicaSet>(session).await?;
    owners.extend(list::<StatefulSet>(session).await?);
    owners.extend(list::<DaemonSet>(session).await?);
    owners.extend(list::<Job>(session).await?);
    owners.extend(list::<ReplicationController>(session).await?);

    let rows: Vec<Vec<String>> = affected(&pods, &owners, &events).iter().map(row).collect();
    if rows.is_empty() {
        return Ok(());
    }
    output::print(
        "\nThese workloads keep the behavior of release 0.5 or earlier. The upgrade ends that, and some may get no new \
         Pods.\nCorrect them first; see \"Workloads of earlier releases\" in the upgrade notes.\n",
    )?;
    output::print(&table::render(["NAMESPACE", "WORKLOAD", "EXCEPTIONS"], &rows))
}

async fn list<K: Typed>(session: &Session) -> Result<Vec<AnyObject>, CliError> {
    Ok(session.list_typed::<K>(&Query::default()).await?.into_iter().map(Into::into).collect())
}

fn row((workload, exceptions): (&Workload, &BTreeSet<Exception>)) -> Vec<String> {
    let names: Vec<String> = exceptions.iter().map(Exception::to_string).collect();
    let name = format!("{}/{}", workload.kind, workload.name);
    vec![output::escaped(&workload.namespace), output::escaped(&name), names.join(", ")]
}

/// `owners` are the objects that control Pods directly.
fn affected(pods: &[Pod], owners: &[AnyObject], events: &[Event]) -> BTreeMap<Workload, BTreeSet<Exception>> {
    let owners: HashMap<&str, &AnyObject> = owners.iter().map(|owner| (owner.uid(), owner)).collect();
    let mut found: BTreeMap<Workload, BTreeSet<Exception>> = BTreeMap::new();
    for pod in pods {
        let parent = controller(&pod.metadata);
        let owner = parent.and_then(|parent| owners.get(parent.uid.as_str()).copied());
        let exceptions = exceptions_of(pod, owner);
        if exceptions.is_empty() {
            continue;
        }
        let outermost = owner.and_then(|owner| controller(owner.meta())).or(parent);
        let workload = Workload {
            namespace: text(&pod.metadata.namespace).to_owned(),
            kind: outermost.map_or("Pod", |reference| &reference.kind).to_owned(),
            name: outermost.map_or(text(&pod.metadata.name), |reference| &reference.name).to_owned(),
        };
        found.entry(workload).or_default().extend(exceptions);
    }
    for about in events.iter().map(|event| &event.involved_object) {
        let workload = Workload {
            namespace: text(&about.namespace).to_owned(),
            kind: text(&about.kind).to_owned(),
            name: text(&about.name).to_owned(),
        };
        found.entry(workload).or_default().insert(Exception::FieldsIgnored);
    }
    found
}

fn exceptions_of(pod: &Pod, owner: Option<&AnyObject>) -> Vec<Exception> {
    let mut exceptions = Vec::new();
    for (key, value, exception) in MARKS {
        let annotation = pod.metadata.annotations.as_ref().and_then(|all| all.get(key));
        if annotation.is_some_and(|found| found == value) {
            exceptions.push(exception);
        }
    }
    // A controller's Pod that lost `hostUsers` has no annotation.
    let wanted = owner.and_then(AnyObject::pod_spec).and_then(|spec| spec.host_users);
    if wanted == Some(false) && pod.spec.as_ref().is_some_and(|spec| spec.host_users.is_none()) {
        exceptions.push(Exception::HostUsers);
    }
    exceptions
}

fn controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata.owner_references.iter().flatten().find(|reference| reference.controller == Some(true))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use serde_json::{Value, json};

    use super::*;

    /// An object's UID is its name.
    fn owned_by(kind: &str, name: &str) -> Value {
        json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": name, "controller": true}])
    }

    fn pod(name: &str, owners: Value, annotations: Value, host_users: Option<bool>) -> Pod {
        let metadata =
            json!({"namespace": "shop", "name": name, "ownerReferences": owners, "annotations": annotations});
        Pod::from_manifest(&json!({"metadata": metadata, "spec": {"containers": [], "hostUsers": host_users}})).unwrap()
    }

    fn replica_set(deployment: &str, host_users: Option<bool>) -> AnyObject {
        let metadata = json!({"uid": format!("{deployment}-1"), "ownerReferences": owned_by("Deployment", deployment)});
        let spec = json!({"selector": {}, "template": {"spec": {"containers": [], "hostUsers": host_users}}});
        ReplicaSet::from_manifest(&json!({"metadata": metadata, "spec": spec})).unwrap().into()
    }

    fn listed(pods: &[Pod], owners: &[AnyObject], events: &[Event]) -> Vec<String> {
        affected(pods, owners, events).iter().map(|entry| row(entry).join(" ")).collect()
    }

    #[test]
    fn a_workload_is_listed_once_with_all_its_exceptions() {
        let marks = json!({"trellis.dev/level-4-behavior": "true", "trellis.dev/legacy-node-rules": "true"});
        let pods = [
            pod("web-1-a", owned_by("ReplicaSet", "web-1"), marks.clone(), None),
            pod("web-1-b", owned_by("ReplicaSet", "web-1"), marks, None),
            pod("db-0", owned_by("Database", "db"), json!({"trellis.dev/user-namespace": "false"}), None),
            pod("alone", json!([]), json!({"trellis.dev/best-effort-propagation": "true"}), None),
            pod("corrected", json!([]), json!({"trellis.dev/level-4-behavior": "false"}), None),
        ];
        let about = json!({"namespace": "shop", "kind": "Deployment", "name": "web"});
        let event = Event::from_manifest(&json!({"metadata": {}, "involvedObject": about})).unwrap();
        assert_eq!(
            listed(&pods, &[replica_set("web", None)], &[event]),
            [
                "shop Database/db hostUsers",
                "shop Deployment/web FieldsIgnored, level-4-behavior, legacy-node-rules",
                "shop Pod/alone best-effort-propagation",
            ]
        );
    }

    #[test]
    fn a_workload_is_listed_if_its_pod_lacks_the_user_namespace_of_its_template() {
        let owners = [replica_set("old", Some(false)), replica_set("new", Some(false)), replica_set("plain", None)];
        let pods = [
            pod("a", owned_by("ReplicaSet", "old-1"), json!({}), None),
            pod("b", owned_by("ReplicaSet", "new-1"), json!({}), Some(false)),
            pod("c", owned_by("ReplicaSet", "plain-1"), json!({}), None),
        ];
        assert_eq!(listed(&pods, &owners, &[]), ["shop Deployment/old hostUsers"]);
    }
}
