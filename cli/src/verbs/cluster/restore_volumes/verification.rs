//! Verifies a backup's volume data with one read of it.
//!
//! A node stages an archive only if all of it arrives, and no Pod stops before every volume is staged. So sending an
//! archive verifies it in time, and only the others are read ahead.

use std::io::{self, Read as _};

use trellis_proto::api::CancelRestoreRequest;
use trellis_proto::api::restore_status::Phase;

use super::{Archives, Target, message};
use crate::error::CliError;
use crate::output;
use crate::session::Session;
use crate::verbs::cluster::location::{Location, LocationExt as _};
use crate::verbs::cluster::restore_status;
use crate::verbs::volume::progress::Progress;

/// Between two checks for Ctrl-C.
const STEP_BYTES: u64 = 4 << 20;

/// When the data of a backup's volumes is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verification {
    Done,
    WhileStaging,
}

/// Reads the archives that will not be staged. A repository stores each volume by itself, so there they do not matter.
pub(super) async fn of_others(archives: &Archives<'_>, targets: &[Target]) -> Result<(), CliError> {
    if matches!(archives.source.location(), Location::Restic(..)) {
        return Ok(());
    }
    let is_other = |index: &usize| targets.iter().all(|target| target.archive != *index);
    read_all(archives, (0..archives.volumes.len()).filter(is_other).collect()).await
}

/// Reads the archives that will be staged, before a step that cancelling the restore does not undo.
pub(super) async fn of_targets(archives: &Archives<'_>, targets: &[Target]) -> Result<(), CliError> {
    read_all(archives, targets.iter().map(|target| target.archive).collect()).await
}

async fn read_all(archives: &Archives<'_>, indexes: Vec<usize>) -> Result<(), CliError> {
    if archives.verification == Verification::Done {
        return Ok(());
    }
    for index in indexes {
        let volume = archives.volumes[index];
        let progress = Progress::new(&format!("verifying {}", volume.id.claim), volume.bytes);
        let mut archive = archives.open(index)?;
        loop {
            let read =
                output::at_the_readers_pace(|| io::copy(&mut archive.by_ref().take(STEP_BYTES), &mut io::sink()));
            match read.map_err(archives.source.location().about())? {
                0 => break,
                bytes => progress.advance(bytes),
            }
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// Ends the restore `id`, whose backup has turned out to be unreadable, so that the nodes delete what they have staged.
pub(super) async fn cancel(session: &Session, id: &str, unreadable: &CliError) -> CliError {
    let request = CancelRestoreRequest { id: id.to_owned(), keep_pending: true, force: false };
    let outcome = match restore_status::cancel_and_wait(session, request).await {
        Ok(status) if status.id == id && status.phase() == Phase::Cancelled => {
            "The restore was cancelled, and no data was replaced.".to_owned()
        }
        Ok(_) => "See `trellis cluster restore-status`.".to_owned(),
        Err(error) => {
            format!("The restore could not be cancelled: {}. See `trellis cluster restore-status`.", message(&error))
        }
    };
    CliError::Local(format!("{}\n{outcome}", message(unreadable)))
}
