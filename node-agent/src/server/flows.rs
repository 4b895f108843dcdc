//! Passes a member's request for flows on to netd, which has no gRPC port of its own.

use tonic::{Request, Response, Status};
use trellis_proto::api::node_flows_server::NodeFlows;
use trellis_proto::api::{FlowReport, FlowReportRequest};

use super::service::Service;

#[tonic::async_trait]
impl NodeFlows for Service {
    async fn report(&self, request: Request<FlowReportRequest>) -> Result<Response<FlowReport>, Status> {
        match self.ctx.netd.flows(request.into_inner()).await {
            Ok(report) => Ok(Response::new(report)),
            Err(error) => Err(Status::failed_precondition(error.to_string())),
        }
    }
}
