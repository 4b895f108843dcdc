//! The node's end of the way to the client Pods: `trellis-lab chaos-client` with a [`Config`] as its first line.
//!
//! It reads an [`Order`] per line from stdin, has a [driver](super::driver) perform it through the Pod, and writes the
//! [`Event`] to stdout. Neither its pipe nor a Pod's connection to its own node is subject to partitions or
//! NetworkPolicies.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io::{self, Write},
    net::IpAddr,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};
use trellis_lab_core::{
    base::concurrency::local_runtime,
    faults::connections::{Destination, Trace},
};
pub use trellis_lab_history::failure::{Failure, MAX_OUTPUT_BYTES};

use super::driver::{Driver, Pipe, Pod, Session};
pub use crate::driver::{Action, Order, Output, Reply};
use crate::{Error, Result};

/// The client Pods connect to this port of their node.
pub const PORT: u16 = 7948;
/// More than all clients of a node, each of which has one order at a time.
pub const QUEUED_ORDERS: usize = 2048;
const GREETING_LIMIT: Duration = Duration::from_secs(2);
const KEEP_ALIVE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Config {
    pub relay: SocketAddr,
    /// By the check's token. A Pod sends its token first, which keeps out the Pods of earlier tests.
    pub drivers: BTreeMap<String, Driver>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Event {
    Listening,
    /// A client has one order at a time.
    Reply {
        token: String,
        client: u32,
        answer: Answer,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Answer {
    pub reply: Reply,
    /// Empty if the order was not traced.
    pub destinations: BTreeSet<Destination<IpAddr>>,
    /// Whether the operation was the first of its connection or client process.
    pub starts_session: bool,
}

impl Answer {
    pub fn of(reply: Reply) -> Self {
        Self { reply, destinations: BTreeSet::new(), starts_session: false }
    }
}

impl From<Failure> for Answer {
    fn from(failure: Failure) -> Self {
        Self::of(Err(failure))
    }
}

/// By token.
type Pods = HashMap<String, Arc<Pod>>;

/// Runs the relay until stdin closes.
pub fn main(config: Config) -> Result<()> {
    let (sender, mut orders) = mpsc::channel::<Order>(QUEUED_ORDERS);
    std::thread::spawn(move || {
        let lines = io::stdin().lines().map_while(io::Result::ok);
        for order in lines.filter_map(|line| serde_json::from_str(&line).ok()) {
            if sender.blocking_send(order).is_err() {
                return;
            }
        }
    });
    local_runtime()?.block_on(async {
        let listener = TcpListener::bind(config.relay).await;
        let listener = listener.map_err(Error::io(format!("listen on {}", config.relay)))?;
        let pods: Pods = config.drivers.keys().map(|token| (token.clone(), Arc::default())).collect();
        tokio::spawn(accept(listener, pods.clone()));
        emit(&Event::Listening);
        let mut clients = HashMap::new();
        while let Some(order) = orders.recv().await {
            let (Some(pod), Some(driver)) = (pods.get(&order.token), config.drivers.get(&order.token)) else {
                continue;
            };
            let client = clients.entry((order.token.clone(), order.client)).or_insert_with(|| {
                let (sender, orders) = mpsc::channel(1);
                tokio::spawn(serve(Arc::clone(pod), driver.clone(), orders));
                sender
            });
            let _ = client.send(order).await;
        }
        Ok(())
    })
}

async fn accept(listener: TcpListener, pods: Pods) {
    loop {
        let Ok((connection, peer)) = listener.accept().await else {
            tokio::time::sleep(GREETING_LIMIT).await;
            continue;
        };
        let mut pipe = Pipe::new(connection);
        if let Ok(Ok(token)) = timeout(GREETING_LIMIT, pipe.line()).await
            && let Some(pod) = pods.get(&token)
        {
            pod.offer(pipe, peer.ip());
        }
    }
}

/// Performs the orders of one client.
async fn serve(pod: Arc<Pod>, driver: Driver, mut orders: mpsc::Receiver<Order>) {
    let mut session = Session::new(Arc::clone(&pod), driver);
    loop {
        let Ok(order) = timeout(KEEP_ALIVE_PERIOD, orders.recv()).await else {
            session.keep_alive().await;
            continue;
        };
        let Some(order) = order else { return };
        let trace = order.trace.then(Trace::start);
        let connections = session.connections;
        let reply = session.execute(&order).await;
        let destinations = match (trace, pod.address()) {
            (Some(Ok(trace)), Some(address)) => trace.finish_dual_stack(address).unwrap_or_default(),
            _ => BTreeSet::new(),
        };
        let answer = Answer { reply, destinations, starts_session: session.connections != connections };
        emit(&Event::Reply { token: order.token, client: order.client, answer });
    }
}

pub(crate) fn emit(event: &impl Serialize) {
    if let Ok(line) = serde_json::to_string(event) {
        // If the reader is gone, stdin closes too.
        let _ = writeln!(io::stdout(), "{line}");
    }
}
