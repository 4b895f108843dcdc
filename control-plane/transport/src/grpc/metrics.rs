//! The Metrics service: asks the node agents and passes their samples on.

use tonic::{Request, Response, Status};
use trellis_apiserver::auth::{Access, ResourceAccess};
use trellis_base::agents::Agents;
use trellis_management::samples::collect;
pub use trellis_management::samples::sample_source;
use trellis_proto::api::metrics_server::Metrics;
use trellis_proto::api::{SampleReply, SampleRequest};

use super::login::refuse_nodes;
use super::status::status;
use crate::limits::Limits;

const MAX_NAMED_NODES: usize = 5_000;

/// The service.
#[derive(Debug, Clone)]
pub struct MetricsService {
    agents: Agents,
    limits: Limits,
}

impl MetricsService {
    /// A service that reaches the agents through `agents`.
    pub fn new(agents: Agents, limits: Limits) -> Self {
        Self { agents, limits }
    }
}

#[trellis_grpc_service::implement]
impl Metrics for MetricsService {
    async fn sample(&self, request: Request<SampleRequest>) -> Result<Response<SampleReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        refuse_nodes(&caller, "reading metrics")?;
        let mut request = request.into_inner();
        let wanted = if request.omit_pods { listing("nodes", "") } else { listing("pods", &request.namespace) };
        self.agents.ops().authorize(&caller, &wanted).await.map_err(status)?;
        let sees_nodes = self.agents.ops().auth().decide(&caller, &listing("nodes", "")).await.is_some();
        if request.nodes.len() > MAX_NAMED_NODES {
            return Err(Status::invalid_argument(format!("a request can name at most {MAX_NAMED_NODES} nodes")));
        }
        if request.nodes.is_empty() {
            request.nodes = self.agents.nodes();
        }
        let mut nodes = collect(self.agents.clone(), request).await;
        if !sees_nodes {
            nodes.iter_mut().for_each(|node| node.usage = None);
        }
        Ok(Response::new(SampleReply { nodes }))
    }
}

fn listing<'a>(resource: &'a str, namespace: &'a str) -> Access<'a> {
    Access::Resource(ResourceAccess {
        verb: "list",
        group: "metrics.k8s.io",
        resource,
        namespace,
        ..Default::default()
    })
}
