//! Asks the cluster, before anything is changed, whether a backup is its own and whether the nodes have room for it.

use std::io::{self, Read};
use std::time::Duration;

use trellis_proto::api::restore_checks_client::RestoreChecksClient;
use trellis_proto::api::{BackupVolume, CheckOriginRequest, CheckSpaceRequest, VolumeFootprint};
use trellis_proto::patience::stretched;

use super::{Archives, Args, Candidate, message, select};
use crate::error::CliError;
use crate::output::{self, escaped};
use crate::session::Session;
use crate::verbs::cluster::left_out::{self, bullets};
use crate::verbs::cluster::location::LocationExt as _;
use crate::verbs::volume::inspect;

/// A dry run also works while the cluster is down, and must not wait long for it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const SPACE_TIMEOUT: Duration = Duration::from_secs(60);
/// The allocation unit of ext4, XFS and Btrfs.
const BLOCK_BYTES: u64 = 4096;

/// Where a restore would put an archive.
pub(crate) struct Placement {
    /// Index into [`Archives::volumes`].
    pub archive: usize,
    pub volume: String,
    pub node: String,
}

async fn is_same_cluster(session: &Session, archives: &Archives<'_>, limit: Duration) -> Result<bool, CliError> {
    let request = &CheckOriginRequest { ca_certificate: archives.ca_certificate.to_owned() };
    let call = |chan| async move { RestoreChecksClient::new(chan).check_origin(request.clone()).await };
    Ok(session.conn()?.call_within(stretched(limit), call).await?.into_inner().same_cluster)
}

/// Two sites often have the same cluster name and the same claims.
pub(super) async fn warn_of_other_cluster(session: &Session, archives: &Archives<'_>) -> Result<(), CliError> {
    if !is_same_cluster(session, archives, CALL_TIMEOUT).await? {
        eprintln!("Warning: the backup appears to be of another cluster. Check the file and the current context.");
    }
    Ok(())
}

/// The dry run of `--volumes-only`, or of a whole restore. The latter is also how a file is verified, so a shortage
/// is only a warning there.
pub(crate) async fn dry_run(session: &Session, archives: &Archives<'_>, args: &Args) -> Result<(), CliError> {
    let placements = match placements(session, archives, args).await {
        Ok(placements) => placements,
        Err(error) => {
            report_unchecked(&message(&error));
            return Ok(());
        }
    };
    match check_space(session, archives, &placements).await {
        Err(error) if !args.volumes_only => {
            eprintln!("Warning: {}", message(&error));
            Ok(())
        }
        checked => checked,
    }
}

async fn placements(session: &Session, archives: &Archives<'_>, args: &Args) -> Result<Vec<Placement>, CliError> {
    let is_other = !is_same_cluster(session, archives, PROBE_TIMEOUT).await?;
    if is_other && !args.volumes_only {
        return Err(CliError::local("the current context is of another cluster"));
    }
    let saved: Vec<&BackupVolume> = archives.volumes.iter().map(|volume| &volume.id).collect();
    let mut candidates = Vec::new();
    if args.volumes_only {
        warn_of_other_cluster(session, archives).await?;
        for candidate in select(&saved, &left_out::list(session).await?, args).0 {
            let has_data = async || inspect(session, &candidate.id.name).await.is_ok_and(|usage| usage.exists);
            if !(candidate.only_if_missing && has_data().await) {
                candidates.push(candidate);
            }
        }
    } else {
        // A volume that has moved since is restored where it is now.
        let (existing, deleted) = select(&saved, &left_out::list(session).await?, args);
        candidates = existing;
        for (archive, id) in saved.iter().enumerate().filter(|(_, id)| deleted.contains(id)) {
            candidates.push(Candidate::new(archive, (*id).clone(), args));
        }
    }
    let place = |Candidate { archive, id, new_node, .. }| Placement {
        archive,
        volume: id.name,
        node: new_node.unwrap_or(id.node),
    };
    Ok(candidates.into_iter().map(place).collect())
}

/// Fails if a node lacks the room to stage its volumes. Reads those that are tar archives once.
pub(crate) async fn check_space(
    session: &Session,
    archives: &Archives<'_>,
    placements: &[Placement],
) -> Result<(), CliError> {
    let mut request = CheckSpaceRequest::default();
    for Placement { archive, volume, node } in placements {
        let footprint = match archives.volumes[*archive].end.size {
            Some(size) => VolumeFootprint { bytes: size.bytes, inodes: size.inodes, ..VolumeFootprint::default() },
            None => {
                let data = archives.open(*archive)?;
                output::at_the_readers_pace(|| footprint(data)).map_err(archives.source.location().about())?
            }
        };
        request.volumes.push(VolumeFootprint { name: volume.clone(), node: node.clone(), ..footprint });
    }
    if request.volumes.is_empty() {
        return Ok(());
    }
    let request = &request;
    let call = |chan| async move { RestoreChecksClient::new(chan).check_space(request.clone()).await };
    let reply = match session.conn()?.call_within(stretched(SPACE_TIMEOUT), call).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => {
            report_unchecked(status.message());
            return Ok(());
        }
    };
    reply.unchecked.iter().for_each(|why| report_unchecked(why));
    if reply.shortages.is_empty() {
        return Ok(());
    }
    Err(CliError::Local(format!(
        "the restore would not fit:\n{}A node needs room for both the current and the restored data.",
        bullets(reply.shortages)
    )))
}

fn report_unchecked(why: &str) {
    eprintln!("Free space was not checked: {}", escaped(why));
}

/// What an archive takes once it is unpacked. For small files, that is more than its own size.
fn footprint(archive: impl Read) -> io::Result<VolumeFootprint> {
    let mut total = VolumeFootprint::default();
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        let kind = entry.header().entry_type();
        if kind.is_hard_link() || kind.is_pax_global_extensions() {
            continue;
        }
        let blocks = if kind.is_dir() { 1 } else { entry.size().div_ceil(BLOCK_BYTES) };
        total.bytes = total.bytes.saturating_add(blocks.saturating_mul(BLOCK_BYTES));
        total.inodes += 1;
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tar::{Builder, EntryType, Header};

    use super::*;

    #[test]
    fn small_files_take_whole_blocks() {
        let mut archive = Builder::new(Vec::new());
        let entries =
            [(EntryType::Directory, 0), (EntryType::Regular, 1), (EntryType::Regular, 4097), (EntryType::Link, 0)];
        for (index, (kind, bytes)) in entries.into_iter().enumerate() {
            let mut header = Header::new_ustar();
            header.set_entry_type(kind);
            header.set_size(bytes);
            archive.append_data(&mut header, index.to_string(), io::repeat(1).take(bytes)).unwrap();
        }
        let total = footprint(&archive.into_inner().unwrap()[..]).unwrap();
        assert_eq!((total.bytes, total.inodes), (4 * BLOCK_BYTES, 3));
    }
}
