//! The application's replicas as fault targets, from the cluster's objects just before the first fault.

use std::collections::BTreeSet;

use trellis_model::k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Container, PersistentVolume, Pod, Service},
    policy::v1::PodDisruptionBudget,
};

use crate::{
    dependencies::belongs_to_test,
    faults::rolls_out,
    impact::{self, Storage},
    objects::{self, Metadata, Objects, PodState, Workload, items, text},
};

/// The workloads that rank lower get no schedules of their own.
pub(super) const MAX_WORKLOADS: usize = 8;
const PRIMARY_ROLES: [&str; 4] = ["primary", "master", "leader", "active"];

#[derive(Clone, Debug)]
pub(super) struct Replica {
    /// A Pod target that works in another run too: a name if that is stable, or else labels.
    pub target: String,
    pub node: String,
}

#[derive(Clone, Debug)]
pub(super) struct Component {
    pub workload: Workload,
    /// The Ready Pods by name. There is at least one.
    pub replicas: Vec<Replica>,
    /// A Pod target that follows the label of the primary.
    pub primary: Option<String>,
    pub has_claims: bool,
    /// `NAMESPACE/NAME` of a Service that selects the Pods.
    pub service: Option<String>,
    /// The names and images of the Pods' containers.
    pub containers: Vec<(String, String)>,
    /// Whether a change of the workload's template replaces its Pods.
    pub rolls_out: bool,
    /// Whether deleting a Pod may delete its only data, or files that the test must keep.
    pub has_volatile_files: bool,
    pub nodes: NodeContents,
    /// Only a checklist fills it in.
    pub calls: Option<Calls>,
}

/// How other workloads may call a component.
#[derive(Clone, Debug)]
pub(super) struct Calls {
    /// Targets for a fault's `from`.
    pub callers: Vec<String>,
    pub is_http: bool,
}

/// What a fault of the replicas' nodes would also hit.
#[derive(Clone, Debug)]
pub(super) struct NodeContents {
    pub has_pod_without_controller: bool,
    pub has_pod_with_volatile_files: bool,
    /// A PodDisruptionBudget allows no eviction of one of the Pods.
    pub has_protected_pod: bool,
    /// A PersistentVolume or a `hostPath` volume.
    pub has_persistent_data: bool,
}

impl NodeContents {
    fn of(objects: &Objects, nodes: &BTreeSet<&str>) -> Self {
        let is_resident = |pod: &&Pod| {
            nodes.contains(objects::node_of(pod)) && PodState::of(pod) != PodState::Gone && !belongs_to_test(pod)
        };
        let pods: Vec<&Pod> = objects.pods().filter(is_resident).collect();
        let blocks = |budget: &PodDisruptionBudget| {
            let labels = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()?.match_labels.as_ref());
            let may_select = |pod: &&Pod| {
                pod.namespace() == budget.namespace() && labels.is_none_or(|labels| pod.has_labels(labels))
            };
            budget.status.as_ref().is_none_or(|status| status.disruptions_allowed.unwrap_or(0) <= 0)
                && pods.iter().any(may_select)
        };
        let is_local = |volume: &PersistentVolume| {
            let Some(spec) = &volume.spec else { return false };
            let required = spec.node_affinity.iter().flat_map(|affinity| &affinity.required);
            let terms = required.flat_map(|selector| &selector.node_selector_terms);
            let rules = terms.flat_map(|term| items(&term.match_expressions).chain(items(&term.match_fields)));
            spec.host_path.is_some()
                || rules.flat_map(|rule| items(&rule.values)).any(|value| nodes.contains(value.as_str()))
        };
        Self {
            has_pod_without_controller: pods.iter().any(|pod| Workload::of(pod).kind == "Pod"),
            has_pod_with_volatile_files: pods.iter().any(|pod| has_only_empty_dirs(pod)),
            has_protected_pod: objects.of::<PodDisruptionBudget>().any(blocks),
            has_persistent_data: objects.of::<PersistentVolume>().any(is_local)
                || pods.iter().any(|pod| impact::has_claim(pod) || has_host_path(pod)),
        }
    }
}

fn has_host_path(pod: &Pod) -> bool {
    objects::volumes(pod).any(|volume| volume.host_path.is_some())
}

fn has_empty_dir(pod: &Pod) -> bool {
    objects::volumes(pod).any(|volume| volume.empty_dir.is_some() || volume.ephemeral.is_some())
}

fn has_only_empty_dirs(pod: &Pod) -> bool {
    has_empty_dir(pod) && !impact::has_claim(pod)
}

impl Component {
    /// The most promising first: those that store data, then those that a check names.
    pub fn all(objects: &Objects, application: &BTreeSet<Workload>, checked: &BTreeSet<Workload>) -> Vec<Self> {
        let mut components: Vec<Self> = application.iter().filter_map(|workload| Self::of(objects, workload)).collect();
        components.sort_by_key(|component| {
            let is_stateful = component.has_claims || component.workload.kind == "StatefulSet";
            (!is_stateful, !checked.contains(&component.workload), !component.has_claims)
        });
        components
    }

    fn of(objects: &Objects, workload: &Workload) -> Option<Self> {
        let is_replica = |pod: &&Pod| PodState::of(pod) == PodState::Ready && Workload::of(pod) == *workload;
        let mut pods: Vec<&Pod> = objects.pods().filter(is_replica).collect();
        pods.sort_by_key(|pod| pod.name());
        let first = *pods.first().filter(|_| workload.kind != "Job")?;
        let qualify = |name: &str| format!("{}/{name}", workload.namespace);
        let replica = |pod: &&Pod| Replica {
            target: qualify(&impact::stable_selector(pod, workload)),
            node: objects::node_of(pod).to_owned(),
        };
        let selects = |service: &&Service| {
            items(&objects::service_spec(service).ports).next().is_some() && objects::selects(service, first)
        };
        let container = |spec: &Container| (spec.name.clone(), text(&spec.image).to_owned());
        let owner = objects.workload(workload);
        Some(Self {
            workload: workload.clone(),
            replicas: pods.iter().map(replica).collect(),
            primary: primary_selector(&pods).map(|labels| qualify(&labels)),
            has_claims: impact::has_claim(first),
            service: objects.of::<Service>().filter(selects).map(Metadata::name).min().map(qualify),
            containers: objects::pod_spec(first).containers.iter().map(container).collect(),
            rolls_out: owner.is_some_and(rolls_out),
            has_volatile_files: has_only_empty_dirs(first),
            calls: None,
            nodes: NodeContents::of(objects, &pods.iter().map(|pod| objects::node_of(pod)).collect()),
        })
    }

    /// Counts every `emptyDir` of the `protected` workloads as data, also beside a claim.
    pub(crate) fn protect_empty_dirs(&mut self, all: &Objects, protected: &BTreeSet<Workload>) {
        let is_at_risk =
            |pod: &&Pod| has_empty_dir(pod) && !belongs_to_test(pod) && protected.contains(&Workload::of(pod));
        for pod in all.pods().filter(is_at_risk) {
            self.has_volatile_files |= Workload::of(pod) == self.workload;
            self.nodes.has_pod_with_volatile_files |= self.replicas.iter().any(|own| own.node == objects::node_of(pod));
        }
    }

    /// A target for a fault's `from`.
    pub fn all_pods(&self) -> String {
        let Workload { kind, namespace, name } = &self.workload;
        match kind.as_str() {
            "Deployment" | "StatefulSet" | "DaemonSet" => format!("{namespace}/{}/{name}", kind.to_lowercase()),
            _ => self.replicas[0].target.clone(),
        }
    }

    pub(crate) fn uses_host_network(&self, all: &Objects) -> bool {
        objects::ready_pods(all, &self.workload).any(objects::uses_host_network)
    }

    pub(crate) fn is_stateless(&self, all: &Objects) -> bool {
        !self.has_claims && !objects::ready_pods(all, &self.workload).any(impact::is_database_without_volume)
    }

    /// Whether deleting its Pods may delete its only data.
    pub(crate) fn has_volatile_data(&self, all: &Objects) -> bool {
        self.has_volatile_files || objects::ready_pods(all, &self.workload).any(impact::is_database_without_volume)
    }

    /// Whether its Pods can hold any file that their replacements would lack.
    pub(crate) fn has_writable_files(&self, all: &Objects) -> bool {
        let is_sealed = |container: &Container| {
            container.security_context.as_ref().is_some_and(|own| own.read_only_root_filesystem == Some(true))
        };
        objects::ready_pods(all, &self.workload).any(|pod| {
            !objects::containers(objects::pod_spec(pod)).all(is_sealed)
                || objects::volumes(pod).any(|volume| volume.empty_dir.is_some() || volume.ephemeral.is_some())
        })
    }

    /// Whether the replacement of a deleted Pod may start while that still writes to their volume.
    pub(crate) fn shares_volume_with_replacement(&self, all: &Objects) -> bool {
        matches!(self.workload.kind.as_str(), "Deployment" | "ReplicaSet")
            && objects::ready_pods(all, &self.workload).any(|pod| Storage::of(pod, None) == Storage::Shared)
    }

    /// Whether a rollout stops all old Pods first.
    pub(crate) fn is_recreated(&self, all: &Objects) -> bool {
        let owner = all.get::<Deployment>(&self.workload.namespace, &self.workload.name).filter(|_| self.rolls_out);
        let strategy = owner.and_then(|owner| owner.spec.strategy.as_ref()?.type_.as_deref());
        strategy == Some("Recreate")
    }

    pub(crate) fn has_stable_names(&self) -> bool {
        self.replicas.iter().all(|replica| !replica.target.contains('='))
    }

    /// The first replica of each node.
    pub(crate) fn one_per_node(&self) -> Vec<&Replica> {
        let mut nodes = BTreeSet::new();
        self.replicas.iter().filter(|replica| nodes.insert(&replica.node)).collect()
    }
}

/// Operators mark the primary with a label such as `role=master` or `vault-active=true`.
fn primary_selector(pods: &[&Pod]) -> Option<String> {
    let names_primary = |key: &str, value: &str| {
        PRIMARY_ROLES.iter().any(|role| value.eq_ignore_ascii_case(role) || (value == "true" && key.ends_with(role)))
    };
    let holders = |key: &str, value: &str| pods.iter().filter(|pod| pod.label(key) == Some(value)).count();
    let mut labels = pods.iter().filter_map(|pod| pod.metadata.labels.as_ref()).flatten();
    let (key, value) = labels.find(|(key, value)| names_primary(key, value) && holders(key, value) == 1)?;
    let mut terms = impact::shared_labels(pods);
    terms.retain(|label| !label.contains("-hash="));
    terms.push(format!("{key}={value}"));
    (pods.len() > 1).then(|| terms.join(","))
}
