//! `cluster restore --only-namespace`: brings back one Namespace and its volumes in a running cluster.
//!
//! The volumes are staged first, so the Namespace is untouched until the nodes have all of its data.

mod client;
mod readiness;
mod report;
mod stability;
pub(super) mod unfinished;

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use trellis_backup::format::Volume;
use trellis_diagnose::quoted;
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::names;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::namespace_restore_change::Action;
use trellis_proto::api::namespace_restore_claim::Data;
use trellis_proto::api::namespace_restore_options::Step;
use trellis_proto::api::restore_status::Phase;
use trellis_proto::api::{NamespaceRestoreOptions, NamespaceRestorePlan, VerifyNamespaceRequest};

use self::client::{Client, Outcome};
use self::report::Report;
use super::left_out::bullets;
use super::location::LocationExt as _;
use super::restore_volumes::checks::{self, Placement};
use super::restore_volumes::{self, Archives, Target};
use super::{missing_images, prompt, restore_status};
use crate::error::CliError;
use crate::global::Global;
use crate::kinds::Kind;
use crate::output;
use crate::session::{Query, Session};

/// For a terminating Namespace.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);
/// Added to a Pod's grace period.
const STOP_MARGIN: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(300);

pub(super) fn parse_name(text: &str) -> Result<String, std::io::Error> {
    match names::check_dns1123_label(text).into_iter().next() {
        Some(why) => Err(std::io::Error::other(why)),
        None => Ok(text.to_owned()),
    }
}

/// The arguments of `cluster restore` that need `--only-namespace`.
#[derive(clap::Args, Debug)]
#[group(id = "namespace_options")]
pub(super) struct Args {
    /// With --only-namespace: restore a copy under this name, and leave the original as it is
    #[arg(long = "as", value_name = "NAME", requires = "only_namespace", value_parser = parse_name)]
    copy_name: Option<String>,
    /// With --only-namespace: how long to wait until the Pods are ready; 0 skips that
    #[arg(long, value_name = "DURATION", requires = "only_namespace", default_value = "2m")]
    #[arg(value_parser = crate::duration::seconds)]
    ready_timeout: u64,
}

/// What to restore from a verified backup.
pub(super) struct Request<'a> {
    /// In the backup.
    pub namespace: &'a str,
    pub args: &'a Args,
    pub archives: Archives<'a>,
    /// With or without data.
    pub volumes: &'a [Volume],
    pub key_encryption_key: &'a str,
    pub volume_args: &'a restore_volumes::Args,
    pub objects_only: bool,
    pub allow_partial: bool,
    pub dry_run: bool,
    pub as_json: bool,
    pub yes: bool,
}

impl Request<'_> {
    /// The Namespace that is written.
    fn destination(&self) -> &str {
        self.args.copy_name.as_deref().unwrap_or(self.namespace)
    }

    /// `claim` is NAMESPACE/NAME in the cluster.
    fn has_claim(&self, claim: &str) -> bool {
        claim.split('/').next() == Some(self.destination())
    }

    fn options(&self) -> NamespaceRestoreOptions {
        let named = |state: State| {
            let own = self.volumes.iter().filter(|volume| volume.id.claim.split('/').next() == Some(self.namespace));
            own.filter(|volume| volume.end.state() == state).map(|volume| volume.id.name.clone()).collect()
        };
        NamespaceRestoreOptions {
            namespace: self.namespace.to_owned(),
            key_encryption_key: self.key_encryption_key.to_owned(),
            archives: if self.objects_only { Vec::new() } else { named(State::Included) },
            unused_volumes: named(State::Unused),
            node_map: self.volume_args.map_node.iter().cloned().collect(),
            class_map: self.volume_args.map_class.iter().cloned().collect(),
            archive_bytes: self.archives.volumes.iter().map(|volume| (volume.id.name.clone(), volume.bytes)).collect(),
            ..NamespaceRestoreOptions::default()
        }
    }

    fn targets(&self, plan: &NamespaceRestorePlan) -> Vec<Target> {
        let restored = plan.claims.iter().filter(|claim| claim.data() == Data::Restored);
        let volumes: HashMap<_, _> = restored.map(|claim| (&claim.archive, &claim.volume)).collect();
        let archives = self.archives.volumes.iter().enumerate();
        archives
            .filter_map(|(archive, saved)| Some(Target { archive, volume: (*volumes.get(&saved.id.name)?).clone() }))
            .collect()
    }

    fn placements(&self, plan: &NamespaceRestorePlan) -> Vec<Placement> {
        let restored = plan.claims.iter().filter(|claim| claim.data() == Data::Restored);
        let placements = restored.filter_map(|claim| {
            let archive = self.archives.volumes.iter().position(|saved| saved.id.name == claim.archive)?;
            // A copy goes to the same disk as its original.
            let volume = if self.args.copy_name.is_some() { &claim.archive } else { &claim.volume };
            Some(Placement { archive, volume: volume.clone(), node: claim.node.clone() })
        });
        placements.collect()
    }

    /// The command line that repeats the restore, in the same cluster.
    fn command(&self, global: &Global) -> String {
        let file = self.archives.source.location().argument();
        let mut words = vec![format!("trellis cluster restore {file} --only-namespace {}", self.namespace)];
        words.extend(self.args.copy_name.iter().map(|name| format!("--as {name}")));
        words.extend(self.objects_only.then(|| "--objects-only".to_owned()));
        words.extend(self.allow_partial.then(|| "--allow-partial".to_owned()));
        words.extend(self.volume_args.mappings());
        words.extend(global.config.iter().map(|path| format!("--config {}", quoted(&path.to_string_lossy()))));
        words.extend(global.context.iter().map(|name| format!("--context {}", quoted(name))));
        words.join(" ")
    }

    fn report<'a>(&'a self, plan: &'a NamespaceRestorePlan) -> Report<'a> {
        let copy_of = self.args.copy_name.as_ref().map(|_| self.namespace);
        Report { namespace: self.destination(), copy_of, plan, volumes: self.volumes, objects_only: self.objects_only }
    }
}

pub(super) async fn run(global: &Global, request: &Request<'_>) -> Result<(), CliError> {
    let (session, namespace) = (Session::open(global), request.destination());
    let copy_name = request.args.copy_name.as_deref();
    if copy_name == Some(request.namespace) {
        return Err(CliError::Usage("--as: a copy needs another name than the original".to_owned()));
    }
    let mut client = Client { session: &session, archives: &request.archives, options: request.options(), copy_name };
    if client.options.node_map.len() < request.volume_args.map_node.len() {
        return Err(CliError::Usage("--map-node: a node is given more than once".to_owned()));
    }
    check_idle(&session, request).await?;
    let mut plan = client.call(Step::Plan).await?.plan;
    if plan.terminating && !request.dry_run {
        wait_for_deletion(&session, namespace).await?;
        plan = client.call(Step::Plan).await?.plan;
    }
    if !request.allow_partial {
        let blocker = request.report(&plan).mixed_ages();
        plan.blockers.extend(blocker);
    }
    let report = request.report(&plan);
    output::print(&if request.as_json { output::json_text(&report.to_json()) } else { report.describe() })?;
    if !plan.blockers.is_empty() {
        let blockers = bullets(plan.blockers);
        return Err(CliError::Local(format!("cannot restore Namespace {namespace}:\n{blockers}Nothing was changed.")));
    }
    if request.dry_run {
        return checks::check_space(&session, &request.archives, &request.placements(&plan)).await;
    }
    prompt::confirm(request.yes, &report.consequences(request.archives.taken))?;

    let command = request.command(global);
    let result = tokio::select! {
        result = restore(&mut client, request, &command) => result,
        never = client::keep_renewing(&session, namespace) => never,
        _ = tokio::signal::ctrl_c() => Err(CliError::local("interrupted")),
    };
    let Outcome { plan: done, expected } =
        result.inspect_err(|_| eprintln!("Namespace {namespace} is not restored yet; to finish, run `{command}`."))?;
    for warning in done.warnings.iter().filter(|warning| !plan.warnings.contains(warning)) {
        eprintln!("Warning: {}", output::escaped(warning));
    }
    for change in
        done.changes.iter().filter(|change| change.action() == Action::Delete && !plan.changes.contains(change))
    {
        let object = format!("{}/{}", change.kind.to_lowercase(), change.name);
        eprintln!("Warning: {} was created after the plan was made, and was deleted too.", output::escaped(&object));
    }
    missing_images::warn(&session, Some(namespace)).await;
    let summary = request.report(&done).conclude()?;
    let restored = done.claims.iter().filter(|claim| claim.data() == Data::Restored);
    let claims: Vec<String> = restored.map(|claim| format!("{namespace}/{}", claim.name)).collect();
    let claims: Vec<&str> = claims.iter().map(String::as_str).collect();
    restore_volumes::await_scheduling(&session, &claims, request.volume_args).await?;
    let limits = readiness::Limits {
        ready: Duration::from_secs(request.args.ready_timeout),
        failure: Duration::from_secs(request.volume_args.node_timeout),
        ignore_unschedulable: request.volume_args.ignore_unschedulable,
    };
    let verification = VerifyNamespaceRequest { namespace: namespace.to_owned(), expected };
    tokio::select! {
        result = readiness::wait(&session, &verification, limits) => result?,
        _ = tokio::signal::ctrl_c() => return Err(CliError::local("interrupted; the restore need not be repeated")),
    }
    if request.as_json { Ok(()) } else { output::print(&summary) }
}

/// Returns the plan that was carried out.
async fn restore(client: &mut Client<'_>, request: &Request<'_>, command: &str) -> Result<Outcome, CliError> {
    let (session, archives, args) = (client.session, &request.archives, request.volume_args);
    let targets = request.targets(&client.take(Step::CreateVolumes).await?.plan);
    if !targets.is_empty() {
        restore_volumes::stage(session, archives, &targets, args, command).await?;
        let phase = restore_status::get(session).await?.phase();
        if matches!(phase, Phase::Stopping | Phase::Swapping | Phase::Releasing) {
            // This is an earlier run's, and would release the volumes while the objects are being replaced.
            restore_volumes::restore(session, archives, &targets, args, command).await?;
            restore_volumes::stage(session, archives, &targets, args, command).await?;
        }
    }
    client.options.staged_volumes = targets.iter().map(|target| target.volume.clone()).collect();
    let outcome = client.take(Step::ReplaceObjects).await?;
    wait_for_pods(session, request.destination(), &outcome.plan.stopping_pods).await?;
    client.take(Step::CreatePods).await?;
    if !targets.is_empty() {
        restore_volumes::restore(session, archives, &targets, args, command).await?;
    }
    Ok(outcome)
}

/// Only a restore of this backup and this Namespace may be resumed.
async fn check_idle(session: &Session, request: &Request<'_>) -> Result<(), CliError> {
    restore_volumes::check_idle(session, &request.archives).await?;
    let status = restore_status::in_progress(session).await?.unwrap_or_default();
    if request.objects_only && status.volumes.iter().any(|volume| request.has_claim(&volume.claim)) {
        return Err(Status::aborted("its volumes are being restored; finish that without --objects-only").into());
    }
    if status.phase() == Phase::Releasing || status.volumes.iter().all(|volume| request.has_claim(&volume.claim)) {
        return Ok(());
    }
    Err(Status::aborted("volumes of another Namespace are being restored; see `trellis cluster restore-status`").into())
}

async fn wait_for_deletion(session: &Session, namespace: &str) -> Result<(), CliError> {
    eprintln!("Namespace {namespace} is terminating; waiting up to {} s for it to go.", DELETION_TIMEOUT.as_secs());
    let deadline = Instant::now() + DELETION_TIMEOUT;
    while Instant::now() < deadline && session.get_opt(Kind::NAMESPACE, "", namespace).await?.is_some() {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Even a Pod without a volume could write newer data to a restored database. `uids` are by name.
async fn wait_for_pods(session: &Session, namespace: &str, uids: &HashMap<String, String>) -> Result<(), CliError> {
    if uids.is_empty() {
        return Ok(());
    }
    eprintln!("The objects are restored. Waiting for {} to stop.", report::count(uids.len(), "Pod"));
    let (started, query) = (Instant::now(), Query { namespace: Some(namespace.to_owned()), ..Query::default() });
    loop {
        let (mut running, mut longest_grace) = (Vec::new(), 0);
        for Pod { metadata: meta, .. } in session.list_typed(&query).await? {
            let name = meta.name.unwrap_or_default();
            if uids.get(&name) == meta.uid.as_ref() {
                longest_grace =
                    longest_grace.max(meta.deletion_grace_period_seconds.unwrap_or_default().unsigned_abs());
                running.push(name);
            }
        }
        if running.is_empty() {
            return Ok(());
        }
        if started.elapsed() > Duration::from_secs(longest_grace) + STOP_MARGIN {
            let pods = bullets(running);
            return Err(CliError::Local(format!(
                "these Pods are still terminating:\n{pods}See `trellis why -n {namespace}`."
            )));
        }
        tokio::time::sleep(POLL).await;
    }
}
