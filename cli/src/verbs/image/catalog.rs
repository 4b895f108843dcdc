//! Tells the cluster about imports and removals, so that nodes that were not reached follow them.

use std::collections::BTreeSet;
use std::time::Duration;

use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api::image_catalog_client::ImageCatalogClient;
use trellis_proto::api::{Image, PublishImagesRequest, WithdrawImageRequest};
use trellis_proto::patience::stretched;

use crate::error::CliError;
use crate::output::escaped;
use crate::session::{Query, Session};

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

/// An import to some nodes changes what its names stand for in the whole cluster.
pub(super) async fn warn_of_other_versions(session: &Session, imported: &[Image]) {
    let Ok(mut others) = session.list_typed::<Node>(&Query::default()).await else { return };
    others.retain(|node| imported.iter().all(|image| Some(&image.node) != node.metadata.name.as_ref()));
    let names: BTreeSet<&String> = imported.iter().flat_map(|image| &image.names).collect();
    for name in names {
        let has_name = |node: &&Node| {
            let mut images = node.status.iter().flat_map(|status| status.images.iter().flatten());
            images.any(|image| image.names.iter().flatten().any(|other| other == name))
        };
        let holders: Vec<&str> =
            others.iter().filter(has_name).filter_map(|node| node.metadata.name.as_deref()).collect();
        if !holders.is_empty() {
            eprintln!(
                "Warning: {} also exists on {}, where it stays as it is unless it is a spare copy. Nodes that lack \
                 it now copy the new import, and only when a Pod needs it; leave out --node to give it to all.",
                escaped(name),
                holders.join(", ")
            );
        }
    }
}

/// Without a `name`, all names of the image are withdrawn.
pub(super) async fn withdraw(session: &Session, id: &str, name: Option<&str>) -> Result<(), CliError> {
    let name = name.map(AsciiMetadataValue::try_from).transpose().map_err(CliError::local)?;
    let call = |chan| {
        let mut request = Request::new(WithdrawImageRequest { id: id.to_owned() });
        if let Some(name) = &name {
            request.metadata_mut().insert(trellis_proto::IMAGE_NAME_METADATA, name.clone());
        }
        async move { ImageCatalogClient::new(chan).withdraw(request).await }
    };
    if let Err(status) = session.conn()?.call(call).await {
        warn("nodes that join later may still get the image", &status);
    }
    Ok(())
}

fn warn(consequence: &str, status: &Status) {
    eprintln!("Warning: {consequence}: {}", escaped(status.message()));
}
