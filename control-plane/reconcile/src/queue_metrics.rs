//! `workqueue_*`, with one queue name for each [`Priority`](crate::Priority). They belong to the process, and no
//! decision depends on them.

use std::sync::LazyLock;
use std::time::Instant;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use trellis_proto::monitoring::Metrics;

const NAMES: [&str; 5] =
    ["controllers_critical", "controllers_high", "controllers_normal", "controllers_low", "controllers_background"];

type ByName<M> = Family<[(&'static str, &'static str); 1], M>;

static ADDS: LazyLock<ByName<Counter>> = LazyLock::new(Family::default);
static DEPTHS: LazyLock<ByName<Gauge>> = LazyLock::new(Family::default);
static WAITS: LazyLock<ByName<Histogram>> =
    LazyLock::new(|| ByName::new_with_constructor(|| Histogram::new([0.0001, 0.001, 0.01, 0.1, 1.0, 10.0])));

/// Resolved once, because they change for every key.
#[derive(Debug)]
struct Series {
    adds: Counter,
    depth: Gauge,
    wait: Histogram,
}

static SERIES: LazyLock<[Series; NAMES.len()]> = LazyLock::new(|| {
    NAMES.map(|name| Series {
        adds: ADDS.get_or_create_owned(&[("name", name)]),
        depth: DEPTHS.get_or_create_owned(&[("name", name)]),
        wait: WAITS.get_or_create_owned(&[("name", name)]),
    })
});

/// Counts a key as queued until it is dropped, so that a former leader reports empty queues.
#[derive(Debug)]
pub(crate) struct Queued {
    series: &'static Series,
    since: Instant,
}

impl Queued {
    pub fn new(class: u8) -> Self {
        let series = &SERIES[usize::from(class).min(NAMES.len() - 1)];
        series.adds.inc();
        series.depth.inc();
        Self { series, since: Instant::now() }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.series.depth.dec();
        self.series.wait.observe(self.since.elapsed().as_secs_f64());
    }
}

/// Adds the metrics to a scrape.
pub fn collect(metrics: &mut Metrics) {
    LazyLock::force(&SERIES);
    metrics.add("workqueue_adds", "Keys that were queued for the controllers", ADDS.clone());
    metrics.add("workqueue_depth", "Keys that wait to be reconciled", DEPTHS.clone());
    metrics.add("workqueue_queue_duration_seconds", "How long a key waited", WAITS.clone());
}
