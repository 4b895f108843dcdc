//! Deletes the directories of this node's provisioned volumes when the control plane has released them. A volume that
//! is merely absent from the API keeps its data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::sync::mpsc;
use trellis_model::storage::{self, DIRECTORY_DELETED};
use trellis_proto::client::Connection;

use super::persistent::{directory, report};
use crate::api::watch::{Item, follow};
use crate::api::{self, ApiError};

/// After a failed deletion.
const RETRY_PERIOD: Duration = Duration::from_secs(5);
/// While the cluster does not serve PersistentVolumes.
const UNSERVED_PERIOD: Duration = Duration::from_secs(30);

/// Runs until the agent stops.
pub async fn run(conn: Connection, node: String, data_dir: PathBuf) {
    loop {
        let (tx, items) = mpsc::channel(8);
        let watch = follow(conn.clone(), api::key("PersistentVolume", "", ""), format!("spec.nodeName={node}"), tx);
        if let (Err(error), ()) = tokio::join!(watch, reclaim(&conn, &data_dir, items)) {
            tracing::debug!(%error, "the cluster does not serve PersistentVolumes yet");
        }
        tokio::time::sleep(UNSERVED_PERIOD).await;
    }
}

async fn reclaim(conn: &Connection, data_dir: &Path, mut items: mpsc::Receiver<Item<PersistentVolume>>) {
    // Whether a failure has been logged, by volume.
    let mut due: BTreeMap<String, bool> = BTreeMap::new();
    loop {
        tokio::select! {
            item = items.recv() => match item {
                Some(Item::Present(volume)) if is_due(&volume) => drop(due.entry(volume.metadata.name.unwrap_or_default()).or_default()),
                Some(_) => continue,
                None => return,
            },
            () = tokio::time::sleep(RETRY_PERIOD), if !due.is_empty() => {}
        }
        for (name, logged) in std::mem::take(&mut due) {
            if let Err(error) = delete(conn, data_dir, &name).await {
                if !logged {
                    tracing::warn!(volume = name, error, "cannot delete a released volume; retrying");
                }
                due.insert(name, true);
            }
        }
    }
}

/// The phase lags behind an edit of `claimRef` that offers a released volume to another claim.
fn is_due(volume: &PersistentVolume) -> bool {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
    claim.is_some_and(|uid| !uid.is_empty())
        && storage::awaits_deletion(volume)
        && storage::directory_state(volume) != DIRECTORY_DELETED
}

/// Reads the volume again first: the event may be old, and its policy `Retain` by now.
async fn delete(conn: &Connection, data_dir: &Path, name: &str) -> Result<(), String> {
    let volume: PersistentVolume = match api::get(conn, &api::key("PersistentVolume", "", name)).await {
        Err(ApiError::NotFound(_)) => return Ok(()),
        other => other.map_err(|e| e.to_string())?,
    };
    let Some(path) = directory(data_dir, &volume).filter(|_| is_due(&volume)) else { return Ok(()) };
    let removed =
        tokio::task::spawn_blocking(move || if path.exists() { trellis_sandbox::remove_tree(&path) } else { Ok(()) });
    removed.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
    report(conn, volume, DIRECTORY_DELETED).await.map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::{Value, json};

    #[test]
    fn a_released_volume_that_is_offered_to_another_claim_keeps_its_data() {
        let is_due = |claim: Value| {
            let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "status": {"phase": "Released"},
                "spec": {"persistentVolumeReclaimPolicy": "Delete", "claimRef": claim}});
            super::is_due(&serde_json::from_value(volume).unwrap())
        };
        assert!(is_due(json!({"name": "old", "uid": "u"})));
        assert!(!is_due(json!({"name": "new"})));
        assert!(!is_due(Value::Null));
    }
}
