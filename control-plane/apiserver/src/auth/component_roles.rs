//! The default ClusterRoles of Kubernetes' components and well-known add-ons. Trellis binds none of them: charts do, for
//! example for a second scheduler or an external provisioner.

use trellis_model::k8s_openapi::api::rbac::v1::PolicyRule;

use super::default_roles::{READ, auth_delegator, rule};

const CERTIFICATES: &str = "certificates.k8s.io";
const LEASES: &str = "coordination.k8s.io";
const STORAGE: &str = "storage.k8s.io";
const LIST: &[&str] = &["list", "watch"];
const READ_AND_UPDATE: &[&str] = &["get", "list", "watch", "patch", "update"];

fn named(rule: PolicyRule, name: &str) -> PolicyRule {
    PolicyRule { resource_names: Some(vec![name.to_owned()]), ..rule }
}

fn with_events(mut rules: Vec<PolicyRule>) -> Vec<PolicyRule> {
    rules.extend(["", "events.k8s.io"].map(|group| rule(&["create", "patch", "update"], group, &["events"])));
    rules
}

fn approver(signer: &str) -> Vec<PolicyRule> {
    vec![named(rule(&["approve"], CERTIFICATES, &["signers"]), signer)]
}

fn scheduler() -> Vec<PolicyRule> {
    let inputs =
        ["namespaces", "nodes", "persistentvolumeclaims", "persistentvolumes", "replicationcontrollers", "services"];
    let mut rules = vec![
        rule(&["create"], LEASES, &["leases"]),
        named(rule(&["get", "list", "watch", "update"], LEASES, &["leases"]), "kube-scheduler"),
        rule(&["get", "list", "watch", "delete"], "", &["pods"]),
        rule(&["create"], "", &["bindings", "pods/binding"]),
        rule(&["patch", "update"], "", &["pods/status"]),
        rule(READ, "", &inputs),
        rule(READ, "apps", &["replicasets", "statefulsets"]),
        rule(READ, "policy", &["poddisruptionbudgets"]),
        rule(READ, STORAGE, &["csidrivers", "csinodes", "csistoragecapacities", "volumeattachments"]),
        rule(READ, "resource.k8s.io", &["deviceclasses", "resourceclaims", "resourceslices"]),
    ];
    rules.extend(auth_delegator());
    with_events(rules)
}

pub(super) fn all() -> Vec<(&'static str, Vec<PolicyRule>)> {
    let kubelet_paths = ["nodes/healthz", "nodes/log", "nodes/metrics", "nodes/pods", "nodes/proxy", "nodes/stats"];
    let provisioner = vec![
        rule(&["get", "list", "watch", "create", "delete"], "", &["persistentvolumes"]),
        rule(&["get", "list", "watch", "update"], "", &["persistentvolumeclaims"]),
        rule(READ, STORAGE, &["storageclasses"]),
        rule(&["watch"], "", &["events"]),
    ];
    let volume_scheduler = vec![
        rule(READ_AND_UPDATE, "", &["persistentvolumeclaims", "persistentvolumes"]),
        rule(READ, STORAGE, &["storageclasses"]),
    ];
    let proxier = vec![
        rule(LIST, "", &["endpoints", "services"]),
        rule(READ, "", &["nodes"]),
        rule(LIST, "discovery.k8s.io", &["endpointslices"]),
        rule(LIST, "networking.k8s.io", &["servicecidrs"]),
    ];
    let problem_detector = vec![rule(&["get"], "", &["nodes"]), rule(&["patch"], "", &["nodes/status"])];
    vec![
        ("system:certificates.k8s.io:kube-apiserver-client-approver", approver("kubernetes.io/kube-apiserver-client")),
        ("system:certificates.k8s.io:kubelet-serving-approver", approver("kubernetes.io/kubelet-serving")),
        ("system:heapster", vec![rule(READ, "", &["events", "namespaces", "nodes", "pods"])]),
        ("system:kube-aggregator", vec![rule(READ, "", &["endpoints", "services"])]),
        ("system:kube-dns", vec![rule(LIST, "", &["endpoints", "services"])]),
        ("system:kube-scheduler", scheduler()),
        ("system:kubelet-api-admin", vec![rule(READ, "", &["nodes"]), rule(&["*"], "", &kubelet_paths)]),
        ("system:node-problem-detector", with_events(problem_detector)),
        ("system:node-proxier", with_events(proxier)),
        ("system:persistent-volume-provisioner", with_events(provisioner)),
        ("system:volume-scheduler", volume_scheduler),
    ]
}
