//! Getting an image from other nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tonic::{Code, Status};
use trellis_image::sharing::{Contents, PUBLIC, Received, Summary};
use trellis_image::{Image, ImageError};
use trellis_proto::api::image_catalog_client::ImageCatalogClient;
use trellis_proto::api::{ImageClaim, ImagePeer, SharedImage};
use trellis_proto::patience::stretched;

use crate::Sharing;
use crate::peer::{Pace, Peer};

/// Without a control plane, a pull is delayed by this much.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Which entries of the catalog are of use to a Pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Whatever the name stands for.
    Any,
    /// Only an import for all nodes, which this node would get anyway.
    Imported,
    /// Only an image that is newer than this node's.
    Newer,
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
    #[error(transparent)]
    Store(#[from] ImageError),
}

/// An entry of the catalog, and the nodes that have its image.
pub(crate) struct Location {
    claim: ImageClaim,
    pub image: SharedImage,
    peers: Vec<ImagePeer>,
}

struct Urgent<'a>(&'a AtomicUsize);

impl Drop for Urgent<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Sharing {
    /// Copies the image with this full name for a Pod that holds `grants`.
    pub async fn copy(&self, name: &str, grants: &[String], need: Need, pace: Pace) -> Result<Copied, CopyError> {
        let location = self.locate(name, grants).await?;
        let is_wanted = match need {
            Need::Any => true,
            Need::Imported => location.image.all_nodes,
            Need::Newer => self.lacks(&location.image),
        };
        // The control plane answers for the node, which may have a spare copy to keep, or other Pods with other grants.
        let is_permitted = location.image.grants.iter().any(|grant| grant == PUBLIC || grants.contains(grant));
        if !is_wanted || !is_permitted {
            return Err(CopyError::NotShared);
        }
        self.urgent.fetch_add(1, Ordering::Relaxed);
        let _urgent = Urgent(&self.urgent);
        self.fetch(location, pace).await
    }

    /// Whether this node has nothing under the entry's name, or an older image.
    pub(crate) fn lacks(&self, entry: &SharedImage) -> bool {
        self.store.summary(&entry.name).is_none_or(|own| own.id != entry.id && own.unix_millis < entry.unix_millis)
    }

    pub(crate) async fn locate(&self, name: &str, grants: &[String]) -> Result<Location, CopyError> {
        let claim = ImageClaim { name: name.to_owned(), grants: grants.to_vec() };
        let call = self.conn.call_within(stretched(LOCATE_TIMEOUT), |chan| {
            let claim = claim.clone();
            async move { ImageCatalogClient::new(chan).locate(claim).await }
        });
        let location = call.await.map_err(|status| match status.code() {
            Code::NotFound | Code::Unimplemented => CopyError::NotShared,
            _ => CopyError::Catalog(status),
        })?;
        let location = location.into_inner();
        Ok(Location { claim, image: location.image.ok_or(CopyError::NotShared)?, peers: location.peers })
    }

    pub(crate) async fn fetch(&self, location: Location, pace: Pace) -> Result<Copied, CopyError> {
        let entry = &location.image;
        let current = || self.store.summary(&entry.name).map(|own| own.id);
        let before = current();
        let (received, peer) = match self.store.summary(&entry.id) {
            Some(_) => (self.store.reuse_image(&entry.id, &entry.content_digest).await?, None),
            None => self.receive(&location, pace).await.map(|(received, peer)| (received, Some(peer)))?,
        };
        if current().is_some_and(|id| id != entry.id && before.as_ref() != Some(&id)) {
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
    async fn receive(&self, location: &Location, pace: Pace) -> Result<(Received, String), CopyError> {
        let (mut failures, mut some_were_slow) = (Vec::new(), false);
        for address in &location.peers {
            let error = match Peer::connect(address, &self.credentials, &location.claim, pace, &self.urgent) {
                Ok(peer) => match self.receive_from(&peer, &location.image, pace).await {
                    Ok(received) => return Ok((received, address.node.clone())),
                    Err(error) => {
                        some_were_slow |= peer.was_slow();
                        error
                    }
                },
                Err(error) => error,
            };
            tracing::warn!(image = location.image.name, peer = address.node, %error, "cannot copy an image from a node");
            failures.push(format!("node {}: {error}", address.node));
        }
        Err(if failures.is_empty() { CopyError::NotShared } else { CopyError::Peers { failures, some_were_slow } })
    }

    async fn receive_from(&self, peer: &Peer, entry: &SharedImage, pace: Pace) -> std::io::Result<Received> {
        let json = peer.contents().await?;
        let contents = Contents::verified(&json, &entry.content_digest).map_err(std::io::Error::other)?;
        let received = self.store.receive(contents, pace.layers_at_once(), &|index| peer.layer(index)).await;
        received.map_err(std::io::Error::other)
    }
}
