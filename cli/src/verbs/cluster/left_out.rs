//! Names the volumes whose data a backup does not have.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trellis_backup::format::{DOES_NOT_FIT, Volume};
use trellis_client::object::{Parts, items};
use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use trellis_model::{host_data, storage};
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupRun, BackupVolume, BackupVolumeEnd};

use crate::error::CliError;
use crate::output;
use crate::session::{Query, Session};

/// "1 volume" or "2 volumes".
pub(crate) fn count(volumes: usize) -> String {
    format!("{volumes} volume{}", if volumes == 1 { "" } else { "s" })
}

/// How messages name a volume.
pub(crate) fn label(id: &BackupVolume) -> String {
    let node = if id.node.is_empty() { String::new() } else { format!(" on node {}", id.node) };
    if id.claim.is_empty() { format!("{}{node}", id.name) } else { format!("{} ({}{node})", id.claim, id.name) }
}

/// For the list of volumes whose data a restore replaces. Only a CSI volume has no node.
pub(crate) fn replaced_label(volume: &BackupVolume) -> String {
    if volume.node.is_empty() { format!("{}: a CSI volume, which has no trash", label(volume)) } else { label(volume) }
}

/// Indented lines, safe for a terminal.
pub(crate) fn bullets(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| format!("  {}\n", output::escaped(&line).replace('\n', " "))).collect()
}

/// `None` if the data is included.
pub(crate) fn reason(end: &BackupVolumeEnd) -> Option<String> {
    Some(match end.state() {
        State::Included => return None,
        State::NotRequested => "the backup has objects only".to_owned(),
        State::Static if end.detail.starts_with("CSI driver ") => {
            format!("volumes of {} are backed up only from feature level 10 on", end.detail)
        }
        State::Static if end.detail.starts_with("NFS export ") => {
            format!("Trellis does not back up NFS volumes; back up the {} on its server", end.detail)
        }
        State::Static if end.detail.is_empty() => "static volumes are not backed up".to_owned(),
        State::Static => format!("static volumes are not backed up; copy {} yourself", end.detail),
        State::Excluded => end.detail.clone(),
        State::Unused => "no Pod had used it yet".to_owned(),
        State::Deleted => "it was being deleted".to_owned(),
        State::Unavailable if end.detail == DOES_NOT_FIT => end.detail.clone(),
        State::Unavailable | State::Unspecified | State::Continued => format!("it could not be read: {}", end.detail),
    })
}

fn line(id: &BackupVolume, end: &BackupVolumeEnd) -> Option<String> {
    Some(format!("{}: {}", label(id), reason(end)?))
}

fn warning<'a>(volumes: impl IntoIterator<Item = (&'a BackupVolume, &'a BackupVolumeEnd)>) -> Option<String> {
    let lines: Vec<String> = volumes.into_iter().filter_map(|(id, end)| line(id, end)).collect();
    if lines.is_empty() {
        return None;
    }
    Some(format!("Warning: the backup leaves out the data of {}:\n{}", count(lines.len()), bullets(lines).trim_end()))
}

pub(crate) fn warn(volumes: &[Volume]) {
    if let Some(warning) = warning(volumes.iter().map(|volume| (&volume.id, &volume.end))) {
        eprintln!("{warning}");
    }
}

/// The volumes that a scheduled backup was not meant to save, each with the reason.
pub(crate) fn omitted(run: &BackupRun) -> Vec<String> {
    let named = run.omitted.iter().filter_map(|omitted| omitted.volume.as_ref().zip(omitted.end.as_ref()));
    let mut lines: Vec<String> = named.filter_map(|(id, end)| line(id, end)).collect();
    let unnamed = run.omitted_count.saturating_sub(lines.len() as u64);
    if unnamed > 0 {
        lines.push(format!("and {unnamed} more"));
    }
    lines
}

/// For a backup that has no list of volumes.
pub(crate) fn warn_unlisted() {
    eprintln!("Warning: the backup has objects only, and not the data of any volume.");
}

/// The volume's name, claim and node.
pub(crate) fn id_of(volume: &PersistentVolume) -> BackupVolume {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    let claim = reference.and_then(|claim| Some(format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?)));
    BackupVolume {
        name: volume.metadata.name.clone().unwrap_or_default(),
        claim: claim.unwrap_or_default(),
        node: storage::provisioned_on(volume).unwrap_or_default().to_owned(),
    }
}

/// Like [`warn_unlisted`], with the names of the cluster's volumes.
pub(crate) async fn warn_from_cluster(session: &Session) {
    let Ok(volumes) = list(session).await else { return warn_unlisted() };
    let describe = |volume: &PersistentVolume| {
        let node = storage::provisioned_on(volume);
        let state =
            if node.is_some() || storage::csi::source(volume).is_some() { State::NotRequested } else { State::Static };
        let nfs = volume.spec.as_ref().and_then(|spec| spec.nfs.as_ref());
        let export = nfs.map(|source| format!("NFS export {}", storage::nfs_export(source)));
        (id_of(volume), BackupVolumeEnd { state: state.into(), detail: export.unwrap_or_default(), size: None })
    };
    let described: Vec<_> = volumes.iter().map(describe).collect();
    if let Some(warning) = warning(described.iter().map(|(id, end)| (id, end))) {
        eprintln!("{warning}");
    }
}

/// Names the data that Pods mount without a PersistentVolume.
pub(crate) async fn warn_inline(session: &Session) {
    let Ok(pods) = session.list_typed::<Pod>(&Query::default()).await else { return };
    let sources = pods.iter().flat_map(|pod| items(&pod.spec().volumes)).filter_map(|volume| volume.nfs.as_ref());
    let exports: BTreeSet<String> = sources.map(storage::nfs_export).collect();
    if !exports.is_empty() {
        eprintln!("Warning: the backup leaves out the NFS exports that Pods mount:\n{}", bullets(exports).trim_end());
    }
    let sources = pods.iter().flat_map(|pod| host_data::volumes(pod.spec()));
    let paths: BTreeSet<String> = sources.filter_map(|volume| Some(volume.host_path.as_ref()?.path.clone())).collect();
    if !paths.is_empty() {
        eprintln!("Warning: the backup leaves out the host paths that Pods write:\n{}", bullets(paths).trim_end());
    }
}

/// The cluster's PersistentVolumes.
pub(crate) async fn list(session: &Session) -> Result<Vec<PersistentVolume>, CliError> {
    session.list_typed(&Query::default()).await
}

pub(crate) fn to_json(volume: &Volume) -> Value {
    json!({"name": volume.id.name, "claim": volume.id.claim, "node": volume.id.node, "included": volume.is_included(),
        "bytes": if volume.is_included() { volume.bytes } else { 0 }, "reason": reason(&volume.end)})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_volume_without_data_is_named_with_its_reason() {
        let id = |name: &str, claim: &str, node: &str| BackupVolume {
            name: name.into(),
            claim: claim.into(),
            node: node.into(),
        };
        let end =
            |state: State, detail: &str| BackupVolumeEnd { state: state.into(), detail: detail.into(), size: None };
        let volumes = [
            (id("pvc-1", "shop/db", "n1"), end(State::Included, "")),
            (id("pvc-2", "shop/logs", "n2"), end(State::Unavailable, "no answer")),
            (id("disk", "", ""), end(State::Static, "/mnt/\x1b[2J")),
        ];
        let of = |count| warning(volumes.iter().take(count).map(|(id, end)| (id, end)));
        assert_eq!(of(1), None);
        let expected = "Warning: the backup leaves out the data of 2 volumes:
  shop/logs (pvc-2 on node n2): it could not be read: no answer
  disk: static volumes are not backed up; copy /mnt/^[[2J yourself";
        assert_eq!(of(3).as_deref(), Some(expected));
    }
}
