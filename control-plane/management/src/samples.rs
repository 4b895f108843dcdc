//! Collects resource usage from the node agents.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, stream};
use trellis_base::agents::{AgentError, Agents};
use trellis_controllers::controllers::autoscaler::samples::{Fetch, FetchMetrics, SampleSource};
use trellis_proto::api::metrics_client::MetricsClient;
use trellis_proto::api::{NodeSample, SampleRequest};
use trellis_proto::patience::stretched;

use crate::aggregation::{Aggregator, metrics};

/// An agent may take a second to answer, so many are asked at once.
const NODES_AT_ONCE: usize = 128;
const AGENT_TIMEOUT: Duration = Duration::from_secs(4);

/// The autoscalers' input. Its calls run on the current runtime, not on the controllers' thread.
pub fn sample_source(agents: Agents, aggregator: Aggregator) -> SampleSource {
    let runtime = tokio::runtime::Handle::current();
    let for_metrics = runtime.clone();
    let fetch_metrics: FetchMetrics = Arc::new(move |queries| {
        for_metrics.spawn(metrics::collect(aggregator.clone(), queries)).map(Result::unwrap_or_default).boxed()
    });
    let fetch: Fetch = Arc::new(move |nodes| {
        let round = runtime.spawn(collect(agents.clone(), SampleRequest { nodes, ..SampleRequest::default() }));
        round.map(Result::unwrap_or_default).boxed()
    });
    SampleSource::new(fetch, fetch_metrics)
}

/// One sample or error for each of `request.nodes`, by name.
pub async fn collect(agents: Agents, mut request: SampleRequest) -> Vec<NodeSample> {
    let nodes = std::mem::take(&mut request.nodes);
    let calls = stream::iter(nodes).map(move |name| of_node(agents.clone(), name, request.clone()));
    let mut samples: Vec<NodeSample> = calls.buffer_unordered(NODES_AT_ONCE).collect().await;
    samples.sort_by(|a, b| a.name.cmp(&b.name));
    samples
}

async fn of_node(agents: Agents, name: String, request: SampleRequest) -> NodeSample {
    let call = async {
        let channel = agents.of_node(&name).await?;
        MetricsClient::new(channel).sample(request).await.map_err(|status| AgentError::of_newer_call(&name, status))
    };
    let result = tokio::time::timeout(stretched(AGENT_TIMEOUT), call).await;
    let error = match result {
        Ok(Ok(reply)) => return NodeSample { name, ..reply.into_inner().nodes.pop().unwrap_or_default() },
        Ok(Err(AgentError::Unsupported { .. })) => {
            format!("the agent of node {name} does not report metrics; upgrade it")
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("the agent of node {name} did not answer in time"),
    };
    NodeSample { name, error, ..NodeSample::default() }
}
