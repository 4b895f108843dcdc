//! `replace`: overwrites existing objects, or deletes and recreates them.

use std::time::Duration;

use tokio::time::Instant;
use trellis_client::{DeleteParams, PostParams};

use super::until::{self, Awaited};
use super::write;
use crate::error::CliError;
use crate::manifest::{self, Manifest, Source};
use crate::session::{Session, identity};
use crate::{duration, output};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis replace -f web.yaml
  trellis replace --force -f pod.yaml    # delete and recreate, to change immutable fields";

/// Arguments of `replace`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    options: write::Options,
    /// Delete the objects, wait until they are gone, and create them again
    #[arg(long)]
    force: bool,
    /// With --force: seconds that Pods get to terminate [default: each Pod's own]
    #[arg(long, value_name = "SECONDS", requires = "force", allow_negative_numbers = true)]
    grace_period: Option<i64>,
    /// With --force: how long to wait for deletion [default: 5m]
    #[arg(long, value_parser = duration::limit, requires = "force")]
    timeout: Option<Duration>,
}

/// Replaces every manifest.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    if args.force && args.options.dry_run.is_on() {
        return Err(CliError::Usage("--dry-run cannot be used with --force".into()));
    }
    let mut loaded = manifest::load("replace", &args.source, &session, args.options.validate).await?;
    if !args.force {
        return write::all(&session, loaded, write::Action::REPLACE, &args.options).await;
    }
    let trial = PostParams { dry_run: true, ..write::create_params() };
    for m in &mut loaded.manifests {
        if let Some(metadata) = m.object["metadata"].as_object_mut() {
            metadata.retain(|field, _| !matches!(field.as_str(), "resourceVersion" | "uid"));
        }
        let api = session.api(m.kind, identity(&m.object).0)?;
        // Delete nothing if the replacement would be refused. AlreadyExists and an exceeded quota are expected while
        // the old object is there.
        match session.run(api.create_with(&trial, &m.object)).await {
            Err(e) if e.is_invalid() || e.is_unreachable() || e.is_forbidden_regardless_of_quota() => return Err(e),
            _ => {}
        }
    }
    delete(&session, &loaded.manifests, &args).await?;
    write::all(&session, loaded, write::Action::create(write::Action::REPLACE.manager, "replaced"), &args.options).await
}

async fn delete(session: &Session, manifests: &[Manifest], args: &Args) -> Result<(), CliError> {
    let how = DeleteParams { grace_period_seconds: args.grace_period.filter(|g| *g >= 0), ..DeleteParams::default() };
    let mut leaving = Vec::new();
    for m in manifests {
        let (namespace, name) = identity(&m.object);
        let api = session.api(m.kind, namespace)?;
        match session.run(api.delete(name, &how)).await {
            Ok(deleted) => {
                if args.options.output.is_none() {
                    output::print(&format!("{} {name:?} deleted\n", m.kind.qualified_singular()))?;
                }
                if !deleted.is_gone {
                    let uid = deleted.object["metadata"]["uid"].as_str().unwrap_or_default();
                    leaving.push(Awaited::new(m.kind, namespace, name, uid));
                }
            }
            Err(e) if e.is_not_found() => {}
            Err(e) => return Err(e),
        }
    }
    let timeout = args.timeout.filter(|t| !t.is_zero()).unwrap_or(Duration::from_secs(300));
    let late = until::until(session, leaving, "", Some(Instant::now() + timeout), |a, now| Ok(a.is_gone(now))).await?;
    late.first().map_or(Ok(()), |a| Err(CliError::Timeout(format!("waiting for {} to be deleted", a.id()))))
}
