//! Keeps a member from serving data below [`OLDEST_SERVED_LEVEL`], which the leader raises first.
//!
//! The API server, the controllers and the management tasks assume every feature of that level.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use trellis_apiserver::ops::Ops;
use trellis_proto::version::OLDEST_SERVED_LEVEL;
use trellis_store::Store;
use trellis_store::raft::Consensus;

use super::{RunError, identity, startup, upkeep};
use crate::config::Settings;

/// A new cluster and a joining member reach the level sooner, and log nothing.
const FIRST_REPORT_AFTER: Duration = Duration::from_secs(3);
const REPORT_PERIOD: Duration = Duration::from_secs(10);

/// Returns once this member may serve.
///
/// # Errors
/// If the process must end or restart first, for example for `cluster recover`.
pub(super) async fn until_raised(
    settings: &Settings,
    consensus: &Consensus,
    ops: &Ops,
    stop: &CancellationToken,
) -> Result<(), RunError> {
    // The replica may need a quorum to get that far again, and a member without one must still report its status.
    if identity::recorded_level(&settings.data_dir).is_some_and(|level| level >= OLDEST_SERVED_LEVEL) {
        return Ok(());
    }
    // The raise needs a quorum, and these two may be what restores it.
    let keep_membership = async {
        tokio::join!(upkeep::renew_certificate(settings, ops), upkeep::stay_a_member(settings, consensus));
        std::future::pending().await
    };
    tokio::select! {
        () = reached(consensus.store()) => Ok(()),
        () = consensus.stopped() => Err(RunError::RaftStopped(consensus.failure())),
        () = startup::restart_needed(settings, consensus) => Err(RunError::Stopped),
        () = stop.cancelled() => Err(RunError::Stopped),
        never = keep_membership => never,
        never = report(consensus) => match never {},
    }
}

/// Returns when the replica is at [`OLDEST_SERVED_LEVEL`] or above.
pub(super) async fn reached(store: &Store) {
    let mut levels = store.watch_feature_level();
    // The sender lives as long as the store.
    let _ = levels.wait_for(|level| *level >= OLDEST_SERVED_LEVEL).await;
}

async fn report(consensus: &Consensus) -> std::convert::Infallible {
    tokio::time::sleep(FIRST_REPORT_AFTER).await;
    loop {
        let level = consensus.store().feature_level();
        let mut older = Vec::new();
        for status in consensus.members() {
            if consensus.member_feature_level(status.member.id).is_some_and(|level| level < OLDEST_SERVED_LEVEL) {
                older.push(status.member.name);
            }
        }
        if older.is_empty() {
            tracing::warn!(
                level,
                "not serving until the cluster is at feature level {OLDEST_SERVED_LEVEL}; that needs a majority of the \
                 members, and free disk space"
            );
        } else {
            tracing::error!(
                level,
                members = older.join(","),
                "not serving while members run a release before 0.{OLDEST_SERVED_LEVEL}.0; stop them, and upgrade them"
            );
        }
        tokio::time::sleep(REPORT_PERIOD).await;
    }
}
