//! Getting an image from other nodes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use tonic::{Code, Status};
use trellis_image::sharing::{Contents, LayerStream, PUBLIC, Received, Summary};
use trellis_image::{Image, ImageError, ImageStore};
use trellis_proto::api::image_catalog_client::ImageCatalogClient;
use trellis_proto::api::{ImageClaim, ImagePeer, SharedImage};
use trellis_proto::patience::stretched;

use crate::peer::{Pace, Peer};
use crate::{Reserve, Sharing};

/// Without a control plane, a pull is delayed by this much.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);

/// The verified layers of an image, which [`Sharing::keep`] records.
pub struct Delivery {
    entry: SharedImage,
    received: Received,
    peer: Option<String>,
    /// What the name stood for on this node when the copy began.
    former_id: Option<String>,
}

/// An image that the catalog has led to.
#[derive(Debug)]
pub struct Copied {
    /// It is in the store.
    pub image: Arc<Image>,
    /// `None` if it was here already, under another name or for other credentials.
    pub peer: Option<String>,
}

/// Why an image was not copied.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum CopyError {
    #[error("no other node has it for this Pod")]
    NotShared,
    #[error("cannot ask the control plane: {}", .0.message())]
    Catalog(Status),
    #[error("{}", .failures.join("; "))]
    Peers { failures: Vec<String>, some_were_slow: bool },
    #[error("its name was given to another image during the copy")]
    Superseded,
    #[error("the disk is too full")]
    NoRoom,
    #[error(transparent)]
    Store(#[from] ImageError),
}

/// An entry of the catalog, and the nodes that have its image.
#[derive(Clone, Debug)]
pub struct Location {
    claim: ImageClaim,
    /// The entry.
    pub image: SharedImage,
    peers: Vec<ImagePeer>,
}

struct Urgent<'a>(&'a AtomicUsize);

impl Drop for Urgent<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Ends a copy that reaches into the disk's reserve. An archive's size does not tell how many blocks and inodes it takes.
pub(crate) struct DiskGuard {
    store: ImageStore,
    reserve: Reserve,
    /// Stays set when the copy's files are removed again.
    is_full: AtomicBool,
}

impl DiskGuard {
    pub fn new(store: &ImageStore, reserve: Reserve) -> Arc<Self> {
        Arc::new(Self { store: store.clone(), reserve, is_full: AtomicBool::new(false) })
    }

    /// Fails unless there is room for so many more bytes, and always was.
    pub fn check(&self, bytes: u64) -> Result<(), CopyError> {
        if !self.reserve.leaves_room(self.store.disk()?, bytes) {
            self.is_full.store(true, Ordering::Relaxed);
        }
        if self.is_full.load(Ordering::Relaxed) { Err(CopyError::NoRoom) } else { Ok(()) }
    }

    fn watch(self: Arc<Self>, layer: LayerStream) -> LayerStream {
        layer.map(move |chunk| self.check(0).map_err(io::Error::other).and(chunk)).boxed()
    }
}

impl Sharing {
    /// Where a Pod that holds `grants` can get the image with this full name, unless this node has a newer one.
    pub async fn find(&self, name: &str, grants: &[String]) -> Option<Location> {
        let location = self.locate(name, grants).await.ok()?;
        let entry = &location.image;
        // The control plane answers for the node, which may have a spare copy to keep, or other Pods with other grants.
        let is_permitted = entry.grants.iter().any(|grant| grant == PUBLIC || grants.contains(grant));
        let is_current = entry.imported || self.lacks(entry) || self.id_of(name).as_ref() == Some(&entry.id);
        (is_permitted && is_current).then_some(location)
    }

    /// Gets the layers of an image that a Pod is waiting for.
    pub async fn copy(&self, location: &Location, pace: Pace) -> Result<Delivery, CopyError> {
        self.traffic.urgent.fetch_add(1, Ordering::Relaxed);
        let _urgent = Urgent(&self.traffic.urgent);
        self.fetch(location, pace, None).await
    }

    pub(crate) fn id_of(&self, name: &str) -> Option<String> {
        self.store.summary(name).map(|own| own.id)
    }

    /// Removes, in the background, the layers that abandoned copies and pulls have left.
    pub(crate) fn remove_unused_layers(&self) {
        let store = self.store.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = store.remove(&[], Instant::now()) {
                tracing::warn!(%error, "cannot remove unused layers");
            }
        });
    }

    /// Whether this node has nothing under the entry's name, or an older image.
    pub(crate) fn lacks(&self, entry: &SharedImage) -> bool {
        self.store.summary(&entry.name).is_none_or(|own| own.id != entry.id && own.unix_millis < entry.unix_millis)
    }

    pub(crate) async fn locate(&self, name: &str, grants: &[String]) -> Result<Location, CopyError> {
        let claim = ImageClaim { name: name.to_owned(), grants: grants.to_vec() };
        let call = self.conn.call_within(stretched(LOCATE_TIMEOUT), |chan| async {
            ImageCatalogClient::new(chan).locate(claim.clone()).await
        });
        let location = call.await.map_err(|status| match status.code() {
            Code::NotFound | Code::Unimplemented => CopyError::NotShared,
            _ => CopyError::Catalog(status),
        })?;
        let location = location.into_inner();
        Ok(Location { claim, image: location.image.ok_or(CopyError::NotShared)?, peers: location.peers })
    }

    pub(crate) async fn fetch(
        &self,
        location: &Location,
        pace: Pace,
        guard: Option<&Arc<DiskGuard>>,
    ) -> Result<Delivery, CopyError> {
        let entry = location.image.clone();
        let former_id = self.id_of(&entry.name);
        let (received, peer) = match self.store.summary(&entry.id) {
            Some(_) => (self.store.reuse_image(&entry.id, &entry.content_digest).await?, None),
            None => self.receive(location, pace, guard).await.map(|(received, peer)| (received, Some(peer)))?,
        };
        Ok(Delivery { entry, received, peer, former_id })
    }

    /// Records a copy under its name.
    pub async fn keep(&self, delivery: Delivery) -> Result<Copied, CopyError> {
        let Delivery { entry, received, peer, former_id } = delivery;
        if self.id_of(&entry.name).is_some_and(|id| id != entry.id && former_id.as_ref() != Some(&id)) {
            return Err(CopyError::Superseded);
        }
        let mut summary = Summary::default();
        summary.id.clone_from(&entry.id);
        summary.names.push(entry.name.clone());
        summary.manifest_digest.clone_from(&entry.manifest_digest);
        summary
            .served
            .extend((!entry.served_digest.is_empty()).then(|| (entry.name.clone(), entry.served_digest.clone())));
        summary.grants.clone_from(&entry.grants);
        (summary.unix_millis, summary.imported) = (entry.unix_millis, entry.all_nodes);
        let image = self.store.add_copy(summary, received).await?;
        if let Some(peer) = &peer {
            tracing::info!(image = entry.name, id = entry.id, peer, "copied an image from another node");
        }
        self.images_changed();
        Ok(Copied { image, peer })
    }

    /// Tries each peer in turn. The layers that one has delivered are not fetched from the next.
    async fn receive(
        &self,
        location: &Location,
        pace: Pace,
        guard: Option<&Arc<DiskGuard>>,
    ) -> Result<(Received, String), CopyError> {
        let check_room = |bytes| guard.map_or(Ok(()), |guard| guard.check(bytes));
        check_room(location.image.size_bytes)?;
        let (mut failures, mut some_were_slow) = (Vec::new(), false);
        for address in &location.peers {
            let received = match Peer::connect(address, &self.credentials, &location.claim, pace, &self.traffic) {
                Ok(peer) => {
                    let received = self.receive_from(&peer, &location.image, pace, guard).await;
                    some_were_slow |= peer.was_slow();
                    received
                }
                Err(error) => Err(error),
            };
            check_room(0)?;
            let error = match received {
                Ok(received) => return Ok((received, address.node.clone())),
                Err(error) => error,
            };
            tracing::warn!(image = location.image.name, peer = address.node, %error, "cannot copy an image from a node");
            failures.push(format!("node {}: {error}", address.node));
        }
        Err(if failures.is_empty() { CopyError::NotShared } else { CopyError::Peers { failures, some_were_slow } })
    }

    async fn receive_from(
        &self,
        peer: &Peer,
        entry: &SharedImage,
        pace: Pace,
        guard: Option<&Arc<DiskGuard>>,
    ) -> io::Result<Received> {
        let json = peer.contents().await?;
        let contents = Contents::verified(&json, &entry.content_digest).map_err(io::Error::other)?;
        let open = |index| match guard {
            Some(guard) => Arc::clone(guard).watch(peer.layer(index)),
            None => peer.layer(index),
        };
        self.store.receive(contents, pace.layers_at_once(), &open).await.map_err(io::Error::other)
    }
}
