//! `cluster backup`: streams the store, the cluster's keys and the volumes from a member, and encrypts them.

use std::io::ErrorKind;

use tonic::{Code, Status};
use trellis_backup::format::{self, Contents, Cost, Writer};
use trellis_backup::output::Output;
use trellis_proto::api::CreateBackupRequest;
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::backups_client::BackupsClient;
use trellis_proto::export::ExportReport;
use trellis_proto::passphrase::visible;

use super::destination::{Destination, room_bytes};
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
pub(crate) struct Args {
    /// Where to write: a file, s3://BUCKET/PATH, restic:REPOSITORY, or - for standard output
    #[arg(required_unless_present = "now")]
    file: Option<Location>,
    /// Run the scheduled backup now, with the cluster's backup settings, and wait until it is stored
    #[arg(long, conflicts_with_all = ["file", "force", "stale", "objects_only", "volumes", "skip_unavailable"])]
    now: bool,
    /// Replace the file or object if it exists
    #[arg(long)]
    force: bool,
    /// Back up one member's local state, which works without quorum but may lack recent writes; implies --objects-only
    #[arg(long)]
    stale: bool,
    /// Leave out the data of all volumes, and freeze no Pod
    #[arg(long)]
    objects_only: bool,
    /// Include the data of provisioned volumes, which is the default; the Pods that use a Namespace's volumes are frozen
    /// together while the last changes are copied
    #[arg(long, conflicts_with_all = ["stale", "objects_only"])]
    volumes: bool,
    /// Succeed even if volumes are left out because they do not fit or cannot be read: their node is down, their data is
    /// missing, or another transfer or a stopping container keeps them busy
    #[arg(long, conflicts_with_all = ["stale", "objects_only"])]
    skip_unavailable: bool,
}

impl Args {
    fn with_volumes(&self) -> bool {
        !self.stale && !self.objects_only
    }
}

/// Why an attempt has written nothing.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    VolumesUnavailable(CliError),
    #[error(transparent)]
    DiskFull(CliError),
    #[error(transparent)]
    Other(#[from] CliError),
}

impl Failure {
    fn of_writing(destination: &Destination, error: format::Error) -> Self {
        let is_full =
            |kind| matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::FileTooLarge);
        match &error {
            // A stream cannot begin again.
            format::Error::Io(_) if matches!(destination, Destination::Stdout) => {
                Self::Other(destination.failed(error))
            }
            format::Error::Io(cause) if is_full(cause.kind()) => Self::DiskFull(destination.failed(error)),
            _ => Self::Other(destination.failed(error)),
        }
    }

    fn into_error(self) -> CliError {
        let (Self::VolumesUnavailable(error) | Self::DiskFull(error) | Self::Other(error)) = self;
        error
    }
}

/// Makes the backup.
pub(crate) async fn run(session: Session, args: &Args) -> Result<(), CliError> {
    let Some(mut location) = args.file.clone() else { return backups::run_now(session).await };
    let mut destination = Destination::check(&location, args.force)?;
    session.conn()?;
    let given = prompt::new_passphrase()?;
    destination.set_passphrase(&given);
    let passphrase = visible(&given);
    platform::retain_freed_buffers();
    // An incomplete backup replaces an earlier one only on request.
    let skip_unavailable = args.with_volumes() && (args.skip_unavailable || !destination.may_replace());
    // A snapshot in a repository must stay an archive that tar can unpack.
    let passes = !matches!(location, Location::Restic(..));
    let mut request = CreateBackupRequest {
        stale: args.stale,
        volumes: args.with_volumes(),
        skip_unavailable,
        room_bytes: None,
        passes,
    };
    let contents = loop {
        match attempt(&session, request, &passphrase, &destination).await {
            Ok(contents) => break contents,
            Err(Failure::VolumesUnavailable(error)) if !request.skip_unavailable => {
                location = location.for_incomplete_backup();
                eprintln!("{error}\nThe earlier backup stays. Saving the rest to {location}.");
                destination = Destination::check(&location, args.force)?;
                request.skip_unavailable = true;
            }
            Err(Failure::DiskFull(error)) if request.volumes && request.room_bytes.is_none() => {
                eprintln!("{error}\nSaving the objects without the volumes.");
                request.room_bytes = Some(0);
            }
            Err(failure) => return Err(failure.into_error()),
        }
    };
    describe(&session, args, &location, &contents).await?;
    let lacks_volumes = contents.volumes.iter().flatten().any(|volume| volume.end.state() == State::Unavailable);
    if lacks_volumes && !args.skip_unavailable {
        return Err(CliError::local("the backup is incomplete; to accept that, pass --skip-unavailable"));
    }
    if args.file.as_ref() != Some(&location) {
        return Err(CliError::local("the earlier backup was not replaced; try again"));
    }
    Ok(())
}

async fn describe(session: &Session, args: &Args, location: &Location, contents: &Contents) -> Result<(), CliError> {
    let Contents { manifest, volumes, .. } = contents;
    let included = volumes.iter().flatten().filter(|volume| volume.is_included()).count();
    let and_volumes = if args.with_volumes() { format!(" and {}", left_out::count(included)) } else { String::new() };
    let summary = format!(
        "backed up {} objects{and_volumes} of cluster {:?} at revision {}",
        manifest.objects, manifest.cluster_name, manifest.revision
    );
    match location {
        Location::Stdio => eprintln!("{summary} to standard output"),
        _ => output::print(&format!("{summary} to {location}\n"))?,
    }
    match volumes {
        Some(volumes) => left_out::warn(volumes),
        None if args.stale => left_out::warn_unlisted(),
        None => left_out::warn_from_cluster(session).await,
    }
    if !args.stale {
        left_out::warn_inline(session).await;
    }
    Ok(())
}

async fn attempt(
    session: &Session,
    mut request: CreateBackupRequest,
    passphrase: &[u8],
    destination: &Destination,
) -> Result<Contents, Failure> {
    let interruption = destination.interruption().map_err(CliError::local)?;
    let out = destination.create()?;
    request.room_bytes = request.room_bytes.or_else(|| room_bytes(&out));
    let contents = tokio::select! {
        written = download(session, request, passphrase, destination, &out) => written?,
        _ = interruption => return Err(CliError::local("interrupted; nothing was written").into()),
    };
    destination.commit(out)?;
    Ok(contents)
}

async fn download(
    session: &Session,
    request: CreateBackupRequest,
    passphrase: &[u8],
    destination: &Destination,
    out: &Output<'_>,
) -> Result<Contents, Failure> {
    let failed = |error| Failure::of_writing(destination, error);
    let writer = output::at_the_readers_pace(|| Writer::new(out, passphrase, Cost::DEFAULT, request.volumes));
    let mut writer = writer.map_err(failed)?;
    let conn = session.conn()?.for_bulk();
    let call = conn.call(|chan| async move { BackupsClient::new(chan).create(request).await }).await;
    let mut parts = call.map_err(CliError::from)?.into_inner();
    let mut progress = None;
    let received = async {
        while let Some(message) = parts.message().await.map_err(explain_stream_error)? {
            let part =
                message.part.ok_or_else(|| CliError::local("the member is newer than this trellis; upgrade it"))?;
            match (&part, &progress) {
                (Part::Head(head), _) if request.volumes => {
                    progress = Some(Progress::new("backing up", head.expected_bytes));
                }
                (Part::Snapshot(data) | Part::VolumeData(data), Some(progress)) => progress.advance(data.len() as u64),
                _ => {}
            }
            output::at_the_readers_pace(|| out.append(&mut writer, part)).map_err(failed)?;
        }
        Ok::<(), Failure>(())
    };
    let received = received.await;
    if let Some(progress) = progress {
        progress.clear();
    }
    received?;
    let mut export = ExportReport::from_trailers(&mut parts).await;
    let contents = writer.finish().map_err(failed)?;
    export.check_instants(contents.volumes.iter().flatten().filter_map(trellis_backup::format::Volume::separate_claim));
    report::print(&export);
    Ok(contents)
}

fn explain_stream_error(status: Status) -> Failure {
    let why = output::escaped(status.message());
    let message = match status.code() {
        Code::FailedPrecondition => return Failure::VolumesUnavailable(CliError::Local(why)),
        Code::Aborted | Code::Cancelled => format!("{why}\nNo backup was written."),
        Code::Internal | Code::Unknown if trellis_proto::status::details(&status).is_none() => {
            format!("lost the connection to the control-plane member ({why})\nNo backup was written; try again.")
        }
        _ => return Failure::Other(status.into()),
    };
    Failure::Other(CliError::Local(message))
}
