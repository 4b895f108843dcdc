//! Writes one NetworkPolicy for each workload, which allows its observed connections and no others. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};
use serde_json::{Value, json};
use trellis_model::dual_stack::{IpFamily, POD_PREFIX};
use trellis_model::k8s_openapi::api::core::v1::Service;
use trellis_model::policy::Protocol;

use super::denial::{denials, sides};
use super::rule::{DNS_PORTS, RulePeer, rule};
use super::{Address, End, Flow, Observed, Peer, SeenPod, Verdict};
use crate::net::dns;
use crate::net::policies::{Direction, Policies};
use crate::net::world::Id;
use crate::object::{Parts, map, selects};
use crate::text::labels_text;

/// A port with more outside addresses of a family than this is opened to all of them.
const MAX_ADDRESSES: usize = 16;
const MAX_NAME_BYTES: usize = 253;
/// The kinds whose next Pods are known to have the same selector labels.
const STABLE_KINDS: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Pod"];
/// A label with one of these in its name usually tells revisions apart.
const REVISION_WORDS: [&str; 6] = ["version", "revision", "generation", "commit", "build", "track"];

type Port = (Protocol, u16);
type Labels = BTreeMap<String, String>;

/// What to write policies for.
#[derive(Clone, Copy, Debug)]
pub struct Scope<'a> {
    /// `None` for all.
    pub namespace: Option<&'a str>,
    /// A flow that these forbid by now is left out.
    pub policies: &'a Policies,
    /// Excluded from a rule for all outside addresses.
    pub pod_cidr: Ipv4Network,
    /// `kube-system/kube-dns`, if the user may read it.
    pub dns: Option<&'a Service>,
}

/// The result of [`suggest`].
#[derive(Clone, Debug, Default)]
pub struct Suggestion {
    /// NetworkPolicy manifests.
    pub policies: Vec<Value>,
    /// Where they allow more or less than was observed.
    pub notes: BTreeSet<String>,
}

/// Where a node's packets come from, in one family.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeAddresses {
    pub own: Option<IpAddr>,
    pub gateway: Option<IpAddr>,
}

/// The peers of one port in one direction, by the family of the connections.
type Peers = BTreeMap<IpFamily, FamilyPeers>;

struct FamilyPeers {
    /// The range of all Pods.
    pods: IpNetwork,
    inside: BTreeSet<RulePeer>,
    outside: BTreeSet<RulePeer>,
    /// The next connection may use another node, so all are admitted.
    has_nodes: bool,
}

#[derive(Default)]
struct Traffic {
    ingress: BTreeMap<Port, Peers>,
    egress: BTreeMap<Port, Peers>,
}

struct Builder<'a, A> {
    observed: &'a Observed<A>,
    nodes: Vec<NodeAddresses>,
    scope: Scope<'a>,
    /// The stable labels that all of a workload's Pods share.
    selectors: BTreeMap<&'a Id, Labels>,
    traffic: BTreeMap<&'a Id, Traffic>,
    notes: BTreeSet<String>,
}

/// `observed` must have been fetched with `include_idle`, or long-lived connections are missed.
pub fn suggest(observed: &Observed, scope: Scope<'_>) -> Suggestion {
    suggest_with(observed, &[], scope)
}

pub(super) fn suggest_with<A: Address>(
    observed: &Observed<A>,
    ipv6_nodes: &[NodeAddresses],
    scope: Scope<'_>,
) -> Suggestion {
    let known = |address: u32| (address != 0).then(|| Ipv4Addr::from(address).into());
    let ipv4_nodes =
        observed.nodes.iter().map(|node| NodeAddresses { own: known(node.address), gateway: known(node.gateway) });
    let nodes = ipv4_nodes.chain(ipv6_nodes.iter().copied()).collect();
    let mut selectors: BTreeMap<&Id, Labels> = BTreeMap::new();
    for pod in &observed.pods {
        let shared = selectors.entry(&pod.workload).or_insert_with(|| pod.selector.clone());
        shared.retain(|key, value| pod.selector.get(key) == Some(value));
    }
    let mut builder = Builder { observed, nodes, scope, selectors, traffic: BTreeMap::new(), notes: BTreeSet::new() };
    for flow in observed.flows.iter().filter(|flow| flow.verdict != Verdict::Denied) {
        builder.add(flow);
    }
    let current = observed.pods.iter().filter(|pod| pod.running || pod.workload.kind == "CronJob");
    let workloads: BTreeSet<&Id> = current.map(|pod| &pod.workload).filter(|id| builder.is_in_scope(id)).collect();
    let policies = workloads.into_iter().filter_map(|workload| builder.policy(workload)).collect();
    Suggestion { policies, notes: builder.notes }
}

fn title(Id { kind, namespace, name }: &Id) -> String {
    format!("{kind} {namespace}/{name}")
}

impl<'a, A: Address> Builder<'a, A> {
    fn is_in_scope(&self, workload: &Id) -> bool {
        self.scope.namespace.is_none_or(|namespace| namespace == workload.namespace)
    }

    fn add(&mut self, flow: &'a Flow<A>) {
        let is_forbidden = !denials(flow, self.scope.policies).is_empty();
        for (direction, own, other) in sides(flow) {
            let Some(pod) = own.pod().filter(|pod| self.is_in_scope(&pod.workload)) else { continue };
            let reason = match (self.peer(other), flow.target()) {
                (None, _) if other.pod().is_some() => "it has no labels to select it by",
                (None, _) => "that Pod is not known, or you may not list it",
                (_, None) => "a rule for it would open every port",
                _ if is_forbidden => "the current policies forbid it",
                (Some(peer), Some(port)) => {
                    let pods = self.pod_range(own.ip());
                    let traffic = self.traffic.entry(&pod.workload).or_default();
                    let ports =
                        if direction == Direction::Ingress { &mut traffic.ingress } else { &mut traffic.egress };
                    in_family(ports.entry(port).or_default(), pods).add(peer, &other.peer, direction);
                    for selected in [Some(pod), other.pod()].into_iter().flatten() {
                        self.notes.extend(self.instability(&selected.workload));
                    }
                    continue;
                }
            };
            let name = |end: &End<A>| end.pod().map_or_else(|| end.to_string(), |pod| title(&pod.workload));
            let (from, to) = (name(&flow.source), name(&flow.destination));
            self.notes.insert(format!("no rule for {} from {from} to {to}: {reason}", flow.port_text()));
        }
    }

    /// The range of all Pods, in the family of one Pod's address.
    fn pod_range(&self, pod: IpAddr) -> IpNetwork {
        if pod.is_ipv4() {
            return self.scope.pod_cidr.into();
        }
        let range = IpNetwork::new(pod, POD_PREFIX).and_then(|range| IpNetwork::new(range.network(), POD_PREFIX));
        range.unwrap_or_else(|_| pod.into())
    }

    /// A note if the workload's next Pods may lack the labels by which it is selected.
    fn instability(&self, workload: &Id) -> Option<String> {
        let labels = self.selectors.get(workload).filter(|labels| !labels.is_empty())?;
        let names_revision = |key: &String| {
            let name = key.rsplit('/').next().unwrap_or(key).to_ascii_lowercase();
            REVISION_WORDS.iter().any(|word| name.contains(word))
        };
        let may_change = !STABLE_KINDS.contains(&workload.kind.as_str()) || labels.keys().any(names_revision);
        may_change.then(|| {
            format!(
                "{} is selected by {}; remove any label that its next revision or a failover changes",
                title(workload),
                labels_text(labels)
            )
        })
    }

    fn is_dns_server(&self, pod: &SeenPod) -> bool {
        let selector = self.scope.dns.map(|service| map(&service.spec().selector));
        pod.view.namespace == "kube-system" && selector.is_some_and(|selector| selects(selector, &pod.view.labels))
    }

    /// The rule for the Pods of a user's own DNS server, which also covers netd while it stands in for them.
    fn custom_dns_rule(&self, home: &str) -> Option<Value> {
        let service = self.scope.dns?;
        let servers = RulePeer::pods("kube-system", map(&service.spec().selector))?;
        let ports = dns::ports(service).map(|port| {
            let target = port.target_port.as_ref().map_or(json!(port.port), |target| json!(target));
            json!({"port": target, "protocol": port.protocol.as_deref().unwrap_or("TCP")})
        });
        let ports: Vec<Value> = ports.collect();
        let mut rule = rule(Direction::Egress, home, &[servers], &[]);
        rule["ports"] = Some(ports).filter(|ports| !ports.is_empty())?.into();
        Some(rule)
    }

    fn peer(&self, end: &End<A>) -> Option<RulePeer> {
        match &end.peer {
            Peer::Pod(pod) => RulePeer::pods(&pod.view.namespace, self.selectors.get(&pod.workload)?),
            Peer::ClusterDns => Some(RulePeer::cluster_dns()),
            Peer::Node(_) | Peer::External => Some(RulePeer::Address(end.ip())),
            Peer::UnknownPod => None,
        }
    }

    fn policy(&mut self, workload: &'a Id) -> Option<Value> {
        let subject = title(workload);
        if self.observed.pods.iter().any(|pod| pod.workload == *workload && self.is_dns_server(pod)) {
            self.notes.insert(format!("no policy for {subject}: it is the DNS server, which new workloads need too"));
            return None;
        }
        let Some(Traffic { ingress, mut egress }) = self.traffic.remove(workload) else {
            self.notes.insert(format!("no policy for {subject}: it has no flows to allow"));
            return None;
        };
        let Some(selector) = self.selectors.get(workload).filter(|labels| !labels.is_empty()).cloned() else {
            self.notes.insert(format!("no policy for {subject}: it has no labels to select it by"));
            return None;
        };
        for pod in self.observed.pods.iter().filter(|pod| pod.running && pod.view.namespace == workload.namespace) {
            if pod.workload != *workload && selector.iter().all(|(key, value)| pod.view.labels.get(key) == Some(value))
            {
                self.notes.insert(format!("the labels of {subject} also select {}", title(&pod.workload)));
            }
        }
        // A client may have resolved its names before the observation began.
        let custom_dns = self.custom_dns_rule(&workload.namespace);
        if !egress.is_empty() && custom_dns.is_none() {
            for port in DNS_PORTS {
                in_family(egress.entry(port).or_default(), self.scope.pod_cidr.into())
                    .inside
                    .insert(RulePeer::cluster_dns());
            }
        }
        let mut spec = json!({"podSelector": {"matchLabels": selector}, "policyTypes": ["Ingress", "Egress"]});
        for (direction, ports) in [(Direction::Ingress, ingress), (Direction::Egress, egress)] {
            if !ports.is_empty() {
                spec[direction.to_string()] = self.rules(workload, direction, ports);
            }
        }
        if let Some(rules) = spec.get_mut("egress").and_then(Value::as_array_mut) {
            rules.extend(custom_dns);
        }
        let name = format!("observed-{}-{}", workload.kind.to_lowercase(), workload.name);
        let name = name.get(..MAX_NAME_BYTES).unwrap_or(&name).trim_end_matches(['-', '.']);
        Some(json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "NetworkPolicy",
            "metadata": {"name": name, "namespace": workload.namespace},
            "spec": spec,
        }))
    }

    /// Ports share a rule only if they have the same peers.
    fn rules(&mut self, workload: &Id, direction: Direction, ports: BTreeMap<Port, Peers>) -> Value {
        let mut by_peers: BTreeMap<Vec<RulePeer>, Vec<Port>> = BTreeMap::new();
        for (port, families) in ports {
            let subject = format!("{direction} of {} on port {}", title(workload), port.1);
            let peers = families.into_values().flat_map(|observed| self.admitted(&subject, direction, observed));
            let peers: BTreeSet<RulePeer> = peers.collect();
            by_peers.entry(peers.into_iter().collect()).or_default().push(port);
        }
        by_peers.iter().map(|(peers, ports)| rule(direction, &workload.namespace, peers, ports)).collect()
    }

    fn admitted(&mut self, subject: &str, direction: Direction, observed: FamilyPeers) -> BTreeSet<RulePeer> {
        let FamilyPeers { pods, inside: mut peers, outside, has_nodes } = observed;
        if has_nodes {
            // Across a tunnel, a node sends from its gateway address.
            let gateways = self.nodes.iter().filter(|_| direction == Direction::Ingress).map(|node| node.gateway);
            let addresses = self.nodes.iter().map(|node| node.own).chain(gateways).flatten();
            peers.extend(addresses.filter(|address| address.is_ipv4() == pods.is_ipv4()).map(RulePeer::Address));
            if direction == Direction::Ingress {
                self.notes.insert(format!(
                    "{subject} allows node addresses, so any Pod or outside client can reach it through a node port"
                ));
            }
            if self.observed.nodes.iter().any(|node| node.address == 0) {
                self.notes.insert(format!(
                    "{subject} may omit nodes, because not all could be listed; a failover to an omitted node \
                         will break this traffic. Run this as a user who may list nodes, or add their addresses"
                ));
            }
        }
        if outside.len() > MAX_ADDRESSES {
            self.notes.insert(format!("{subject} had {} outside addresses, so all are allowed", outside.len()));
            peers.insert(RulePeer::AnyAddressExcept(pods));
        } else if has_nodes || !outside.is_empty() {
            self.notes.insert(format!("{subject} lists single addresses; widen them if others will be used"));
            peers.extend(outside);
        }
        peers
    }
}

fn in_family(peers: &mut Peers, pods: IpNetwork) -> &mut FamilyPeers {
    let empty = || FamilyPeers { pods, inside: BTreeSet::new(), outside: BTreeSet::new(), has_nodes: false };
    peers.entry(IpFamily::of(pods.ip())).or_insert_with(empty)
}

impl FamilyPeers {
    fn add(&mut self, peer: RulePeer, kind: &Peer, direction: Direction) {
        if matches!(kind, Peer::External) {
            // A client that another node forwards has that node's address.
            self.has_nodes |= direction == Direction::Ingress;
            self.outside.insert(peer);
        } else {
            self.has_nodes |= matches!(kind, Peer::Node(_));
            self.inside.insert(peer);
        }
    }
}
