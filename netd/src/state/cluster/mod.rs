//! What netd knows of the cluster: Nodes, Namespaces, NetworkPolicies, Pods and Services, each reduced
//! to what it acts on; and what follows from it for this node's routes. Pure; stored as a whole.

mod announced;
mod hop;
mod net_admin;
mod tunnels;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::{IpNetwork, Ipv4Network, Ipv6Network};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use trellis_gossip::{Liveness, View};
use trellis_model::dual_stack;
use trellis_model::forwarding::Forwarding;
use trellis_model::lost_pods::LostPods;
use trellis_model::policy::{NamedPort, NamespaceView, Namespaces, PodView, Policy, PolicyError, Protocol};
use trellis_model::virtual_ip::EXCLUDE_LABEL;
use trellis_proto::ports::GOSSIP;

pub use self::hop::Hop;
use super::catalog::{Catalog, DnsServers, port_number};
use crate::kernel::family::{Address, Network};

/// An object that cannot be understood; what was known of it before stays in force.
#[derive(Debug, Error)]
pub enum ObjectError {
    /// Not the JSON of its kind.
    #[error("{kind} {key}: {source}")]
    Decode {
        /// Which kind.
        kind: &'static str,
        /// namespace/name
        key: String,
        /// What is wrong.
        source: serde_json::Error,
    },
    /// A policy that validation should have refused.
    #[error(transparent)]
    Policy(#[from] PolicyError),
}

/// The kinds that netd watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    /// Nodes: pod CIDRs and underlay addresses.
    Node,
    /// Namespaces: labels.
    Namespace,
    /// NetworkPolicies.
    NetworkPolicy,
    /// Pods: labels, addresses, named ports.
    Pod,
    /// Services.
    Service,
    /// EndpointSlices.
    EndpointSlice,
}

impl Kind {
    /// All of them.
    pub(crate) const ALL: [Kind; 6] =
        [Kind::Node, Kind::Namespace, Kind::NetworkPolicy, Kind::Pod, Kind::Service, Kind::EndpointSlice];
    /// The kinds without which nothing is planned. They share one watch, whose revision is the cluster's.
    pub const REQUIRED: [Kind; 4] = [Kind::Node, Kind::Namespace, Kind::NetworkPolicy, Kind::Pod];
    /// The kinds that a control plane serves only after all its members are upgraded. They have their own watch.
    pub const OPTIONAL: [Kind; 2] = [Kind::Service, Kind::EndpointSlice];

    /// Whether this is one of [`Kind::REQUIRED`].
    pub(crate) fn is_required(self) -> bool {
        Self::REQUIRED.contains(&self)
    }

    /// API group and kind name.
    pub(crate) fn group_and_name(self) -> (&'static str, &'static str) {
        match self {
            Self::Node => ("", "Node"),
            Self::Namespace => ("", "Namespace"),
            Self::NetworkPolicy => ("networking.k8s.io", "NetworkPolicy"),
            Self::Pod => ("", "Pod"),
            Self::Service => ("", "Service"),
            Self::EndpointSlice => ("discovery.k8s.io", "EndpointSlice"),
        }
    }
}

/// A Node, reduced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// spec.podCIDRs, IPv4.
    pub pod_cidrs: Vec<Ipv4Network>,
    /// status.addresses, InternalIP.
    pub address: Option<Ipv4Addr>,
    /// The control plane hears the Node's agent: condition Ready is True or False, not Unknown.
    #[serde(rename = "ready")]
    pub heard: bool,
    /// Its Pods must not reach those of other nodes, because it has missed a restore.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) quarantined: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) cordoned: bool,
    /// Not saved, because it is over after a boot.
    #[serde(skip)]
    pub(crate) shutting_down: bool,
    /// A label keeps the virtual IPs of LoadBalancer Services off it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) excluded: bool,
    /// Whether its own grace period is above zero; `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ignore_gossip: Option<bool>,
    /// Not saved, because it counts only while the control plane answers.
    #[serde(skip)]
    pub(crate) lost: Option<Box<LostPods>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) forwarding: Option<Forwarding>,
    /// The control plane sets it only while the node's daemons support IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6_cidr: Option<Ipv6Network>,
    /// Its own IPv6 address, which a dual-stack node need not have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6_address: Option<Ipv6Addr>,
}

impl NodeRecord {
    /// Its Pod ranges in one family.
    pub(crate) fn cidrs<A: Address>(&self) -> impl Iterator<Item = A::Network> {
        let all = self.pod_cidrs.iter().copied().map(IpNetwork::V4).chain(self.ipv6_cidr.map(IpNetwork::V6));
        all.filter_map(A::Network::from_network)
    }

    /// Whether its IPv6 address is in the same /64 as this one. Otherwise a router is in between, which has no route to
    /// the Pods, although the two nodes may share a link for IPv4.
    pub(crate) fn shares_subnet(&self, address: impl Address) -> bool {
        self.ipv6_address.is_some_and(|own| own.number() >> 64 == address.number() >> 64)
    }

    pub(crate) fn address_of<A: Address>(&self) -> Option<A> {
        A::from_ip(if A::IS_IPV6 { self.ipv6_address?.into() } else { self.address?.into() })
    }
}

/// A container port that is published on the Pod's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) struct HostPort<A: Address = Ipv4Addr> {
    /// `None` publishes it on all of the node's addresses.
    pub host_ip: Option<A>,
    /// IANA protocol number.
    pub protocol: u8,
    /// The port on the node.
    pub host_port: u16,
    /// The port in the Pod.
    pub container_port: u16,
}

/// A Pod, reduced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodRecord {
    namespace: String,
    name: String,
    labels: BTreeMap<String, String>,
    addresses: Vec<IpAddr>,
    /// (name, IANA protocol number, port)
    ports: Vec<(String, u8, u16)>,
    host_network: bool,
    /// Succeeded or Failed: its address is nobody's.
    #[serde(default)]
    finished: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    node: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    host_ports: Vec<HostPort>,
    /// Empty unless the Pod has an IPv6 address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ipv6_host_ports: Vec<HostPort<Ipv6Addr>>,
    /// The kind and name of its controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) controller: Option<(String, String)>,
    /// A container is privileged or has `NET_ADMIN`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_change_network: bool,
}

impl PodRecord {
    fn new(pod: &Pod) -> Self {
        let view = PodView::from_pod(pod);
        let controller = pod.metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true));
        let has_ipv6 = view.addresses.iter().any(IpAddr::is_ipv6);
        Self {
            namespace: view.namespace,
            name: view.name,
            labels: view.labels,
            addresses: view.addresses,
            ports: view.ports.into_iter().map(|port| (port.name, port.protocol.number(), port.port)).collect(),
            host_network: view.host_network,
            finished: trellis_model::resources::is_finished(pod),
            node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default(),
            host_ports: host_ports(pod),
            ipv6_host_ports: if has_ipv6 { host_ports(pod) } else { Vec::new() },
            controller: controller.map(|owner| (owner.kind.clone(), owner.name.clone())),
            may_change_network: net_admin::is_granted(pod),
        }
    }

    /// The ports to publish; none once the Pod has finished.
    pub(crate) fn host_ports(&self) -> &[HostPort] {
        if self.finished { &[] } else { &self.host_ports }
    }

    pub(crate) fn ipv6_host_ports(&self) -> &[HostPort<Ipv6Addr>] {
        if self.finished { &[] } else { &self.ipv6_host_ports }
    }

    /// As the model takes it; `address` stands in for what the API says.
    pub fn view(&self, uid: &str, address: Option<Ipv4Addr>) -> PodView {
        self.view_at(uid, address.map(IpAddr::V4))
    }

    /// As [`Self::view`], in either family.
    pub(crate) fn view_at(&self, uid: &str, address: Option<IpAddr>) -> PodView {
        let protocol = |number: u8| Protocol::ALL.into_iter().find(|p| p.number() == number).unwrap_or_default();
        PodView {
            uid: uid.into(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            labels: self.labels.clone(),
            addresses: match address {
                Some(ip) => vec![ip],
                None => self.addresses.clone(),
            },
            ports: self
                .ports
                .iter()
                .map(|(name, number, port)| NamedPort { name: name.clone(), protocol: protocol(*number), port: *port })
                .collect(),
            host_network: self.host_network,
        }
    }
}

/// Everything known.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cluster {
    /// By name.
    pub nodes: BTreeMap<String, NodeRecord>,
    /// Labels by name.
    namespaces: BTreeMap<String, BTreeMap<String, String>>,
    /// Objects by namespace/name.
    policies: BTreeMap<String, NetworkPolicy>,
    /// By uid.
    pub pods: BTreeMap<String, PodRecord>,
    /// Pods attached on this node as they were last seen: their policy stays in force when the
    /// API does not show them any more.
    #[serde(default)]
    pub local: BTreeMap<String, PodRecord>,
    /// Empty in state saved by a release without Services.
    #[serde(default)]
    pub services: Catalog,
    /// The Services that have an IPv6 ClusterIP, and the IPv6 slices.
    #[serde(default, skip_serializing_if = "Catalog::is_empty")]
    pub(crate) ipv6_services: Catalog<Ipv6Addr>,
    #[serde(default)]
    tunnels: tunnels::Tunnels,
    /// Pod addresses that other nodes announced and that the API does not show yet, by uid.
    #[serde(skip)]
    announced: BTreeMap<String, Vec<IpAddr>>,
    /// The nodes that have had a Pod that binds the gossip port.
    #[serde(skip)]
    pub(crate) gossip_port_claims: BTreeSet<String>,
    /// How far each required kind has been heard; a kind that is missing was never listed. They differ only
    /// while one after the other is listed.
    revisions: BTreeMap<Kind, u64>,
    #[serde(skip)]
    parsed: BTreeMap<String, Policy>,
    /// Counts changes of what policies depend on.
    #[serde(skip)]
    policy_inputs: u64,
    /// Counts changes of what is stored.
    #[serde(skip)]
    changes: u64,
    /// Those of `changes` that concern a single Pod.
    #[serde(skip)]
    pod_changes: u64,
}

/// One object of a list or watch.
#[derive(Clone, Debug)]
pub struct Incoming {
    /// metadata.namespace, empty for cluster-scoped kinds.
    pub namespace: String,
    /// metadata.name
    pub name: String,
    /// The object.
    pub json: Vec<u8>,
}

impl Cluster {
    /// To be called after reading from disk.
    pub fn restored(&mut self) -> Vec<ObjectError> {
        self.services.restored();
        self.ipv6_services.restored();
        let mut errors = Vec::new();
        for (key, policy) in &self.policies {
            match Policy::from_k8s(policy) {
                Ok(parsed) => drop(self.parsed.insert(key.clone(), parsed)),
                Err(error) => errors.push(error.into()),
            }
        }
        errors
    }

    /// Has every required kind been listed at least once (now or before the restart)?
    pub fn is_complete(&self) -> bool {
        Kind::REQUIRED.iter().all(|kind| self.revisions.contains_key(kind))
    }

    /// Everything up to this revision is known.
    pub fn revision(&self) -> u64 {
        Kind::REQUIRED.iter().map(|kind| self.revisions.get(kind).copied().unwrap_or(0)).min().unwrap_or(0)
    }

    /// While this stays the same, no object is new, changed or gone.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// As [`Self::changes`], without those of single Pods.
    pub(crate) fn changes_except_pods(&self) -> u64 {
        self.changes - self.pod_changes
    }

    pub(crate) fn has_policies(&self) -> bool {
        !self.policies.is_empty()
    }

    /// The number of Nodes, Pods and Services, which the cost of saving grows with.
    pub(crate) fn size(&self) -> usize {
        self.nodes.len() + self.pods.len() + self.services.keys().count()
    }

    /// All is known up to `revision`: of every kind that was listed.
    pub fn seen(&mut self, revision: u64) {
        for seen in self.revisions.values_mut() {
            *seen = (*seen).max(revision);
        }
    }

    /// A complete list of a kind replaces what was known of it.
    pub fn reset(&mut self, kind: Kind, revision: u64, objects: &[Incoming]) -> Vec<ObjectError> {
        self.changes += 1;
        self.policy_inputs += u64::from(kind != Kind::Node);
        match kind {
            Kind::Node => {
                self.nodes.clear();
                self.tunnels.nodes.clear();
            }
            Kind::Namespace => self.namespaces.clear(),
            Kind::NetworkPolicy => {
                // One that is not understood stays in force as it was: without it, its Pods were open.
                let listed: BTreeSet<String> = objects.iter().map(key_of).collect();
                self.policies.retain(|key, _| listed.contains(key));
                self.parsed.retain(|key, _| listed.contains(key));
            }
            Kind::Pod => self.pods.clear(),
            Kind::Service => {
                let listed = objects.iter().map(key_of).collect();
                self.services.retain_services(&listed);
                self.ipv6_services.retain_services(&listed);
            }
            Kind::EndpointSlice => {
                let listed = objects.iter().map(key_of).collect();
                self.services.retain_slices(&listed);
                self.ipv6_services.retain_slices(&listed);
            }
        }
        let errors = objects.iter().filter_map(|object| self.upsert(kind, object).err()).collect();
        self.announced.retain(|uid, _| self.pods.contains_key(uid));
        if kind.is_required() {
            // A restored cluster may have begun its revisions anew: the list's is the truth.
            self.revisions.insert(kind, revision);
        }
        errors
    }

    /// An object is new or changed.
    pub(crate) fn upsert(&mut self, kind: Kind, object: &Incoming) -> Result<(), ObjectError> {
        let key = key_of(object);
        match kind {
            Kind::Node => {
                let node: Node = decode("Node", &key, &object.json)?;
                self.set_tunnel(&object.name, Some(&node.metadata));
                let record = node_record(&node);
                self.changes += u64::from(self.nodes.get(&object.name) != Some(&record));
                self.nodes.insert(object.name.clone(), record);
            }
            Kind::Namespace => {
                let namespace: Namespace = decode("Namespace", &key, &object.json)?;
                self.set_mode(&object.name, &namespace.metadata);
                self.set_failure_detection(&object.name, &namespace.metadata);
                let labels = NamespaceView::from_namespace(&namespace).labels;
                let changed = self.namespaces.get(&object.name) != Some(&labels);
                self.policy_inputs += u64::from(changed);
                self.changes += u64::from(changed);
                self.namespaces.insert(object.name.clone(), labels);
            }
            Kind::NetworkPolicy => {
                let policy: NetworkPolicy = decode("NetworkPolicy", &key, &object.json)?;
                let parsed = Policy::from_k8s(&policy)?;
                self.policy_inputs += u64::from(self.parsed.get(&key) != Some(&parsed));
                self.changes += u64::from(self.policies.get(&key) != Some(&policy));
                self.parsed.insert(key.clone(), parsed);
                self.policies.insert(key, policy);
            }
            Kind::Pod => {
                let pod: Pod = decode("Pod", &key, &object.json)?;
                self.gossip_port_claims.extend(gossip_port_claim(&pod).map(str::to_owned));
                let mut record = PodRecord::new(&pod);
                let uid = pod.metadata.uid.unwrap_or_default();
                self.keep_announced(&uid, &mut record);
                let old = self.pods.insert(uid.clone(), record);
                self.note_pod(&uid, old.as_ref());
            }
            Kind::Service => self.set_service(&key, Some(&decode("Service", &key, &object.json)?)),
            Kind::EndpointSlice => self.set_slice(&key, Some(&decode("EndpointSlice", &key, &object.json)?)),
        }
        Ok(())
    }

    /// An object is gone; `json` is its last state.
    pub fn remove(&mut self, kind: Kind, object: &Incoming) -> Result<(), ObjectError> {
        let key = key_of(object);
        self.changes += 1;
        self.pod_changes += u64::from(kind == Kind::Pod);
        match kind {
            Kind::Node => {
                self.nodes.remove(&object.name);
                self.gossip_port_claims.remove(&object.name);
                self.set_tunnel(&object.name, None);
            }
            Kind::Namespace => {
                self.policy_inputs += 1;
                self.namespaces.remove(&object.name);
            }
            Kind::NetworkPolicy => {
                self.policy_inputs += 1;
                self.policies.remove(&key);
                self.parsed.remove(&key);
            }
            Kind::Pod => {
                let pod: Pod = decode("Pod", &key, &object.json)?;
                let uid = pod.metadata.uid.unwrap_or_default();
                self.announced.remove(&uid);
                let old = self.pods.remove(&uid);
                self.note_pod(&uid, old.as_ref());
            }
            Kind::Service => self.set_service(&key, None),
            Kind::EndpointSlice => self.set_slice(&key, None),
        }
        Ok(())
    }

    fn set_service(&mut self, key: &str, service: Option<&Service>) {
        self.change_services(|services| services.set_service(key, service));
        self.changes += u64::from(self.ipv6_services.set_service(key, service));
    }

    fn set_slice(&mut self, key: &str, slice: Option<&EndpointSlice>) {
        self.change_services(|services| services.set_slice(key, slice));
        self.changes += u64::from(self.ipv6_services.set_slice(key, slice));
    }

    fn change_services(&mut self, change: impl FnOnce(&mut Catalog) -> bool) {
        let dns = DnsServers::of(&self.services);
        self.changes += u64::from(change(&mut self.services));
        self.policy_inputs += u64::from(DnsServers::of(&self.services) != dns);
    }

    /// A Pod changed from `old` to what is known now: does any policy look at it?
    fn note_pod(&mut self, uid: &str, old: Option<&PodRecord>) {
        let new = self.pods.get(uid);
        if old == new {
            return;
        }
        self.changes += 1;
        self.pod_changes += 1;
        let counts = self.local.contains_key(uid) || {
            let namespaces = self.namespaces();
            let views: Vec<PodView> = old.into_iter().chain(new).map(|record| record.view(uid, None)).collect();
            self.parsed.values().any(|policy| views.iter().any(|view| policy.names(view, &namespaces)))
        };
        self.policy_inputs += u64::from(counts);
    }

    /// While this stays the same, the policies mean the same for the same Pods of this node.
    pub(crate) fn policy_inputs(&self) -> u64 {
        self.policy_inputs
    }

    /// Keeps what the API shows of these Pods of this node; true when that is news.
    pub(crate) fn remember_local<'u>(
        &mut self,
        uids: impl IntoIterator<Item = &'u (impl AsRef<str> + ?Sized + 'u)>,
    ) -> bool {
        let mut news = false;
        for uid in uids.into_iter().map(AsRef::as_ref) {
            if let Some(record) = self.pods.get(uid)
                && self.local.get(uid) != Some(record)
            {
                self.local.insert(uid.to_owned(), record.clone());
                self.changes += 1;
                self.pod_changes += 1;
                self.policy_inputs += 1;
                news = true;
            }
        }
        news
    }

    /// Forgets a Pod that was detached from this node.
    pub(crate) fn forget_local(&mut self, uid: &str) {
        if self.local.remove(uid).is_some() {
            self.changes += 1;
            self.pod_changes += 1;
        }
    }

    /// The policies.
    pub fn policies(&self) -> Vec<Policy> {
        self.parsed.values().cloned().collect()
    }

    /// The Namespaces as the model takes them.
    pub fn namespaces(&self) -> Namespaces {
        self.namespaces.iter().map(|(name, labels)| (name.clone(), NamespaceView { labels: labels.clone() })).collect()
    }

    /// Does the API show a Pod that may use an address?
    pub(crate) fn shows_pod(&self, uid: &str) -> bool {
        self.pods.get(uid).is_some_and(|pod| !pod.finished)
    }

    /// Whether the Pod's containers can change its network namespace.
    pub(crate) fn may_change_network(&self, uid: &str) -> bool {
        self.pods.get(uid).or(self.local.get(uid)).is_some_and(|pod| pod.may_change_network)
    }

    /// Addresses that Pods are shown to have, or had when they were last seen here.
    pub(crate) fn shown_addresses(&self) -> impl Iterator<Item = (&str, Ipv4Addr)> {
        let pods = self.pods.iter().chain(&self.local);
        pods.flat_map(|(uid, pod)| pod.addresses.iter().filter_map(|ip| v4(*ip)).map(move |ip| (uid.as_str(), ip)))
    }

    /// Whose pod CIDR it is.
    pub(crate) fn node_of(&self, cidr: Ipv4Network) -> Option<String> {
        self.nodes.iter().find(|(_, node)| node.pod_cidrs.contains(&cidr)).map(|(name, _)| name.clone())
    }

    /// Routes to other nodes' pod CIDRs, as the API says them; gossip only says who lives, and where
    /// a Node is that has no address yet. A pod CIDR that is only gossiped gets no route: everybody
    /// who has the gossip key could claim any network with one, the machine's own or the nodes'.
    ///
    /// While the control plane answers (`api_is_fresh`), a Node whose lease is alive keeps its
    /// route although gossip holds it for dead: its netd may be restarting, its Pods are there.
    pub(crate) fn node_routes_of<A: Address>(
        &self,
        own: &str,
        view: &View,
        api_is_fresh: bool,
    ) -> BTreeMap<A::Network, Hop> {
        let mut routes = BTreeMap::new();
        for (name, node) in self.nodes.iter().filter(|(name, _)| *name != own) {
            let member = view.member(name);
            let reported_dead = self.follows_gossip(name) && member.is_some_and(|m| m.liveness == Liveness::Dead);
            let dead = reported_dead && !(api_is_fresh && node.heard);
            let gossiped = member.and_then(|m| v4(m.identity.address.ip()));
            let Some(address) = node.address.or(gossiped) else { continue };
            for cidr in node.cidrs::<A>() {
                routes.insert(cidr, if dead || node.quarantined { Hop::Nowhere } else { Hop::Node(address) });
            }
        }
        routes
    }
}

pub(crate) fn v4(ip: IpAddr) -> Option<Ipv4Addr> {
    match ip {
        IpAddr::V4(ip) => Some(ip),
        IpAddr::V6(_) => None,
    }
}

fn key_of(object: &Incoming) -> String {
    if object.namespace.is_empty() { object.name.clone() } else { format!("{}/{}", object.namespace, object.name) }
}

fn decode<T: serde::de::DeserializeOwned>(kind: &'static str, key: &str, json: &[u8]) -> Result<T, ObjectError> {
    serde_json::from_slice(json).map_err(|source| ObjectError::Decode { kind, key: key.into(), source })
}

/// The host ports of containers and sidecars. A hostNetwork Pod binds its ports itself.
fn host_ports<A: Address>(pod: &Pod) -> Vec<HostPort<A>> {
    let Some(spec) = pod.spec.as_ref().filter(|spec| spec.host_network != Some(true)) else { return Vec::new() };
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    let published = ports.filter_map(|port| {
        let host_ip = match port.host_ip.as_deref() {
            None | Some("") => None,
            Some(address) => Some(address.parse::<A>().ok()?).filter(|address| *address != A::UNSPECIFIED),
        };
        Some(HostPort {
            host_ip,
            protocol: Protocol::parse(port.protocol.as_deref())?.number(),
            host_port: port_number(port.host_port)?,
            container_port: port_number(Some(port.container_port))?,
        })
    });
    published.collect()
}

/// The node on which this Pod binds the gossip port, if it does.
fn gossip_port_claim(pod: &Pod) -> Option<&str> {
    let spec = pod.spec.as_ref().filter(|spec| spec.host_network == Some(true))?;
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
    // Manifests often list only the TCP port of a member list that binds both.
    let is_declared = ports.any(|port| port.container_port == i32::from(GOSSIP));
    spec.node_name.as_deref().filter(|_| is_declared)
}

fn node_record(node: &Node) -> NodeRecord {
    let spec = node.spec.as_ref();
    let many = spec.and_then(|spec| spec.pod_cidrs.as_deref()).unwrap_or_default();
    let one = spec.and_then(|spec| spec.pod_cidr.as_ref());
    let mut pod_cidrs: Vec<Ipv4Network> = Vec::new();
    for cidr in many.iter().chain(one).filter_map(|text| text.parse().ok()) {
        if !pod_cidrs.contains(&cidr) {
            pod_cidrs.push(cidr);
        }
    }
    let status = node.status.as_ref();
    let addresses = status.and_then(|status| status.addresses.as_deref()).unwrap_or_default();
    let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let ipv6_cidr = dual_stack::node_pod_range(node);
    NodeRecord {
        pod_cidrs,
        ipv6_cidr,
        ipv6_address: ipv6_cidr.and_then(|_| dual_stack::node_address(node)),
        address: addresses.iter().filter(|a| a.type_ == "InternalIP").find_map(|a| a.address.parse().ok()),
        // An agent whose netd has stopped says False: its Pods are there all the same.
        heard: conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status != "Unknown"),
        quarantined: trellis_model::backup::has_missed_restore(node),
        cordoned: spec.is_some_and(|spec| spec.unschedulable == Some(true)),
        shutting_down: trellis_model::evacuation::is_shutting_down(node),
        excluded: node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDE_LABEL)),
        ignore_gossip: trellis_model::node_loss::monitor_grace_period(&node.metadata).map(|period| !period.is_zero()),
        forwarding: Forwarding::of(&node.metadata),
        lost: LostPods::of(&node.metadata).map(Box::new),
    }
}

#[cfg(test)]
mod tests;
