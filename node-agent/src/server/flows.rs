//! Passes a member's requests for flows and path tests on to netd, which has no gRPC port of its own.

use tonic::{Request, Response, Status};
use trellis_proto::api::node_dual_stack_flows_server::NodeDualStackFlows;
use trellis_proto::api::node_flows_server::NodeFlows;
use trellis_proto::api::paths_server::Paths;
use trellis_proto::api::{DualStackFlowReport, FlowReport, FlowReportRequest, TestPathsReply, TestPathsRequest};

use super::exec::refused;
use super::service::Service;

#[tonic::async_trait]
impl NodeFlows for Service {
    async fn report(&self, request: Request<FlowReportRequest>) -> Result<Response<FlowReport>, Status> {
        self.ctx.netd.flows(request.into_inner()).await.map(Response::new).map_err(refused)
    }
}

#[tonic::async_trait]
impl NodeDualStackFlows for Service {
    async fn report(&self, request: Request<FlowReportRequest>) -> Result<Response<DualStackFlowReport>, Status> {
        self.ctx.netd.dual_stack_flows(request.into_inner()).await.map(Response::new).map_err(refused)
    }
}

#[tonic::async_trait]
impl Paths for Service {
    async fn test(&self, request: Request<TestPathsRequest>) -> Result<Response<TestPathsReply>, Status> {
        self.ctx.netd.test_paths(request.into_inner()).await.map(Response::new).map_err(refused)
    }
}
