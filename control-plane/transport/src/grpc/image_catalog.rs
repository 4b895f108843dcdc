//! The ImageCatalog service.

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_base::agents::Agents;
use trellis_management::images::ImageOps;
use trellis_proto::api::image_catalog_server::ImageCatalog;
use trellis_proto::api::{
    AuthorizeImageRequest, ImageClaim, ImageLocation, PublishImagesReply, PublishImagesRequest, SharedImage,
    SyncImagesReply, SyncImagesRequest, WithdrawImageReply, WithdrawImageRequest,
};
use trellis_proto::identity::Identity;

use super::status::{agent_status, status};
use crate::limits::{Limits, Permit, forbidden};

/// The service.
#[derive(Debug, Clone)]
pub struct ImageCatalogService {
    images: ImageOps,
    limits: Limits,
}

impl ImageCatalogService {
    /// Reaches node agents through `agents`.
    pub fn new(agents: Agents, limits: Limits) -> Self {
        Self { images: ImageOps::new(agents), limits }
    }

    /// The node whose agent calls.
    fn node<T>(&self, request: &Request<T>) -> Result<(String, Permit), Status> {
        match self.limits.call(request)? {
            (Caller::Peer(Identity::Agent(node)), permit) => Ok((node, permit)),
            (other, _) => Err(forbidden(&other, "acting for a node in the image catalog")),
        }
    }
}

#[trellis_grpc_service::implement]
impl ImageCatalog for ImageCatalogService {
    async fn publish(&self, request: Request<PublishImagesRequest>) -> Result<Response<PublishImagesReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "publishing an image")?;
        let pending_nodes = self.images.publish(request.get_ref()).await.map_err(agent_status)?;
        Ok(Response::new(PublishImagesReply { pending_nodes }))
    }

    async fn withdraw(&self, request: Request<WithdrawImageRequest>) -> Result<Response<WithdrawImageReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "withdrawing an image")?;
        let name = request.metadata().get(trellis_proto::IMAGE_NAME_METADATA).map(|name| name.to_str()).transpose();
        let name = name.map_err(|_| Status::invalid_argument("the image's name must be ASCII"))?;
        self.images.withdraw(&request.get_ref().id, name).await.map_err(status)?;
        Ok(Response::new(WithdrawImageReply {}))
    }

    async fn sync(&self, request: Request<SyncImagesRequest>) -> Result<Response<SyncImagesReply>, Status> {
        let (node, _permit) = self.node(&request)?;
        self.images.sync(&node, request.into_inner().offers).await.map_err(status).map(Response::new)
    }

    async fn locate(&self, request: Request<ImageClaim>) -> Result<Response<ImageLocation>, Status> {
        let (node, _permit) = self.node(&request)?;
        self.images.locate(&node, request.get_ref()).await.map_err(status).map(Response::new)
    }

    async fn authorize(&self, request: Request<AuthorizeImageRequest>) -> Result<Response<SharedImage>, Status> {
        let (_, _permit) = self.node(&request)?;
        let AuthorizeImageRequest { node, claim } = request.into_inner();
        let image = self.images.authorize(&node, &claim.unwrap_or_default()).await.map_err(status)?;
        // Any node can ask this about any other, so the reply has neither grants nor the content digest.
        Ok(Response::new(SharedImage { id: image.id, ..SharedImage::default() }))
    }
}
