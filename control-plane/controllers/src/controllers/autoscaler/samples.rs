//! Usage samples and adapters' metrics for the autoscalers. Only nodes with Pods of an autoscaled workload are asked.

use std::any::Any;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use trellis_model::autoscaling::ResourceMetric;
use trellis_proto::api::{ContainerSample, NodeSample};

use super::poller::Poller;
use super::query::{Answers, CUSTOM_METRICS, EXTERNAL_METRICS, Query};
use super::target::Target;
use crate::reconcile::builtin::node_of;
use crate::reconcile::{Cache, InputSource};

/// The time between two rounds, which is the autoscalers' sync period.
pub const PERIOD: Duration = Duration::from_secs(5);

/// The result of one round.
#[derive(Debug, Default)]
pub struct Samples {
    /// By uid.
    pub(super) pods: HashMap<String, PodUsage>,
    /// The newest answers. A query has none until its first request ends.
    pub(super) answers: Answers,
}

#[derive(Debug)]
pub(super) struct PodUsage {
    /// The start of the window over which CPU usage is averaged.
    pub since: Timestamp,
    containers: Vec<ContainerSample>,
}

impl Samples {
    /// From the agents' replies, which arrived at `now`.
    pub fn new(nodes: Vec<NodeSample>, now: Timestamp) -> Self {
        let pods = nodes.into_iter().flat_map(|node| node.pods).map(|pod| {
            let window = pod.containers.iter().filter_map(|c| c.usage.as_ref()).map(|usage| usage.window_millis).max();
            let since = now.checked_sub(SignedDuration::from_millis(window.unwrap_or(0).into())).unwrap_or(now);
            (pod.uid, PodUsage { since, containers: pod.containers })
        });
        Self { pods: pods.collect(), answers: Answers::new() }
    }
}

impl PodUsage {
    /// In thousandths of a core or byte. `None` if none of the metric's containers is running.
    pub fn usage(&self, metric: ResourceMetric<'_>) -> Option<f64> {
        let selected = self.containers.iter().filter(|c| metric.container.is_none_or(|name| name == c.name));
        let amounts = selected.filter_map(|c| c.usage.as_ref()).map(|usage| match metric.resource {
            "cpu" => usage.cpu_nanocores as f64 / 1e6,
            _ => usage.memory_bytes as f64 * 1e3,
        });
        amounts.reduce(|a, b| a + b)
    }
}

/// The controller's input. `None` before the first round of a term, and while there are no autoscalers.
#[derive(Debug)]
pub(crate) struct LatestSamples(pub Option<Arc<Samples>>);

/// Asks the agents of these nodes.
pub type Fetch = Arc<dyn Fn(Vec<String>) -> BoxFuture<'static, Vec<NodeSample>> + Send + Sync>;

/// Asks one metrics API, in a task of its own. It may leave out the queries that take too long.
pub type FetchMetrics = Arc<dyn Fn(Vec<Query>) -> BoxFuture<'static, Answers> + Send + Sync>;

#[derive(Default)]
struct Shared {
    /// The order differs between rounds, so a slow adapter does not always fail the same queries.
    queries: HashSet<Query>,
    /// The nodes to ask; `None` while there are no autoscalers.
    nodes: Option<Vec<String>>,
    latest: Option<Arc<Samples>>,
}

/// Provides [`LatestSamples`]. Rounds run only while the leader polls [`InputSource::changes`].
#[derive(Clone)]
pub struct SampleSource {
    fetch: Fetch,
    fetch_metrics: FetchMetrics,
    shared: Arc<Mutex<Shared>>,
}

impl SampleSource {
    /// A source that reaches the agents through `fetch`, and the adapters through `fetch_metrics`.
    pub fn new(fetch: Fetch, fetch_metrics: FetchMetrics) -> Self {
        Self { fetch, fetch_metrics, shared: Arc::default() }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn next_round(&self, pollers: &mut [Poller; 2]) {
        let nodes = loop {
            tokio::time::sleep(PERIOD).await;
            if let Some(nodes) = self.shared().nodes.clone() {
                break nodes;
            }
            // Their answers would be stale when there are autoscalers again.
            *pollers = new_pollers();
        };
        let queries = self.shared().queries.clone();
        let [custom, external] = pollers;
        let (usage, mut answers, more) = tokio::join!(
            async { Samples::new((self.fetch)(nodes).await, Timestamp::now()) },
            custom.round(&self.fetch_metrics, &queries),
            external.round(&self.fetch_metrics, &queries),
        );
        answers.extend(more);
        self.shared().latest = Some(Arc::new(Samples { answers, ..usage }));
    }
}

fn new_pollers() -> [Poller; 2] {
    [CUSTOM_METRICS, EXTERNAL_METRICS].map(Poller::new)
}

impl InputSource for SampleSource {
    fn read(&self, cache: &Cache) -> Box<dyn Any + Send> {
        let (mut nodes, mut queries) = (BTreeSet::new(), HashSet::new());
        for autoscaler in cache.all::<HorizontalPodAutoscaler>() {
            let Ok(target) = Target::of(autoscaler, cache) else { continue };
            queries.extend(Query::all(autoscaler, &target, cache));
            let mut metrics = autoscaler.object.spec.metrics.iter().flatten();
            if metrics.any(|metric| ResourceMetric::of(metric).is_some()) {
                nodes.extend(target.pods(cache).filter_map(|pod| node_of(pod)).map(str::to_owned));
            }
        }
        let mut shared = self.shared();
        if cache.count::<HorizontalPodAutoscaler>() == 0 {
            *shared = Shared::default();
        } else {
            shared.queries = queries;
            shared.nodes = Some(nodes.into_iter().filter(|node| !cache.is_node_lost(node)).collect());
        }
        Box::new(LatestSamples(shared.latest.clone()))
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        Box::pin(stream::unfold((self.clone(), new_pollers()), |(source, mut pollers)| async move {
            source.next_round(&mut pollers).await;
            Some(((), (source, pollers)))
        }))
    }

    fn end(&self) {
        *self.shared() = Shared::default();
    }
}
