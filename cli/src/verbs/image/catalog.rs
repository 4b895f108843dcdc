//! Tells the cluster about imports and removals, so that nodes that were not reached follow them.

use std::time::Duration;

use tonic::{Code, Status};
use trellis_proto::api::image_catalog_client::ImageCatalogClient;
use trellis_proto::api::{Image, PublishImagesRequest, WithdrawImageRequest};
use trellis_proto::patience::stretched;

use crate::error::CliError;
use crate::output::escaped;
use crate::session::Session;

/// A node reads the whole image for its digest.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the nodes that will copy the images later.
pub(super) async fn publish(session: &Session, images: Vec<Image>, all_nodes: bool) -> Result<Vec<String>, CliError> {
    if images.is_empty() {
        return Ok(Vec::new());
    }
    let request = PublishImagesRequest { images, all_nodes };
    let mut client = ImageCatalogClient::new(session.conn()?.chan());
    let reply = tokio::time::timeout(stretched(PUBLISH_TIMEOUT), client.publish(request)).await;
    match reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))) {
        Ok(reply) => return Ok(reply.into_inner().pending_nodes),
        Err(status) => warn("other nodes will not get this import", &status),
    }
    Ok(Vec::new())
}

pub(super) async fn withdraw(session: &Session, id: &str) -> Result<(), CliError> {
    let call =
        |chan| async move { ImageCatalogClient::new(chan).withdraw(WithdrawImageRequest { id: id.to_owned() }).await };
    if let Err(status) = session.conn()?.call(call).await {
        warn("nodes that join later may still get the image", &status);
    }
    Ok(())
}

/// A cluster of an older release has no catalog.
fn warn(consequence: &str, status: &Status) {
    if status.code() != Code::Unimplemented {
        eprintln!("Warning: {consequence}: {}", escaped(status.message()));
    }
}
