//! What a click shows about one object. Each view is a request of its own, so a dead node delays only its usage.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use trellis_client::k8s_openapi::api::core::v1::{Container, Event, Pod};
use trellis_client::object::{Parts, text};
use trellis_model::AnyObject;
use trellis_proto::api::{NodeSample, ResourceUsage, SampleRequest};
use trellis_proto::patience::stretched;

use super::response::{self, Response};
use super::{Dashboard, items, sources, summary};
use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::output::columns;
use crate::session::Session;
use crate::verbs::{container, describe, typed, why};

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_EVENTS: usize = 50;
const MAX_NAME_BYTES: usize = 253;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum View {
    Status,
    Events,
    Usage,
    Why,
}

impl View {
    pub fn parse(name: &str) -> Option<Self> {
        match name {
            "status" => Some(Self::Status),
            "events" => Some(Self::Events),
            "usage" => Some(Self::Usage),
            "why" => Some(Self::Why),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Subject {
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
}

impl Subject {
    /// Accepts only the kinds that the page shows, so never a Secret.
    pub fn parse(kind: &str, namespace: &str, name: &str) -> Option<Self> {
        let kind = builtin::all().iter().find(|known| known.name() == kind && sources::SHOWN.contains(&kind))?;
        let is_name = |name: &str| (1..=MAX_NAME_BYTES).contains(&name.len());
        let is_valid = is_name(name) && if kind.namespaced() { is_name(namespace) } else { namespace.is_empty() };
        is_valid.then(|| Self { kind, namespace: namespace.to_owned(), name: name.to_owned() })
    }
}

pub(super) async fn respond(dashboard: &Dashboard, view: View, subject: &Subject) -> Response {
    match tokio::time::timeout(stretched(TIMEOUT), read(dashboard, view, subject)).await {
        Ok(Ok(value)) => response::json(&value),
        Ok(Err(error)) => response::failure(&error),
        Err(_) => response::text(StatusCode::GATEWAY_TIMEOUT, "the cluster did not answer in time"),
    }
}

async fn read(dashboard: &Dashboard, view: View, subject: &Subject) -> Result<Value, CliError> {
    let Subject { kind, namespace, name } = subject;
    let session = match namespace.is_empty() {
        true => dashboard.session.clone(),
        false => dashboard.session.in_namespace(namespace),
    };
    let row = session.get_row(*kind, namespace, name).await?;
    let object = &row.object;
    let typed = summary::decode(*kind, object).ok_or_else(|| CliError::local("cannot decode the object"))?;
    let mut free_text = match view {
        View::Usage => return usage(&session, &typed).await,
        View::Status => status(object, typed.downcast_ref()),
        View::Events => events(&session, *kind, object).await?,
        View::Why => diagnose(dashboard, &session, *kind, object).await?,
    };
    dashboard.secrets.refresh(&session, object).await?;
    dashboard.secrets.with(namespace, |redactor| redactor.redact_json(&mut free_text));
    if view == View::Status {
        let kind = session.kinds().await?.complete(*kind);
        let cells = kind.columns().iter().zip(&row.cells).map(|(column, cell)| json!([column.name, cell]));
        free_text["columns"] = cells.collect();
        free_text["labels"] = json!(typed.meta().labels);
    }
    Ok(free_text)
}

/// The answer of `why`. It may quote a Pod in another namespace, whose Secrets the caller does not mask.
async fn diagnose(dashboard: &Dashboard, session: &Session, kind: Kind, object: &Value) -> Result<Value, CliError> {
    let mut report = why::examine(session, kind, object).await?;
    report.hide_changed_values();
    let mut answer = json!(report);
    for namespace in report.other_namespaces() {
        dashboard.secrets.refresh(session, &json!({"metadata": {"namespace": namespace}})).await?;
        dashboard.secrets.with(&namespace, |redactor| redactor.redact_json(&mut answer));
    }
    Ok(answer)
}

/// Most kinds have conditions, each of its own type.
fn status(object: &Value, pod: Option<&Pod>) -> Value {
    let shown = |one: &Value| {
        Value::from_iter(["type", "status", "reason", "message"].map(|field| (field, one[field].clone())))
    };
    json!({
        "message": object["status"]["message"],
        "conditions": Value::from_iter(items(&object["status"]["conditions"]).map(shown)),
        "containers": Value::from_iter(pod.iter().flat_map(|pod| container::all(pod).map(move |one| container(pod, one)))),
    })
}

fn container(pod: &Pod, container: Container) -> Value {
    let status = container::status(pod, &container.name);
    let state = status.and_then(|status| status.state.clone()).unwrap_or_default();
    let (word, reason, message, exit_code) = match (state.terminated, state.waiting.unwrap_or_default()) {
        _ if state.running.is_some() => ("running", None, None, None),
        (Some(exit), _) => ("terminated", exit.reason, exit.message, Some(exit.exit_code)),
        (None, waiting) => ("waiting", waiting.reason, waiting.message, None),
    };
    json!({
        "name": container.name, "image": {"name": container.image}, "health": summary::container_health(status),
        "reason": reason.as_deref().unwrap_or(word), "message": message, "exitCode": exit_code,
        "restarts": status.map(|status| status.restart_count),
    })
}

/// Newest first.
async fn events(session: &Session, kind: Kind, object: &Value) -> Result<Value, CliError> {
    let rows = describe::events::rows(session, kind, object).await?;
    let events = rows.iter().rev().take(MAX_EVENTS).map(|row| {
        let Event { type_, reason, message, count, .. } = typed(&row.object)?;
        let time = columns::last_seen(&row.object).map(|time| time.as_millisecond());
        Ok(json!({"type": type_, "reason": reason, "message": text(&message).trim(), "count": count, "time": time}))
    });
    events.collect()
}

/// One row for a node, or one for each running container of a Pod.
async fn usage(session: &Session, object: &AnyObject) -> Result<Value, CliError> {
    let (namespace, name, is_node) = (object.namespace(), object.name(), matches!(object, AnyObject::Node(_)));
    let node = if is_node { name } else { object.downcast_ref::<Pod>().map_or("", |pod| text(&pod.spec().node_name)) };
    if node.is_empty() {
        return Ok(json!([]));
    }
    let request = SampleRequest { nodes: vec![node.to_owned()], namespace: namespace.to_owned(), omit_pods: is_node };
    let node = sample(session, request).await?.pop().unwrap_or_default();
    if !node.error.is_empty() {
        return Err(CliError::Local(node.error));
    }
    let row = |name: &str, usage: Option<ResourceUsage>| {
        let mut row = amounts(&usage.unwrap_or_default());
        row["name"] = name.into();
        row
    };
    if is_node {
        return Ok(json!([row(name, node.usage)]));
    }
    let pods = node.pods.iter().filter(|pod| pod.uid == object.uid());
    Ok(pods.flat_map(|pod| &pod.containers).map(|container| row(&container.name, container.usage)).collect())
}

pub(super) fn amounts(usage: &ResourceUsage) -> Value {
    json!({"millicores": usage.cpu_nanocores.div_ceil(1_000_000), "memory": usage.memory_bytes})
}

pub(super) async fn sample(session: &Session, request: SampleRequest) -> Result<Vec<NodeSample>, CliError> {
    let conn = session.conn()?;
    let reply = conn.call(|_| async { conn.metrics().sample(request.clone()).await });
    Ok(reply.await?.into_inner().nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shown_kinds_can_be_requested() {
        assert!(Subject::parse("Pod", "default", "web").is_some());
        assert!(Subject::parse("Node", "", "n1").is_some());
        for (kind, namespace, name) in [
            ("Secret", "default", "login"),
            ("ConfigMap", "default", "settings"),
            ("Pod", "", "web"),
            ("Pod", "default", ""),
            ("Node", "default", "n1"),
        ] {
            assert!(Subject::parse(kind, namespace, name).is_none(), "{kind}/{namespace}/{name}");
        }
    }
}
