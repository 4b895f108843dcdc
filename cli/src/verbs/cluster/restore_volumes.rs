//! Writes a backup's volumes to the nodes of a running cluster.
//!
//! This module chooses the volumes and asks for consent. The control plane then restores them as one [`operation`].

pub(super) mod checks;
mod moves;
mod operation;
mod passed_over;
mod provision;
pub(super) mod replicas;
mod scheduling;
mod verification;

use std::collections::BTreeSet;
use std::io::Read;
use std::time::Duration;

use futures::StreamExt as _;
use jiff::Timestamp;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use trellis_backup::format::{Reader, Volume};
use trellis_backup::source::{Source, SourceReader};
use trellis_model::backup::{awaits_restore, restored_from};
use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::storage;
use trellis_proto::api::restore_status::Phase;
use trellis_proto::api::restore_volume::State;
use trellis_proto::api::{BackupVolume, RestoreStatus, RestoreVolume, VolumeUsage};

use self::moves::located_volumes;
pub(crate) use self::moves::report_moves;
use self::operation::{Goal, Operation};
pub(crate) use self::scheduling::await_scheduling;
pub(crate) use self::verification::Verification;
use super::left_out::{self, bullets, count, label};
use super::location::{Location, LocationExt as _};
use super::{prompt, restore_status};
use crate::error::CliError;
use crate::session::Session;
use crate::verbs::volume::inspect;
use crate::{duration, output};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const CONCURRENT_INSPECTIONS: usize = 8;

/// The arguments of `cluster restore` that concern volumes.
#[derive(clap::Args, Debug)]
#[group(id = "volume_options")]
pub(crate) struct Args {
    /// Resume a restore, or restore only the volumes that lack their data, in the running cluster of the current context
    #[arg(long)]
    pub volumes_only: bool,
    /// With --volumes-only: restore this claim, even if it has data; can be repeated
    #[arg(long, value_name = "NAMESPACE/NAME", requires = "volumes_only")]
    pub claim: Vec<String>,
    /// Put the volumes of a lost node on another node; can be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = node_mapping)]
    pub map_node: Vec<(String, String)>,
    /// Restore the volumes of a StorageClass into new volumes of another; can be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = class_mapping, conflicts_with = "claim")]
    pub map_class: Vec<(String, String)>,
    /// How long to wait for the nodes of the volumes
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::seconds)]
    pub node_timeout: u64,
    /// Only warn if the Pods of restored volumes cannot be scheduled
    #[arg(long)]
    pub ignore_unschedulable: bool,
}

fn node_mapping(text: &str) -> Result<(String, String), &'static str> {
    let is_name = |name| trellis_model::names::check_dns1123_subdomain(name).is_empty();
    match text.split_once('=') {
        Some((old, new)) if is_name(old) && is_name(new) && old != new => Ok((old.to_owned(), new.to_owned())),
        _ => Err("expected OLD=NEW with the names of two different nodes"),
    }
}

/// An empty OLD stands for the volumes without a class.
fn class_mapping(text: &str) -> Result<(String, String), &'static str> {
    let is_name = |name| trellis_model::names::check_dns1123_subdomain(name).is_empty();
    match text.split_once('=') {
        Some((old, new)) if (old.is_empty() || is_name(old)) && is_name(new) => Ok((old.to_owned(), new.to_owned())),
        _ => Err("expected OLD=NEW with the names of two StorageClasses"),
    }
}

impl Args {
    /// `--map-node` and `--map-class`, for a command that repeats this one.
    pub(crate) fn mappings(&self) -> impl Iterator<Item = String> {
        let nodes = self.map_node.iter().map(|(old, new)| format!("--map-node {old}={new}"));
        nodes.chain(self.map_class.iter().map(|(old, new)| format!("--map-class {old}={new}")))
    }

    /// Refuses arguments that name nothing in the backup.
    pub(crate) fn check(&self, included: &[&Volume]) -> Result<(), CliError> {
        if self.volumes_only && included.is_empty() {
            return Err(CliError::local("the backup has no volume data; `--dry-run` alone says why"));
        }
        if let Some(claim) = self.claim.iter().find(|claim| included.iter().all(|volume| volume.id.claim != **claim)) {
            let hint = "`--dry-run -o json` lists its claims as NAMESPACE/NAME";
            return Err(CliError::Usage(format!("the backup has no data of claim {claim:?}; {hint}")));
        }
        let mut seen = BTreeSet::new();
        for (old, _) in &self.map_node {
            // A volume may have moved to that node after the backup.
            if !self.volumes_only && included.iter().all(|volume| volume.id.node != *old) {
                return Err(CliError::Usage(format!("--map-node: the backup has no volume of node {old:?}")));
            }
            if !seen.insert(old) {
                return Err(CliError::Usage(format!("--map-node: node {old:?} is given more than once")));
            }
        }
        Ok(())
    }
}

/// Whether data that is on a node may be replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consent {
    Given,
    Ask,
}

/// The volume data of a backup.
pub(crate) struct Archives<'a> {
    pub source: &'a Source,
    pub reader: &'a Reader<SourceReader>,
    pub volumes: Vec<&'a Volume>,
    pub taken: Timestamp,
    pub revision: u64,
    /// Identifies the backup's cluster.
    pub ca_certificate: &'a str,
    pub verification: Verification,
}

impl Archives<'_> {
    /// Keeps a resumed restore from mixing two backups.
    fn identity(&self) -> String {
        let bytes: u64 = self.volumes.iter().map(|volume| volume.bytes).sum();
        format!("{}, revision {}, {bytes} bytes of volumes", self.taken, self.revision)
    }

    fn open(&self, index: usize) -> Result<Box<dyn Read + Send>, CliError> {
        self.source.volume_data(self.reader, self.volumes[index]).map_err(self.source.location().about())
    }

    /// The archive for a volume of a restore that another command began.
    fn index_of(&self, volume: &RestoreVolume) -> Option<usize> {
        let has_claim = |saved: &&Volume| saved.id.claim == volume.claim && saved.bytes == volume.bytes;
        let by_name = self.volumes.iter().position(|saved| saved.id.name == volume.name);
        by_name.or_else(|| self.volumes.iter().position(has_claim))
    }
}

/// A PersistentVolume and the archive that it gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    /// Index into [`Archives::volumes`].
    pub archive: usize,
    pub volume: String,
}

/// A PersistentVolume that may get an archive.
#[derive(Debug, PartialEq)]
struct Candidate {
    archive: usize,
    /// The volume as it is in the cluster now.
    id: BackupVolume,
    /// From `--map-node`.
    new_node: Option<String>,
    /// Neither pending nor asked for by name, so data that exists stays.
    only_if_missing: bool,
    /// `None` unless its node was asked, and answered.
    usage: Option<VolumeUsage>,
    /// Why its node, which is not given up, did not answer.
    error: Option<String>,
}

impl Candidate {
    fn new(archive: usize, id: BackupVolume, args: &Args) -> Self {
        let new_node = args.map_node.iter().find(|(old, _)| *old == id.node).map(|(_, new)| new.clone());
        Self { archive, id, new_node, only_if_missing: false, usage: None, error: None }
    }

    fn has_data(&self) -> bool {
        self.usage.as_ref().is_some_and(|usage| usage.exists)
    }

    /// What a lost node holds is deleted if that node returns.
    fn may_lose_data(&self) -> bool {
        self.new_node.is_some() || self.usage.is_none() || self.has_data()
    }
}

/// The command that continues a restore.
pub(crate) fn command(file: &Location, args: &Args) -> String {
    let mappings: String = args.mappings().map(|mapping| format!(" {mapping}")).collect();
    format!("trellis cluster restore {} --volumes-only{mappings}", file.argument())
}

/// Restores the volumes that `args` select. Succeeds only if all of them then have their data.
pub(crate) async fn run(
    session: &Session,
    archives: &Archives<'_>,
    args: &Args,
    consent: Consent,
) -> Result<(), CliError> {
    let resume = command(archives.source.location(), args);
    interruptible(&resume, select_and_restore(session, archives, args, consent, &resume)).await
}

/// Restores `targets` as one operation, or resumes doing so. `resume` is the command that errors recommend.
pub(crate) async fn restore(
    session: &Session,
    archives: &Archives<'_>,
    targets: &[Target],
    args: &Args,
    resume: &str,
) -> Result<(), CliError> {
    let operation = Operation { session, archives, targets, args, resume, id: None, verification: Verification::Done };
    interruptible(resume, complete(operation)).await
}

async fn complete(operation: Operation<'_>) -> Result<(), CliError> {
    if operation.targets.is_empty() && operation.id.is_none() {
        return Ok(());
    }
    let started = std::time::Instant::now();
    operation.run(Goal::Restored).await?;
    let status = restore_status::get(operation.session).await.unwrap_or_default();
    let claims: Vec<String> = status.volumes.into_iter().map(|volume| volume.claim).collect();
    crate::verbs::volume::trash::print_undo(operation.session, &claims, started).await;
    Ok(())
}

/// The first half of [`restore`]: puts the data on the nodes, but stops no Pod and replaces nothing.
pub(crate) async fn stage(
    session: &Session,
    archives: &Archives<'_>,
    targets: &[Target],
    args: &Args,
    resume: &str,
) -> Result<(), CliError> {
    if targets.is_empty() {
        return Ok(());
    }
    let operation = Operation { session, archives, targets, args, resume, id: None, verification: Verification::Done };
    interruptible(resume, operation.run(Goal::Staged)).await
}

/// Fails while another backup is being restored.
pub(crate) async fn check_idle(session: &Session, archives: &Archives<'_>) -> Result<(), CliError> {
    in_progress(session, archives).await.map(drop)
}

/// The restore of this backup, if one is in progress.
async fn in_progress(session: &Session, archives: &Archives<'_>) -> Result<Option<RestoreStatus>, CliError> {
    match restore_status::in_progress(session).await? {
        Some(status) if status.backup == archives.identity() => Ok(Some(status)),
        Some(status) if status.phase() != Phase::Releasing => Err(Status::aborted(
            "another backup is being restored; see `trellis cluster restore-status`, or run `trellis cluster restore-cancel`",
        )
        .into()),
        _ => Ok(None),
    }
}

/// Waiting for the control plane has already replaced the signal's default action.
async fn interruptible<T>(resume: &str, work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    tokio::select! {
        result = Box::pin(work) => result,
        _ = tokio::signal::ctrl_c() => Err(CliError::Local(format!(
            "interrupted, which does not cancel the restore; to continue, run `{resume}`, or else `trellis cluster restore-cancel`"
        ))),
    }
}

async fn select_and_restore(
    session: &Session,
    archives: &Archives<'_>,
    args: &Args,
    consent: Consent,
    resume: &str,
) -> Result<(), CliError> {
    let current = in_progress(session, archives).await?;
    checks::warn_of_other_cluster(session, archives).await?;
    if let Some(namespace) = current.as_ref().and_then(restore_status::unfinished_namespace) {
        let file = archives.source.location().argument();
        return Err(Status::aborted(format!(
            "Namespace {namespace} is being restored with its objects; to finish, run `trellis cluster restore {file} \
             --only-namespace {namespace}`"
        ))
        .into());
    }
    let is_resumed = current.is_some();
    let current = current.filter(|_| args.claim.is_empty());
    let saved: Vec<&BackupVolume> = archives.volumes.iter().map(|volume| &volume.id).collect();
    let mut cluster = match consent {
        Consent::Ask => located_volumes(session).await?,
        Consent::Given => left_out::list(session).await?,
    };
    if current.is_none() && provision::replace_volumes(session, archives, &cluster, args).await? {
        cluster = left_out::list(session).await?;
    }
    let (mut candidates, mut unmatched) = match &current {
        Some(status) => (unfinished(status, archives, args), Vec::new()),
        None => select(&saved, &cluster, args),
    };
    let has_volumes =
        |node: &String| saved.iter().copied().chain(candidates.iter().map(|c| &c.id)).any(|id| id.node == *node);
    if let Some((old, _)) =
        args.map_node.iter().find(|(old, _)| current.is_none() && args.claim.is_empty() && !has_volumes(old))
    {
        return Err(CliError::Usage(format!("--map-node: the backup has no volume of node {old:?}")));
    }
    if !args.claim.is_empty() {
        missing_volumes(&unmatched, resume)?;
    }
    if !unmatched.is_empty()
        && let last = restore_status::get(session).await?
        && last.backup == archives.identity()
    {
        let is_only_archive = |id: &BackupVolume| saved.iter().filter(|other| other.claim == id.claim).count() == 1;
        unmatched.retain(|id| !(is_only_archive(id) && went_to_new_volume(id, &last, &cluster)));
    }
    if consent == Consent::Ask || candidates.iter().any(|candidate| candidate.only_if_missing) {
        inspect_all(session, &mut candidates, args).await?;
    }
    let kept: Vec<_> =
        candidates.extract_if(.., |candidate| candidate.only_if_missing && candidate.has_data()).collect();
    let is_abandoned = |id: &&BackupVolume| passed_over::is_abandoned_since(id, &cluster, archives.taken);
    let (abandoned, intact): (Vec<_>, Vec<_>) = kept.iter().map(|kept| &kept.id).partition(is_abandoned);
    for id in intact {
        eprintln!("{} has data and was left as it is.", output::escaped(&label(id)));
    }
    let unknown: Vec<_> =
        candidates.extract_if(.., |candidate| candidate.only_if_missing && candidate.error.is_some()).collect();
    // Nothing is recorded yet, so the next command must name the claims again.
    let repeat = args.claim.iter().fold(resume.to_owned(), |command, claim| format!("{command} --claim {claim}"));
    unreachable_volumes(&candidates, &repeat)?;
    replicas::refuse_mixed_ages(&claims(&candidates), &claims(&kept), resume)?;
    confirm(&candidates, archives.taken, consent).inspect_err(|_| eprintln!("To continue later, run `{repeat}`."))?;
    let targets: Vec<_> = candidates
        .iter()
        .map(|Candidate { archive, id, .. }| Target { archive: *archive, volume: id.name.clone() })
        .collect();
    verification::of_others(archives, &targets).await?;
    // A damaged copy of the backup must not cancel a restore that an intact one can finish.
    let verification = if is_resumed {
        verification::of_targets(archives, &targets).await?;
        Verification::Done
    } else {
        archives.verification
    };
    let id = current.map(|status| status.id);
    complete(Operation { session, archives, targets: &targets, args, resume, id, verification }).await?;
    let matched = saved.iter().copied().chain(candidates.iter().chain(&kept).map(|candidate| &candidate.id));
    passed_over::warn_of_unsaved(&cluster, &Vec::from_iter(matched), args);
    unreachable_volumes(&unknown, resume)?;
    missing_volumes(&unmatched, resume)?;
    passed_over::refuse_abandoned(&abandoned, resume)?;
    await_scheduling(session, &[claims(&candidates), claims(&kept)].concat(), args).await
}

fn claims(candidates: &[Candidate]) -> Vec<&str> {
    candidates.iter().map(|candidate| candidate.id.claim.as_str()).collect()
}

fn unfinished(status: &RestoreStatus, archives: &Archives<'_>, args: &Args) -> Vec<Candidate> {
    let candidate = |volume: &RestoreVolume| {
        let RestoreVolume { name, claim, node, .. } = volume.clone();
        Some(Candidate::new(archives.index_of(volume)?, BackupVolume { name, claim, node }, args))
    };
    status.volumes.iter().filter(|volume| volume.state() < State::Restored).filter_map(candidate).collect()
}

/// Asks the nodes until all have answered, or `--node-timeout` has passed.
async fn inspect_all(session: &Session, candidates: &mut [Candidate], args: &Args) -> Result<(), CliError> {
    let (started, mut announced) = (Instant::now(), false);
    let mut due: Vec<&mut Candidate> = candidates.iter_mut().collect();
    loop {
        let inspections = futures::stream::iter(&due).map(|candidate| inspect(session, &candidate.id.name));
        let answers: Vec<_> = inspections.buffered(CONCURRENT_INSPECTIONS).collect().await;
        for (candidate, answer) in due.iter_mut().zip(answers) {
            (candidate.usage, candidate.error) = match answer {
                Ok(usage) => (Some(usage), None),
                Err(error) if is_refusal(&error) => return Err(error),
                Err(error) => (None, candidate.new_node.is_none().then(|| message(&error))),
            };
        }
        due.retain(|candidate| candidate.error.is_some());
        if due.is_empty() || started.elapsed().as_secs() >= args.node_timeout {
            return Ok(());
        }
        if !std::mem::replace(&mut announced, true) {
            eprintln!("Waiting up to {} s for the nodes of {}.", args.node_timeout, count(due.len()));
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn confirm(candidates: &[Candidate], taken: Timestamp, consent: Consent) -> Result<(), CliError> {
    let losing = candidates.iter().filter(|candidate| candidate.may_lose_data());
    let replaced = bullets(losing.map(|candidate| super::left_out::replaced_label(&candidate.id)));
    if replaced.is_empty() {
        return Ok(());
    }
    let consequences = format!(
        "The current data of these volumes is replaced by that of {taken}, and their Pods restart:\n{replaced}"
    );
    if consent == Consent::Ask {
        return prompt::confirm(false, &consequences);
    }
    eprint!("{consequences}");
    Ok(())
}

/// Pairs the backup's volumes with the cluster's. Also returns those that have no counterpart.
fn select<'a>(
    saved: &[&'a BackupVolume],
    cluster: &[PersistentVolume],
    args: &Args,
) -> (Vec<Candidate>, Vec<&'a BackupVolume>) {
    let by_claim = !args.claim.is_empty();
    let (mut targets, mut unmatched) = (Vec::new(), Vec::new());
    for (archive, &id) in saved.iter().enumerate() {
        if by_claim && !args.claim.contains(&id.claim) {
            continue;
        }
        let substitute = cluster
            .iter()
            .find(|volume| restored_from(volume) == Some(id.name.as_str()) && is_bound_to(volume, &id.claim));
        let same = substitute.or_else(|| cluster.iter().find(|volume| volume.metadata.name.as_ref() == Some(&id.name)));
        // A claim that was deleted and created again has a new volume. Retained volumes can name the same claim.
        let is_only_archive = saved.iter().filter(|other| other.claim == id.claim).count() == 1;
        let found = match cluster.iter().find(|volume| is_bound_to(volume, &id.claim)) {
            Some(bound) if by_claim && is_only_archive => Some(bound),
            Some(bound) if by_claim && same != Some(bound) => continue,
            _ => same,
        };
        let Some((volume, node)) = found.and_then(|volume| Some((volume, node_of(volume)?))) else {
            unmatched.push(id);
            continue;
        };
        let name = volume.metadata.name.clone().unwrap_or_default();
        let current = BackupVolume { name, claim: id.claim.clone(), node: node.to_owned() };
        let only_if_missing = !by_claim && !awaits_restore(volume);
        targets.push(Candidate { only_if_missing, ..Candidate::new(archive, current, args) });
    }
    if by_claim {
        let is_covered = |id: &BackupVolume| targets.iter().any(|target| target.id.claim == id.claim);
        unmatched = saved.iter().copied().filter(|id| args.claim.contains(&id.claim) && !is_covered(id)).collect();
    }
    (targets, unmatched)
}

/// Empty for a CSI volume, and `None` for a volume that cannot be restored.
fn node_of(volume: &PersistentVolume) -> Option<&str> {
    storage::provisioned_on(volume).or(storage::csi::source(volume).map(|_| ""))
}

/// Whether the last restore put the data into the volume of a claim that was created again since the backup.
fn went_to_new_volume(saved: &BackupVolume, last: &RestoreStatus, cluster: &[PersistentVolume]) -> bool {
    let bound = cluster.iter().find(|volume| is_bound_to(volume, &saved.claim));
    let name = bound.and_then(|volume| volume.metadata.name.as_ref());
    last.volumes.iter().any(|volume| Some(&volume.name) == name && volume.state() == State::Restored)
}

fn is_bound_to(volume: &PersistentVolume, claim: &str) -> bool {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let is_bound = volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    is_bound && claim.split_once('/') == reference.namespace.as_deref().zip(reference.name.as_deref())
}

fn not_restored(lines: impl Iterator<Item = String>) -> String {
    let lines: Vec<_> = lines.collect();
    format!("{} not restored:\n{}", count(lines.len()), bullets(lines))
}

/// Fails if the node of one of them did not answer.
fn unreachable_volumes(candidates: &[Candidate], resume: &str) -> Result<(), CliError> {
    if candidates.iter().all(|candidate| candidate.error.is_none()) {
        return Ok(());
    }
    let line = |Candidate { id, error, .. }: &Candidate| {
        format!("{}: {}", label(id), error.as_deref().unwrap_or("waiting for the other volumes"))
    };
    Err(CliError::Local(format!(
        "{}No Pod starts on a volume that lacks its data. When the nodes are Ready, run `{resume}`. For a node that \
         will not return, add --map-node OLD=NEW.",
        not_restored(candidates.iter().map(line))
    )))
}

/// Fails unless the list is empty.
fn missing_volumes(unmatched: &[&BackupVolume], resume: &str) -> Result<(), CliError> {
    if unmatched.is_empty() {
        return Ok(());
    }
    Err(CliError::Local(format!(
        "the cluster has no provisioned volume for:\n{}Once such a claim exists and is bound, run `{resume} --claim \
         NAMESPACE/NAME`.",
        bullets(unmatched.iter().copied().map(label))
    )))
}

/// Whether waiting for nodes cannot help.
fn is_refusal(error: &CliError) -> bool {
    let CliError::Server(status) = error else { return false };
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated | Code::Unimplemented)
}

fn message(error: &CliError) -> String {
    match error {
        CliError::Server(status) => status.message().to_owned(),
        other => other.to_string().trim_start_matches("error: ").to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use trellis_model::backup::RESTORE_PENDING;

    use super::*;

    pub(super) fn saved(name: &str, claim: &str) -> BackupVolume {
        BackupVolume { name: name.into(), claim: format!("shop/{claim}"), node: "n2".into() }
    }

    pub(super) fn volume(name: &str, claim: &str, phase: &str, pending: bool) -> PersistentVolume {
        let mut annotations =
            json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n2"});
        if pending {
            annotations[RESTORE_PENDING] = "true".into();
        }
        let volume = json!({"metadata": {"name": name, "annotations": annotations}, "status": {"phase": phase},
            "spec": {"claimRef": {"namespace": "shop", "name": claim}}});
        serde_json::from_value(volume).unwrap()
    }

    pub(super) fn args(claims: &[&str]) -> Args {
        let claim = claims.iter().map(|name| format!("shop/{name}")).collect();
        Args {
            volumes_only: true,
            claim,
            map_node: vec![("n2".into(), "n7".into())],
            map_class: Vec::new(),
            node_timeout: 0,
            ignore_unschedulable: false,
        }
    }

    #[test]
    fn a_repeated_restore_overwrites_only_pending_volumes() {
        let backup = [saved("a", "done"), saved("b", "pending"), saved("c", "deleted")];
        let cluster = [volume("a", "done", "Bound", false), volume("b", "pending", "Bound", true)];
        let (targets, unmatched) = select(&backup.each_ref(), &cluster, &args(&[]));
        let plan: Vec<_> = targets.iter().map(|target| (&*target.id.name, target.only_if_missing)).collect();
        assert_eq!(plan, [("a", true), ("b", false)]);
        assert_eq!(targets[1].new_node.as_deref(), Some("n7"));
        assert_eq!(unmatched, [&backup[2]]);
    }

    #[test]
    fn a_recreated_claim_is_not_missing_once_it_is_restored() {
        let is_restored = |name: &str, state: State| {
            let volumes = vec![RestoreVolume { name: name.into(), state: state.into(), ..RestoreVolume::default() }];
            let last = RestoreStatus { volumes, ..RestoreStatus::default() };
            went_to_new_volume(&saved("old", "db"), &last, &[volume("new", "db", "Bound", false)])
        };
        assert!(is_restored("new", State::Restored));
        assert!(!is_restored("new", State::Skipped));
        assert!(!is_restored("old", State::Restored), "the claim was deleted after the restore");
    }

    #[test]
    fn a_named_claim_gets_its_own_archive_in_its_current_volume() {
        let backup = [saved("old", "recreated"), saved("retained", "db"), saved("live", "db"), saved("x", "other")];
        let cluster = [
            volume("old", "recreated", "Released", false),
            volume("new", "recreated", "Bound", false),
            volume("retained", "db", "Released", false),
            volume("live", "db", "Bound", false),
        ];
        let (targets, unmatched) = select(&backup.each_ref(), &cluster, &args(&["recreated", "db"]));
        let plan: Vec<_> = targets.iter().map(|target| (target.archive, &*target.id.name)).collect();
        assert_eq!((plan, unmatched), (vec![(0, "new"), (2, "live")], Vec::new()));
        assert!(targets.iter().all(|target| !target.only_if_missing));
        assert_eq!(select(&backup.each_ref(), &cluster, &args(&["other"])).1, [&backup[3]]);
    }
}
