//! The metrics of fair queuing and load shedding. They belong to the process.

use std::sync::LazyLock;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use trellis_proto::monitoring::Metrics;

use super::Class;

type Seconds = Counter<f64, AtomicU64>;
type ByClass<M> = Family<[(&'static str, &'static str); 1], M>;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Shed {
    /// The request waited too long, or its client's queue was full.
    Overload,
    /// Its client had too many requests or bytes in flight.
    Limit,
}

#[derive(Default)]
struct Families {
    depth: ByClass<Gauge>,
    busy: ByClass<Seconds>,
    waited: ByClass<Seconds>,
    shed: Family<[(&'static str, &'static str); 2], Counter>,
}

/// One class's series, resolved once because they change several times per request.
struct Series {
    depth: Gauge,
    busy: Seconds,
    waited: Seconds,
    shed: [Counter; 2],
}

static FAMILIES: LazyLock<Families> = LazyLock::new(Families::default);
static SERIES: LazyLock<[Series; Class::ALL.len()]> = LazyLock::new(|| {
    Class::ALL.map(|class| {
        let label = ("class", class.name());
        Series {
            depth: FAMILIES.depth.get_or_create_owned(&[label]),
            busy: FAMILIES.busy.get_or_create_owned(&[label]),
            waited: FAMILIES.waited.get_or_create_owned(&[label]),
            shed: ["overload", "limit"].map(|reason| FAMILIES.shed.get_or_create_owned(&[label, ("reason", reason)])),
        }
    })
});

pub(crate) fn depth(class: Class) -> &'static Gauge {
    &SERIES[class as usize].depth
}

pub(crate) fn busy(class: Class, time: Duration) {
    SERIES[class as usize].busy.inc_by(time.as_secs_f64());
}

pub(crate) fn waited(class: Class, time: Duration) {
    SERIES[class as usize].waited.inc_by(time.as_secs_f64());
}

pub(crate) fn shed(class: Class, reason: Shed) {
    SERIES[class as usize].shed[reason as usize].inc();
}

pub(crate) fn collect(metrics: &mut Metrics) {
    LazyLock::force(&SERIES);
    let Families { depth, busy, waited, shed } = &*FAMILIES;
    metrics.add("trellis_api_queued_requests", "Requests that wait for their turn, by class", depth.clone());
    metrics.add("trellis_api_busy_seconds", "The time spent computing for requests, by class", busy.clone());
    metrics.add("trellis_api_queue_wait_seconds", "The time that requests waited for a turn, by class", waited.clone());
    metrics.add("trellis_api_shed_requests", "Requests refused with 429 or RESOURCE_EXHAUSTED", shed.clone());
}
