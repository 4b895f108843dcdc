//! Grows size-limited volumes and reports the outcome; see [`trellis_model::storage::expansion`].

use anyhow::bail;
use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::storage::expansion::{self, Report};
use trellis_model::storage::{self, deletion};
use trellis_proto::client::Connection;

use super::persistent::write_status;
use super::store::{Growth, Store, StoreError};

/// A volume that has no image yet is left alone: a Pod may be creating it with the old size.
pub(super) fn is_due(volume: &PersistentVolume) -> bool {
    expansion::size_before(volume).is_some()
        && expansion::report(volume) != Some(Report::Done)
        && storage::volume_phase(volume) == "Bound"
        && !storage::directory_state(volume).is_empty()
        && !deletion::has_begun(volume)
}

/// Fails until the volume has grown, so that it is tried again.
pub(super) async fn expand(conn: &Connection, store: &Store, volume: &PersistentVolume) -> anyhow::Result<()> {
    let location = store.locate(volume)?;
    let grow = move || {
        location.check_disk()?;
        if location.exists() { location.grow() } else { Err(StoreError::Missing(location.path().into())) }
    };
    let (report, obstacle) = match tokio::task::spawn_blocking(grow).await? {
        Ok(Growth::Done) => (Report::Done, None),
        Ok(Growth::NeedsRestart(refusal)) => (Report::NeedsRestart, Some(refusal)),
        Err(error) => (Report::Failed(error.to_string()), Some(error)),
    };
    if expansion::report(volume).as_ref() != Some(&report) {
        write_status(conn, &expansion::with_report(volume, &report)).await?;
    }
    if let Some(error) = obstacle {
        bail!("the expansion is pending: {error}");
    }
    Ok(())
}
