//! The holds that a member sets by itself: for the file that `install.sh` or the package leaves, and in a restore.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use trellis_apiserver::ops::{Ops, now_millis};
use trellis_management::upgrade;
use trellis_proto::version::{HOLD_REQUEST_FILE, ROLLBACK_LEVEL};
use trellis_store::raft::{Consensus, Hold};
use trellis_store::{Command, Op, Store};

use super::{identity, old_data};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The task that records a requested hold. Call this before the peer port opens: until the task ends, this member does
/// not offer a higher level.
pub(super) fn requested(data_dir: PathBuf, consensus: Consensus, ops: Ops) -> Option<impl Future<Output = ()>> {
    let request = fs::symlink_metadata(data_dir.join(HOLD_REQUEST_FILE));
    let is_requested = !request.is_err_and(|error| error.kind() == ErrorKind::NotFound);
    consensus.set_hold_pending(is_requested);
    is_requested.then_some(async move {
        // The raise to that level would remove an earlier hold.
        old_data::reached(ops.store()).await;
        while let Err(error) = record(&data_dir, &ops).await {
            tracing::warn!(%error, "cannot record the requested upgrade hold; will retry");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        consensus.set_hold_pending(false);
    })
}

/// Keeps a restore from finalizing this member's upgrade: `restored` may be older than the hold.
pub(super) fn carry_over(data_dir: &Path, restored: &Store) -> anyhow::Result<()> {
    if identity::recorded_level(data_dir) == Some(ROLLBACK_LEVEL) && restored.feature_level() <= ROLLBACK_LEVEL {
        // A hold has an effect only at its own level.
        let ops = vec![Op::SetFeatureLevel(ROLLBACK_LEVEL), Hold::set(ROLLBACK_LEVEL)];
        let outcomes = restored.apply_commands(vec![(0, Command::new(now_millis(), ops))]);
        anyhow::ensure!(Hold::read(restored).is_active(), "cannot hold the feature level: {outcomes:?}");
    }
    Ok(())
}

async fn record(data_dir: &Path, ops: &Ops) -> anyhow::Result<()> {
    let level = upgrade::hold(ops).await?;
    tracing::info!(level, "holding the feature level until `trellis cluster upgrade finalize`");
    let removed = fs::remove_file(data_dir.join(HOLD_REQUEST_FILE)).and_then(|()| File::open(data_dir)?.sync_all());
    if let Err(error) = removed {
        tracing::warn!(%error, "cannot remove {HOLD_REQUEST_FILE}; the next start will set the hold again");
    }
    Ok(())
}
