//! Writes a backup's volumes to the nodes of a running cluster.
//!
//! The control plane marks these volumes with [`RESTORE_PENDING`] when it restores the objects, which keeps new Pods off
//! them. Each mark is removed after an atomic import. So an interrupted run can be repeated, and it then leaves alone the
//! volumes that are already back in use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Code;
use trellis_model::backup::{RESTORE_PENDING, awaits_restore};
use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::storage;
use trellis_proto::api::{BackupVolume, ImportVolumeRequest, VolumeUsage};
use trellis_proto::backup::{Reader, Volume};

use super::backup::about;
use super::left_out::{self, bullets, count, label};
use super::prompt;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Deletion, Session, Write};
use crate::verbs::volume::progress::Progress;
use crate::verbs::volume::{inspect, upload};
use crate::{duration, output};

const RETRY_PAUSE: Duration = Duration::from_secs(1);
const CONCURRENT_INSPECTIONS: usize = 8;
/// For a Pod that is deleted with a grace period of one second.
const STOP_WITHIN: Duration = Duration::from_secs(60);
const STOP_POLL: Duration = Duration::from_millis(200);

/// The arguments of `cluster restore` that concern volumes.
#[derive(clap::Args, Debug)]
#[group(id = "volume_options")]
pub struct Args {
    /// Restore only the volumes that still lack their data, into the running cluster of the current context
    #[arg(long)]
    pub volumes_only: bool,
    /// With --volumes-only: restore this claim, even if it has data; can be repeated
    #[arg(long, value_name = "NAMESPACE/NAME", requires = "volumes_only")]
    claim: Vec<String>,
    /// Put the volumes of a lost node on another node; can be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = node_mapping)]
    map_node: Vec<(String, String)>,
    /// How long to wait for the nodes of the volumes
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::seconds)]
    node_timeout: u64,
}

fn node_mapping(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((old, new)) if !old.is_empty() && !new.is_empty() && old != new => Ok((old.to_owned(), new.to_owned())),
        _ => Err("expected OLD=NEW with the names of two different nodes"),
    }
}

impl Args {
    /// Refuses arguments that name nothing in the backup.
    pub fn check(&self, included: &[&Volume]) -> Result<(), CliError> {
        if self.volumes_only && included.is_empty() {
            return Err(CliError::local("the backup has no volume data; that needs `cluster backup --volumes`"));
        }
        if let Some(claim) = self.claim.iter().find(|claim| included.iter().all(|volume| volume.id.claim != **claim)) {
            let hint = "`--dry-run -o json` lists its claims as NAMESPACE/NAME";
            return Err(CliError::Usage(format!("the backup has no data of claim {claim:?}; {hint}")));
        }
        let mut seen = BTreeSet::new();
        for (old, _) in &self.map_node {
            // A volume may have moved to that node after the backup.
            if self.claim.is_empty() && included.iter().all(|volume| volume.id.node != *old) {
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
pub enum Consent {
    Given,
    Ask,
}

/// The volume data of a verified backup.
pub struct Archives<'a> {
    pub path: &'a Path,
    pub reader: &'a Reader<File>,
    pub volumes: Vec<&'a Volume>,
    pub taken: Timestamp,
}

/// A PersistentVolume that may get an archive.
#[derive(Debug, PartialEq)]
struct Target {
    /// Index into [`Archives::volumes`].
    archive: usize,
    /// The volume as it is in the cluster now.
    id: BackupVolume,
    /// From `--map-node`.
    new_node: Option<String>,
    /// Neither pending nor asked for by name, so data that exists stays.
    only_if_missing: bool,
    last_error: String,
}

/// The command that continues a restore.
pub fn command(file: &Path) -> String {
    format!("trellis cluster restore {} --volumes-only", file.display())
}

/// Restores what it can. Returns a description of the volumes that are left, if there are any.
pub async fn run(
    session: &Session,
    archives: &Archives<'_>,
    args: &Args,
    consent: Consent,
) -> Result<Option<String>, CliError> {
    // Waiting for the control plane has already replaced the signal's default action.
    tokio::select! {
        remaining = restore_all(session, archives, args, consent) => remaining,
        _ = tokio::signal::ctrl_c() => {
            Err(CliError::Local(format!("interrupted; to continue, run `{}`", command(archives.path))))
        }
    }
}

async fn restore_all(
    session: &Session,
    archives: &Archives<'_>,
    args: &Args,
    consent: Consent,
) -> Result<Option<String>, CliError> {
    let restore = Restore { session, archives, consent };
    let saved: Vec<&BackupVolume> = archives.volumes.iter().map(|volume| &volume.id).collect();
    let (mut targets, unmatched) = select(&saved, &left_out::list(session).await?, args);
    if !unmatched.is_empty() {
        let labels = bullets(unmatched.into_iter().map(label));
        let why = format!("the cluster has no provisioned volume for:\n{}", labels.trim_end());
        if targets.is_empty() || !args.claim.is_empty() {
            return Err(CliError::Local(why));
        }
        eprintln!("Warning: {why}");
    }
    let timeout = Duration::from_secs(args.node_timeout);
    let mut last_progress = Instant::now();
    let mut announced = false;
    loop {
        let before = targets.len();
        targets = restore.round(targets).await?;
        if targets.is_empty() {
            return Ok(None);
        }
        if targets.len() < before {
            last_progress = Instant::now();
        }
        if last_progress.elapsed() >= timeout {
            return Ok(Some(describe_remaining(&targets, archives.path)));
        }
        if !std::mem::replace(&mut announced, true) {
            eprintln!("Waiting up to {} s for the nodes of {}.", args.node_timeout, count(targets.len()));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Pairs the backup's volumes with the cluster's. Also returns those that have no counterpart.
fn select<'a>(
    saved: &[&'a BackupVolume],
    cluster: &[PersistentVolume],
    args: &Args,
) -> (Vec<Target>, Vec<&'a BackupVolume>) {
    let by_claim = !args.claim.is_empty();
    let (mut targets, mut unmatched) = (Vec::new(), Vec::new());
    for (archive, &id) in saved.iter().enumerate() {
        if by_claim && !args.claim.contains(&id.claim) {
            continue;
        }
        let same = cluster.iter().find(|volume| volume.metadata.name.as_ref() == Some(&id.name));
        // A claim that was deleted and created again has a new volume. Retained volumes can name the same claim.
        let is_only_archive = saved.iter().filter(|other| other.claim == id.claim).count() == 1;
        let found = match cluster.iter().find(|volume| is_bound_to(volume, &id.claim)) {
            Some(bound) if by_claim && is_only_archive => Some(bound),
            Some(bound) if by_claim && same != Some(bound) => continue,
            _ => same,
        };
        let Some((volume, node)) = found.and_then(|volume| Some((volume, storage::provisioned_on(volume)?))) else {
            unmatched.push(id);
            continue;
        };
        let name = volume.metadata.name.clone().unwrap_or_default();
        let new_node = args.map_node.iter().find(|(old, _)| old == node).map(|(_, new)| new.clone());
        targets.push(Target {
            archive,
            id: BackupVolume { name, claim: id.claim.clone(), node: node.to_owned() },
            only_if_missing: !by_claim && !awaits_restore(volume),
            new_node,
            last_error: String::new(),
        });
    }
    if by_claim {
        let is_covered = |id: &BackupVolume| targets.iter().any(|target| target.id.claim == id.claim);
        unmatched = saved.iter().copied().filter(|id| args.claim.contains(&id.claim) && !is_covered(id)).collect();
    }
    (targets, unmatched)
}

fn is_bound_to(volume: &PersistentVolume, claim: &str) -> bool {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let is_bound = volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"));
    is_bound && claim.split_once('/') == reference.namespace.as_deref().zip(reference.name.as_deref())
}

fn describe_remaining(targets: &[Target], file: &Path) -> String {
    let lines = targets.iter().map(|target| format!("{}: {}", label(&target.id), target.last_error));
    format!(
        "{} not restored:\n{}No Pod starts on a volume that lacks its data. When the nodes are Ready, run `{}`. For a \
         node that will not return, add --map-node OLD=NEW.",
        count(targets.len()),
        bullets(lines),
        command(file)
    )
}

/// A target whose import is attempted now.
struct Due {
    target: Target,
    /// `None` if its node does not answer and it goes to another one.
    usage: Option<VolumeUsage>,
}

impl Due {
    /// What a lost node holds is deleted if that node returns.
    fn may_lose_data(&self) -> bool {
        self.target.new_node.is_some() || self.usage.as_ref().is_some_and(|usage| usage.exists)
    }
}

struct Restore<'a> {
    session: &'a Session,
    archives: &'a Archives<'a>,
    consent: Consent,
}

impl Restore<'_> {
    /// Tries each target once, and returns those that are left.
    async fn round(&self, targets: Vec<Target>) -> Result<Vec<Target>, CliError> {
        let inspections = futures::stream::iter(&targets).map(|target| inspect(self.session, &target.id.name));
        let inspected: Vec<_> = inspections.buffered(CONCURRENT_INSPECTIONS).collect().await;
        let (mut due, mut left) = (Vec::new(), Vec::new());
        for (target, usage) in targets.into_iter().zip(inspected) {
            match usage {
                Ok(usage) if usage.exists && target.only_if_missing => {
                    eprintln!("{} has data and was left as it is.", output::escaped(&label(&target.id)));
                }
                Ok(usage) => due.push(Due { target, usage: Some(usage) }),
                Err(error) if is_refusal(&error) => return Err(error),
                Err(_) if target.new_node.is_some() => due.push(Due { target, usage: None }),
                Err(error) => left.push(Target { last_error: message(&error), ..target }),
            }
        }
        self.confirm(&due)?;
        self.stop_pods_with_several_volumes(&due).await?;
        for due in due {
            match self.import(&due).await {
                Ok(()) => self.mark(&due.target.id.name, Value::Null).await?,
                Err(error) if is_refusal(&error) => return Err(error),
                Err(error) => left.push(Target { last_error: message(&error), ..due.target }),
            }
        }
        Ok(left)
    }

    fn confirm(&self, due: &[Due]) -> Result<(), CliError> {
        let replaced: Vec<_> = due.iter().filter(|due| due.may_lose_data()).map(|due| label(&due.target.id)).collect();
        if replaced.is_empty() {
            return Ok(());
        }
        let consequences = format!(
            "The current data of these volumes is replaced by that of {}, and their containers restart:\n{}",
            self.archives.taken,
            bullets(replaced)
        );
        if self.consent == Consent::Given {
            eprintln!("{}", consequences.trim_end());
            return Ok(());
        }
        let confirmed = prompt::confirm(false, &consequences);
        confirmed.inspect_err(|_| eprintln!("To continue later, run `{}`.", command(self.archives.path)))
    }

    /// An import restarts the volume's containers, which would then run on one old and one new volume. A new Pod waits
    /// for all of them.
    async fn stop_pods_with_several_volumes(&self, due: &[Due]) -> Result<(), CliError> {
        let mut volumes_by_pod: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for Due { target, usage } in due {
            for pod in usage.iter().flat_map(|usage| &usage.pods) {
                volumes_by_pod.entry(pod).or_default().push(&target.id.name);
            }
        }
        volumes_by_pod.retain(|_, volumes| volumes.len() > 1);
        for volume in volumes_by_pod.values().flatten() {
            self.mark(volume, "true".into()).await?;
        }
        for (namespace, name) in volumes_by_pod.keys().filter_map(|pod| pod.split_once('/')) {
            self.replace_pod(namespace, name).await?;
        }
        Ok(())
    }

    /// Deletes a Pod, and creates it again unless a controller does.
    async fn replace_pod(&self, namespace: &str, name: &str) -> Result<(), CliError> {
        let Some(mut pod) = self.pod(namespace, name).await? else { return Ok(()) };
        let uid = pod["metadata"]["uid"].clone();
        // Its data is about to be replaced, so it needs no time to save any.
        let deletion = Deletion {
            grace_period_seconds: Some(1),
            uid: uid.as_str().unwrap_or_default().to_owned(),
            ..Deletion::default()
        };
        self.session.delete(Kind::POD, namespace, name, &deletion).await?;
        let deadline = Instant::now() + STOP_WITHIN;
        while self.pod(namespace, name).await?.is_some_and(|pod| pod["metadata"]["uid"] == uid) {
            if Instant::now() >= deadline {
                return Err(CliError::Timeout(format!("waiting for Pod {namespace}/{name} to stop")));
            }
            tokio::time::sleep(STOP_POLL).await;
        }
        let metadata = pod["metadata"].take();
        let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        if owners.any(|owner| owner["controller"] == true) || !metadata["deletionTimestamp"].is_null() {
            return Ok(());
        }
        pod["spec"]["ephemeralContainers"] = Value::Null;
        let again = json!({"apiVersion": "v1", "kind": "Pod", "spec": pod["spec"], "metadata": {
            "namespace": namespace, "name": name, "labels": metadata["labels"], "annotations": metadata["annotations"],
            "ownerReferences": metadata["ownerReferences"]}});
        self.session.write(Write::Create, Kind::POD, &again, false).await.map(drop)
    }

    async fn pod(&self, namespace: &str, name: &str) -> Result<Option<Value>, CliError> {
        match self.session.get(Kind::POD, namespace, name).await {
            Err(CliError::Server(status)) if status.code() == Code::NotFound => Ok(None),
            other => other.map(Some),
        }
    }

    async fn import(&self, due: &Due) -> Result<(), CliError> {
        let Archives { path, reader, volumes, .. } = self.archives;
        let (target, saved) = (&due.target, volumes[due.target.archive]);
        let file = File::open(path).map_err(about(path))?;
        let data = reader.volume_data(file, saved).map_err(about(path))?;
        let request = ImportVolumeRequest {
            volume: target.id.name.clone(),
            replace: due.may_lose_data(),
            node: target.new_node.clone().unwrap_or_default(),
            ..ImportVolumeRequest::default()
        };
        let node = target.new_node.as_ref().unwrap_or(&target.id.node).clone();
        let name = output::escaped(&label(&BackupVolume { node, ..target.id.clone() }));
        let progress = Progress::new(&name, saved.bytes);
        let uploaded = upload(self.session, request, data, &progress).await;
        progress.clear();
        uploaded?;
        eprintln!("Restored {name}.");
        Ok(())
    }

    /// Sets the annotation, or removes it for `null`.
    async fn mark(&self, volume: &str, value: Value) -> Result<(), CliError> {
        let patch = json!({"metadata": {"annotations": {RESTORE_PENDING: value}}});
        self.session.patch(Kind::VOLUME, "", volume, &patch, false).await.map(drop)
    }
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
    use super::*;

    fn saved(name: &str, claim: &str) -> BackupVolume {
        BackupVolume { name: name.into(), claim: format!("shop/{claim}"), node: "n2".into() }
    }

    fn volume(name: &str, claim: &str, phase: &str, pending: bool) -> PersistentVolume {
        let mut annotations =
            json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n2"});
        if pending {
            annotations[RESTORE_PENDING] = "true".into();
        }
        let volume = json!({"metadata": {"name": name, "annotations": annotations}, "status": {"phase": phase},
            "spec": {"claimRef": {"namespace": "shop", "name": claim}}});
        serde_json::from_value(volume).unwrap()
    }

    fn args(claims: &[&str]) -> Args {
        let claim = claims.iter().map(|name| format!("shop/{name}")).collect();
        Args { volumes_only: true, claim, map_node: vec![("n2".into(), "n7".into())], node_timeout: 0 }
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
