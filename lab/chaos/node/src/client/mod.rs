//! `trellis-lab chaos-client`, the process that sends a node's share of the requests.
//!
//! It reads one line of [`Config`] from stdin, writes one [`Event`] per line to stdout, and exits when stdin closes.
//! It also relays what the test's own Pods on its node report, because its pipe is not subject to network faults.

mod connection;
mod dns;
mod grpc;
mod pool;
#[cfg(test)]
mod protocol_tests;
mod request;
mod websocket;

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, oneshot},
    time::{MissedTickBehavior, interval_at, timeout},
};
use trellis_lab_core::base::concurrency::local_runtime;

pub(crate) use self::request::fetch;
pub use self::request::{Answer, Fetched, NoConnection};
use self::{dns::Resolver, pool::Pool};
use super::{clock::Shared, scenario::Request};
use crate::{
    Error, Result,
    backend::context::helpers::node::HelperPod,
    relay::{self, emit},
};

/// The test's Pods report to this port of their node.
pub const REPORT_PORT: u16 = 7947;
const MAX_REPORT_BYTES: u64 = 256;
const MAX_REPORTERS: usize = 64;
/// NTP slews each of the two clocks by up to 500 ppm.
const MAX_CLOCK_DRIFT: f64 = 0.001;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Config {
    /// The ClusterIP of the cluster's DNS server.
    pub dns: Option<Ipv4Addr>,
    /// Where to listen for the test's Pods.
    pub listen: Option<SocketAddr>,
    pub streams: Vec<Stream>,
}

/// One check's requests from one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stream {
    pub check: usize,
    pub request: Request,
    /// Used instead of the cluster's DNS, which an outside client cannot ask.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// Staggers the nodes.
    pub offset: Duration,
    pub interval: Duration,
    pub timeout: Duration,
    /// How long a kept-alive connection stays open after its request timed out.
    #[serde(default)]
    pub hang_limit: Duration,
    #[serde(default)]
    pub max_in_flight: Option<usize>,
    #[serde(default)]
    pub reports_body: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Event {
    Request(Finished),
    Pod(String),
}

/// The result of a request or command.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Finished {
    pub check: usize,
    pub latency: Duration,
    pub error: Option<String>,
    pub no_connection: Option<NoConnection>,
    pub wrong_answer: bool,
    /// That of an HTTP request that succeeded.
    pub answer: Option<Answer>,
    pub wrong_status: Option<u16>,
    /// The age of the sender's oldest request of this check that is still in flight.
    pub oldest_pending: Duration,
    /// The kept-alive connections that were found closed since the sender's last result.
    pub reconnections: usize,
    /// Since the client's start. Only a client in a helper Pod sets it, because the API server may hold up its lines.
    pub finished_at: Option<Duration>,
}

/// Estimates how much later than the fastest one each result of a client arrives. It needs no synchronized clocks.
#[derive(Default)]
pub struct Transit {
    /// The latest result's time on this machine's clock and on the client's.
    latest: Option<(Instant, Duration)>,
}

impl Transit {
    pub fn delay(&mut self, finished: &Finished, arrival: Instant) -> Duration {
        let Some(remote) = finished.finished_at else { return Duration::ZERO };
        let local = self.latest.map_or(arrival, |(local, before)| {
            let elapsed = remote.saturating_sub(before).min(arrival - local);
            arrival.min(local + elapsed.mul_f64(1.0 + MAX_CLOCK_DRIFT))
        });
        self.latest = Some((local, remote));
        arrival - local
    }
}

/// Runs the client until stdin closes.
pub fn main() -> Result<()> {
    let mut line = String::new();
    io::stdin().read_line(&mut line).map_err(Error::io("read the client's configuration"))?;
    if let Ok(config) = serde_json::from_str(&line) {
        return relay::main(config);
    }
    let config: Config =
        serde_json::from_str(&line).map_err(|error| Error::format("the client's configuration", error))?;
    let (close, closed) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(close);
    });
    local_runtime()?.block_on(async {
        if let Some(address) = config.listen {
            let listener = TcpListener::bind(address).await.map_err(Error::io(format!("listen on {address}")))?;
            tokio::spawn(accept_reporters(listener));
        }
        let epoch = HelperPod::current().map(|_| Instant::now());
        for stream in config.streams {
            tokio::spawn(send_requests(stream, config.dns, epoch));
        }
        let _ = closed.await;
        Ok(())
    })
}

/// Starts a request at every tick, unless `max_in_flight` earlier ones have not finished.
async fn send_requests(stream: Stream, dns: Option<Ipv4Addr>, epoch: Option<Instant>) {
    let mut ticks = interval_at((Instant::now() + stream.offset).into(), stream.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let resolver = match stream.address {
        Some(address) => Resolver::fixed(address),
        None => Resolver::new(dns.map(|address| (address, 53).into()), &stream.request),
    };
    let limit = stream.max_in_flight;
    let shared = Arc::new((resolver, Pool::new(stream.hang_limit), stream));
    let pending = Shared::<BTreeSet<Instant>>::default();
    loop {
        ticks.tick().await;
        if limit.is_some_and(|limit| pending.lock().len() >= limit) {
            continue;
        }
        let (shared, pending) = (Arc::clone(&shared), pending.clone());
        tokio::spawn(async move {
            let (resolver, pool, stream) = &*shared;
            let start = Instant::now();
            pending.lock().insert(start);
            let mut result = request::send(&stream.request, resolver, pool, stream.timeout).await;
            if let Ok(Some(answer)) = &mut result
                && !stream.reports_body
            {
                answer.body = None;
            }
            let failure = result.as_ref().err();
            let mut pending = pending.lock();
            pending.remove(&start);
            emit(&Event::Request(Finished {
                check: stream.check,
                latency: start.elapsed(),
                error: failure.map(ToString::to_string),
                no_connection: failure.and_then(request::Failure::no_connection),
                wrong_answer: failure.is_some_and(request::Failure::is_wrong_answer),
                wrong_status: failure.and_then(request::Failure::status),
                answer: result.ok().flatten(),
                oldest_pending: pending.first().map_or(Duration::ZERO, Instant::elapsed),
                reconnections: pool.take_closed_count(),
                finished_at: epoch.as_ref().map(Instant::elapsed),
            }));
        });
    }
}

async fn accept_reporters(listener: TcpListener) {
    let slots = Arc::new(Semaphore::new(MAX_REPORTERS));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        if let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(async move {
                relay(connection).await;
                drop(slot);
            });
        }
    }
}

async fn relay(connection: TcpStream) {
    let mut reader = BufReader::new(connection);
    loop {
        let mut line = String::new();
        // A Pod whose interface is removed never closes its connection.
        let read = timeout(Duration::from_secs(60), (&mut reader).take(MAX_REPORT_BYTES).read_line(&mut line)).await;
        if !matches!(read, Ok(Ok(_))) || !line.ends_with('\n') {
            return;
        }
        emit(&Event::Pod(line.trim_end().to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_that_arrive_in_a_burst_keep_their_times() {
        let (start, mut transit) = (Instant::now(), Transit::default());
        let mut delay = |(sent, arrived): (Option<u64>, u64)| {
            let finished = Finished { finished_at: sent.map(Duration::from_secs), ..Finished::default() };
            transit.delay(&finished, start + Duration::from_secs(arrived)).as_secs_f64().round()
        };
        let results = [(Some(0), 2), (Some(2), 2), (Some(3), 9), (Some(7), 9), (Some(10), 10), (None, 20)];
        assert_eq!(results.map(&mut delay), [0.0, 0.0, 6.0, 2.0, 0.0, 0.0]);
    }
}
