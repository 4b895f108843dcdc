//! The connections that the nodes recorded, why some were denied, and the policies that would allow the others.

mod denial;
pub mod dual_stack;
pub(crate) mod rule;
mod suggest;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use trellis_model::policy::{NamedPort, PodView, Protocol};
use trellis_proto::api::{self, FlowEndKind, FlowNode, FlowVerdict, ListFlowsReply};

pub use self::denial::{Denial, denials};
pub use self::suggest::{Scope, Suggestion, suggest};
use super::mesh;
use super::world::Id;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REPLY_BYTES: usize = 64 << 20;
const ICMP: u8 = 1;
const ICMPV6: u8 = 58;
/// Controllers set these, and they differ between the Pods or the revisions of a workload.
const GENERATED_LABELS: [&str; 6] = [
    "pod-template-generation",
    "controller-uid",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-completion-index",
];
/// Every upgrade of a chart changes these.
const RELEASE_LABELS: [&str; 2] = ["app.kubernetes.io/version", "helm.sh/chart"];
const JOB_LABELS: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];

/// The type of a flow's addresses: [`Ipv4Addr`], or [`IpAddr`] as in [`dual_stack`].
pub trait Address: Copy + fmt::Display + Into<IpAddr> {}

impl Address for Ipv4Addr {}
impl Address for IpAddr {}

/// What the nodes recorded, newest first.
#[derive(Clone, Debug)]
pub struct Observed<A = Ipv4Addr> {
    /// Each is listed once, although two nodes may have seen it.
    pub flows: Vec<Flow<A>>,
    /// The names whose latest lookup failed.
    pub dns_failures: Vec<DnsFailure>,
    /// With `include_idle`, also those without flows.
    pub pods: Vec<Arc<SeenPod>>,
    /// Also those that did not answer.
    pub nodes: Vec<FlowNode>,
    /// Flows that did not fit the reply.
    pub omitted: u64,
}

impl<A> Default for Observed<A> {
    fn default() -> Self {
        Self { flows: Vec::new(), dns_failures: Vec::new(), pods: Vec::new(), nodes: Vec::new(), omitted: 0 }
    }
}

/// A Pod as its node last knew it.
#[derive(Clone, Debug)]
pub struct SeenPod {
    /// Without addresses.
    pub view: PodView,
    /// The Pod itself if it has no controller.
    pub workload: Id,
    /// The labels that a replacement will have too.
    pub selector: BTreeMap<String, String>,
    /// It still has its address.
    pub running: bool,
}

/// Who had an address.
#[derive(Clone, Debug)]
pub enum Peer {
    /// It may have been deleted since.
    Pod(Arc<SeenPod>),
    /// A Pod that the user may not list, or that no node remembers.
    UnknownPod,
    /// Also its hostNetwork Pods, and the outside clients that it forwards.
    Node(String),
    /// The DNS server of the client's node.
    ClusterDns,
    /// Anything else.
    External,
}

/// One end of a flow.
#[derive(Clone, Debug)]
pub struct End<A = Ipv4Addr> {
    /// The address that policy saw.
    pub address: A,
    /// Who had it then.
    pub peer: Peer,
}

impl<A> End<A> {
    /// The Pod, if it is a known one.
    pub fn pod(&self) -> Option<&SeenPod> {
        if let Peer::Pod(pod) = &self.peer { Some(pod) } else { None }
    }
}

impl<A: Address> End<A> {
    fn ip(&self) -> IpAddr {
        self.address.into()
    }
}

impl<A: Address> fmt::Display for End<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.peer {
            Peer::Pod(pod) => write!(f, "{}/{}", pod.view.namespace, pod.view.name),
            Peer::UnknownPod => write!(f, "pod:{}", self.address),
            Peer::Node(name) => write!(f, "node:{name}"),
            Peer::ClusterDns => f.write_str("cluster-dns"),
            Peer::External => write!(f, "{}", self.address),
        }
    }
}

/// What policy did with a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// This does not say that anything listened.
    Allowed,
    /// A node dropped it.
    Denied,
    /// It left the source's node, and the destination's node has no record of it.
    Unconfirmed,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The connections with the same ends, port and verdict.
#[derive(Clone, Debug)]
pub struct Flow<A = Ipv4Addr> {
    /// Who opened them.
    pub source: End<A>,
    /// After a Service has chosen the endpoint.
    pub destination: End<A>,
    /// The IANA number.
    pub protocol: u8,
    /// 0 if the protocol has none, or for the sum of the ports that exceeded a limit.
    pub port: u16,
    /// At that time; the policies may have changed since.
    pub verdict: Verdict,
    /// Opening packets. 0 for a connection that was only found open.
    pub count: u64,
    /// Of the last one.
    pub age: Duration,
    /// The node that recorded it.
    pub node: String,
}

impl<A: Address> Flow<A> {
    /// `TCP`, `UDP`, `SCTP`, `ICMP`, `ICMPv6` or `IP-NUMBER`.
    pub fn protocol_name(&self) -> String {
        match transport(self.protocol.into()) {
            Some(protocol) => super::ports::protocol_name(protocol).to_owned(),
            None if self.protocol == ICMP => "ICMP".to_owned(),
            None if self.protocol == ICMPV6 && self.is_ipv6() => "ICMPv6".to_owned(),
            None => format!("IP-{}", self.protocol),
        }
    }

    /// Such as `5432/TCP`, `5432/TCP/IPv6`, `other/TCP` or `ICMP`.
    pub fn port_text(&self) -> String {
        let family = if self.is_ipv6() && self.protocol != ICMPV6 { "/IPv6" } else { "" };
        let protocol = self.protocol_name() + family;
        match (transport(self.protocol.into()), self.port) {
            (None, _) => protocol,
            (Some(_), 0) => format!("other/{protocol}"),
            (Some(_), port) => format!("{port}/{protocol}"),
        }
    }

    fn is_ipv6(&self) -> bool {
        self.source.ip().is_ipv6()
    }

    /// The port, if a rule can name it.
    fn target(&self) -> Option<(Protocol, u16)> {
        Some((transport(self.protocol.into())?, self.port)).filter(|_| self.port != 0)
    }
}

fn transport(number: u32) -> Option<Protocol> {
    Protocol::ALL.into_iter().find(|protocol| u32::from(protocol.number()) == number)
}

/// A name whose latest lookup failed with every search domain.
#[derive(Clone, Debug)]
pub struct DnsFailure {
    /// Who looked it up.
    pub pod: Arc<SeenPod>,
    /// Without the search domain.
    pub name: String,
    /// The node's resolvers failed. Otherwise the name does not exist.
    pub server_failure: bool,
    /// Failures in a row.
    pub count: u64,
    /// Of the last one.
    pub age: Duration,
}

impl<A: Address> Observed<A> {
    /// The time that every answering node has covered. `None` if none answered.
    pub fn window(&self) -> Option<Duration> {
        let answering = self.nodes.iter().filter(|node| node.error.is_empty());
        answering.map(|node| Duration::from_secs(node.observed_seconds)).min()
    }

    /// A message if some of the flows are a mesh's tunnels, which hide the application's connections.
    pub fn tunnel_note(&self) -> Option<String> {
        let port = self.flows.iter().find_map(|flow| {
            let port = mesh::tunnel_port(&flow.destination.pod()?.view)?;
            (flow.target() == Some((Protocol::Tcp, port))).then_some(port)
        })?;
        Some(format!(
            "port {port} is Linkerd's proxy, which hides the application's ports and may refuse what NetworkPolicy \
             allows; a rule for it lets meshed Pods reach every TCP port"
        ))
    }

    /// One message for each reason why flows with these verdicts may be missing.
    pub fn gaps(&self, verdicts: &[Verdict]) -> Vec<String> {
        let mut gaps = Vec::new();
        for FlowNode { name, error, allowed_overflow, denied_overflow, .. } in &self.nodes {
            if !error.is_empty() {
                gaps.push(format!("no flows from node {name}: {error}"));
            }
            for (verdict, overflow) in [(Verdict::Allowed, allowed_overflow), (Verdict::Denied, denied_overflow)] {
                let api::FlowOverflow { packets, evicted } =
                    overflow.filter(|_| verdicts.contains(&verdict)).unwrap_or_default();
                let table = format!("the table of {verdict} flows overflowed on node {name}");
                if packets > 0 {
                    gaps.push(format!("{table}: {packets} packets are listed without their port or not at all"));
                }
                if evicted > 0 {
                    gaps.push(format!("{table}: {evicted} older flows were removed"));
                }
            }
        }
        if self.omitted > 0 {
            gaps.push(format!("{} flows did not fit the reply; choose a namespace or a shorter time", self.omitted));
        }
        gaps
    }
}

impl From<api::FlowPod> for SeenPod {
    fn from(pod: api::FlowPod) -> Self {
        let labels: BTreeMap<String, String> = pod.labels.into_iter().collect();
        let is_generated =
            |key: &str| GENERATED_LABELS.contains(&key) || (pod.owner_kind == "CronJob" && JOB_LABELS.contains(&key));
        let mut selector = labels.clone();
        selector.retain(|key, _| {
            let is_selected = match &pod.selector_keys[..] {
                [] => !is_generated(key) && !RELEASE_LABELS.contains(&key.as_str()),
                keys => keys.contains(key),
            };
            // Such as `pod-template-hash`. A ReplicaSet has it in its selector, whichever controller owns it.
            is_selected && !key.to_ascii_lowercase().ends_with("hash")
        });
        let ports = pod.ports.into_iter().filter_map(|port| {
            Some(NamedPort { name: port.name, protocol: transport(port.protocol)?, port: port.port.try_into().ok()? })
        });
        Self {
            workload: Id { namespace: pod.namespace.clone(), name: pod.owner_name, kind: pod.owner_kind },
            view: PodView {
                uid: pod.uid,
                namespace: pod.namespace,
                name: pod.name,
                labels,
                ports: ports.collect(),
                ..PodView::default()
            },
            selector,
            running: pod.running,
        }
    }
}

impl From<ListFlowsReply> for Observed {
    fn from(reply: ListFlowsReply) -> Self {
        Self::from_reply(reply, |address| address)
    }
}

impl<A> Observed<A> {
    fn from_reply(reply: ListFlowsReply, widen: fn(Ipv4Addr) -> A) -> Self {
        let pods: Vec<Arc<SeenPod>> = reply.pods.into_iter().map(|pod| Arc::new(pod.into())).collect();
        let pod = |index: u32| pods.get(index as usize).cloned();
        let end = |end: api::FlowEnd| End {
            address: widen(end.address.into()),
            peer: match end.kind() {
                FlowEndKind::Pod | FlowEndKind::Unspecified => {
                    end.pod.and_then(pod).map_or(Peer::UnknownPod, Peer::Pod)
                }
                FlowEndKind::Node => Peer::Node(end.node),
                FlowEndKind::ClusterDns => Peer::ClusterDns,
                FlowEndKind::External => Peer::External,
            },
        };
        let flows = reply.flows.into_iter().map(|flow| Flow {
            verdict: match flow.verdict() {
                FlowVerdict::Allowed => Verdict::Allowed,
                FlowVerdict::Denied => Verdict::Denied,
                FlowVerdict::Unconfirmed | FlowVerdict::Unspecified => Verdict::Unconfirmed,
            },
            source: end(flow.source.unwrap_or_default()),
            destination: end(flow.destination.unwrap_or_default()),
            protocol: flow.protocol.try_into().unwrap_or(0),
            port: flow.port.try_into().unwrap_or(0),
            count: flow.count,
            age: Duration::from_millis(flow.age_millis),
            node: flow.node,
        });
        let failures = reply.dns_failures.into_iter().filter_map(|failure| {
            let api::DnsFailure { pod: index, name, server_failure, count, age_millis } = failure;
            Some(DnsFailure { pod: pod(index)?, name, server_failure, count, age: Duration::from_millis(age_millis) })
        });
        Self {
            flows: flows.collect(),
            dns_failures: failures.collect(),
            pods,
            nodes: reply.nodes,
            omitted: reply.omitted,
        }
    }
}
