//! Follows this node's provisioned volumes: deletes their data on an order (see
//! [`trellis_model::storage::deletion`]) and grows them. A volume that is merely absent from the API keeps its data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use trellis_client::node::{follow, objects};
use trellis_client::{Api, Error as ApiError, Event as Item};
use trellis_model::backup::{awaits_restore, restore_of, unlocated_since};
use trellis_model::storage::deletion::{self, Step};
use trellis_model::storage::{self, DIRECTORY_DELETED, expansion};

use super::persistent::write_status;
use super::store::{Holder, Store, TrashReason};
use super::transfer::{Context, trash};
use super::{arrival, departure, expand, pending};

/// The first delay after a failure, which doubles up to the last.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_LAST: Duration = Duration::from_secs(5);
/// While the cluster does not serve PersistentVolumes.
const UNSERVED_PERIOD: Duration = Duration::from_secs(30);

/// Runs until the agent stops. What an earlier run left in staging is listed at once, before any Pod can start.
pub fn run(ctx: Arc<Context>) -> impl Future<Output = ()> {
    let store = Store::new(&ctx.data_dir);
    let leftovers = store.leftovers();
    Reclaimer { ctx, store }.run(leftovers)
}

struct Reclaimer {
    ctx: Arc<Context>,
    store: Store,
}

/// A volume that needs work.
struct Due {
    at: Instant,
    /// Zero until it has failed.
    delay: Duration,
}

impl Reclaimer {
    async fn run(self, leftovers: Vec<Holder>) {
        tokio::task::spawn_blocking(move || leftovers.into_iter().for_each(Holder::dispose_or_warn));
        loop {
            let (tx, items) = mpsc::channel(8);
            let watch = follow(self.volumes(), tx);
            if let (Err(error), ()) = tokio::join!(watch, self.follow(items)) {
                tracing::debug!(%error, "the cluster does not serve PersistentVolumes yet");
            }
            tokio::time::sleep(UNSERVED_PERIOD).await;
        }
    }

    async fn follow(&self, mut items: mpsc::Receiver<Item<PersistentVolume>>) {
        let mut due: BTreeMap<String, Due> = BTreeMap::new();
        loop {
            let next = due.iter().min_by_key(|(_, due)| due.at).map(|(name, due)| (name.clone(), due.at));
            let wake_at = next.as_ref().map_or_else(Instant::now, |(_, at)| *at);
            tokio::select! {
                item = items.recv() => match item {
                    Some(Item::Present(volume)) => {
                        if needs_work(&volume) {
                            let name = volume.metadata.name.clone().unwrap_or_default();
                            due.insert(name, Due { at: Instant::now(), delay: Duration::ZERO });
                        }
                        if unlocated_since(&volume).is_none() {
                            self.confirm_arrival(volume.clone()).await;
                        }
                        let is_pending = awaits_restore(&volume);
                        self.set_pending(volume, is_pending).await;
                    }
                    Some(Item::Gone(volume)) => self.set_pending(volume, false).await,
                    Some(_) => {}
                    None => return,
                },
                () = sleep_until(wake_at), if next.is_some() => {
                    let Some((name, last)) = next.and_then(|(name, _)| due.remove_entry(&name)) else { continue };
                    let Err(error) = self.sync(&name).await else { continue };
                    if last.delay.is_zero() {
                        tracing::warn!(volume = name, error = format!("{error:#}"), "retrying work on a volume");
                    }
                    let delay = (last.delay * 2).clamp(RETRY_FIRST, RETRY_LAST);
                    due.insert(name, Due { at: Instant::now() + delay, delay });
                }
            }
        }
    }

    async fn confirm_arrival(&self, volume: PersistentVolume) {
        let store = self.store.clone();
        let confirm = move || {
            departure::forget_cancelled_move(&store, &volume);
            arrival::set_unconfirmed(&store, &volume, false)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(confirm).await {
            tracing::warn!(%error, "cannot record that a volume has moved to this node");
        }
    }

    async fn set_pending(&self, volume: PersistentVolume, is_pending: bool) {
        let store = self.store.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || pending::set(&store, &volume, is_pending)).await {
            tracing::warn!(%error, "cannot record whether a volume awaits its restore");
        }
    }

    /// Every step ends with a status write, whose watch event brings on the next.
    async fn sync(&self, name: &str) -> anyhow::Result<()> {
        let volume = match self.volumes().get(name).await {
            Err(ApiError::NotFound(_)) => return Ok(()),
            other => other?,
        };
        if storage::provisioned_on(&volume) != Some(&self.ctx.node_name) || !needs_work(&volume) {
            return Ok(());
        }
        if expand::is_due(&volume) {
            return expand::expand(&self.ctx.conn, &self.store, &volume).await;
        }
        let others = if deletion::has_begun(&volume) { self.list().await? } else { Vec::new() };
        let Some(step) = deletion::next_step(&volume, &others) else { return Ok(()) };
        if step == Step::Begin || step == Step::RemoveData {
            self.prepare_or_remove(&volume, step).await?;
        }
        match write_status(&self.ctx.conn, &deletion::with_step(&volume, step)).await {
            Ok(_) | Err(ApiError::Conflict(_) | ApiError::NotFound(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// A deletion does not begin while a Pod has the volume mounted, as after a forced deletion of the Pod.
    async fn prepare_or_remove(&self, volume: &PersistentVolume, step: Step) -> anyhow::Result<()> {
        let location = match self.store.locate(volume) {
            Ok(location) if location.is_managed() => location,
            _ => {
                let name = volume.metadata.name.as_deref();
                tracing::info!(volume = name, "keeping the data of a volume that is not a provisioned directory");
                return Ok(());
            }
        };
        let disposal = match step {
            Step::RemoveData => Some(trash::disposal(&self.ctx.conn, volume, TrashReason::Deleted).await?),
            _ => None,
        };
        let ctx = Arc::clone(&self.ctx);
        let work = move || match disposal {
            Some(disposal) => trash::remove_volume(&ctx, &location, disposal),
            None => location.check_unused(),
        };
        tokio::task::spawn_blocking(work).await?.context("cannot delete its data")
    }

    async fn list(&self) -> anyhow::Result<Vec<PersistentVolume>> {
        Ok(self.volumes().list().await.context("cannot list the node's volumes")?.items)
    }

    fn volumes(&self) -> Api<PersistentVolume> {
        objects(&self.ctx.conn, "").fields(&format!("spec.nodeName={}", self.ctx.node_name))
    }
}

fn needs_work(volume: &PersistentVolume) -> bool {
    if restore_of(volume).is_some() {
        return false;
    }
    // A leader of release 9d31ef9 turns `Failed` back into `Released`, but leaves the note that says why the data stays.
    let is_refused = deletion::note(volume).is_some() && expansion::report(volume).is_none();
    let is_released = storage::awaits_deletion(volume) && storage::directory_state(volume) != DIRECTORY_DELETED;
    expand::is_due(volume) || (is_released && !is_refused)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    #[test]
    fn a_refusal_to_delete_outlasts_an_old_leader() {
        let needs_work = |message: &str| {
            let volume = json!({"status": {"phase": "Released", "message": message},
                "spec": {"persistentVolumeReclaimPolicy": "Delete", "capacity": {"storage": "1Gi"}}});
            super::needs_work(&serde_json::from_value(volume).unwrap())
        };
        assert!(needs_work(""));
        assert!(needs_work("volume v holds the data of claim a/b (c); the expansion to 1Gi is complete"));
        assert!(!needs_work("volume v holds the data of claim a/b (c); the data is retained"));
        assert!(!needs_work("the data is retained"));
    }
}
