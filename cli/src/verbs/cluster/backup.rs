//! `cluster backup`: streams the store, the cluster's keys and the volumes from a member, and encrypts them.

use tonic::{Code, Status};
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backups_client::BackupsClient;
use trellis_proto::api::recovery_client::RecoveryClient;
use trellis_proto::api::{BackupHead, BackupRequest, CreateBackupRequest};
use trellis_proto::backup::passphrase::visible;
use trellis_proto::backup::{Contents, Cost, Writer};
use trellis_proto::export::ExportReport;

use super::destination::{Destination, Output};
use super::location::{self, Location};
use super::{backups, left_out, prompt};
use crate::error::CliError;
use crate::session::Session;
use crate::verbs::volume::progress::Progress;
use crate::verbs::volume::report;
use crate::{output, platform};

/// Arguments of `cluster backup`.
#[derive(clap::Args, Debug)]
#[command(after_help = location::HELP)]
pub struct Args {
    /// Where to write: a file, s3://BUCKET/PATH, restic:REPOSITORY, or - for standard output
    #[arg(required_unless_present = "now")]
    file: Option<Location>,
    /// Run the scheduled backup now, with the cluster's backup settings, and wait until it is stored
    #[arg(long, conflicts_with_all = ["file", "force", "stale", "volumes", "skip_unavailable"])]
    now: bool,
    /// Replace the file or object if it exists
    #[arg(long)]
    force: bool,
    /// Back up one member's local state, which works without quorum but may lack recent writes
    #[arg(long)]
    stale: bool,
    /// Include the data of provisioned volumes; the Pods that use a Namespace's volumes are frozen together while the last changes are copied
    #[arg(long, conflicts_with = "stale")]
    volumes: bool,
    /// Leave out, with a warning, volumes that cannot be read: their node is down, their data is missing, or
    /// another transfer or a stopping container keeps them busy
    #[arg(long, requires = "volumes")]
    skip_unavailable: bool,
}

/// Explains the answer of a member that does not have the Recovery service.
pub fn explain(status: Status) -> CliError {
    if status.code() == Code::Unimplemented {
        return CliError::Local("this member's release does not support the command; upgrade the control plane".into());
    }
    status.into()
}

/// Makes the backup.
pub async fn run(session: Session, args: &Args) -> Result<(), CliError> {
    let Some(file) = &args.file else { return backups::run_now(session).await };
    let mut destination = Destination::check(file, args.force)?;
    session.conn()?;
    let given = prompt::new_passphrase()?;
    destination.set_passphrase(&given);
    let passphrase = visible(&given);
    let interruption = destination.interruption().map_err(CliError::local)?;
    let out = destination.create()?;
    platform::retain_freed_buffers();
    let Contents { manifest, volumes, .. } = tokio::select! {
        written = download(&session, args, &passphrase, &destination, &out) => written?,
        _ = interruption => return Err(CliError::Local("interrupted; nothing was written".into())),
    };
    destination.commit(out)?;
    let included = volumes.iter().flatten().filter(|volume| volume.is_included()).count();
    let and_volumes = if args.volumes { format!(" and {}", left_out::count(included)) } else { String::new() };
    let summary = format!(
        "backed up {} objects{and_volumes} of cluster {:?} at revision {}",
        manifest.objects, manifest.cluster_name, manifest.revision
    );
    match file {
        Location::Stdio => eprintln!("{summary} to standard output"),
        location => output::print(&format!("{summary} to {location}\n"))?,
    }
    match volumes {
        Some(volumes) => left_out::warn(&volumes),
        None if args.stale => left_out::warn_unlisted(),
        None => left_out::warn_from_cluster(&session).await,
    }
    if !args.stale {
        left_out::warn_inline_nfs(&session).await;
    }
    Ok(())
}

async fn download(
    session: &Session,
    args: &Args,
    passphrase: &[u8],
    destination: &Destination,
    out: &Output,
) -> Result<Contents, CliError> {
    let failed = |error| destination.failed(error);
    let writer = output::at_the_readers_pace(|| Writer::new(out, passphrase, Cost::DEFAULT, args.volumes));
    let mut writer = writer.map_err(failed)?;
    let request = CreateBackupRequest {
        stale: args.stale,
        volumes: args.volumes,
        skip_unavailable: args.skip_unavailable,
        room_bytes: None,
    };
    let conn = session.conn()?.for_bulk();
    let call = conn.call(|chan| async move { BackupsClient::new(chan).create(request).await }).await;
    let mut parts = match call {
        Err(status) if status.code() == Code::Unimplemented && !args.volumes => {
            return download_from_older_member(session, args, destination, out, writer).await;
        }
        other => other.map_err(explain)?.into_inner(),
    };
    let mut progress = None;
    let received = async {
        while let Some(message) = parts.message().await.map_err(|status| explain_stream_error(status, args))? {
            let part =
                message.part.ok_or_else(|| CliError::local("the member is newer than this trellis; upgrade it"))?;
            match (&part, &progress) {
                (Part::Head(head), _) if args.volumes => {
                    progress = Some(Progress::new("backing up", head.expected_bytes));
                }
                (Part::Snapshot(data) | Part::VolumeData(data), Some(progress)) => progress.advance(data.len() as u64),
                _ => {}
            }
            output::at_the_readers_pace(|| out.append(&mut writer, part)).map_err(failed)?;
        }
        Ok::<(), CliError>(())
    };
    let received = received.await;
    if let Some(progress) = progress {
        progress.clear();
    }
    received?;
    let mut export = ExportReport::from_trailers(&mut parts).await;
    let contents = writer.finish().map_err(failed)?;
    export.check_instants(contents.volumes.iter().flatten());
    report::print(&export);
    Ok(contents)
}

fn explain_stream_error(status: Status, args: &Args) -> CliError {
    let why = output::escaped(status.message());
    CliError::Local(match status.code() {
        Code::FailedPrecondition if args.volumes => {
            format!("{why}\nNo backup was written. To back up everything else, pass --skip-unavailable.")
        }
        Code::Aborted | Code::Cancelled => format!("{why}\nNo backup was written."),
        Code::Internal | Code::Unknown if trellis_proto::status::details(&status).is_none() => {
            format!("lost the connection to the control-plane member ({why})\nNo backup was written; try again.")
        }
        _ => return status.into(),
    })
}

async fn download_from_older_member(
    session: &Session,
    args: &Args,
    destination: &Destination,
    out: &Output,
    mut writer: Writer<&Output>,
) -> Result<Contents, CliError> {
    let failed = |error| destination.failed(error);
    let request = BackupRequest { stale: args.stale };
    let conn = session.conn()?.for_bulk();
    let call = conn.call(|chan| async move { RecoveryClient::new(chan).backup(request).await }).await;
    let mut chunks = call.map_err(explain)?.into_inner();
    let manifest = chunks.message().await?.unwrap_or_default().manifest;
    out.append(&mut writer, Part::Head(BackupHead { manifest, expected_bytes: 0 })).map_err(failed)?;
    while let Some(chunk) = chunks.message().await? {
        output::at_the_readers_pace(|| writer.append(Part::Snapshot(chunk.data))).map_err(failed)?;
    }
    writer.end_after_snapshot().and_then(|()| writer.finish()).map_err(failed)
}
