//! What a running cluster changes.

use serde_json::{Value, json};

use super::*;
use crate::Cluster;

fn node(name: &str, allocatable: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"room": name}},
        "spec": {"podCIDR": "10.42.1.0/24"}, "status": {"allocatable": allocatable}})
}

#[test]
fn needs_are_compared_with_what_the_cluster_has() {
    let target = Target::Cluster(Cluster {
        objects: vec![
            node("attic", json!({"example.com/gpu": "2"})),
            node("cellar", json!({"example.com/usb": "1"})),
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR", "metadata": {"name": "kubernetes"},
                "spec": {"cidrs": ["10.43.0.0/16"]}}),
            json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "fast"},
                "provisioner": "trellis.dev/local"}),
        ],
        kinds: vec![("cert-manager.io".to_owned(), "Certificate".to_owned())],
        settings: Some([("load-balancer-pool".to_owned(), "192.0.2.8/30".to_owned())].into_iter().collect()),
    });
    let limits = |amounts: &str| format!("resources: {{limits: {{{amounts}}}}}");
    for (manifest, rules) in [
        (deployment("", &limits("example.com/gpu: 2")), ""),
        (deployment("", &limits("example.com/gpu: 3")), "device"),
        (deployment("", &limits("example.com/gpu: 1, example.com/usb: 1")), "device"),
        (deployment("nodeSelector: {room: cellar}", &limits("example.com/gpu: 1")), "device"),
        (deployment("nodeSelector: {room: attic}", ""), ""),
        (deployment("nodeSelector: {kubernetes.io/arch: s390x}", ""), "node-label"),
        (deployment("dnsConfig: {nameservers: [10.43.0.10]}", ""), ""),
        (with_volume("persistentVolumeClaim: {claimName: absent}"), "missing-volume"),
        (claim("storageClassName: fast"), ""),
        (deployment("nodeName: attic", ""), ""),
        (deployment("nodeName: k3s-1", ""), "node-name"),
        (deployment(&spread("room"), ""), ""),
        (deployment(&spread("zone"), ""), "node-label"),
        (local_volume("room", "attic"), ""),
        (local_volume("room", "k3s-1"), "node-name"),
        (claim(""), "storage-class"),
        (service("clusterIP: 10.43.0.53"), ""),
        (service("clusterIP: 10.96.0.53"), "cluster-ip"),
        (service("type: LoadBalancer, loadBalancerIP: 192.0.2.9"), ""),
        (service("type: LoadBalancer, loadBalancerIP: 192.0.2.99"), "load-balancer-address"),
        (object("cert-manager.io/v1", "Certificate", ""), ""),
    ] {
        assert_eq!(first_rules(&checked_on(&target, &[&manifest])), rules, "{manifest}");
    }
}

#[test]
fn no_verdict_depends_on_what_the_user_may_not_list() {
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let own = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default", "labels": labels}});
    let target = Target::Cluster(Cluster { objects: vec![own], ..Cluster::default() });
    let absent_claim = with_volume("persistentVolumeClaim: {claimName: absent}");
    for (manifest, rules) in [
        (deployment("", ""), ""),
        (deployment("nodeSelector: {kubernetes.io/os: linux}", ""), ""),
        (deployment("nodeName: attic", "securityContext: {privileged: true}"), "pod-security"),
    ] {
        assert_eq!(
            first_rules(&super::checked_without(&crate::CLUSTER_KINDS, &target, &[&manifest])),
            rules,
            "{manifest}"
        );
    }
    let sysctl = deployment("securityContext: {sysctls: [{name: net.core.somaxconn, value: '9'}]}", "");
    let report = super::checked_without(&crate::CLUSTER_KINDS, &target, &[&sysctl]);
    assert_eq!((&*first_rules(&report), report.has_gaps()), ("pod-security", true));
    for (manifest, kind) in [
        (deployment("nodeName: attic", ""), "nodes"),
        (deployment("nodeSelector: {kubernetes.io/arch: arm64}", ""), "nodes"),
        (deployment("", "resources: {limits: {example.com/gpu: 1}}"), "nodes"),
        (deployment(&spread("zone"), ""), "nodes"),
        (deployment("dnsConfig: {nameservers: [10.43.0.10]}", ""), "nodes"),
        (deployment("runtimeClassName: a", ""), "runtimeclasses"),
        (deployment("priorityClassName: a", ""), "priorityclasses"),
        (with_volume("csi: {driver: a.example.com}"), "csidrivers"),
        (absent_claim.replace("{name: a}", "{name: a, namespace: other}"), "namespaces"),
        (absent_claim, "persistentvolumeclaims"),
        (claim(""), "storageclasses"),
        (service("type: LoadBalancer, loadBalancerIP: 192.0.2.9"), "the cluster's settings"),
        (claim("storageClassName: fast"), "storageclasses"),
        (claim("volumeName: a"), "persistentvolumeclaims"),
        (service("clusterIP: 10.43.0.53"), "servicecidrs"),
        (
            object(
                "networking.k8s.io/v1",
                "Ingress",
                "spec: {defaultBackend: {service: {name: a, port: {number: 80}}}}",
            ),
            "ingressclasses",
        ),
    ] {
        let report = super::checked_without(&crate::CLUSTER_KINDS, &target, &[&manifest]);
        assert_eq!((report.verdict(), report.has_gaps()), (None, true), "{manifest}: {report:?}");
        assert!(report.skipped[0].detail.ends_with(&format!("depends on {kind}")), "{manifest}: {report:?}");
    }
}
