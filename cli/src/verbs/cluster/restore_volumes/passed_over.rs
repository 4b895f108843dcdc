//! Names the volumes that still lack their old data after a restore of the missing ones.

use jiff::Timestamp;
use trellis_model::backup::abandoned_at;
use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_proto::api::BackupVolume;

use super::{Args, is_bound_to, not_restored};
use crate::error::CliError;
use crate::verbs::cluster::left_out::{self, bullets, count, label};

/// Whether the volume has only what was written since it was abandoned, and the backup what it had before.
pub(super) fn is_abandoned_since(id: &BackupVolume, cluster: &[PersistentVolume], taken: Timestamp) -> bool {
    let volume = cluster.iter().find(|volume| volume.metadata.name.as_ref() == Some(&id.name));
    volume.and_then(abandoned_at).is_some_and(|abandoned| abandoned > taken)
}

/// Fails unless the list is empty. The application may have rebuilt such a volume, so only the user can decide.
pub(super) fn refuse_abandoned(abandoned: &[&BackupVolume], resume: &str) -> Result<(), CliError> {
    if abandoned.is_empty() {
        return Ok(());
    }
    let lines = abandoned.iter().map(|id| format!("{}: it was abandoned after this backup", label(id)));
    let claims: String = abandoned.iter().map(|id| format!(" --claim {}", id.claim)).collect();
    Err(CliError::Local(format!(
        "{}To replace what was written since then with the backup's data, run `{resume}{claims}`.",
        not_restored(lines)
    )))
}

/// Warns of the claims' volumes on the nodes of `--map-node` that are not among `saved`.
pub(super) fn warn_of_unsaved(cluster: &[PersistentVolume], saved: &[&BackupVolume], args: &Args) {
    let unsaved = unsaved(cluster, saved, args);
    if !unsaved.is_empty() {
        eprintln!(
            "Warning: this backup has no data of {} of the lost node:\n{}Their Pods wait. Restore another backup, or \
             start empty with `trellis volume abandon CLAIM`.",
            count(unsaved.len()),
            bullets(unsaved.iter().map(label))
        );
    }
}

fn unsaved(cluster: &[PersistentVolume], saved: &[&BackupVolume], args: &Args) -> Vec<BackupVolume> {
    let is_unsaved = |volume: &PersistentVolume, id: &BackupVolume| {
        args.map_node.iter().any(|(old, _)| *old == id.node)
            && is_bound_to(volume, &id.claim)
            && saved.iter().all(|saved| saved.name != id.name)
    };
    cluster.iter().filter_map(|volume| Some(left_out::id_of(volume)).filter(|id| is_unsaved(volume, id))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use trellis_model::backup::ABANDONED_AT;

    use super::super::tests::{args, saved, volume};
    use super::*;

    #[test]
    fn only_a_backup_from_before_an_abandon_has_more_than_the_volume() {
        let mut cluster = [volume("a", "db", "Bound", false)];
        let at = |time: &str| format!("2027-01-10T{time}Z");
        assert!(!is_abandoned_since(&saved("a", "db"), &cluster, at("03:00:00").parse().unwrap()));
        cluster[0].metadata.annotations.as_mut().unwrap().insert(ABANDONED_AT.into(), at("04:00:00"));
        assert!(is_abandoned_since(&saved("a", "db"), &cluster, at("03:00:00").parse().unwrap()));
        assert!(!is_abandoned_since(&saved("a", "db"), &cluster, at("05:00:00").parse().unwrap()));
    }

    #[test]
    fn a_lost_nodes_bound_volume_without_an_archive_is_named() {
        let cluster = [
            volume("a", "saved", "Bound", false),
            volume("b", "late", "Bound", false),
            volume("c", "deleted", "Released", false),
        ];
        assert_eq!(unsaved(&cluster, &[&saved("a", "saved")], &args(&[])), [saved("b", "late")]);
        assert_eq!(unsaved(&cluster, &[], &Args { map_node: Vec::new(), ..args(&[]) }), []);
    }
}
