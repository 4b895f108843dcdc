//! `label` and `annotate`.

use futures::StreamExt;
use serde_json::{Map, Value, json};
use trellis_client::{Patch, PatchParams, Written};

use super::choice::Choice;
use super::concurrent::{self, Subject};
use super::printer::Printer;
use super::{DryRun, Failures, select};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::Source;
use crate::output::{self, Output, OutputParser};
use crate::selector::SelectorFlag;
use crate::session::{self, Session, identity};
use crate::target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis label pod web-1 tier=front
  trellis label pods --all canary-            # remove the label from every Pod
  trellis label node n1 zone=b --overwrite";
pub(crate) const ANNOTATE_EXAMPLES: &str = "Examples:
  trellis annotate deploy/web owner=team-a
  trellis annotate deploy/web owner-";

/// Which map of the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Field {
    /// metadata.labels
    Labels,
    /// metadata.annotations
    Annotations,
}

/// Arguments of `label` and `annotate`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…, then KEY=VALUE to set, KEY- to remove
    #[arg(value_name = "RESOURCE|CHANGE")]
    args: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Overwrite existing values
    #[arg(long)]
    overwrite: bool,
    /// Select every object of the type in the namespace
    #[arg(long)]
    all: bool,
    /// Print the current values instead of changing them
    #[arg(long)]
    list: bool,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print the objects in this format; also jsonpath=TEMPLATE or jsonpath-file=FILE
    #[arg(short, long, value_parser = OutputParser::Write, conflicts_with = "list")]
    output: Option<Output>,
}

fn changes(words: &[String]) -> Result<Map<String, Value>, CliError> {
    let mut out = Map::new();
    for w in words {
        let (k, v) = match (w.split_once('='), w.strip_suffix('-')) {
            (Some((k, v)), _) => (k, json!(v)),
            (None, Some(k)) => (k, Value::Null),
            (None, None) => {
                return Err(CliError::Usage(format!("{w:?}: write KEY=VALUE to set, KEY- to remove")));
            }
        };
        if k.is_empty() || out.insert(k.to_owned(), v).is_some() {
            return Err(CliError::Usage(format!("{w:?}: a key must not be empty or repeated")));
        }
    }
    Ok(out)
}

/// Changes the map of each object.
pub(crate) async fn run(session: Session, args: Args, field: Field) -> Result<(), CliError> {
    let (verb, name, one, done) = match field {
        Field::Labels => ("label", "labels", "label", "labeled"),
        Field::Annotations => ("annotate", "annotations", "annotation", "annotated"),
    };
    let (resources, words) =
        if args.source.is_empty() { target::split_changes(&args.args) } else { (Vec::new(), args.args.clone()) };
    let changes = changes(&words)?;
    // To list is to look.
    if args.list && !changes.is_empty() {
        return Err(CliError::Usage(format!("--list changes nothing; leave it out to set or remove {name}")));
    }
    let choice = Choice { labels: args.selector.as_ref(), all: args.all, type_alone: args.list, ..Choice::default() };
    let (targets, unusable) = choice.targets_or_manifests(verb, &resources, &args.source, &session).await?;
    if changes.is_empty() && !args.list {
        return Err(CliError::Usage(format!("at least one {one} update is required")));
    }
    let params = args.dry_run.patch_params(&format!("kubectl-{verb}"));
    let mut printer = Printer::new(args.output.as_ref(), args.dry_run);
    let mut failures = Failures::of(&unusable);
    let objects = select(&session, &targets, args.selector.as_ref(), &mut failures).await?;
    if args.list {
        for (_, object) in &objects {
            for (k, v) in object["metadata"][name].as_object().into_iter().flatten() {
                output::print(&format!("{k}={}\n", v.as_str().unwrap_or_default()))?;
            }
        }
        return failures.end();
    }
    let word = match (field, changes.values().all(Value::is_null)) {
        (Field::Labels, true) => "unlabeled",
        _ => done,
    };
    let update = Update { field: name, changes, overwrite: args.overwrite, params };
    let mut results = concurrent::calls(
        &objects,
        |(kind, object)| Subject::of(*kind, object),
        |(kind, object)| update.send(&session, *kind, object),
    );
    while let Some(((kind, object), result)) = results.next().await {
        match failures.take(result)? {
            Some(Some(written)) => {
                session::warn(&written.warnings);
                printer.add(*kind, written.object, word)?;
            }
            Some(None) => printer.add(*kind, object.clone(), &format!("not {done}"))?,
            None => {}
        }
    }
    printer.end()?;
    failures.end()
}

struct Update {
    field: &'static str,
    changes: Map<String, Value>,
    overwrite: bool,
    params: PatchParams,
}

impl Update {
    /// Returns `None` if the object needs no change.
    async fn send(&self, session: &Session, kind: Kind, object: &Value) -> Result<Option<Written>, CliError> {
        let now = &object["metadata"][self.field];
        let taken =
            self.changes.iter().find(|(k, v)| !v.is_null() && now[k.as_str()].is_string() && now[k.as_str()] != **v);
        if !self.overwrite
            && let Some((k, _)) = taken
        {
            let value = now[k.as_str()].as_str().unwrap_or_default();
            return Err(CliError::Local(format!("'{k}' already has a value ({value}), and --overwrite is false")));
        }
        let same = self.changes.iter().all(|(k, v)| match now.get(k) {
            Some(old) => old == v,
            None => v.is_null(),
        });
        if same {
            return Ok(None);
        }
        let patch = Patch::Merge(json!({"metadata": {(self.field): self.changes}}));
        let (namespace, name) = identity(object);
        let api = session.api(kind, namespace)?;
        session.run(api.patch(name, &self.params, &patch)).await.map(Some)
    }
}
