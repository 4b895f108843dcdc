//! Which labels a node may put on its own Node: the rules of Kubernetes' NodeRestriction admission plugin.
//!
//! Workloads are steered by labels, so a compromised node must not be able to claim a role.

/// The label of a control-plane member's Node. Its agent may set it, which the control plane checks.
pub const CONTROL_PLANE: &str = crate::taints::CONTROL_PLANE;

const RESERVED_DOMAINS: [&str; 2] = ["kubernetes.io", "k8s.io"];
/// The parts of the reserved domains that belong to nodes.
const NODE_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
const NODE_LABELS: [&str; 10] = [
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
];

/// Whether a node is forbidden to add, change or remove this label.
pub fn is_restricted(key: &str) -> bool {
    let Some((domain, _)) = key.split_once('/') else { return false };
    let is_under =
        |parent: &&str| domain.strip_suffix(*parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    RESERVED_DOMAINS.iter().any(is_under) && !NODE_DOMAINS.iter().any(is_under) && !NODE_LABELS.contains(&key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserved_domains_are_restricted_except_for_what_describes_the_machine() {
        let restricted = [
            CONTROL_PLANE,
            "node-role.kubernetes.io/worker",
            "kubernetes.io/role",
            "k8s.io/a",
            "a.k8s.io/b",
            "node-restriction.kubernetes.io/a",
            "a.node-restriction.kubernetes.io/b",
            "my-node.kubernetes.io/a",
            "topology.kubernetes.io/rack",
        ];
        let allowed = [
            "kubernetes.io",
            "disk",
            "example.com/a",
            "notkubernetes.io/a",
            "kubernetes.io.example.com/a",
            "node.kubernetes.io/instance-type",
            "a.kubelet.kubernetes.io/b",
            "topology.kubernetes.io/zone",
        ];
        for key in restricted {
            assert!(is_restricted(key), "{key}");
        }
        for key in allowed {
            assert!(!is_restricted(key), "{key}");
        }
    }
}
