//! Records the connections of this node's Pods, for `trellis net flows`.
//!
//! The policy table counts packets in sets whose elements expire within seconds. The recorder reads them, turns the
//! `counters` into increments, and adds those to a `history` in memory. It also remembers the `leases`: which Pod
//! had which address when. netd does not know every remote Pod, so a member joins the leases of all nodes.

mod counters;
mod history;
mod leases;

use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tonic::{Request, Response, Status};
use trellis_proto::api::node_flows_server::NodeFlows;
use trellis_proto::api::{FlowReport, FlowReportRequest, RecordedFlow};

use self::counters::Counters;
use self::history::{History, Key, has_ports};
use self::leases::Leases;
use crate::kernel::KernelError;
use crate::kernel::conntrack::{Connection, Conntrack};
use crate::kernel::table::Table;
use crate::state::inputs::Inputs;
use crate::subsystems::dns::Lookups;
use crate::subsystems::policy::recording::{self, Detail};
use crate::subsystems::policy::{self, Outcome};
use crate::subsystems::services::DNS_SERVER_PORT;

/// A third of the time for which the kernel keeps an element.
const POLL_PERIOD: Duration = Duration::from_secs(5);
const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Listing connections is expensive, so the next list waits this many times as long as the last one took.
const LIST_BACKOFF_FACTOR: u32 = 10;

/// A shared handle.
#[derive(Clone, Debug)]
pub struct Recorder {
    /// All that the engine shares, so that it never waits for a poll. `None` until the table counts flows.
    node: Arc<Mutex<Option<Node>>>,
    poller: Arc<tokio::sync::Mutex<Poller>>,
    lookups: Lookups,
}

#[derive(Clone, Debug)]
struct Node {
    started: Instant,
    leases: Leases,
    gateway: Ipv4Addr,
    cluster_dns: Option<Ipv4Addr>,
}

impl Node {
    /// `None` if neither end is a local Pod.
    fn key(&self, mut connection: Connection) -> Option<Key> {
        if (connection.destination, connection.port) == (self.gateway, DNS_SERVER_PORT) {
            (connection.destination, connection.port) = (self.cluster_dns?, 53);
        }
        let leases = [connection.source, connection.destination].map(|address| self.leases.latest(address));
        let is_local = leases != [None, None] && connection.source != connection.destination;
        is_local.then_some(Key { leases, connection })
    }
}

#[derive(Debug)]
struct Poller {
    table: Table,
    conntrack: Conntrack,
    counters: Counters,
    allowed: History,
    denied: History,
    /// The tracked connections, and when they may be listed again.
    open: Option<(History, Instant)>,
}

impl Recorder {
    /// Opens sockets in the calling thread's network namespace.
    pub(crate) fn open() -> Result<Self, KernelError> {
        let poller = Poller {
            table: policy::open_table()?,
            conntrack: Conntrack::open()?,
            counters: Counters::default(),
            allowed: History::default(),
            denied: History::default(),
            open: None,
        };
        Ok(Self { node: Arc::default(), poller: Arc::new(poller.into()), lookups: Lookups::default() })
    }

    /// Where the DNS server records its answers.
    pub fn lookups(&self) -> Lookups {
        self.lookups.clone()
    }

    fn node(&self) -> MutexGuard<'_, Option<Node>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes which Pods have addresses. The engine calls it before a new Pod can send anything.
    pub(crate) fn sync(&self, inputs: &Inputs<'_>) {
        let Some(ipam) = inputs.ipam else { return };
        let now = Instant::now();
        let mut node = self.node();
        let (started, mut leases) = node.take().map_or((now, Leases::default()), |node| (node.started, node.leases));
        let pods = ipam.in_use().filter_map(|(uid, address)| Some((address, uid, inputs.cluster.local.get(uid)?)));
        for address in leases.update(pods, now) {
            self.lookups.reset(address);
        }
        let cluster_dns = inputs.cluster.services.dns_address();
        *node = Some(Node { started, leases, gateway: ipam.gateway(), cluster_dns });
    }

    /// Reads the kernel's counters periodically. Never returns.
    pub async fn run(self) {
        loop {
            trellis_proto::thread::tick(POLL_PERIOD).await;
            if let Err(status) = self.after_poll(|_, _| Ok(())).await {
                tracing::debug!(error = status.message(), "cannot read the flow counters");
            }
        }
    }

    async fn after_poll<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Poller, &Node) -> Result<T, KernelError> + Send + 'static,
    ) -> Result<T, Status> {
        if self.node().is_none() {
            return Err(not_recording());
        }
        let mut poller = Arc::clone(&self.poller).lock_owned().await;
        let recorder = self.clone();
        let task = tokio::task::spawn_blocking(move || -> Result<Option<T>, KernelError> {
            poller.poll(&recorder)?.map(|node| read(&mut poller, &node)).transpose()
        });
        let polled = task.await.map_err(|_| Status::unavailable("netd is stopping"))?;
        polled.map_err(|error| Status::internal(error.to_string()))?.ok_or_else(not_recording)
    }
}

fn not_recording() -> Status {
    Status::failed_precondition(
        "not recording flows: TRELLIS_FLOWS is off, the kernel lacks nft_counter, or the node is starting",
    )
}

impl Poller {
    fn poll(&mut self, recorder: &Recorder) -> Result<Option<Node>, KernelError> {
        let mut sets = Vec::new();
        for outcome in Outcome::BOTH {
            for detail in Detail::ALL {
                sets.push((outcome, detail, Instant::now(), self.table.counters(detail.set(outcome))?));
            }
        }
        // After the counters, so that it has every Pod that they mention.
        let Some(node) = recorder.node().clone() else { return Ok(None) };
        for (outcome, detail, read_at, counters) in sets {
            let history = if outcome == Outcome::Allowed { &mut self.allowed } else { &mut self.denied };
            for counter in counters {
                let connection = recording::connection(&counter.key);
                let Some((packets, at)) = self.counters.increment(detail.set(outcome), counter, read_at) else {
                    continue;
                };
                if detail != Detail::Port && connection.is_none_or(|connection| has_ports(connection.protocol)) {
                    history.count_overflow(packets, at);
                }
                if let Some(key) = connection.and_then(|connection| node.key(connection)) {
                    history.add(key, packets, at);
                }
            }
        }
        let now = Instant::now();
        self.counters.expire(now);
        self.open.take_if(|(_, until)| *until <= now);
        for history in [&mut self.allowed, &mut self.denied] {
            history.trim(now, |lease| node.leases.contains(lease));
        }
        Ok(Some(node))
    }

    fn list_open(&mut self, node: &Node) -> Result<(), KernelError> {
        let (mut open, began) = (History::default(), Instant::now());
        for key in self.conntrack.list()?.into_iter().filter_map(|tracked| node.key(tracked.connection)) {
            open.add(key, 0, began);
        }
        open.trim(began, |_| true);
        self.open = Some((open, began + began.elapsed() * LIST_BACKOFF_FACTOR));
        Ok(())
    }

    fn report(
        &mut self,
        node: &Node,
        lookups: &Lookups,
        request: FlowReportRequest,
    ) -> Result<FlowReport, KernelError> {
        let wants_open = request.include_open && !request.denied_only;
        if wants_open && self.open.is_none() {
            self.list_open(node)?;
        }
        let now = Instant::now();
        let window = match request.since_seconds {
            0 => RETENTION,
            seconds => Duration::from_secs(seconds).min(RETENTION),
        };
        let open = self.open.as_ref().filter(|_| wants_open).map(|(open, _)| open);
        let allowed = (!request.denied_only).then_some(&self.allowed);
        let mut ranked: Vec<(usize, RecordedFlow)> = self.denied.report(Outcome::Denied, now, window);
        let mut allowed_overflow = self.allowed.overflow(now, window);
        allowed_overflow.evicted += open.map_or(0, |open| open.overflow(now, RETENTION).evicted);
        ranked.extend(allowed.into_iter().flat_map(|allowed| allowed.report(Outcome::Allowed, now, window)));
        ranked.extend(open.into_iter().flat_map(|open| open.report(Outcome::Allowed, now, RETENTION)));
        ranked.sort_by_key(|(rank, flow)| (*rank, flow.age_millis));
        let limit = request.limit as usize;
        let (leases, dns_failures) = node.leases.report(lookups, now, window);
        Ok(FlowReport {
            omitted: ranked.len().saturating_sub(limit) as u64,
            flows: ranked.into_iter().take(limit).map(|(_, flow)| flow).collect(),
            leases,
            dns_failures,
            observed_seconds: (now - node.started).min(window).as_secs(),
            allowed_overflow: Some(allowed_overflow),
            denied_overflow: Some(self.denied.overflow(now, window)),
            cluster_dns: node.cluster_dns.map_or(0, u32::from),
        })
    }
}

#[tonic::async_trait]
impl NodeFlows for Recorder {
    async fn report(&self, request: Request<FlowReportRequest>) -> Result<Response<FlowReport>, Status> {
        let (request, lookups) = (request.into_inner(), self.lookups());
        self.after_poll(move |poller, node| poller.report(node, &lookups, request)).await.map(Response::new)
    }
}

fn age_millis(then: Instant, now: Instant) -> u64 {
    u64::try_from(now.saturating_duration_since(then).as_millis()).unwrap_or(u64::MAX)
}
