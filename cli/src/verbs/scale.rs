//! `scale`: the number of replicas.

use futures::StreamExt;
use serde_json::{Value, json};
use trellis_client::{Patch, Written};
use trellis_model::merge::rfc7386;

use super::choice::Choice;
use super::concurrent::{self, Subject};
use super::printer::Printer;
use super::{DryRun, Failures, select, unless_changed};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::Source;
use crate::output::{Output, OutputParser};
use crate::selector::SelectorFlag;
use crate::session::{self, Session, identity};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis scale deploy/web --replicas=5
  trellis scale deploy web api --replicas=0
  trellis scale deploy --all --replicas=0
  trellis scale deploy/web --current-replicas=5 --replicas=3";

/// Arguments of `scale`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Desired number of replicas
    #[arg(long)]
    replicas: u32,
    /// Scale only if the current desired number is this
    #[arg(long)]
    current_replicas: Option<u32>,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Select every object of the type in the namespace
    #[arg(long)]
    all: bool,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print the objects in this format; also jsonpath=TEMPLATE or jsonpath-file=FILE
    #[arg(short, long, value_parser = OutputParser::Write)]
    output: Option<Output>,
}

/// Sets the number of replicas.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let choice = Choice { labels: args.selector.as_ref(), all: args.all, ..Choice::default() };
    let (mut targets, unusable) = choice.targets_or_manifests("scale", &args.resources, &args.source, &session).await?;
    // A file usually holds Services and ConfigMaps beside its workloads.
    if !args.source.is_empty() && targets.iter().any(|t| t.kind.has_subresource("scale")) {
        targets.retain(|t| t.kind.has_subresource("scale"));
    }
    if let Some(t) = targets.iter().find(|t| !t.kind.has_subresource("scale")) {
        return Err(CliError::Usage(format!("{} cannot be scaled", t.kind.qualified_plural())));
    }
    let mut failures = Failures::of(&unusable);
    let found = select(&session, &targets, args.selector.as_ref(), &mut failures).await?;
    if found.is_empty() && failures.count == 0 {
        return Err(CliError::Local("no objects passed to scale".into()));
    }
    let mut printer = Printer::new(args.output.as_ref(), args.dry_run);
    let mut results = concurrent::calls(
        &found,
        |(kind, object)| Subject::of(*kind, object),
        |(kind, object)| one(&session, *kind, object.clone(), &args),
    );
    while let Some(((kind, _), result)) = results.next().await {
        if let Some(scaled) = failures.take(result)? {
            session::warn(&scaled.warnings);
            printer.add(*kind, scaled.object, "scaled")?;
        }
    }
    printer.end()?;
    failures.end()
}

/// Scales an object through its subresource, and returns it with the new number.
async fn one(session: &Session, kind: Kind, mut object: Value, args: &Args) -> Result<Written, CliError> {
    let (namespace, name) = identity(&object);
    let params = args.dry_run.patch_params("kubectl");
    let api = session.api(kind, namespace)?;
    let scale = unless_changed(async || {
        let patch = match args.current_replicas {
            None => json!({"spec": {"replicas": args.replicas}}),
            Some(expected) => if_still(kind, &session.get(kind, namespace, name).await?, expected, args.replicas)?,
        };
        session.run(api.patch_subresource("scale", name, &params, &Patch::Merge(patch))).await
    })
    .await?;
    if args.output.as_ref().is_some_and(Output::shows_objects) && !params.dry_run {
        return Ok(Written { object: session.get(kind, namespace, name).await?, ..scale });
    }
    let change = kind.replicas_path().into_iter().rfold(json!(args.replicas), |inner, field| json!({field: inner}));
    rfc7386(&mut object, &change);
    Ok(Written { object, ..scale })
}

/// The patch for the Scale of an object that is to have `expected` replicas now.
fn if_still(kind: Kind, now: &Value, expected: u32, replicas: u32) -> Result<Value, CliError> {
    let found = kind.replicas_path().into_iter().fold(now, |value, field| &value[field]).as_u64().unwrap_or(0);
    if found != u64::from(expected) {
        return Err(CliError::Local(format!("expected replicas to be {expected}, was {found}")));
    }
    Ok(json!({"metadata": {"resourceVersion": now["metadata"]["resourceVersion"]}, "spec": {"replicas": replicas}}))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn the_replicas_there_are_looked_at_in_the_revision_that_is_changed() {
        let now = |replicas: u32| json!({"metadata": {"resourceVersion": "7"}, "spec": {"replicas": replicas}});
        let patch = if_still(Kind::DEPLOYMENT, &now(5), 5, 3).unwrap();
        assert_eq!(patch, json!({"metadata": {"resourceVersion": "7"}, "spec": {"replicas": 3}}));
        let told = if_still(Kind::DEPLOYMENT, &now(4), 5, 3).unwrap_err().to_string();
        assert_eq!(told, "error: expected replicas to be 5, was 4");
    }

    /// Only a custom resource can lack the field.
    #[test]
    fn an_object_without_replicas_has_none() {
        let refusal = if_still(Kind::DEPLOYMENT, &json!({"spec": {}}), 1, 3).unwrap_err().to_string();
        assert_eq!(refusal, "error: expected replicas to be 1, was 0");
    }
}
