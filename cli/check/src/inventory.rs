//! What objects can rely on: the cluster's contents, or a new cluster's, together with the input.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use ipnetwork::Ipv4Network;
use serde_json::{Value, json};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::k8s_openapi::api::networking::v1::ServiceCIDR;
use trellis_model::service::ipv4_range;
use trellis_model::settings::{ALLOW_UNSAFE_SYSCTLS, Settings};
use trellis_model::storage::{IS_DEFAULT_CLASS, LOCAL_PROVISIONER};
use trellis_model::warnings::rules::{Finding, Rule};
use trellis_model::{Resource, Typed};

use crate::input::Document;
use crate::object::Object;
use crate::providers::Providers;
use crate::{rules, volume_index};

/// The kinds that [`Cluster::objects`] should have.
pub const CLUSTER_KINDS: [Resource; 10] = [
    Resource::Namespace,
    Resource::Node,
    Resource::ServiceCIDR,
    Resource::StorageClass,
    Resource::CSIDriver,
    Resource::PersistentVolume,
    Resource::PersistentVolumeClaim,
    Resource::RuntimeClass,
    Resource::PriorityClass,
    Resource::IngressClass,
];

/// What a running cluster has.
#[derive(Debug, Default)]
pub struct Cluster {
    /// Every object of the [`CLUSTER_KINDS`].
    pub objects: Vec<Value>,
    /// The group and name of each kind that it serves.
    pub kinds: Vec<(String, String)>,
    /// Its settings; `None` if the user may not list them.
    pub settings: Option<Settings>,
}

/// Where the manifests are to run.
#[derive(Debug)]
pub enum Target {
    /// A cluster that `cluster init` has just created.
    New {
        /// Its Pod range.
        pod_cidr: Ipv4Network,
        /// Its Service range.
        service_cidr: Ipv4Network,
    },
    /// A running cluster.
    Cluster(Cluster),
}

impl Target {
    /// Its objects, except Nodes.
    pub(crate) fn objects(&self) -> Vec<Object> {
        let values = match self {
            Self::Cluster(cluster) => cluster.objects.iter().filter(|value| value["kind"] != "Node").cloned().collect(),
            Self::New { .. } => vec![json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": {"name": "local-path", "annotations": {IS_DEFAULT_CLASS: "true"}},
                "provisioner": LOCAL_PROVISIONER,
            })],
        };
        let object = |value: Value| {
            let mut object = Object::new(Document { value, ..Document::default() }, "");
            // It exists, so the rules for creating it do not matter.
            object.findings.retain(|finding| ![rules::INVALID, rules::UNKNOWN_FIELD].contains(&finding.rule));
            object
        };
        values.into_iter().map(object).collect()
    }
}

#[derive(Default)]
pub(crate) struct Inventory<'a> {
    /// By kind, and then by `NAMESPACE/NAME`. The input replaces what the cluster has.
    objects: BTreeMap<&'a str, BTreeMap<String, &'a Object>>,
    custom_kinds: BTreeSet<(&'a str, &'a str)>,
    /// `None` without a cluster.
    pub nodes: Option<Vec<Node>>,
    pub service_ranges: Vec<Ipv4Network>,
    pod_ranges: Vec<Ipv4Network>,
    pub settings: Settings,
    pub providers: Providers,
    pub volumes: OnceLock<volume_index::Index>,
    unread: &'a [Resource],
    lacks_settings: bool,
}

impl<'a> Inventory<'a> {
    pub fn new(target: &'a Target, unread: &'a [Resource], existing: &'a [Object], input: &'a [Object]) -> Self {
        let settings = [(ALLOW_UNSAFE_SYSCTLS.name.to_owned(), "false".to_owned())].into_iter().collect();
        let mut this = Self { settings, unread, ..Self::default() };
        let moved = input.iter().filter(|object| !object.is_cluster_state());
        for object in existing.iter().chain(moved).filter(|object| object.typed.is_some()) {
            let (kind, namespace, name) = object.key();
            this.objects.entry(kind).or_default().insert(format!("{namespace}/{name}"), object);
            if kind == "CustomResourceDefinition" {
                let spec = &object.manifest["spec"];
                this.custom_kinds.extend(spec["group"].as_str().zip(spec["names"]["kind"].as_str()));
            }
        }
        match target {
            Target::New { pod_cidr, service_cidr } => {
                this.pod_ranges.push(*pod_cidr);
                this.service_ranges.push(*service_cidr);
            }
            Target::Cluster(cluster) => {
                let nodes = cluster.objects.iter().filter(|value| value["kind"] == "Node");
                let mut nodes: Vec<Node> = nodes.filter_map(|value| Node::from_manifest(value).ok()).collect();
                let ranges = nodes.iter().filter_map(|node| node.spec.as_ref()?.pod_cidr.as_ref());
                this.pod_ranges.extend(ranges.filter_map(|range| range.parse::<Ipv4Network>().ok()));
                if unread.contains(&Resource::Node) {
                    // What is true of every node. Whatever needs more gets a finding, which is then withheld.
                    let labels = json!({"kubernetes.io/os": "linux", "kubernetes.io/hostname": ""});
                    nodes.extend(Node::from_manifest(&json!({"metadata": {"labels": labels}})));
                }
                this.nodes = Some(nodes);
                this.custom_kinds.extend(cluster.kinds.iter().map(|(group, kind)| (group.as_str(), kind.as_str())));
                this.settings = cluster.settings.clone().unwrap_or(this.settings);
                this.lacks_settings = cluster.settings.is_none();
            }
        }
        let further: Vec<_> = this.all::<ServiceCIDR>().filter_map(|(_, range)| ipv4_range(range)).collect();
        this.service_ranges.extend(further);
        this
    }

    /// `namespace` is empty for a cluster-scoped kind.
    pub fn get<T: Typed>(&self, namespace: &str, name: &str) -> Option<(&'a Object, &'a T)> {
        let object = *self.objects.get(T::RESOURCE.name())?.get(&format!("{namespace}/{name}"))?;
        Some((object, object.typed.as_ref()?.downcast_ref()?))
    }

    pub fn all<T: Typed>(&self) -> impl Iterator<Item = (&'a Object, &'a T)> {
        let objects = self.objects.get(T::RESOURCE.name()).into_iter().flat_map(BTreeMap::values).copied();
        objects.filter_map(|object| Some((object, object.typed.as_ref()?.downcast_ref()?)))
    }

    pub fn defines(&self, group: &str, kind: &str) -> bool {
        self.custom_kinds.contains(&(group, kind))
    }

    /// The Service and Pod ranges.
    pub fn ranges(&self) -> impl Iterator<Item = Ipv4Network> {
        self.service_ranges.iter().chain(&self.pod_ranges).copied()
    }

    pub(crate) fn has_cluster(&self) -> bool {
        self.nodes.is_some()
    }

    /// The finding that replaces one which depends on these kinds, if one of them could not be read.
    pub fn unread(&self, kinds: &[Resource]) -> Option<Finding> {
        kinds.iter().find(|kind| self.unread.contains(kind)).map(|kind| rules::UNREAD.at("", kind.plural()))
    }

    /// Replaces a finding that something unread could refute.
    pub fn verified(&self, finding: Finding) -> Finding {
        if self.lacks_settings && [rules::SYSCTL, rules::BALANCER, rules::BALANCER_ADDRESS].contains(&finding.rule) {
            return rules::UNREAD.at("", "the cluster's settings");
        }
        self.unread(rules::evidence(finding.rule)).unwrap_or(finding)
    }

    /// The finding for a definition, class or driver that was not found: a note if one of the input's charts provides it.
    pub fn missing(&self, rule: Rule, field: &str, what: &str, name: &str) -> Finding {
        match self.providers.of(name) {
            Some(chart) => rules::UNVERIFIED.at(field, format!("{what} {name} is expected from the chart {chart}")),
            None => rule.at(field, self.lacks(&format!("{what} {name}"))),
        }
    }

    /// The message for something that was not found.
    pub fn lacks(&self, what: &str) -> String {
        match self.has_cluster() {
            true => format!("{what} is in neither the input nor the cluster"),
            false => format!("{what} is not in the input"),
        }
    }
}
