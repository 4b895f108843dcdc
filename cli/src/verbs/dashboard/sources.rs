//! Keeps the store current: one watch for each kind, and polls of the leader and of the nodes' usage.
//!
//! A source that fails keeps its last data, reports the failure under `source/Kind`, and tries again.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use serde_json::{Map, Value, json};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use trellis_proto::api::{EventType, SampleRequest, StatusReply};
use trellis_proto::patience::stretched;

use super::{Dashboard, connections, details, health, is_forbidden, losses, message, summary, volumes};
use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::session::Query;
use crate::verbs::cluster;
use crate::verbs::until::{self, Seen};

/// The kinds that the page shows.
pub(super) const SHOWN: [&str; 10] = [
    "Node",
    "Pod",
    "Service",
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "ReplicaSet",
    "ReplicationController",
    "Job",
    "PersistentVolumeClaim",
];

const FLUSH_PERIOD: Duration = Duration::from_millis(100);
const STATUS_PERIOD: Duration = Duration::from_millis(500);
/// A longer wait is reported as an unreachable control plane.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const USAGE_PERIOD: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Each attempt is an entry in the audit log.
const FORBIDDEN_RETRY_DELAY: Duration = Duration::from_secs(30);

pub(super) fn start(dashboard: &Rc<Dashboard>) {
    let is_needed =
        |kind: &Kind| SHOWN.contains(&kind.name()) || connections::Inputs::uses(*kind) || volumes::Inputs::uses(*kind);
    for kind in builtin::all().iter().filter(is_needed) {
        spawn_local(watch(Rc::clone(dashboard), kind));
    }
    spawn_local(connections::evaluate(Rc::clone(dashboard)));
    spawn_local(volumes::evaluate(Rc::clone(dashboard)));
    spawn_local(losses::inspect_directories(Rc::clone(dashboard)));
    spawn_local(poll_status(Rc::clone(dashboard)));
    spawn_local(health::poll(Rc::clone(dashboard)));
    spawn_local(poll_usage(Rc::clone(dashboard)));
    let dashboard = Rc::clone(dashboard);
    spawn_local(async move {
        loop {
            sleep(FLUSH_PERIOD).await;
            dashboard.store.borrow_mut().flush();
        }
    });
}

/// A user who may not watch all namespaces gets the context's.
async fn watch(dashboard: Rc<Dashboard>, kind: Kind) {
    let session = &dashboard.session;
    let widest = session.namespace_for(kind, !session.namespace_given);
    let narrowest = session.namespace_for(kind, false);
    dashboard.report(kind, json!({"state": "loading"}));
    loop {
        let mut result = follow(&dashboard, kind, widest.clone()).await;
        if narrowest != widest && result.as_ref().is_err_and(is_forbidden) {
            result = follow(&dashboard, kind, narrowest.clone()).await;
        }
        let Err(error) = result else { continue };
        // An older control plane does not serve every kind.
        if is_forbidden(&error) || error.is_not_found() || error.is_invalid() {
            dashboard.replace(kind, &[]);
            dashboard.policy_inputs.set_scope(kind, None);
            dashboard.volume_inputs.set_known(kind, false);
            let state = if is_forbidden(&error) { "forbidden" } else { "unsupported" };
            dashboard.report(kind, json!({"state": state}));
            sleep(FORBIDDEN_RETRY_DELAY).await;
        } else {
            dashboard.report(kind, json!({"state": "failed", "error": message(&error)}));
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Ends only with an error.
async fn follow(dashboard: &Dashboard, kind: Kind, namespace: Option<String>) -> Result<bool, CliError> {
    let query = Query { namespace, ..Query::default() };
    until::follow(&dashboard.session, kind, &query, None, |seen| {
        match seen {
            Seen::All(objects) => {
                dashboard.replace(kind, objects);
                dashboard.policy_inputs.set_scope(kind, Some(&query));
                dashboard.volume_inputs.set_known(kind, true);
                dashboard.report(kind, json!({"state": "live", "namespace": query.namespace}));
            }
            Seen::Change(change) if change.event == EventType::Deleted => {
                dashboard.remove(&summary::key(kind, &change.object));
            }
            Seen::Change(change) => dashboard.put(kind, &change.object),
        }
        Ok(false)
    })
    .await
}

impl Dashboard {
    fn report(&self, kind: Kind, mut state: Value) {
        state["plural"] = kind.plural().into();
        self.store.borrow_mut().set(&format!("source/{kind}"), state);
    }

    fn put(&self, kind: Kind, object: &Value) {
        let key = summary::key(kind, object);
        let Some(typed) = summary::decode(kind, object) else { return self.remove(&key) };
        match summary::of(&typed, object) {
            Some(summary) => self.store.borrow_mut().set(&key, summary),
            None => self.store.borrow_mut().remove(&key),
        }
        self.policy_inputs.put(key.clone(), &typed);
        self.volume_inputs.put(key, typed);
    }

    fn remove(&self, key: &str) {
        self.store.borrow_mut().remove(key);
        self.policy_inputs.remove(key);
        self.volume_inputs.remove(key);
    }

    /// Replaces all objects of a kind. Those that are unchanged cause no delta.
    fn replace(&self, kind: Kind, objects: &[Value]) {
        let prefix = format!("{kind}/");
        let mut gone: BTreeSet<String> = self.store.borrow().with_prefix(&prefix).map(|(key, _)| key.clone()).collect();
        gone.extend(self.policy_inputs.keys_with_prefix(&prefix));
        gone.extend(self.volume_inputs.keys_with_prefix(&prefix));
        for object in objects {
            gone.remove(&summary::key(kind, object));
            self.put(kind, object);
        }
        gone.iter().for_each(|key| self.remove(key));
    }
}

async fn poll_status(dashboard: Rc<Dashboard>) {
    let mut status = json!({});
    loop {
        let asked = dashboard.session.conn().map(|conn| (conn, conn.in_use()));
        match timeout(stretched(STATUS_TIMEOUT), cluster::members::ask(&dashboard.session)).await {
            Ok(Ok(reply)) => status = status_summary(&reply),
            Ok(Err(error)) if is_forbidden(&error) => {
                dashboard.store.borrow_mut().set("cluster", json!({"forbidden": true}));
                sleep(FORBIDDEN_RETRY_DELAY).await;
                continue;
            }
            Ok(Err(error)) => mark_unreachable(&mut status, &message(&error)),
            Err(_) => {
                mark_unreachable(&mut status, "no member answers");
                if let Ok((conn, member)) = asked {
                    conn.leave(member);
                }
            }
        }
        dashboard.store.borrow_mut().set("cluster", status.clone());
        sleep(STATUS_PERIOD).await;
    }
}

fn status_summary(status: &StatusReply) -> Value {
    let leader = status.members.iter().find(|member| member.id == status.leader_id && status.leader_id != 0);
    let members = status
        .members
        .iter()
        .map(|member| json!({"name": member.name, "reachable": member.reachable, "votes": member.role != "learner"}));
    json!({
        "name": status.cluster_name,
        "leader": leader.map(|leader| &leader.name),
        "members": members.collect::<Vec<_>>(),
    })
}

fn mark_unreachable(status: &mut Value, why: &str) {
    status["leader"] = Value::Null;
    status["error"] = why.into();
}

/// Each poll reaches every node, so there is none without an open page.
async fn poll_usage(dashboard: Rc<Dashboard>) {
    loop {
        let nodes = reachable_nodes(&dashboard);
        if nodes.is_empty() || !dashboard.store.borrow().has_subscribers() {
            sleep(STATUS_PERIOD).await;
            continue;
        }
        let request = SampleRequest { nodes, omit_pods: true, ..SampleRequest::default() };
        let samples = details::sample(&dashboard.session, request).await;
        let delay = if samples.as_ref().is_err_and(is_forbidden) { FORBIDDEN_RETRY_DELAY } else { USAGE_PERIOD };
        let mut usage = Map::new();
        for sample in samples.unwrap_or_default() {
            usage.extend(sample.usage.map(|amounts| (sample.name, details::amounts(&amounts))));
        }
        dashboard.store.borrow_mut().set("usage", usage.into());
        sleep(delay).await;
    }
}

fn reachable_nodes(dashboard: &Dashboard) -> Vec<String> {
    let store = dashboard.store.borrow();
    let reachable = store.with_prefix("Node/").filter(|(_, node)| node["status"] != "Unreachable");
    reachable.filter_map(|(key, _)| key.strip_prefix("Node//")).map(str::to_owned).collect()
}
