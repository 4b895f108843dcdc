//! Keeps the annotation [`NAMESPACE_UID`] of bound volumes, which their nodes copy into the trash.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use trellis_base::reader;
use trellis_model::Resource;
use trellis_model::backup::paused_by;
use trellis_model::storage::trash::{self, NAMESPACE_UID};
use trellis_model::storage::{self, LOCAL_PROVISIONER};
use trellis_store::WatchFilter;

use crate::volumes::{VolumeError, VolumeOps, claim_of, names};

const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// The leader's part. `ops` must be fenced by its term.
pub(in crate::volumes) async fn run(ops: &VolumeOps) {
    loop {
        if let Err(error) = follow(ops).await {
            tracing::warn!(%error, "cannot record the Namespace that owns a volume; retrying");
        }
        tokio::time::sleep(RETRY_PERIOD).await;
    }
}

/// Returns when the watch expires.
async fn follow(ops: &VolumeOps) -> Result<(), VolumeError> {
    let (store, kind) = (ops.ops().store(), Resource::PersistentVolume);
    let Ok(mut watcher) = store.watch(WatchFilter::kind((kind.group(), kind.name())), store.revision()) else {
        return Ok(());
    };
    let mut changed = names(&reader::list(store, None, LOCAL_PROVISIONER));
    loop {
        for name in &changed {
            annotate(ops, name).await?;
        }
        let Ok(batch) = watcher.next().await else { return Ok(()) };
        changed = batch.events.iter().filter_map(|event| Some(event.key()?.name.to_string())).collect();
    }
}

async fn annotate(ops: &VolumeOps, name: &str) -> Result<(), VolumeError> {
    let store = ops.ops().store();
    ops.transact(|transaction| {
        let Some(volume) = reader::get::<PersistentVolume>(store, "", name) else { return Ok(()) };
        if storage::provisioned_on(&volume.object).is_none() || storage::volume_phase(&volume.object) != "Bound" {
            return Ok(());
        }
        let namespace = claim_of(&volume).and_then(|(namespace, _)| reader::get::<Namespace>(store, "", &namespace));
        // The claim is read last: if it still exists, that was its Namespace and not a successor.
        let Some(namespace) = namespace.filter(|_| ops.has_its_claim(&volume)) else { return Ok(()) };
        // A restore may have given the Namespace another UID, and not have removed the former owner's claims yet.
        let is_restoring = paused_by(&namespace.object).is_some();
        if trash::namespace_uid(&volume.object).is_none_or(|owner| owner != namespace.uid() && !is_restoring) {
            transaction.update(&volume, |object| {
                let annotations = object.metadata.annotations.get_or_insert_default();
                annotations.insert(NAMESPACE_UID.to_owned(), namespace.uid().to_owned());
            })?;
        }
        Ok(())
    })
    .await
}
