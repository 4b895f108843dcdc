//! `rollout`: status, restart, pause, history and undo.

mod progress;
mod revision;

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;
use trellis_client::{Patch, PatchParams};

use super::choice::Choice;
use super::printer::Printer;
use super::until::{self, Awaited};
use super::{DryRun, Failures, select, unless_changed};
use crate::error::CliError;
use crate::kinds::{self, Kind};
use crate::manifest::Source;
use crate::output::{self, Format, Output, OutputParser, columns, table};
use crate::selector::SelectorFlag;
use crate::session::{Query, Session, identity};
use crate::target::Target;
use crate::{duration, yaml};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis rollout status deploy/web --timeout=60s
  trellis rollout status -f web.yaml
  trellis rollout restart deploy/web
  trellis rollout restart deploy -l app=web
  trellis rollout pause deploy/web
  trellis rollout resume deploy/web
  trellis rollout history deploy/web
  trellis rollout history deploy/web --revision=2
  trellis rollout undo deploy/web";

/// The template annotation that `restart` sets; changing the template starts a rollout.
const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

const MANAGER: &str = "kubectl-rollout";

const WORKLOADS: [Kind; 3] = [Kind::DEPLOYMENT, Kind::STATEFUL_SET, Kind::DAEMON_SET];

#[derive(clap::Args, Debug)]
pub(crate) struct Which {
    /// TYPE NAME… or TYPE/NAME…; TYPE alone means every such object in the namespace
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
}

impl Which {
    fn choice(&self) -> Choice<'_> {
        Choice { labels: self.selector.as_ref(), type_alone: true, ..Choice::default() }
    }

    async fn targets(&self, session: &Session) -> Result<(Vec<Target>, Vec<CliError>), CliError> {
        let (mut targets, unusable) =
            self.choice().targets_or_manifests("rollout", &self.resources, &self.source, session).await?;
        // A file usually holds Services and ConfigMaps beside its workloads.
        if !self.source.is_empty() && targets.iter().any(|t| WORKLOADS.contains(&t.kind)) {
            targets.retain(|t| WORKLOADS.contains(&t.kind));
        }
        match targets.iter().find(|t| !WORKLOADS.contains(&t.kind)) {
            Some(other) => Err(CliError::Usage(format!("{} do not support rollouts", other.kind.qualified_plural()))),
            None => Ok((targets, unusable)),
        }
    }
}

#[derive(clap::Args, Debug)]
pub(crate) struct Change {
    #[command(flatten)]
    which: Which,
    /// Print the objects in this format; also jsonpath=TEMPLATE or jsonpath-file=FILE
    #[arg(short, long, value_parser = OutputParser::Write)]
    output: Option<Output>,
}

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// Show the status of a rollout, and wait until it is complete
    Status {
        #[command(flatten)]
        which: Which,
        /// Wait until the rollout is complete
        #[arg(short, long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        watch: bool,
        /// How long to wait; 0 waits until the progress deadline
        #[arg(long, value_parser = duration::limit, default_value = "0", allow_hyphen_values = true)]
        timeout: Duration,
    },
    /// Replace every Pod, following the update strategy
    Restart(Change),
    /// Stop rolling out changes to the Pod template
    Pause(Change),
    /// Resume a paused rollout
    Resume(Change),
    /// List revisions, or show one
    History {
        #[command(flatten)]
        which: Which,
        /// Show this revision's Pod template
        #[arg(long, default_value = "0", hide_default_value = true)]
        revision: u64,
        /// Print the objects that record the revisions in this format
        #[arg(short, long, value_enum)]
        output: Option<Format>,
    },
    /// Roll back to an earlier revision
    Undo {
        #[command(flatten)]
        change: Change,
        /// The revision to restore; 0 means the previous one
        #[arg(long, default_value = "0")]
        to_revision: u64,
        /// Check the request without persisting it
        #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
        dry_run: DryRun,
    },
}

/// Runs the action on each workload.
pub(crate) async fn run(session: &Session, action: Action) -> Result<(), CliError> {
    let (which, mut printer) = match &action {
        Action::Status { which, .. } | Action::History { which, .. } => (which, Printer::new(None, DryRun::None)),
        Action::Restart(change) | Action::Pause(change) | Action::Resume(change) => {
            (&change.which, Printer::new(change.output.as_ref(), DryRun::None))
        }
        Action::Undo { change, dry_run, .. } => (&change.which, Printer::new(change.output.as_ref(), *dry_run)),
    };
    let (targets, unusable) = which.targets(session).await?;
    if !matches!(action, Action::Status { .. } | Action::History { .. }) {
        which.choice().refuse_blank_selector(&targets)?;
    }
    let mut failures = Failures::of(&unusable);
    for (kind, object) in select(session, &targets, which.selector.as_ref(), &mut failures).await? {
        let rollout = Rollout { session, kind, object };
        let done = match &action {
            Action::Status { watch, timeout, .. } => rollout.status(*watch, *timeout).await,
            Action::Restart(_) => rollout.restart(&mut printer).await,
            Action::Pause(_) => rollout.pause(true, &mut printer).await,
            Action::Resume(_) => rollout.pause(false, &mut printer).await,
            Action::History { revision, output, .. } => rollout.history(*revision, *output).await,
            Action::Undo { to_revision, dry_run, .. } => rollout.undo(*to_revision, *dry_run, &mut printer).await,
        };
        failures.take(done)?;
    }
    printer.end()?;
    failures.end()
}

struct Rollout<'a> {
    session: &'a Session,
    kind: Kind,
    object: Value,
}

impl Rollout<'_> {
    fn id(&self) -> String {
        output::name_of(self.kind, &self.object)
    }

    /// Returns the patched object.
    async fn patch(&self, patch: Value, params: &PatchParams) -> Result<Value, CliError> {
        let (namespace, name) = identity(&self.object);
        let api = self.session.api(self.kind, namespace)?;
        let written = self.session.run_and_warn(api.patch(name, params, &Patch::Merge(patch))).await?;
        Ok(written.object)
    }

    async fn status(&self, watch: bool, timeout: Duration) -> Result<(), CliError> {
        let (namespace, name) = identity(&self.object);
        let deadline = (!timeout.is_zero()).then(|| Instant::now() + timeout);
        let mut last = String::new();
        let awaited = Awaited::new(self.kind, namespace, name, "");
        let late = until::until(self.session, vec![awaited], "", deadline, |a, now| {
            let object = now.ok_or_else(|| a.kind.not_found(&a.name))?;
            let (text, done) = progress::of(self.kind, object)?;
            if text != last {
                output::print(&format!("{text}\n"))?;
                last = text;
            }
            Ok(done || !watch)
        });
        if late.await?.is_empty() {
            return Ok(());
        }
        Err(CliError::Timeout(format!("waiting for {} {name:?} to roll out", self.kind.name().to_lowercase())))
    }

    async fn restart(&self, printer: &mut Printer<'_>) -> Result<(), CliError> {
        refuse_if_paused(&self.object, "restart")?;
        let now = Timestamp::now().to_string();
        let patch = json!({"spec": {"template": {"metadata": {"annotations": {RESTARTED_AT: now}}}}});
        let patched = self.patch(patch, &PatchParams::apply(MANAGER)).await?;
        printer.add(self.kind, patched, "restarted")
    }

    async fn pause(&self, wanted: bool, printer: &mut Printer<'_>) -> Result<(), CliError> {
        let refuse = |why: &str| {
            Err(CliError::Local(format!("{} {:?} {why}", self.kind.qualified_plural(), identity(&self.object).1)))
        };
        if self.kind != Kind::DEPLOYMENT {
            return refuse("cannot be paused or resumed");
        }
        if (self.object["spec"]["paused"] == true) == wanted {
            return refuse(if wanted { "is already paused" } else { "is not paused" });
        }
        let patched = self.patch(json!({"spec": {"paused": wanted}}), &PatchParams::apply(MANAGER)).await?;
        printer.add(self.kind, patched, if wanted { "paused" } else { "resumed" })
    }

    /// The revisions, oldest first.
    async fn revisions(&self) -> Result<Vec<(u64, Value)>, CliError> {
        let labels = self.kind.selector_of(&self.object).map(kinds::selector_text).transpose()?.unwrap_or_default();
        let query = Query { namespace: Some(identity(&self.object).0.to_owned()), labels, ..Default::default() };
        let (mut all, _) = self.session.list(revision::kind(self.kind), &query).await?;
        let uid = &self.object["metadata"]["uid"];
        all.retain(|r| r["metadata"]["ownerReferences"].as_array().into_iter().flatten().any(|o| o["uid"] == *uid));
        let mut out: Vec<_> = all.into_iter().filter_map(|r| Some((revision::read(self.kind, &r)?.0, r))).collect();
        out.sort_by_key(|(n, _)| *n);
        Ok(out)
    }

    async fn history(&self, revision: u64, format: Option<Format>) -> Result<(), CliError> {
        let mut all = self.revisions().await?;
        if revision > 0 {
            all = vec![pick(&self.id(), &all, revision)?.clone()];
        }
        let text = match (format, all.first()) {
            (Some(format @ (Format::Json | Format::Yaml)), _) => {
                output::whole(format, all.into_iter().map(|(_, r)| r).collect(), revision > 0)
            }
            (Some(Format::Name), _) => {
                all.iter().map(|(_, r)| output::name_of(revision::kind(self.kind), r) + "\n").collect()
            }
            (_, Some((_, one))) if revision > 0 => {
                let (_, template) = revision::read(self.kind, one).unwrap_or_default();
                let template: String = yaml::write(&template).lines().map(|l| format!("  {l}\n")).collect();
                format!("{} with revision #{revision}\nPod Template:\n{template}\n", self.id())
            }
            _ => {
                let row = |(n, r): &(u64, Value)| {
                    let cause = r["metadata"]["annotations"]["kubernetes.io/change-cause"].as_str();
                    vec![n.to_string(), columns::one_line(cause.unwrap_or(columns::NONE).to_owned())]
                };
                let rows: Vec<_> = all.iter().map(row).collect();
                format!("{} \n{}\n", self.id(), table::render(["REVISION", "CHANGE-CAUSE"], &rows))
            }
        };
        output::print(&text)
    }

    async fn undo(&self, to: u64, dry_run: DryRun, printer: &mut Printer<'_>) -> Result<(), CliError> {
        let (namespace, name) = identity(&self.object);
        let result = unless_changed(async || {
            let now = self.session.get(self.kind, namespace, name).await?;
            refuse_if_paused(&now, "rollback")?;
            let all = self.revisions().await?;
            let (n, revision) = pick(&self.id(), &all, to)?;
            Ok(match revision::rollback(self.kind, &now, revision) {
                None => (now, format!("skipped rollback (current template already matches revision {n})")),
                Some(patch) => {
                    let patched = self.patch(patch, &dry_run.patch_params("kubectl")).await?;
                    (patched, format!("rolled back to revision {n}"))
                }
            })
        });
        let (object, done) = result.await?;
        printer.add(self.kind, object, &done)
    }
}

fn refuse_if_paused(object: &Value, action: &str) -> Result<(), CliError> {
    let name = identity(object).1;
    match object["spec"]["paused"] == true {
        false => Ok(()),
        true => Err(CliError::Local(format!(
            "you cannot {action} a paused deployment; resume it first with `trellis rollout resume deployment/{name}`"
        ))),
    }
}

/// Finds revision `number`; 0 means the one before the newest.
fn pick<'a>(id: &str, all: &'a [(u64, Value)], number: u64) -> Result<&'a (u64, Value), CliError> {
    let found = match number {
        0 => all.iter().rev().nth(1),
        n => all.iter().find(|(r, _)| *r == n),
    };
    found.ok_or_else(|| {
        let known: Vec<String> = all.iter().map(|(n, _)| n.to_string()).collect();
        let asked = if number == 0 { "a previous revision".to_owned() } else { format!("revision {number}") };
        CliError::Local(format!("unable to find {asked} of {id}; available revisions: {}", known.join(", ")))
    })
}
