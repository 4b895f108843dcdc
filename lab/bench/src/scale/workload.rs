//! The objects that a scale run creates.

use serde_json::{Value, json};

pub(super) const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
/// Every node receives every endpoint, so their number does not grow with the cluster.
const SERVICE_COUNT: usize = 10;
const PODS_PER_SERVICE: usize = 10;

/// What a run has besides its Deployments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Variant {
    /// Only the Deployments
    Plain,
    /// The replicas of a Deployment need different nodes
    AntiAffinity,
    /// Ten Services with ten Pods each, and a NetworkPolicy that selects a Pod on every node
    Services,
}

impl Variant {
    pub(super) fn group(self) -> &'static str {
        match self {
            Self::Plain => "scale-plain",
            Self::AntiAffinity => "scale-anti-affinity",
            Self::Services => "scale-services",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Workload {
    pub nodes: usize,
    pub pods_per_node: usize,
    /// Of each Deployment. The last one gets the remainder.
    pub replicas: usize,
    pub variant: Variant,
}

impl Workload {
    fn services(self) -> usize {
        if self.variant == Variant::Services { SERVICE_COUNT } else { 0 }
    }

    pub fn pods(self) -> usize {
        self.nodes * self.pods_per_node + self.services() * PODS_PER_SERVICE
    }

    pub fn name(self) -> String {
        let variant = match self.variant {
            Variant::Plain => "",
            Variant::AntiAffinity => ", anti-affinity",
            Variant::Services => ", Services and a NetworkPolicy",
        };
        let shape =
            if self.replicas == self.nodes { String::new() } else { format!(" in Deployments of {}", self.replicas) };
        format!("{} nodes, {} Pods{shape}{variant}", self.nodes, self.pods())
    }

    /// Each object with the path that creates it.
    pub fn objects(self) -> Vec<(&'static str, Value)> {
        let mut objects = Vec::new();
        if self.variant == Variant::Services {
            let select = |app: &str| json!({"matchLabels": {"app": app}});
            let spec =
                json!({"podSelector": select("app0"), "ingress": [{"from": [{"podSelector": select("front0")}]}]});
            let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": "app0"}, "spec": spec});
            objects.push((POLICIES, policy));
        }
        for app in (0..self.services()).map(|number| format!("front{number}")) {
            let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": app},
                "spec": {"selector": {"app": app}, "ports": [{"port": 80}]}});
            objects.extend([(SERVICES, service), (DEPLOYMENTS, self.deployment(&app, PODS_PER_SERVICE))]);
        }
        let pods = self.nodes * self.pods_per_node;
        for (number, first) in (0..pods).step_by(self.replicas).enumerate() {
            objects.push((DEPLOYMENTS, self.deployment(&format!("app{number}"), self.replicas.min(pods - first))));
        }
        objects
    }

    pub fn deployment(self, app: &str, replicas: usize) -> Value {
        let labels = json!({"app": app});
        let container = json!({"name": "c", "image": "example.invalid/app:1",
            "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}});
        let mut spec = json!({"nodeSelector": {"simulated": "true"}, "containers": [container]});
        if self.variant == Variant::AntiAffinity {
            let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": labels}});
            spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
        }
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": app},
            "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": spec}}})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replica_count_changes_the_deployments_but_not_the_number_of_pods() {
        for (replicas, expected) in [(10, vec![10, 10, 10]), (12, vec![12, 12, 6]), (99, vec![30])] {
            let workload = Workload { nodes: 10, pods_per_node: 3, replicas, variant: Variant::Plain };
            let found: Vec<_> = workload.objects().iter().filter_map(|(_, o)| o["spec"]["replicas"].as_u64()).collect();
            assert_eq!((found, workload.pods()), (expected, 30));
        }
    }
}
