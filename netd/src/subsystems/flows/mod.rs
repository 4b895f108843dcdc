//! Records the connections of this node's Pods, for `trellis net flows`.
//!
//! The policy table counts packets in sets whose elements expire within seconds. The recorder reads them, turns the
//! `counters` into increments, and adds those to a `history` in memory. It also remembers the `leases`: which Pod
//! had which address when. netd does not know every remote Pod, so a member joins the leases of all nodes.

mod counters;
mod history;
mod leases;
mod poller;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tonic::{Request, Response, Status};
use trellis_proto::api::node_dual_stack_flows_server::NodeDualStackFlows;
use trellis_proto::api::node_flows_server::NodeFlows;
use trellis_proto::api::{DualStackFlowReport, FlowReport, FlowReportRequest};

use self::history::Key;
use self::leases::Leases;
use self::poller::{Findings, Poller};
use crate::kernel::KernelError;
use crate::kernel::conntrack::{Connection, Conntrack};
use crate::kernel::family::{Address, Mapping};
use crate::kernel::table::Table;
use crate::state::inputs::Inputs;
use crate::subsystems::dns::Lookups;
use crate::subsystems::policy;
use crate::subsystems::services::DNS_SERVER_PORT;

/// A third of the time for which the kernel keeps an element.
const POLL_PERIOD: Duration = Duration::from_secs(5);
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// A shared handle.
#[derive(Clone, Debug)]
pub struct Recorder {
    /// All that the engine shares, so that it never waits for a poll. `None` until the table counts flows.
    node: Arc<Mutex<Option<Node>>>,
    /// For the poller of IPv6, which is opened only when it is needed.
    ipv6_table: Arc<Mutex<Option<Table<Ipv6Addr>>>>,
    poller: Arc<tokio::sync::Mutex<Pollers>>,
    lookups: Lookups,
}

#[derive(Clone, Debug)]
struct Node {
    started: Instant,
    leases: Leases,
    gateway: Ipv4Addr,
    cluster_dns: Option<Ipv4Addr>,
    /// While the table for IPv6 counts flows.
    ipv6: Option<Mapping<Ipv6Addr>>,
}

impl Node {
    /// `None` if neither end is a local Pod.
    fn key<A: Address>(&self, mut connection: Connection<A>) -> Option<Key<A>> {
        if (connection.destination.into(), connection.port) == (self.gateway.into(), DNS_SERVER_PORT) {
            (connection.destination, connection.port) = (A::from_ip(self.cluster_dns?.into())?, 53);
        }
        let leases = [connection.source, connection.destination].map(|address| match address.into() {
            IpAddr::V4(address) => self.leases.latest(address),
            IpAddr::V6(address) => self.leases.latest(self.ipv6?.ipv4(address)?),
        });
        let is_local = leases != [None, None] && connection.source != connection.destination;
        is_local.then_some(Key { leases, connection })
    }
}

#[derive(Debug)]
struct Pollers {
    conntrack: Conntrack,
    ipv4: Poller<Ipv4Addr>,
    ipv6: Option<Poller<Ipv6Addr>>,
}

impl Recorder {
    /// Opens sockets in the calling thread's network namespace.
    pub(crate) fn open() -> Result<Self, KernelError> {
        let pollers = Pollers { conntrack: Conntrack::open()?, ipv4: Poller::new(policy::open_table()?), ipv6: None };
        Ok(Self {
            node: Arc::default(),
            ipv6_table: Arc::default(),
            poller: Arc::new(pollers.into()),
            lookups: Lookups::default(),
        })
    }

    /// Opens a socket for IPv6 in the calling thread's network namespace.
    pub(crate) fn open_ipv6(&self) -> Result<(), KernelError> {
        *self.ipv6_table.lock().unwrap_or_else(PoisonError::into_inner) = Some(policy::open_twin()?);
        Ok(())
    }

    /// Where the DNS server records its answers.
    pub(crate) fn lookups(&self) -> Lookups {
        self.lookups.clone()
    }

    fn node(&self) -> MutexGuard<'_, Option<Node>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes which Pods have addresses. The engine calls it before a new Pod can send anything.
    pub(crate) fn sync(&self, inputs: &Inputs<'_>, records_ipv6: bool) {
        let Some(ipam) = inputs.ipam else { return };
        let now = Instant::now();
        let mut node = self.node();
        let (started, mut leases) = node.take().map_or((now, Leases::default()), |node| (node.started, node.leases));
        let pods = ipam.in_use().filter_map(|(uid, address)| Some((address, uid, inputs.cluster.local.get(uid)?)));
        for address in leases.update(pods, now) {
            self.lookups.reset(address);
        }
        let cluster_dns = inputs.cluster.services.dns_address();
        let ipv6 = if records_ipv6 { inputs.stack().map(|stack| stack.mapping) } else { None };
        *node = Some(Node { started, leases, gateway: ipam.gateway(), cluster_dns, ipv6 });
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
        read: impl FnOnce(&mut Pollers, &Node) -> Result<T, KernelError> + Send + 'static,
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

impl Pollers {
    fn poll(&mut self, recorder: &Recorder) -> Result<Option<Node>, KernelError> {
        if let Some(table) = recorder.ipv6_table.lock().unwrap_or_else(PoisonError::into_inner).take() {
            self.ipv6 = Some(Poller::new(table));
        }
        let records_ipv6 = recorder.node().as_ref().is_some_and(|node| node.ipv6.is_some());
        let ipv4 = self.ipv4.read()?;
        let ipv6 = match &mut self.ipv6 {
            Some(poller) if records_ipv6 => poller.read()?,
            _ => Vec::new(),
        };
        // After the counters, so that it has every Pod that they mention.
        let Some(node) = recorder.node().clone() else { return Ok(None) };
        self.ipv4.record(ipv4, &node);
        if let Some(poller) = &mut self.ipv6 {
            poller.record(ipv6, &node);
        }
        Ok(Some(node))
    }

    fn report(
        &mut self,
        node: &Node,
        lookups: &Lookups,
        request: FlowReportRequest,
        with_ipv6: bool,
    ) -> Result<DualStackFlowReport, KernelError> {
        let window = match request.since_seconds {
            0 => RETENTION,
            seconds => Duration::from_secs(seconds).min(RETENTION),
        };
        let mut found = Findings::default();
        self.ipv4.report(node, &mut self.conntrack, request, window, &mut found)?;
        if with_ipv6 && let Some(poller) = &mut self.ipv6 {
            poller.report(node, &mut self.conntrack, request, window, &mut found)?;
        }
        found.flows.sort_by_key(|ranked| (ranked.rank, ranked.flow.age_millis));
        let now = Instant::now();
        let limit = request.limit as usize;
        let (leases, dns_failures) = node.leases.report(lookups, now, window);
        let mut report = FlowReport {
            omitted: found.flows.len().saturating_sub(limit) as u64,
            flows: Vec::new(),
            leases,
            dns_failures,
            observed_seconds: (now - node.started).min(window).as_secs(),
            allowed_overflow: Some(found.allowed_overflow),
            denied_overflow: Some(found.denied_overflow),
            cluster_dns: node.cluster_dns.map_or(0, u32::from),
        };
        let mut both = DualStackFlowReport::default();
        for (ranked, index) in found.flows.into_iter().take(limit).zip(0..) {
            report.flows.push(ranked.flow);
            both.ipv6_flows.extend(ranked.ipv6.map(|addresses| (index, addresses)));
        }
        Ok(DualStackFlowReport { report: Some(report), ..both })
    }
}

impl Recorder {
    async fn report_of(&self, request: FlowReportRequest, with_ipv6: bool) -> Result<DualStackFlowReport, Status> {
        let lookups = self.lookups();
        self.after_poll(move |pollers, node| pollers.report(node, &lookups, request, with_ipv6)).await
    }
}

#[tonic::async_trait]
impl NodeFlows for Recorder {
    async fn report(&self, request: Request<FlowReportRequest>) -> Result<Response<FlowReport>, Status> {
        let both = self.report_of(request.into_inner(), false).await?;
        Ok(Response::new(both.report.unwrap_or_default()))
    }
}

#[tonic::async_trait]
impl NodeDualStackFlows for Recorder {
    async fn report(&self, request: Request<FlowReportRequest>) -> Result<Response<DualStackFlowReport>, Status> {
        self.report_of(request.into_inner(), true).await.map(Response::new)
    }
}

fn age_millis(then: Instant, now: Instant) -> u64 {
    u64::try_from(now.saturating_duration_since(then).as_millis()).unwrap_or(u64::MAX)
}
