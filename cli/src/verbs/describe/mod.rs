//! `describe`: an object's details and Events.
//!
//! Any kind gets its metadata and an outline of its fields. To improve on that, add a file and a line in [`details`].

mod autoscaler;
mod claim;
mod daemon_set;
mod deployment;
pub(super) mod events;
mod generic;
mod job;
mod node;
mod quota;
mod replica_set;
mod secret;
mod service;
mod stateful_set;

use std::fmt::Write as _;

use serde_json::Value;

use super::Failures;
use super::choice::Choice;
use crate::error::CliError;
use crate::global::Global;
use crate::kinds::{self, Kind};
use crate::manifest::Source;
use crate::output::{self, columns};
use crate::session::{Query, Row, Session, identity};
use crate::target::Target;

pub const EXAMPLES: &str = "Examples:
  trellis describe pod web-1
  trellis describe pod web                # every Pod whose name starts with web
  trellis describe service web
  trellis describe deploy -l app=web";

/// Arguments of `describe`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// TYPE [NAME…] or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Label selector, such as app=web
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: String,
    /// Search all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
}

/// Adds what is specific to the object's kind.
async fn details(session: &Session, object: &Value, out: &mut Description<'_>) -> Result<(), CliError> {
    match out.kind.id() {
        ("", "Node") => node::describe(session, object, out).await?,
        ("", "PersistentVolume") => out.columns(&["Status", "Claim", "Capacity", "Node"]),
        ("", "PersistentVolumeClaim") => claim::describe(session, object, out).await?,
        ("", "ResourceQuota") => quota::describe(object, out),
        ("", "Pod") => out.columns(&["Status", "Ready", "Restarts"]),
        ("", "Secret") => secret::describe(object, out),
        ("", "Service") => service::describe(session, object, out).await?,
        ("apps", "DaemonSet") => daemon_set::describe(object, out),
        ("apps", "Deployment") => deployment::describe(object, out),
        ("apps", "ReplicaSet") | ("", "ReplicationController") => replica_set::describe(object, out),
        ("apps", "StatefulSet") => stateful_set::describe(object, out),
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaler::describe(object, out),
        ("batch", "CronJob") => job::describe_cron_job(object, out),
        ("batch", "Job") => job::describe(object, out),
        _ => {}
    }
    Ok(())
}

/// Describes each object.
pub async fn run(global: &Global, args: Args) -> Result<(), CliError> {
    let session = Session::open(global);
    let choice = Choice { labels: &args.selector, type_alone: true, ..Choice::default() };
    let (targets, unusable) = choice.targets_or_manifests("describe", &args.resources, &args.source, &session).await?;
    session.conn()?;
    let mut failures = Failures::of(&unusable);
    let mut separator = "";
    for target in &targets {
        for row in failures.take(find(&session, target, &args).await)?.unwrap_or_default() {
            let mut description = Description::new(target.kind, &row);
            details(&session, &row.object, &mut description).await?;
            let events = events::of(&session, target.kind, &row.object).await?;
            output::print(&format!("{separator}{}{events}", description.render()))?;
            separator = "\n\n";
        }
    }
    if separator.is_empty() && failures.count == 0 {
        super::nothing_found(&session, &targets, args.all_namespaces);
    }
    failures.end()
}

/// As in kubectl, a name that no object has is a prefix.
async fn find(session: &Session, target: &Target, args: &Args) -> Result<Vec<Row>, CliError> {
    let namespace = target.namespace.clone().or_else(|| session.namespace_for(target.kind, args.all_namespaces));
    let query = Query { namespace, labels: args.selector.clone(), ..Default::default() };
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
        let meta = &row.object["metadata"];
        let text = generic::plain;
        out.field("Name", text(&meta["name"]));
        if kind.namespaced() {
            out.field("Namespace", text(&meta["namespace"]));
        }
        out.field("Labels", pairs(&meta["labels"]));
        out.field("Annotations", pairs(&meta["annotations"]));
        out.field("Created", text(&meta["creationTimestamp"]));
        if meta["deletionTimestamp"].is_string() {
            out.field("Deleted", text(&meta["deletionTimestamp"]));
        }
        if let Some(owner) = super::controller(&row.object) {
            out.field("Controlled By", format!("{}/{}", text(&owner["kind"]), text(&owner["name"])));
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

fn pairs(map: &Value) -> String {
    let shown = map.as_object().into_iter().flatten().filter(|(k, _)| *k != trellis_model::apply::LAST_APPLIED);
    let mut lines: Vec<String> = shown.map(|(k, v)| format!("{k}={}", generic::plain(v))).collect();
    lines.sort();
    if lines.is_empty() { columns::NONE.to_owned() } else { lines.join("\n") }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::kinds::builtin;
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
