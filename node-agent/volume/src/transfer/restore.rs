//! This node's steps of a restore. Each can be repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use tokio::sync::mpsc;
use tonic::Status;
use trellis_model::storage;
use trellis_proto::api::restores_client::RestoresClient;
use trellis_proto::api::{ActivePod, ListStagedRequest, SurveyReply, VolumeCopy};

use super::archive::Summary;
use super::context::{Context, LocalPod};
use super::error::{TransferError, blocking};
use super::fence::Fence;
use super::gate::Key;
use super::trash::room::Replaced;
use super::volume::{User, Volume};
use super::{disk, freeze, trash, write};
use crate::csi::Lent;
use crate::store::{Disk, Holder, Location, Owner, Replacement, Store, TrashReason};
use crate::{arrival, departure, reuse};

/// How often staged data is compared with the restore in progress.
const CLEANUP_PERIOD: Duration = Duration::from_secs(5);

/// A volume in a restore.
pub(super) struct Job {
    pub ctx: Arc<Context>,
    pub volume: Volume,
    pub owner: Owner,
    pub fence: u64,
}

impl Job {
    /// The volume stays in use, and unlocked, while the archive arrives.
    pub async fn stage(
        self,
        archive: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    ) -> Result<Summary, TransferError> {
        if let Some(lent) = self.volume.disk {
            return disk::stage(lent, self.owner.restore_id, archive).await;
        }
        let (chunks, received) = mpsc::channel(4);
        let (ctx, location) = (Arc::clone(&self.ctx), self.volume.location.clone());
        let replaced = Replaced::ask(&ctx.conn).await;
        let unpacked = blocking(move || write::unpack(&ctx, &location, replaced, Bytes::new(), received));
        let forwarded = write::forward(archive, chunks, write::STALL_TIMEOUT).await;
        let unpacked = unpacked.await;
        let locked = self.ctx.gate.lock([Key::volume(&self.volume.object)].into()).await;
        // A slow upload for a cancelled restore must not displace the data of the next one.
        let is_wanted = wanted(&self.ctx).await.map(|wanted| wanted.contains(&self.owner));
        blocking(move || {
            forwarded?;
            let ((staging, summary), _lock) = (unpacked?, locked?);
            match self.volume.location.replacement()? {
                Some(earlier) if earlier.owner == self.owner => return Ok(summary),
                Some(_) if !is_wanted.unwrap_or(false) => return Err(TransferError::Fenced),
                Some(obsolete) => obsolete.release()?.dispose_or_warn(),
                None => {}
            }
            staging.keep_for(&self.owner)?;
            Ok(summary)
        })
        .await
    }

    /// Returns the Pods that are still running.
    pub async fn hold(self) -> Result<Vec<String>, TransferError> {
        if let Some(lent) = self.volume.disk.clone() {
            return self.with_held_disk(lent, |job, _| job.suspend_users()).await;
        }
        self.with_replacement(|job, replacement| {
            // Refused now, the restore can still be cancelled.
            job.volume.location.check_no_submounts()?;
            replacement.hold()?;
            job.suspend_users()
        })
        .await
    }

    pub async fn swap(self) -> Result<(), TransferError> {
        if let Some(lent) = self.volume.disk.clone() {
            let swap = |job: &Self, disk: &Disk| match job.suspend_users()?.pop() {
                Some(pod) => Err(TransferError::InUse(pod)),
                None => Ok(disk.swap(&job.owner.restore_id)?),
            };
            return self.with_held_disk(lent, swap).await;
        }
        let disposal = trash::disposal(&self.ctx.conn, &self.volume.object, TrashReason::Restore).await?;
        self.with_replacement(move |job, replacement| {
            let (store, object) = (Store::new(&job.ctx.data_dir), &job.volume.object);
            if !replacement.is_swapped() {
                replacement.hold()?;
                if let Some(pod) = job.suspend_users()?.pop() {
                    return Err(TransferError::InUse(pod));
                }
                Fence::new(&job.ctx.data_dir, object).reset(job.fence)?;
            }
            replacement.swap(&disposal)?;
            departure::forget(&store, object);
            Ok(arrival::set_unconfirmed(&store, object, false)?)
        })
        .await
    }

    pub async fn release(self) -> Result<(), TransferError> {
        let Some(lent) = self.volume.disk else { return release(&self.ctx, self.volume.location, self.owner).await };
        blocking(move || Ok(lent.disk.release(&self.owner.restore_id)?)).await?;
        wake_pods(&self.ctx);
        Ok(())
    }

    /// Like [`Self::with_replacement`], for a CSI volume, which it closes first.
    async fn with_held_disk<T: Send + 'static>(
        self,
        lent: Arc<Lent>,
        step: impl FnOnce(&Self, &Disk) -> Result<T, TransferError> + Send + 'static,
    ) -> Result<T, TransferError> {
        let _locks = self.ctx.gate.lock(self.keys()).await?;
        blocking(move || {
            self.volume.location.check_no_submounts()?;
            if lent.disk.hold(&self.owner.restore_id)? {
                step(&self, &lent.disk)
            } else {
                Err(TransferError::NotStaged)
            }
        })
        .await
    }

    fn keys(&self) -> BTreeSet<Key> {
        Key::claim(&self.volume.object).into_iter().chain([Key::volume(&self.volume.object)]).collect()
    }

    /// Runs `step` while no Pod links the volume or starts a container on it.
    async fn with_replacement<T: Send + 'static>(
        self,
        step: impl FnOnce(&Self, Replacement) -> Result<T, TransferError> + Send + 'static,
    ) -> Result<T, TransferError> {
        let _locks = self.ctx.gate.lock(self.keys()).await?;
        blocking(move || {
            self.volume.location.check_disk()?;
            let replacement = self.volume.location.replacement()?.filter(|found| found.owner == self.owner);
            step(&self, replacement.ok_or(TransferError::NotStaged)?)
        })
        .await
    }

    fn suspend_users(&self) -> Result<Vec<String>, TransferError> {
        let mut running = Vec::new();
        for user in self.volume.users(&self.ctx)? {
            self.ctx.agent.suspend(&user.uid);
            if is_running(&self.ctx, &user)? {
                running.push(user.name);
            }
            // After a power cut, this tells a suspended Pod from one that has failed.
            if let Err(error) = self.ctx.agent.sync_state(&user.uid) {
                tracing::warn!(%error, "cannot sync the state of a suspended Pod");
            }
        }
        Ok(running)
    }
}

fn is_running(ctx: &Context, user: &User) -> Result<bool, TransferError> {
    match ctx.agent.pod(&user.uid) {
        Some(view) => Ok(view.is_active),
        // The agent has just started, and not adopted the Pod yet.
        None => freeze::is_running(ctx, user),
    }
}

fn pods_with_claims(ctx: &Context) -> Vec<LocalPod> {
    let mut pods = ctx.agent.pods();
    pods.retain(|view| storage::claims_of(&view.pod).next().is_some());
    pods
}

async fn release(ctx: &Context, location: Location, owner: Owner) -> Result<(), TransferError> {
    let _lock = ctx.gate.lock([Key::Volume(owner.volume.clone())].into()).await?;
    let unused = blocking(move || {
        let replacement = location.replacement()?.filter(|found| found.owner == owner);
        Ok(replacement.map(Replacement::release).transpose()?)
    })
    .await?;
    tokio::task::spawn_blocking(move || unused.into_iter().for_each(Holder::dispose_or_warn));
    wake_pods(ctx);
    Ok(())
}

fn wake_pods(ctx: &Context) {
    for view in pods_with_claims(ctx) {
        ctx.agent.volumes_released(view.uid());
    }
}

/// Blocks.
pub(super) fn survey(ctx: &Context, volumes: &[Bytes]) -> Result<SurveyReply, TransferError> {
    let (store, mut reply) = (Store::new(&ctx.data_dir), SurveyReply::default());
    for json in volumes {
        // One unusable PersistentVolume must not hide the others.
        let Ok(Volume { object, location, .. }) = Volume::decode(ctx, json) else {
            reply.copies.push(VolumeCopy::default());
            continue;
        };
        let revision = Fence::new(&ctx.data_dir, &object).installed_at()?;
        reply.copies.push(VolumeCopy {
            // A copy on a disk that is not mounted now may still be the newest.
            exists: location.exists() || (revision > 0 && location.check_disk().is_err()),
            revision,
            unconfirmed: arrival::is_unconfirmed(&store, &object),
            reused_in: reuse::namespace(&store, location.path())?.unwrap_or_default(),
            takeover: departure::takeover(&store, &object)?,
            moved_to: departure::recorded(&store, &object)?.unwrap_or_default(),
        });
    }
    for view in pods_with_claims(ctx).iter().filter(|view| view.is_active) {
        let meta = &view.pod.metadata;
        let (namespace, name) = (meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default());
        reply.pods.push(ActivePod { namespace, name, uid: view.uid().to_owned() });
    }
    Ok(reply)
}

async fn wanted(ctx: &Context) -> Result<Vec<Owner>, Status> {
    let call =
        ctx.conn.call(|channel| async move { RestoresClient::new(channel).list_staged(ListStagedRequest {}).await });
    let reply = call.await?.into_inner();
    Ok(reply.volumes.iter().map(|volume| Owner::new(&reply.restore_id, volume)).collect())
}

/// Releases the volumes of restores that ended without this node. Without an answer, they stay closed.
pub async fn release_abandoned(ctx: Arc<Context>) {
    loop {
        if let Err(error) = release_abandoned_once(&ctx).await {
            tracing::warn!(%error, "cannot check whether staged volumes are still needed; retrying");
        }
        trellis_proto::thread::tick(CLEANUP_PERIOD).await;
    }
}

async fn release_abandoned_once(ctx: &Context) -> anyhow::Result<()> {
    let store = Store::new(&ctx.data_dir);
    // Listed first, so that the answer is newer than each of them.
    let found = blocking(move || Ok(store.replacements()?)).await?;
    if found.is_empty() {
        return Ok(());
    }
    let wanted = wanted(ctx).await?;
    for Replacement { owner, target, .. } in found {
        if !wanted.contains(&owner) {
            release(ctx, target, owner).await?;
        }
    }
    Ok(())
}
