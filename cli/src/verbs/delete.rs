//! `delete`: objects by name, selector or manifest.

use std::time::Duration;

use futures::StreamExt;
use serde_json::{Value, json};
use tokio::time::Instant;
use trellis_client::{DeleteParams, Deleted, PropagationPolicy};

use super::choice::Choice;
use super::concurrent::{self, Subject};
use super::until::{self, Awaited};
use super::{DryRun, Failures};
use crate::duration;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::{self, Loaded, Source, Validate};
use crate::output;
use crate::selector::{SelectorFlag, query_text};
use crate::session::{Query, Session, identity};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis delete pod web-1
  trellis delete deploy/web
  trellis delete -f web.yaml --ignore-not-found
  trellis delete pods -l app=web --grace-period=1
  trellis delete pods -A --field-selector=status.phase=Failed";

/// Arguments of `delete`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Field selector, such as status.phase=Failed
    #[arg(long, value_parser = SelectorFlag::fields)]
    field_selector: Option<SelectorFlag>,
    /// Select every object of the type in the namespace
    #[arg(long)]
    all: bool,
    /// In all namespaces, with -l, --field-selector or --all
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Seconds that Pods get to terminate; 0 counts as 1 without --force
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    grace_period: Option<i64>,
    /// Same as --grace-period=1
    #[arg(long, conflicts_with = "grace_period")]
    now: bool,
    /// Remove Pods from the API at once, without waiting for their node to stop them
    #[arg(long)]
    force: bool,
    /// Wait until the objects are gone
    #[arg(long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    wait: bool,
    /// How long to wait; 0 means no limit
    #[arg(long, value_parser = duration::limit, default_value = "0", allow_hyphen_values = true)]
    timeout: Duration,
    /// Do not fail if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Delete dependents after the object (background), before it (foreground), or keep them (orphan)
    #[arg(long, default_value = "background", value_parser = ["background", "foreground", "orphan"])]
    cascade: String,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print only TYPE/NAME for each object
    #[arg(short, long, value_parser = ["name"])]
    output: Option<String>,
}

impl Args {
    fn choice(&self) -> Choice<'_> {
        Choice {
            labels: self.selector.as_ref(),
            fields: self.field_selector.as_ref(),
            all: self.all,
            type_alone: false,
        }
    }

    fn report(&self, kind: Kind, namespace: &str, name: &str) -> String {
        let singular = kind.qualified_singular();
        if self.output.is_some() {
            return format!("{singular}/{name}\n");
        }
        let from = if kind.namespaced() { format!(" from {namespace} namespace") } else { String::new() };
        let forced = if self.force { " force" } else { "" };
        format!("{singular} {name:?}{forced} deleted{from}{}\n", self.dry_run.suffix())
    }

    /// Whether an object that is not there is no error. What was listed and not named may go meanwhile.
    fn may_be_gone(&self) -> bool {
        self.ignore_not_found || self.all || self.choice().selects()
    }
}

/// Deletes, and waits until they are gone.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let how = deletion(&args)?;
    let (victims, unusable) = victims(&session, &args).await?;
    session.conn()?;
    let mut failures = Failures::of(&unusable);
    if victims.is_empty() && unusable.is_empty() {
        eprintln!("No resources found");
        return Ok(());
    }
    if session.namespace_given && args.source.is_empty() && victims.iter().any(|(kind, ..)| !kind.namespaced()) {
        eprintln!("Warning: --namespace does not limit the deletion of cluster-scoped objects");
    }
    let mut leaving = Vec::new();
    let mut results = concurrent::calls(&victims, subject, |(kind, object)| one(&session, *kind, object, &how));
    while let Some(((kind, object), result)) = results.next().await {
        let (namespace, name) = identity(object);
        match result {
            Ok(deleted) => {
                output::print(&args.report(*kind, namespace, name))?;
                if !deleted.is_gone && !args.dry_run.is_on() {
                    let uid = deleted.object["metadata"]["uid"].as_str().unwrap_or_default();
                    leaving.push(Awaited::new(*kind, namespace, name, uid));
                }
            }
            Err(e) if args.may_be_gone() && e.is_not_found() => {}
            Err(e) => {
                failures.take::<()>(Err(e))?;
            }
        }
    }
    if args.wait {
        let deadline = (!args.timeout.is_zero()).then(|| Instant::now() + args.timeout);
        let late = until::until(&session, leaving, "", deadline, |a, now| Ok(a.is_gone(now))).await?;
        for a in late {
            failures.add(&CliError::Timeout(format!("waiting for {} to be deleted", a.id())));
        }
    }
    failures.end()
}

/// Roles and bindings are deleted strictly in order: a later one may be what permits deleting the earlier ones.
fn subject((kind, object): &Victim) -> Subject<'_> {
    Subject::of(*kind, object).alone_if(kind.group() == Kind::ROLE.group())
}

async fn one(session: &Session, kind: Kind, object: &Value, how: &DeleteParams) -> Result<Deleted<Value>, CliError> {
    let (namespace, name) = identity(object);
    let api = session.api(kind, namespace)?;
    session.run(api.delete(name, how)).await
}

fn deletion(args: &Args) -> Result<DeleteParams, CliError> {
    if args.force && (args.now || args.grace_period.is_some_and(|g| g > 0)) {
        return Err(CliError::Usage("--force cannot be used with a grace period greater than 0".into()));
    }
    let grace = match (args.now, args.force, args.grace_period) {
        (true, ..) => Some(1),
        (_, true, _) => Some(0),
        // As kubectl: without --force the node's word is waited for.
        (_, false, Some(0)) => Some(1),
        (_, _, g) => g.filter(|g| *g >= 0),
    };
    if args.force {
        eprintln!(
            "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. The resource may continue to run on the cluster indefinitely."
        );
    }
    let propagation_policy = match args.cascade.as_str() {
        "orphan" => PropagationPolicy::Orphan,
        "foreground" => PropagationPolicy::Foreground,
        _ => PropagationPolicy::Background,
    };
    let dry_run = args.dry_run.is_on();
    Ok(DeleteParams { grace_period_seconds: grace, propagation_policy, dry_run, ..DeleteParams::default() })
}

/// An object, of which only the namespace and the name may be known.
type Victim = (Kind, Value);

/// What is to go, and why some of the manifests name nothing that could.
async fn victims(session: &Session, args: &Args) -> Result<(Vec<Victim>, Vec<CliError>), CliError> {
    let choice = args.choice();
    if !args.source.is_empty() {
        choice.of_manifests(&args.resources)?;
        let Loaded { mut manifests, unusable } =
            manifest::load("delete", &args.source, session, Validate::Ignore).await?;
        // Last: it is emptied as soon as it is to go, and what is in it would not be found any more.
        manifests.sort_by_key(|m| m.kind == Kind::NAMESPACE);
        return Ok((manifests.into_iter().map(|m| (m.kind, m.object)).collect(), unusable));
    }
    let mut out = Vec::new();
    let targets = choice.targets(session, &args.resources).await?;
    if args.all_namespaces && targets.iter().any(|t| t.name.is_some()) {
        return Err(CliError::Usage("a resource cannot be deleted by name across all namespaces".into()));
    }
    for t in targets {
        match t.name {
            Some(name) => out.push((t.kind, json!({"metadata": {"namespace": session.namespace, "name": name}}))),
            None => {
                let query = Query {
                    namespace: session.namespace_for(t.kind, args.all_namespaces),
                    labels: query_text(args.selector.as_ref()),
                    fields: query_text(args.field_selector.as_ref()),
                    ..Default::default()
                };
                let (items, _) = session.list(t.kind, &query).await?;
                out.extend(items.into_iter().map(|object| (t.kind, object)));
            }
        }
    }
    Ok((out, Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    #[test]
    fn force_leaves_no_time() {
        for (typed, want) in [
            ("pod a", Some(None)),
            ("pod a --grace-period=0", Some(Some(1))),
            ("pod a --force", Some(Some(0))),
            ("pod a --force --grace-period=0", Some(Some(0))),
            ("pod a --force --grace-period=-1", Some(Some(0))),
            ("pod a --force --grace-period=60", None),
            ("pod a --force --now", None),
        ] {
            let args = P::parse_from(["x"].into_iter().chain(typed.split(' '))).a;
            assert_eq!(deletion(&args).ok().map(|d| d.grace_period_seconds), want, "{typed}");
        }
    }

    #[tokio::test]
    async fn only_roles_and_bindings_are_deleted_one_at_a_time() {
        for (kind, want) in [(Kind::CONFIG_MAP, 2), (Kind::ROLE_BINDING, 1), (Kind::CLUSTER_ROLE, 1)] {
            let victims = ["a", "b"].map(|name| (kind, json!({"metadata": {"name": name}})));
            let started = std::cell::Cell::new(0);
            let mut results = concurrent::calls(victims.as_slice(), subject, |_| {
                started.set(started.get() + 1);
                std::future::ready(Ok::<(), CliError>(()))
            });
            assert!(results.next().await.is_some());
            assert_eq!(started.get(), want, "{kind}");
        }
    }

    #[test]
    fn only_what_is_named_must_be_there() {
        for (typed, want) in [
            ("pod a", false),
            ("-f a.yaml", false),
            ("pod a --ignore-not-found", true),
            ("pods --all", true),
            ("pods -l app=web", true),
            ("pods --field-selector=status.phase=Failed", true),
        ] {
            let args = P::parse_from(["x"].into_iter().chain(typed.split(' '))).a;
            assert_eq!(args.may_be_gone(), want, "{typed}");
        }
    }
}
