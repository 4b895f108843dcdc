//! What a chart's name, and the conventional keys of its values, show that it needs.

use serde_json::Value;
use trellis_model::warnings::rules::{self as shared, Finding, Rule};

use super::values::Scan;
use crate::charts::{Chart, Coverage};
use crate::inventory::Inventory;
use crate::{addresses, rules};

const KNOWN: &[(&[&str], Rule, &str)] = &[
    (
        &["cilium", "calico", "tigera-operator", "flannel", "kube-router", "antrea", "kube-ovn"],
        shared::POD_NETWORK,
        "another Pod network conflicts with netd",
    ),
    (&["chaos-mesh"], shared::RUNTIME_SOCKET, "it needs a container runtime socket"),
    (&["spegel"], shared::RUNTIME_SOCKET, "it needs containerd; Trellis copies images between nodes itself"),
    (
        &["intel-gpu-resource-driver", "nvidia-dra-driver-gpu", "k8s-dra-driver"],
        shared::DEVICE_CLAIM,
        "Trellis does not allocate devices to resource claims",
    ),
    (&["local-path-provisioner"], shared::BUILT_IN, "Trellis provisions local volumes itself"),
    (&["system-upgrade-controller", "tuppr"], shared::DISTRIBUTION, "it upgrades another distribution"),
    (&["gpu-operator"], rules::NVIDIA, "its toolkit configures containerd; install only its device plugin"),
    (&["multus", "multus-cni", "rke2-multus"], rules::CHAINED_CNI, "it is a CNI plugin"),
    (&["istio-cni", "cni", "linkerd2-cni"], rules::CHAINED_CNI, "it is a CNI plugin, and untested on Trellis"),
    (&["metallb"], rules::BALANCER, "Trellis has a load balancer of its own; MetalLB's BGP mode is untested"),
    (&["kube-vip"], rules::BALANCER, "Trellis has a load balancer of its own; kube-vip is untested"),
    (&["coredns"], rules::DNS_SERVER, "Trellis already has a Service kube-dns"),
    (&["nfs-subdir-external-provisioner"], rules::NFS, "its volumes are of the type nfs"),
];

impl Chart {
    pub fn findings(&self, inventory: &Inventory<'_>) -> Vec<Finding> {
        let field = format!("chart {}", self.name);
        let known = KNOWN.iter().filter(|(names, ..)| names.contains(&self.name.as_str()));
        let mut findings: Vec<Finding> = known.map(|(_, rule, why)| rule.at(&field, *why)).collect();
        let omits_scheduler = |values: &Value| values["kubeScheduler"]["enabled"] == false;
        if self.name == "kube-prometheus-stack" && !self.values.iter().any(omits_scheduler) {
            findings.push(rules::MONITORING.at(&field, "it fires alerts for components that Trellis does not have"));
        }
        // The objects of a rendered chart have findings of their own.
        if !matches!(self.coverage, Coverage::Unrendered(_)) {
            return findings;
        }
        let mut scan = Scan::new(inventory);
        self.values.iter().for_each(|values| scan.walk(values, "values"));
        if self.name == "longhorn" && !scan.sets_kubelet_directory {
            let why = "it looks for a kubelet process to find its directory, and Trellis has none";
            findings.push(shared::KUBELET_DIRECTORY.at(&field, why));
        }
        findings.extend(scan.findings);
        findings.extend(self.values.iter().find_map(|values| addresses::in_text(values, "values", inventory)));
        findings
    }
}
