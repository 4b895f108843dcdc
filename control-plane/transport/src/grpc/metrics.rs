//! The Metrics service: asks the node agents and passes their samples on.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use tonic::{Code, Request, Response, Status};
use trellis_apiserver::auth::{Access, ResourceAccess};
use trellis_controllers::controllers::autoscaler::samples::SampleSource;
use trellis_proto::api::metrics_client::MetricsClient;
use trellis_proto::api::metrics_server::Metrics;
use trellis_proto::api::{NodeSample, SampleReply, SampleRequest};
use trellis_proto::patience::stretched;

use super::agents::{Agents, explain};
use super::login::refuse_nodes;
use super::status::status;
use crate::limits::Limits;

/// An agent may take a second to answer, so many are asked at once.
const NODES_AT_ONCE: usize = 128;
const AGENT_TIMEOUT: Duration = Duration::from_secs(4);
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

#[tonic::async_trait]
impl Metrics for MetricsService {
    async fn sample(&self, request: Request<SampleRequest>) -> Result<Response<SampleReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        refuse_nodes(&caller, "reading metrics")?;
        let mut request = request.into_inner();
        let wanted = if request.omit_pods { listing("nodes", "") } else { listing("pods", &request.namespace) };
        self.agents.ops().authorize(&caller, &wanted).await.map_err(status)?;
        let sees_nodes = self.agents.ops().decide(&caller, &listing("nodes", "")).await.is_some();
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

/// The autoscalers' input. Its calls run on the current runtime, not on the controllers' thread.
pub fn sample_source(agents: Agents) -> SampleSource {
    let runtime = tokio::runtime::Handle::current();
    SampleSource::new(Arc::new(move |nodes| {
        let round = runtime.spawn(collect(agents.clone(), SampleRequest { nodes, ..SampleRequest::default() }));
        round.map(Result::unwrap_or_default).boxed()
    }))
}

/// One sample or error for each of `request.nodes`, by name.
pub(crate) async fn collect(agents: Agents, mut request: SampleRequest) -> Vec<NodeSample> {
    let nodes = std::mem::take(&mut request.nodes);
    let calls = stream::iter(nodes).map(move |name| of_node(agents.clone(), name, request.clone()));
    let mut samples: Vec<NodeSample> = calls.buffer_unordered(NODES_AT_ONCE).collect().await;
    samples.sort_by(|a, b| a.name.cmp(&b.name));
    samples
}

async fn of_node(agents: Agents, name: String, request: SampleRequest) -> NodeSample {
    let call = async {
        let channel = agents.of_node(&name).await?;
        MetricsClient::new(channel).sample(request).await
    };
    let result = tokio::time::timeout(stretched(AGENT_TIMEOUT), call).await;
    let error = match result {
        Ok(Ok(reply)) => return NodeSample { name, ..reply.into_inner().nodes.pop().unwrap_or_default() },
        Ok(Err(status)) if status.code() == Code::Unimplemented => {
            format!("the agent of node {name} does not report metrics; upgrade it")
        }
        Ok(Err(status)) => explain(&name, status).message().to_owned(),
        Err(_) => format!("the agent of node {name} did not answer in time"),
    };
    NodeSample { name, error, ..NodeSample::default() }
}
