//! Questions that a Pod's node answers: its log, and whether a port is open.

use std::net::IpAddr;

use tonic::{Code, Status};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_proto::api::probes_client::ProbesClient;
use trellis_proto::api::{ListFlowsRequest, LogsRequest, ProbeOutcome, ProbeRequest};
use trellis_proto::client::Connection;

use crate::facts::Question;
use crate::net::flows;
use crate::object::Named;
use crate::text::most_relevant_error;

/// Longer than the longest delay between the restarts of a container.
const FAILURES_WITHIN_SECONDS: u64 = 360;
const LOG_LINES: usize = 20;
/// A stack trace can be far longer than the lines that are kept.
const FETCHED_LINES: u32 = 300;
const MAX_LOG_BYTES: usize = 1 << 20;
const MAX_LOG_LINE_CHARS: usize = 500;
const TCP_PROBE_TIMEOUT_MILLIS: u32 = 2_000;
/// Long enough for two retransmissions of a lost SYN.
const REMOTE_PROBE_TIMEOUT_MILLIS: u32 = 3_500;
/// A Pod's own kernel refuses a closed port at once, and an open one usually stays silent.
const UDP_PROBE_TIMEOUT_MILLIS: u32 = 200;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Log {
    namespace: String,
    pod: String,
    container: String,
    previous: bool,
}

impl Log {
    pub fn new(pod: &Pod, container: &str, previous: bool) -> Self {
        Self { namespace: pod.namespace().into(), pod: pod.name().into(), container: container.into(), previous }
    }
}

impl Question for Log {
    /// `None` if there was no such run.
    type Answer = Option<Vec<String>>;
    const TOPIC: &'static str = "logs";
    const FORBIDDEN: &'static str = "you may not read them";

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        let Self { namespace, pod, container, previous } = self.clone();
        let request =
            LogsRequest { namespace, pod, container, previous, tail_lines: Some(FETCHED_LINES), ..Default::default() };
        let mut chunks = match conn.call(|_| async { conn.pods().logs(request.clone()).await }).await {
            Err(status)
                if matches!(status.code(), Code::NotFound | Code::InvalidArgument | Code::FailedPrecondition) =>
            {
                return Ok(None);
            }
            reply => reply?.into_inner(),
        };
        let mut bytes = Vec::new();
        while bytes.len() < MAX_LOG_BYTES
            && let Some(chunk) = chunks.message().await?
        {
            bytes.extend_from_slice(&chunk.data);
        }
        Ok(Some(last_messages(&String::from_utf8_lossy(&bytes))))
    }
}

/// Leaves out the stack frames of Java, Node.js and .NET, which follow their error.
pub(crate) fn last_messages(log: &str) -> Vec<String> {
    let is_frame = |line: &str| {
        line.starts_with(char::is_whitespace)
            && ["at ", "... "].iter().any(|start| line.trim_start().starts_with(start))
    };
    let messages = log.lines().filter(|line| !line.trim().is_empty() && !is_frame(line));
    let mut lines: Vec<&str> = messages.clone().rev().take(LOG_LINES).collect();
    // A long trace or usage text may follow the error.
    if most_relevant_error(lines.iter().copied()).is_none() {
        lines.extend(most_relevant_error(messages));
    }
    lines.iter().rev().map(|line| line.chars().take(MAX_LOG_LINE_CHARS).collect()).collect()
}

/// Has a Pod send one packet to an address of its own.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Listens {
    pub namespace: String,
    pub pod: String,
    pub address: IpAddr,
    pub port: u16,
    pub udp: bool,
}

impl Question for Listens {
    /// `None` if the outcome proves nothing.
    type Answer = Option<bool>;
    const TOPIC: &'static str = "whether Pods listen";
    const FORBIDDEN: &'static str = "you may not exec in them";

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        let Self { namespace, pod, address, port, udp } = self.clone();
        let timeout_millis = if udp { UDP_PROBE_TIMEOUT_MILLIS } else { TCP_PROBE_TIMEOUT_MILLIS };
        let request =
            ProbeRequest { namespace, pod, address: address.to_string(), port: port.into(), udp, timeout_millis };
        let reply = conn.call(|chan| async { ProbesClient::new(chan).probe(request.clone()).await }).await?;
        Ok(match reply.into_inner().outcome() {
            ProbeOutcome::Answered => Some(true),
            ProbeOutcome::TimedOut if udp => Some(true),
            ProbeOutcome::Refused => Some(false),
            _ => None,
        })
    }
}

/// Has a Pod open one TCP connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Connects {
    pub namespace: String,
    pub pod: String,
    pub address: IpAddr,
    pub port: u16,
}

impl Question for Connects {
    type Answer = ProbeOutcome;
    const TOPIC: &'static str = "connections between nodes";

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        let Self { namespace, pod, address, port } = self.clone();
        let (address, timeout_millis) = (address.to_string(), REMOTE_PROBE_TIMEOUT_MILLIS);
        let request = ProbeRequest { namespace, pod, address, port: port.into(), udp: false, timeout_millis };
        let reply = conn.call(|chan| async { ProbesClient::new(chan).probe(request.clone()).await }).await?;
        Ok(reply.into_inner().outcome())
    }
}

/// Denied connections and failed DNS lookups.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Failures {
    /// Empty for all.
    pub namespace: String,
}

impl Question for Failures {
    type Answer = flows::dual_stack::Observed;
    const TOPIC: &'static str = "denied connections and failed lookups";

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        let (namespace, since_seconds) = (self.namespace.clone(), FAILURES_WITHIN_SECONDS);
        let request = ListFlowsRequest { namespace, denied_only: true, since_seconds, ..Default::default() };
        Ok(flows::dual_stack::fetch(conn, request).await?.observed)
    }
}
