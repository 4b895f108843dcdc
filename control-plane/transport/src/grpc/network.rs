//! The Tunnels, VirtualIps, Probes, Flows and DualStackFlows services.

use serde_json::json;
use tonic::{Request, Response, Status};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Call, Part, Target, WriteOptions, WriteRequest};
use trellis_apiserver::virtual_ip_holder::{HolderReport, record_holder};
use trellis_management::flows;
use trellis_model::Resource;
use trellis_model::tunnel::{MAX_NODE_ANNOTATION_BYTES, NODE_ANNOTATION, NodeTunnel};
use trellis_proto::api::dual_stack_flows_server::DualStackFlows;
use trellis_proto::api::flows_server::Flows;
use trellis_proto::api::probes_client::ProbesClient;
use trellis_proto::api::probes_server::Probes;
use trellis_proto::api::tunnels_server::Tunnels;
use trellis_proto::api::virtual_ips_server::VirtualIps;
use trellis_proto::{api, client};

use super::agents::{Agents, explain};
use super::audited;
use super::login::{authorized, refuse_nodes, require_netd};
use super::status::status;
use crate::limits::Limits;

/// All of these services.
#[derive(Debug, Clone)]
pub struct NetworkService {
    pub(super) agents: Agents,
    pub(super) limits: Limits,
}

impl NetworkService {
    /// Reaching agents through `agents`.
    pub fn new(agents: Agents, limits: Limits) -> Self {
        Self { agents, limits }
    }
}

#[trellis_grpc_service::implement]
impl Tunnels for NetworkService {
    async fn publish(
        &self,
        request: Request<api::PublishTunnelRequest>,
    ) -> Result<Response<api::PublishTunnelReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let api::PublishTunnelRequest { node, json } = request.into_inner();
        require_netd(&caller, &node, "publishing another node's tunnel")?;
        if json.len() > MAX_NODE_ANNOTATION_BYTES || serde_json::from_str::<NodeTunnel>(&json).is_err() {
            let why = format!("the tunnel must be a JSON description of at most {MAX_NODE_ANNOTATION_BYTES} bytes");
            return Err(status(ApiError::BadRequest(why)));
        }
        let patch = json!({"metadata": {"annotations": {NODE_ANNOTATION: json}}}).to_string();
        let (system, target) = (Caller::System("tunnels"), Target::new(Resource::Node, "", node));
        let options = WriteOptions::default();
        self.agents
            .ops()
            .write(Call::new(&system, &target, &options), WriteRequest::merge_patch(Part::Main, patch.as_bytes()))
            .await
            .map_err(status)?;
        Ok(Response::new(api::PublishTunnelReply {}))
    }
}

#[trellis_grpc_service::implement]
impl Flows for NetworkService {
    async fn list(&self, request: Request<api::ListFlowsRequest>) -> Result<Response<api::ListFlowsReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let request = request.into_inner();
        self.authorize_flows(&caller, &request.namespace).await?;
        Ok(Response::new(flows::list(&self.agents, &caller, request).await.map_err(status)?))
    }
}

#[trellis_grpc_service::implement]
impl DualStackFlows for NetworkService {
    async fn list(&self, request: Request<api::ListFlowsRequest>) -> Result<Response<api::DualStackFlowList>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let request = request.into_inner();
        self.authorize_flows(&caller, &request.namespace).await?;
        Ok(Response::new(flows::list_dual_stack(&self.agents, &caller, request).await.map_err(status)?))
    }
}

impl NetworkService {
    async fn authorize_flows(&self, caller: &Caller, namespace: &str) -> Result<(), Status> {
        refuse_nodes(caller, "reading flows")?;
        authorized(self.agents.ops(), caller, "list", &Target::new(Resource::Pod, namespace, ""), "").await?;
        Ok(())
    }
}

#[trellis_grpc_service::implement]
impl VirtualIps for NetworkService {
    async fn report_holder(
        &self,
        request: Request<api::ReportHolderRequest>,
    ) -> Result<Response<api::ReportHolderReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let api::ReportHolderRequest { node, namespace, service, address, held } = request.get_ref();
        require_netd(&caller, node, "reporting another node's virtual IPs")?;
        let address = address.parse().map_err(|_| Status::invalid_argument("the address must be an IPv4 address"))?;
        let report = HolderReport { node, namespace, service, address, held: *held };
        record_holder(self.agents.ops(), report).await.map_err(status)?;
        Ok(Response::new(api::ReportHolderReply {}))
    }
}

#[trellis_grpc_service::implement]
impl Probes for NetworkService {
    async fn probe(&self, request: Request<api::ProbeRequest>) -> Result<Response<api::ProbeReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        refuse_nodes(&caller, "probing")?;
        let request = request.into_inner();
        let pod = Target::new(Resource::Pod, &request.namespace, &request.pod);
        audited::probe(&request);
        authorized(self.agents.ops(), &caller, "create", &pod, "exec").await?;
        let agent = self.agents.of_pod(&request.namespace, &request.pod, client::bulk_channel).await.map_err(status)?;
        let reply = ProbesClient::new(agent.channel).probe(request).await.map_err(|e| explain(&agent.node, e))?;
        Ok(Response::new(reply.into_inner()))
    }
}
