//! Joins the nodes' reports: names the Pod that had each address, and lists once what two nodes saw. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{Ipv4Network, Ipv6Network};
use trellis_proto::api::{
    AddressLease, DnsFailure, DualStackFlowList, Flow, FlowEnd, FlowEndKind, FlowNode, FlowPod, FlowReport,
    FlowVerdict, Ipv6FlowAddresses, Ipv6NodeAddresses, ListFlowsReply, ListFlowsRequest, RecordedFlow,
};

const MAX_FLOWS: usize = 20_000;
const MAX_DNS_FAILURES: usize = 2_000;
/// Nodes answer at different moments. An address is unused for 60 s between two Pods, so this is unambiguous.
const TOLERANCE_MILLIS: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct NodeReport {
    pub(super) name: String,
    pub(super) address: Option<Ipv4Addr>,
    pub(super) pod_cidr: Option<Ipv4Network>,
    pub(super) ipv6_address: Option<Ipv6Addr>,
    pub(super) ipv6_pod_cidr: Option<Ipv6Network>,
    /// Why `report` is empty.
    pub(super) error: String,
    pub(super) report: FlowReport,
    /// By index in the report's flows.
    pub(super) ipv6_flows: HashMap<u32, Ipv6FlowAddresses>,
}

impl NodeReport {
    fn gateway(&self) -> Option<Ipv4Addr> {
        self.pod_cidr?.nth(1)
    }

    fn ipv6_gateway(&self) -> Option<Ipv6Addr> {
        self.ipv6_pod_cidr?.iter().nth(1)
    }

    fn own_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ipv4 = [self.address, self.gateway()].into_iter().flatten().map(IpAddr::V4);
        let ipv6 = [self.ipv6_address, self.ipv6_gateway()].into_iter().flatten().map(IpAddr::V6);
        ipv4.chain(ipv6)
    }

    /// A node is believed only about its own Pods' addresses.
    fn has_pod(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(ip) => self.pod_cidr.is_some_and(|cidr| cidr.contains(ip)) && self.gateway() != Some(ip),
            IpAddr::V6(ip) => {
                self.ipv6_pod_cidr.is_some_and(|cidr| cidr.contains(ip)) && self.has_pod(pod_ipv4(address).into())
            }
        }
    }

    fn has_lease(&self, lease: &AddressLease) -> bool {
        self.has_pod(Ipv4Addr::from(lease.address).into())
    }

    /// Without the flows whose addresses cannot be parsed.
    fn records(&self) -> impl Iterator<Item = Record<'_>> {
        self.report.flows.iter().zip(0..).filter_map(|(flow, index)| {
            let [source, destination] = match self.ipv6_flows.get(&index) {
                Some(ends) => [ends.source.parse().ok()?, ends.destination.parse().ok()?].map(IpAddr::V6),
                None => [flow.source, flow.destination].map(|address| IpAddr::V4(address.into())),
            };
            Some(Record { node: self, source, destination, flow })
        })
    }
}

/// Leases name Pods by their IPv4 address, in which their IPv6 address ends.
fn pod_ipv4(pod: IpAddr) -> Ipv4Addr {
    match pod {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => Ipv4Addr::from_bits(address.to_bits() as u32),
    }
}

/// A flow of either family, as one node recorded it.
#[derive(Clone, Copy)]
struct Record<'a> {
    node: &'a NodeReport,
    source: IpAddr,
    destination: IpAddr,
    flow: &'a RecordedFlow,
}

/// Finds who had an address.
struct Directory<'a, F> {
    machines: HashMap<IpAddr, &'a NodeReport>,
    /// By the first address of each Pod CIDR.
    networks: BTreeMap<IpAddr, &'a NodeReport>,
    leases: HashMap<Ipv4Addr, Vec<&'a AddressLease>>,
    stored: HashMap<Ipv4Addr, Option<AddressLease>>,
    read_stored: F,
}

impl<'a, F: Fn(Ipv4Addr) -> Option<AddressLease>> Directory<'a, F> {
    fn new(nodes: &'a [NodeReport], read_stored: F) -> Self {
        let (mut machines, mut networks) = (HashMap::new(), BTreeMap::new());
        let mut leases: HashMap<Ipv4Addr, Vec<&AddressLease>> = HashMap::new();
        for node in nodes {
            machines.extend(node.own_addresses().map(|address| (address, node)));
            networks.extend(node.pod_cidr.map(|cidr| (IpAddr::V4(cidr.network()), node)));
            networks.extend(node.ipv6_pod_cidr.map(|cidr| (IpAddr::V6(cidr.network()), node)));
            for lease in node.report.leases.iter().filter(|lease| node.has_lease(lease)) {
                leases.entry(lease.address.into()).or_default().push(lease);
            }
        }
        Self { machines, networks, leases, stored: HashMap::new(), read_stored }
    }

    fn is_pod(&self, address: IpAddr) -> bool {
        self.networks.range(..=address).next_back().is_some_and(|(_, node)| node.has_pod(address))
    }

    /// Falls back on the store, for a node that is down or whose netd has restarted.
    fn load(&mut self, address: IpAddr, age_millis: u64) {
        if self.is_pod(address) && self.pod(address, age_millis).is_none() {
            let address = pod_ipv4(address);
            self.stored.entry(address).or_insert_with(|| (self.read_stored)(address));
        }
    }

    fn pod(&self, address: IpAddr, age_millis: u64) -> Option<(&FlowPod, bool)> {
        if !self.is_pod(address) {
            return None;
        }
        let address = pod_ipv4(address);
        let reported = self.leases.get(&address).into_iter().flatten().copied();
        let lease = reported.chain(self.stored.get(&address).and_then(Option::as_ref)).find(|lease| {
            let oldest = lease.start_age_millis.saturating_add(TOLERANCE_MILLIS);
            (lease.end_age_millis.saturating_sub(TOLERANCE_MILLIS)..=oldest).contains(&age_millis)
        })?;
        pod_of(lease)
    }

    fn end(&self, address: IpAddr, pod: Option<u32>, reporter: &NodeReport) -> FlowEnd {
        let machine = self.machines.get(&address);
        let number = match address {
            IpAddr::V4(address) => address.to_bits(),
            IpAddr::V6(_) => 0,
        };
        let kind = match machine {
            Some(_) => FlowEndKind::Node,
            None if self.is_pod(address) => FlowEndKind::Pod,
            None if number != 0 && number == reporter.report.cluster_dns => FlowEndKind::ClusterDns,
            None => FlowEndKind::External,
        };
        let node = machine.map(|node| node.name.clone()).unwrap_or_default();
        FlowEnd { kind: kind.into(), address: number, pod, node }
    }
}

/// With whether it is running.
fn pod_of(lease: &AddressLease) -> Option<(&FlowPod, bool)> {
    Some((lease.pod.as_ref()?, lease.end_age_millis == 0))
}

/// The Pods that the reply refers to.
#[derive(Default)]
struct Pods {
    list: Vec<FlowPod>,
    by_uid: HashMap<String, u32>,
}

impl Pods {
    fn index(&mut self, (pod, running): (&FlowPod, bool)) -> u32 {
        *self.by_uid.entry(pod.uid.clone()).or_insert_with(|| {
            self.list.push(FlowPod { running, ..pod.clone() });
            self.list.len() as u32 - 1
        })
    }
}

/// What both nodes of a connection see alike.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Signature {
    source: IpAddr,
    destination: IpAddr,
    protocol: u32,
    port: u32,
    is_open: bool,
}

impl Signature {
    fn of(record: Record<'_>) -> Self {
        let Record { source, destination, flow, .. } = record;
        Self { source, destination, protocol: flow.protocol, port: flow.port, is_open: flow.count == 0 }
    }
}

/// One record for each flow. The last node on a packet's path has the verdict.
fn deduplicate(nodes: &[NodeReport], is_pod: impl Fn(IpAddr) -> bool) -> Vec<(Record<'_>, FlowVerdict)> {
    let all = || nodes.iter().flat_map(NodeReport::records);
    let seen_at = |end: fn(&Record<'_>) -> IpAddr| -> HashSet<Signature> {
        all().filter(|record| record.node.has_pod(end(record))).map(Signature::of).collect()
    };
    let (sent, arrived) = (seen_at(|record| record.source), seen_at(|record| record.destination));
    let verdict = |record: Record<'_>| {
        let Record { node, source, destination, flow } = record;
        let signature = Signature::of(record);
        if !node.has_pod(source) && !node.has_pod(destination) {
            return None;
        }
        if flow.denied {
            return Some(FlowVerdict::Denied);
        }
        if is_pod(destination) && !node.has_pod(destination) {
            let has_arrived = arrived.contains(&signature) || arrived.contains(&Signature { port: 0, ..signature });
            return (!has_arrived && !signature.is_open).then_some(FlowVerdict::Unconfirmed);
        }
        // conntrack also has the node's probes, and connections from Pods that are gone.
        let is_probe = node.own_addresses().any(|own| own == source);
        let is_stale = is_pod(source) && !sent.contains(&signature);
        if signature.is_open && (is_probe || is_stale) { None } else { Some(FlowVerdict::Allowed) }
    };
    all().filter_map(|record| Some((record, verdict(record)?))).collect()
}

/// `read_stored` finds the Pod that has an address according to the API.
pub(super) fn merge(
    mut nodes: Vec<NodeReport>,
    read_stored: impl Fn(Ipv4Addr) -> Option<AddressLease>,
    request: &ListFlowsRequest,
) -> DualStackFlowList {
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let mut directory = Directory::new(&nodes, read_stored);
    let mut records = deduplicate(&nodes, |address| directory.is_pod(address));
    // An open connection is listed only if its opening is not.
    records.sort_by_key(|(record, _)| (record.flow.count == 0, record.flow.age_millis));
    let is_wanted = |pod: &FlowPod| request.namespace.is_empty() || pod.namespace == request.namespace;

    let (mut reply, mut pods, mut allowed) = (ListFlowsReply::default(), Pods::default(), HashSet::new());
    let mut flows = Vec::new();
    for (Record { node, source, destination, flow }, verdict) in records {
        let addresses = [source, destination];
        addresses.into_iter().for_each(|address| directory.load(address, flow.age_millis));
        let ends = addresses.map(|address| directory.pod(address, flow.age_millis));
        if !ends.iter().flatten().any(|(pod, _)| is_wanted(pod)) {
            continue;
        }
        if flows.len() == MAX_FLOWS {
            reply.omitted += 1;
            continue;
        }
        let ends = ends.map(|pod| pod.map(|pod| pods.index(pod)));
        if verdict == FlowVerdict::Allowed && !allowed.insert((addresses, ends, flow.protocol, flow.port)) {
            continue;
        }
        let flow = Flow {
            source: Some(directory.end(source, ends[0], node)),
            destination: Some(directory.end(destination, ends[1], node)),
            protocol: flow.protocol,
            port: flow.port,
            verdict: verdict.into(),
            count: flow.count,
            age_millis: flow.age_millis,
            node: node.name.clone(),
        };
        flows.push((flow, addresses));
    }
    flows.sort_by_key(|(flow, _)| flow.age_millis);
    let mut ipv6_flows = HashMap::new();
    for ((flow, [source, destination]), index) in flows.into_iter().zip(0..) {
        reply.flows.push(flow);
        if source.is_ipv6() {
            let addresses = Ipv6FlowAddresses { source: source.to_string(), destination: destination.to_string() };
            ipv6_flows.insert(index, addresses);
        }
    }

    let mut failures = Vec::new();
    for node in &nodes {
        let wanted_pod = |index: usize| {
            let lease = node.report.leases.get(index).filter(|lease| node.has_lease(lease))?;
            pod_of(lease).filter(|(pod, _)| is_wanted(pod))
        };
        let failed = node.report.dns_failures.iter();
        failures.extend(failed.filter_map(|failure| Some((failure, wanted_pod(failure.pod as usize)?))));
        if request.include_idle {
            for pod in (0..node.report.leases.len()).filter_map(wanted_pod).filter(|(_, running)| *running) {
                pods.index(pod);
            }
        }
        reply.omitted = reply.omitted.saturating_add(node.report.omitted);
        reply.nodes.push(summary(node));
    }
    failures.sort_by_key(|(failure, _)| failure.age_millis);
    for (failure, pod) in failures.into_iter().take(MAX_DNS_FAILURES) {
        reply.dns_failures.push(DnsFailure { pod: pods.index(pod), ..failure.clone() });
    }
    let ipv6_nodes = nodes.iter().filter_map(|node| Some((node.name.clone(), ipv6_addresses(node)?))).collect();
    DualStackFlowList { list: Some(ListFlowsReply { pods: pods.list, ..reply }), ipv6_flows, ipv6_nodes }
}

/// For a client that knows only IPv4.
pub(super) fn without_ipv6(list: DualStackFlowList) -> ListFlowsReply {
    let mut reply = list.list.unwrap_or_default();
    let ipv4 = reply.flows.into_iter().zip(0..).filter(|(_, index)| !list.ipv6_flows.contains_key(index));
    reply.flows = ipv4.map(|(flow, _)| flow).collect();
    reply.omitted = reply.omitted.saturating_add(list.ipv6_flows.len() as u64);
    reply
}

fn ipv6_addresses(node: &NodeReport) -> Option<Ipv6NodeAddresses> {
    let address = node.ipv6_address.map(|address| address.to_string()).unwrap_or_default();
    Some(Ipv6NodeAddresses { address, gateway: node.ipv6_gateway()?.to_string() })
}

fn summary(node: &NodeReport) -> FlowNode {
    FlowNode {
        name: node.name.clone(),
        error: node.error.clone(),
        observed_seconds: node.report.observed_seconds,
        allowed_overflow: node.report.allowed_overflow,
        denied_overflow: node.report.denied_overflow,
        address: node.address.map_or(0, u32::from),
        gateway: node.gateway().map_or(0, u32::from),
    }
}
