//! `scale`: the number of replicas.

use serde_json::{Value, json};

use super::choice::Choice;
use super::{DryRun, Failures, select, unless_changed};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::session::{Session, identity};

pub const EXAMPLES: &str = "Examples:
  trellis scale deploy/web --replicas=5
  trellis scale deploy web api --replicas=0
  trellis scale deploy --all --replicas=0
  trellis scale deploy/web --current-replicas=5 --replicas=3";

/// Arguments of `scale`.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE", required = true)]
    resources: Vec<String>,
    /// Desired number of replicas
    #[arg(long)]
    replicas: u32,
    /// Scale only if the current desired number is this
    #[arg(long)]
    current_replicas: Option<u32>,
    /// Label selector, such as app=web
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: String,
    /// Select every object of the type in the namespace
    #[arg(long)]
    all: bool,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
}

/// Sets the number of replicas.
pub async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let choice = Choice { labels: &args.selector, all: args.all, ..Choice::default() };
    let targets = choice.targets(&session, &args.resources).await?;
    if let Some(t) = targets.iter().find(|t| !t.kind.has_subresource("scale")) {
        return Err(CliError::Usage(format!("{} cannot be scaled", t.kind.qualified_plural())));
    }
    let mut failures = Failures::new();
    let found = select(&session, &targets, &args.selector, &mut failures).await?;
    if found.is_empty() && failures.count == 0 {
        return Err(CliError::Local("no objects passed to scale".into()));
    }
    for (kind, object) in found {
        if let Some(o) = failures.take(one(&session, kind, &object, &args).await)? {
            output::print(&format!("{} scaled{}\n", output::name_of(kind, &o), args.dry_run.suffix()))?;
        }
    }
    failures.end()
}

async fn one(session: &Session, kind: Kind, object: &Value, args: &Args) -> Result<Value, CliError> {
    let (namespace, name) = identity(object);
    let dry_run = args.dry_run.is_on();
    let Some(expected) = args.current_replicas else {
        let patch = scaled(kind, args.replicas);
        return session.patch(kind, namespace, name, &patch, dry_run).await;
    };
    unless_changed(async || {
        let now = session.get(kind, namespace, name).await?;
        session.patch(kind, namespace, name, &if_still(kind, &now, expected, args.replicas)?, dry_run).await
    })
    .await
}

/// The patch that sets the number of replicas.
fn scaled(kind: Kind, replicas: u32) -> Value {
    kind.replicas_path().into_iter().rfold(json!(replicas), |inner, field| json!({ field: inner }))
}

/// The patch for an object that is to have `expected` replicas now.
fn if_still(kind: Kind, now: &Value, expected: u32, replicas: u32) -> Result<Value, CliError> {
    let found = kind.replicas_path().into_iter().fold(now, |value, field| &value[field]).as_u64().unwrap_or(1);
    if found != u64::from(expected) {
        return Err(CliError::Local(format!("expected replicas to be {expected}, was {found}")));
    }
    let mut patch = scaled(kind, replicas);
    patch["metadata"] = json!({"resourceVersion": now["metadata"]["resourceVersion"]});
    Ok(patch)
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
}
