//! The Images service: the same two hops as Pods.

use futures::{StreamExt as _, stream};
use tonic::{Request, Response, Status, Streaming};
use trellis_apiserver::ops::ApiError;
use trellis_base::agents::AgentError;
use trellis_proto::api;
use trellis_proto::api::image_pruning_client::ImagePruningClient;
use trellis_proto::api::image_pruning_server::ImagePruning;
use trellis_proto::api::images_client::ImagesClient;
use trellis_proto::api::images_server::Images;

use super::agents::{Agents, explain};
use super::proxy;
use super::status::{agent_status, status};
use crate::limits::Limits;

/// Nodes asked at once for the list of all images.
const NODES_AT_ONCE: usize = 16;

/// The service.
#[derive(Debug, Clone)]
pub struct ImagesService {
    agents: Agents,
    limits: Limits,
}

impl ImagesService {
    /// Reaching agents through `agents`.
    pub fn new(agents: Agents, limits: Limits) -> Self {
        Self { agents, limits }
    }

    async fn of_node(&self, node: String) -> Result<Vec<api::Image>, Status> {
        let channel = self.agents.of_node(&node).await.map_err(status)?;
        let request = api::ListImagesRequest { node: node.clone() };
        let mut client =
            ImagesClient::new(channel).max_decoding_message_size(trellis_proto::client::MESSAGE_LIMIT_BYTES);
        let answer = client.list(request).await.map_err(|e| explain(&node, e))?;
        Ok(answer.into_inner().images)
    }
}

#[trellis_grpc_service::implement]
impl Images for ImagesService {
    async fn import(
        &self,
        request: Request<Streaming<api::ImportRequest>>,
    ) -> Result<Response<api::ImportReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "importing an image")?;
        let mut input = request.into_inner();
        let first = input.message().await?;
        let Some(first) = first.filter(|m| !m.node.is_empty()) else {
            let message = "the first message must name the node to import to".to_owned();
            return Err(status(ApiError::BadRequest(message)));
        };
        let node = first.node.clone();
        let channel = self.agents.of_node_for_bulk(&node).await.map_err(status)?;
        let (channel, _guard) = proxy::breakable(channel);
        ImagesClient::new(channel).import(proxy::messages(first, input)).await.map_err(|e| explain(&node, e))
    }

    async fn remove(
        &self,
        request: Request<api::RemoveImageRequest>,
    ) -> Result<Response<api::RemoveImageReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "removing an image")?;
        let r = request.into_inner();
        let (node, channel) = (r.node.clone(), self.agents.of_node(&r.node).await.map_err(status)?);
        ImagesClient::new(channel).remove(r).await.map_err(|e| explain(&node, e))
    }

    /// Of one node, or, when none is named, of all that answer.
    async fn list(&self, request: Request<api::ListImagesRequest>) -> Result<Response<api::ListImagesReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "listing images")?;
        let node = request.into_inner().node;
        if !node.is_empty() {
            let images = self.of_node(node).await?;
            return Ok(Response::new(api::ListImagesReply { images }));
        }
        let nodes = self.agents.nodes();
        let answers: Vec<_> = stream::iter(nodes)
            .map(|node| async move {
                let answer = self.of_node(node.clone()).await;
                (node, answer)
            })
            .buffer_unordered(NODES_AT_ONCE)
            .collect()
            .await;
        let mut images = Vec::new();
        for (node, answer) in answers {
            match answer {
                Ok(of_node) => images.extend(of_node),
                Err(error) => tracing::warn!(node, %error, "omitting a node from the image list"),
            }
        }
        images.sort_by(|a, b| (&a.node, &a.names).cmp(&(&b.node, &b.names)));
        Ok(Response::new(api::ListImagesReply { images }))
    }
}

#[trellis_grpc_service::implement]
impl ImagePruning for ImagesService {
    async fn prune(
        &self,
        request: Request<api::PruneImagesRequest>,
    ) -> Result<Response<api::PruneImagesReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "pruning images")?;
        let request = request.into_inner();
        let (node, channel) = (request.node.clone(), self.agents.of_node(&request.node).await.map_err(status)?);
        let reply = ImagePruningClient::new(channel).prune(request).await;
        reply.map_err(|refused| agent_status(AgentError::of_newer_call(&node, refused)))
    }
}
