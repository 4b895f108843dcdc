//! The Paths and PathReports services.

use serde_json::json;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{Call, Part, Target, WriteOptions, WriteRequest};
use trellis_model::Resource;
use trellis_model::forwarding::{Forwarding, NODE_ANNOTATION};
use trellis_model::names::event_name;
use trellis_proto::api;
use trellis_proto::api::path_reports_server::PathReports;
use trellis_proto::api::paths_client::PathsClient;
use trellis_proto::api::paths_server::Paths;

use super::agents::explain;
use super::login::{authorized, refuse_nodes, require_netd};
use super::network::NetworkService;
use super::status::status;

const SYSTEM: Caller = Caller::System("paths");

#[trellis_grpc_service::implement]
impl Paths for NetworkService {
    async fn test(&self, request: Request<api::TestPathsRequest>) -> Result<Response<api::TestPathsReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        refuse_nodes(&caller, "testing paths")?;
        let request = request.into_inner();
        let node = request.node.clone();
        authorized(self.agents.ops(), &caller, "get", &Target::new(Resource::Node, "", &node), "").await?;
        let agent = self.agents.of_node(&node).await.map_err(status)?;
        let reply = PathsClient::new(agent).test(request).await.map_err(|error| explain(&node, error))?;
        Ok(Response::new(reply.into_inner()))
    }
}

#[trellis_grpc_service::implement]
impl PathReports for NetworkService {
    async fn publish(
        &self,
        request: Request<api::PublishForwardingRequest>,
    ) -> Result<Response<api::PathReportReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let api::PublishForwardingRequest { node, state } = request.into_inner();
        require_netd(&caller, &node, "reporting another node's paths")?;
        if state.as_deref().is_some_and(|state| Forwarding::parse(state).is_none()) {
            return Err(Status::invalid_argument("the state must be Working, Blocked or Isolated"));
        }
        let patch = json!({"metadata": {"annotations": {NODE_ANNOTATION: state}}}).to_string();
        let (target, options) = (Target::new(Resource::Node, "", node), WriteOptions::default());
        self.agents
            .ops()
            .write(Call::new(&SYSTEM, &target, &options), WriteRequest::merge_patch(Part::Main, patch.as_bytes()))
            .await
            .map_err(status)?;
        Ok(Response::new(api::PathReportReply {}))
    }

    async fn record_event(
        &self,
        request: Request<api::NetworkEvent>,
    ) -> Result<Response<api::PathReportReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let api::NetworkEvent { node, reason, message, warning } = request.into_inner();
        require_netd(&caller, &node, "recording another node's Events")?;
        if reason.len() > 64 || message.len() > 1024 {
            return Err(Status::invalid_argument("the limits are 64 bytes for the reason and 1,024 for the message"));
        }
        let ops = self.agents.ops();
        let stored = ops.store().get(&trellis_apiserver::encode::key_of(Resource::Node, "", &node));
        let stored = stored.ok_or_else(|| Status::not_found("the node has no Node"))?;
        let now = k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(jiff::Timestamp::now());
        let event = json!({
            "apiVersion": "v1", "kind": "Event",
            "metadata": {"name": event_name(&node, &format!("{:016x}", rand::random::<u64>()))},
            "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": node, "uid": stored.object.index.uid},
            "reason": reason, "message": message, "type": if warning { "Warning" } else { "Normal" },
            "count": 1, "firstTimestamp": now, "lastTimestamp": now, "source": {"component": "netd", "host": node},
        });
        let (target, options) = (Target::new(Resource::Event, "default", ""), WriteOptions::default());
        ops.write(Call::new(&SYSTEM, &target, &options), WriteRequest::create(event.to_string().as_bytes()))
            .await
            .map_err(status)?;
        Ok(Response::new(api::PathReportReply {}))
    }
}
