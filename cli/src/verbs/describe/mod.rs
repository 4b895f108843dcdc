//! `describe`: an object's details and Events.
//!
//! Any kind gets its metadata and an outline of its fields. To improve on that, add an arm to [`summary::describe`].

pub(super) mod events;
mod generic;
mod node;
mod service;
mod summary;

use std::fmt::Write as _;

use futures::StreamExt;
use serde_json::Value;
use trellis_client::k8s_openapi::api::core::v1::Pod;
use trellis_client::object::{Labels, Named, items, map, text};
use trellis_model::{AnyObject, k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta, storage};

use super::Failures;
use super::choice::Choice;
use super::concurrent::{self, Subject};
use crate::error::CliError;
use crate::kinds::{self, Kind, builtin};
use crate::manifest::Source;
use crate::output::{self, columns};
use crate::selector::{SelectorFlag, query_text};
use crate::session::{Query, Row, Session, identity};
use crate::target::Target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis describe pod web-1
  trellis describe pod web                # every Pod whose name starts with web
  trellis describe service web
  trellis describe deploy -l app=web";

/// Arguments of `describe`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE [NAME…] or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Search all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
}

/// Adds what is specific to the object's kind.
async fn details(session: &Session, object: &Value, out: &mut Description<'_>) -> Result<(), CliError> {
    let Some(resource) = builtin::resource(out.kind) else { return Ok(()) };
    match AnyObject::from_value(resource, object).map_err(CliError::local)?.0 {
        AnyObject::Node(node) => node::describe(session, &node, out).await?,
        AnyObject::Service(service) => service::describe(session, &service, out).await?,
        AnyObject::PersistentVolumeClaim(claim) => {
            let mut pods: Vec<Pod> = session.list_typed(&Query::in_namespace(claim.namespace())).await?;
            pods.retain(|pod| storage::claims_of(pod).any(|(_, name)| name == claim.name()));
            out.columns(&["Status", "StorageClass", "Volume", "Capacity"]);
            out.field("Used By", joined(pods.iter().map(Named::name), "\n"));
        }
        object => summary::describe(&object, out),
    }
    Ok(())
}

/// Describes each object.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let choice = Choice { labels: args.selector.as_ref(), type_alone: true, ..Choice::default() };
    let (targets, unusable) = choice.targets_or_manifests("describe", &args.resources, &args.source, &session).await?;
    session.conn()?;
    let mut failures = Failures::of(&unusable);
    let mut separator = "";
    for target in &targets {
        let rows = failures.take(find(&session, target, &args).await)?.unwrap_or_default();
        let mut texts = concurrent::calls(
            &rows,
            // Each claim's description holds all Pods of its Namespace in memory.
            |row| Subject::of(target.kind, &row.object).alone_if(target.kind == Kind::CLAIM),
            |row| one(&session, target.kind, row),
        );
        while let Some((_, described)) = texts.next().await {
            output::print(&format!("{separator}{}", described?))?;
            separator = "\n\n";
        }
    }
    if separator.is_empty() && failures.count == 0 {
        super::nothing_found(&session, &targets, args.all_namespaces);
    }
    failures.end()
}

async fn one(session: &Session, kind: Kind, row: &Row) -> Result<String, CliError> {
    let mut description = Description::new(kind, row);
    details(session, &row.object, &mut description).await?;
    let events = events::of(session, kind, &row.object).await?;
    Ok(description.render() + &events)
}

/// As in kubectl, a name that no object has is a prefix.
async fn find(session: &Session, target: &Target, args: &Args) -> Result<Vec<Row>, CliError> {
    let namespace = target.namespace.clone().or_else(|| session.namespace_for(target.kind, args.all_namespaces));
    let query = Query { namespace, labels: query_text(args.selector.as_ref()), ..Default::default() };
    let Some(name) = &target.name else { return Ok(session.list_rows(target.kind, &query).await?.0) };
    let missing = match session.get_row(target.kind, query.namespace.as_ref().unwrap_or(&session.namespace), name).await
    {
        Err(e) if e.is_not_found() && args.source.is_empty() => e,
        found => return Ok(vec![found?]),
    };
    let (mut rows, _) = session.list_rows(target.kind, &query).await?;
    rows.retain(|row| identity(&row.object).1.starts_with(name));
    if rows.is_empty() { Err(missing) } else { Ok(rows) }
}

/// A description: aligned summary fields, then a body.
struct Description<'a> {
    kind: Kind,
    row: &'a Row,
    fields: Vec<(String, String)>,
    /// Starts as the outline of all fields. A kind may append to it or replace it.
    body: String,
}

impl<'a> Description<'a> {
    fn new(kind: Kind, row: &'a Row) -> Self {
        let mut out = Description { kind, row, fields: Vec::new(), body: generic::body(&row.object) };
        let meta: ObjectMeta = serde_json::from_value(row.object["metadata"].clone()).unwrap_or_default();
        out.field("Name", text(&meta.name));
        if kind.namespaced() {
            out.field("Namespace", text(&meta.namespace));
        }
        out.field("Labels", pairs(&meta.labels));
        out.field("Annotations", pairs(&meta.annotations));
        out.field("Created", meta.creation_timestamp.map(|time| time.0.to_string()).unwrap_or_default());
        if let Some(time) = meta.deletion_timestamp {
            out.field("Deleted", time.0.to_string());
        }
        if let Some(owner) = items(&meta.owner_references).find(|owner| owner.controller == Some(true)) {
            out.field("Controlled By", format!("{}/{}", owner.kind, owner.name));
        }
        if let Some(selector) = kind.selector_of(&row.object).and_then(|s| kinds::selector_text(s).ok()) {
            out.field("Selector", selector);
        }
        out
    }

    /// Adds a summary line. The value may have several lines.
    fn field(&mut self, name: &str, value: impl Into<String>) {
        self.fields.push((format!("{name}:"), value.into()));
    }

    /// Adds a summary line for each of these columns of `get`.
    fn columns(&mut self, headers: &[&str]) {
        for header in headers {
            self.field(header, columns::cell(self.kind, self.row, header));
        }
    }

    fn render(&self) -> String {
        let width = self.fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0) + 2;
        let mut out = String::new();
        for (name, value) in &self.fields {
            let indented = value.replace('\n', &format!("\n{}", " ".repeat(width)));
            // Writing to a String cannot fail.
            let _ = writeln!(out, "{name:<width$}{indented}");
        }
        output::escaped(&(out + &self.body))
    }
}

fn pairs(all: &Option<Labels>) -> String {
    let shown = map(all).iter().filter(|(key, _)| *key != trellis_model::apply::LAST_APPLIED);
    let mut lines: Vec<String> = shown.map(|(key, value)| format!("{key}={value}")).collect();
    lines.sort();
    joined(lines.iter().map(String::as_str), "\n")
}

fn joined<'a>(words: impl Iterator<Item = &'a str>, separator: &str) -> String {
    let words: Vec<&str> = words.collect();
    if words.is_empty() { columns::NONE.to_owned() } else { words.join(separator) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    async fn described(kind: Kind, object: Value) -> String {
        let kind = builtin::all().complete(kind);
        let row = builtin::row(kind, object);
        let mut out = Description::new(kind, &row);
        details(&Session::without_context(), &row.object, &mut out).await.unwrap();
        out.render()
    }

    #[tokio::test]
    async fn a_pod_has_a_summary_and_an_outline() {
        let pod = json!({"apiVersion":"v1","kind":"Pod","metadata":{"name":"web-1","namespace":"default","labels":{"b":"2","a":"1"},
              "creationTimestamp":"2026-01-01T00:00:00Z","ownerReferences":[{"kind":"ReplicaSet","name":"web","controller":true}]},
            "spec":{"nodeName":"n1","containers":[{"name":"c","image":"x","args":["a","b"]}]},
            "status":{"phase":"Running","hostIP":"172.30.0.11","conditions":[{"type":"Ready","status":"False","reason":"ContainersNotReady","message":"\x1b[2J"}]}});
        assert_eq!(
            described(Kind::POD, pod).await,
            "Name:           web-1\n\
             Namespace:      default\n\
             Labels:         a=1\n                b=2\n\
             Annotations:    <none>\n\
             Created:        2026-01-01T00:00:00Z\n\
             Controlled By:  ReplicaSet/web\n\
             Status:         Running\n\
             Ready:          0/1\n\
             Restarts:       0\n\
             Spec:\n  Node Name:  n1\n  Containers:\n    c:\n      Image:  x\n      Args:  a b\n\
             Status:\n  Phase:  Running\n  Host IP:  172.30.0.11\n  Conditions:\n    Type    Status   Reason               Message\n    Ready   False    ContainersNotReady   ^[[2J\n"
        );
    }

    #[tokio::test]
    async fn each_workload_counts_replicas_its_own_way() {
        let o = json!({"spec":{"replicas":4,"selector":{"matchLabels":{"a":"b"}}},"status":{"replicas":3,"readyReplicas":2,
            "availableReplicas":1,"updatedReplicas":3,"unavailableReplicas":2}});
        let set = described(Kind::REPLICA_SET, o.clone()).await;
        assert!(set.contains("a=b\n") && set.contains("3 current / 4 desired, 2 ready, 1 available"), "{set}");
        let deployment = described(Kind::DEPLOYMENT, o).await;
        assert!(deployment.contains("4 desired | 3 updated | 3 total | 1 available | 2 unavailable"), "{deployment}");
    }

    #[tokio::test]
    async fn stateful_sets_and_daemon_sets_summarize_their_status() {
        let kind = |name: &str| builtin::all().named(name).unwrap();
        let spec =
            json!({"replicas": 3, "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}});
        let set = described(kind("sts"), json!({"spec": spec, "status": {"replicas": 2, "readyReplicas": 1}})).await;
        assert!(set.contains("3 desired | 2 total | 0 updated | 1 ready | 0 available"), "{set}");
        assert!(set.contains("\nPartition:"), "{set}");
        let status = json!({"desiredNumberScheduled": 3, "currentNumberScheduled": 2, "numberMisscheduled": 1});
        let set = described(kind("ds"), json!({"status": status})).await;
        assert!(set.contains("3 desired | 2 scheduled | 0 updated | 0 available | 1 misscheduled"), "{set}");
    }

    #[tokio::test]
    async fn secret_values_are_not_shown() {
        let text = described(Kind::SECRET, json!({"metadata":{"name":"s"},"data":{"pw":"aHVudGVyMg=="}})).await;
        assert!(text.contains("pw:  7 bytes") && !text.contains("aHV"), "{text}");
    }
}
