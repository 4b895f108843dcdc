//! Downloads one layer and unpacks it as it arrives, after the part that an earlier pull has left.

use std::{
    io::{self, Read},
    sync::{Arc, Mutex},
};

use futures::{StreamExt, TryStreamExt};
use tokio::sync::oneshot;
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::{Progress, Pull, blocking, update, verify};
use crate::{
    ImageError, RegistryFailure, download, layer,
    manifest::Descriptor,
    partial::Partial,
    registry,
    remote::Remote,
    store::{Held, Shared},
    unpack::UnpackError,
};

/// What the unpacking thread knows about a layer.
struct Wanted {
    image: String,
    registry: String,
    blob_digest: String,
    diff_id: String,
}

impl Pull<'_> {
    pub(super) async fn fetch(
        &self,
        remote: &Arc<Remote>,
        descriptor: &Descriptor,
        diff_id: &str,
        progress: &Arc<Mutex<Progress>>,
    ) -> Result<Held, ImageError> {
        if let Some(held) = self.fetch_rest(remote, descriptor, diff_id, progress).await? {
            return Ok(held);
        }
        let held = self.fetch_rest(remote, descriptor, diff_id, progress).await?;
        held.ok_or_else(|| self.malformed(format!("cannot discard the damaged download of {}", descriptor.digest)))
    }

    /// `None` if the saved part may have been damaged, as by a power cut. It is gone then.
    async fn fetch_rest(
        &self,
        remote: &Arc<Remote>,
        descriptor: &Descriptor,
        diff_id: &str,
        progress: &Arc<Mutex<Progress>>,
    ) -> Result<Option<Held>, ImageError> {
        let shared = Arc::clone(&self.store.shared);
        let slot = Arc::clone(&shared.slots).acquire_owned().await;
        let size = u64::try_from(descriptor.size).unwrap_or(0);
        let mut partial = self.partial(&descriptor.digest, size).await?;
        let offset = partial.offset();
        let rest = download::blob(remote, &descriptor.digest, size, offset).await;
        let rest = rest.map_err(|e| self.refused("layer", e))?;
        self.tell(progress, |p| p.received_bytes += offset);
        // Where nobody waits for it any more, the layer ends early, and gives its place to another.
        let (_waiting, nobody_waits) = oneshot::channel::<()>();
        let rest = rest.take_until(nobody_waits);
        let counted = {
            let (progress, tell) = (Arc::clone(progress), Arc::clone(&self.on_progress));
            rest.inspect_ok(move |chunk| update(&progress, &tell, |p| p.received_bytes += chunk.len() as u64))
        };
        let rest = SyncIoBridge::new(StreamReader::new(Box::pin(counted.map_err(io::Error::other))));
        let wanted = Wanted {
            image: self.name.to_owned(),
            registry: self.reference.registry().to_owned(),
            blob_digest: descriptor.digest.clone(),
            diff_id: diff_id.to_owned(),
        };
        let progress = Arc::clone(progress);
        let tell = Arc::clone(&self.on_progress);
        blocking(move || {
            let _slot = slot;
            let installed = wanted.install(&shared, partial.followed_by(rest));
            if installed.is_err() && partial.is_interrupted() {
                return installed.map(Some);
            }
            partial.discard();
            if installed.is_err() && offset > 0 {
                update(&progress, &tell, |p| p.received_bytes -= partial.offset());
                return Ok(None);
            }
            installed.map(Some)
        })
        .await
    }

    async fn partial(&self, digest: &str, size: u64) -> Result<Partial, ImageError> {
        let store = self.store.clone();
        let image = self.reference.clone();
        let digest = digest.to_owned();
        blocking(move || Ok(Partial::open(&store.shared.folder, &image, &digest, size, store.disk()?.available_bytes)))
            .await
    }
}

impl Wanted {
    fn install(&self, shared: &Arc<Shared>, blob: impl Read) -> Result<Held, ImageError> {
        let place = shared.ingest();
        let unpacked = layer::unpack_into(blob, &place, &shared.options.limits).map_err(|e| self.explain(e))?;
        let verified = verify(&self.image, &unpacked, &self.blob_digest, &self.diff_id);
        // Given back from here: when nobody waits for it any more, it is let go.
        let done = verified.and_then(|()| shared.install(&place, &self.diff_id, &unpacked));
        if place.exists() {
            trellis_sandbox::remove_tree(&place).map_err(ImageError::io(place))?;
        }
        done
    }

    fn explain(&self, error: UnpackError) -> ImageError {
        let name = self.image.clone();
        match error {
            UnpackError::Stream(e) => {
                let reason = format!("layer {}: {}", self.blob_digest, registry::chain(&e));
                ImageError::Registry { name, registry: self.registry.clone(), failure: RegistryFailure::Other, reason }
            }
            source => ImageError::Unpack { name, layer: self.blob_digest.clone(), source },
        }
    }
}
