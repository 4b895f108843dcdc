//! One object at a time, without a cluster.

use trellis_model::{AnyObject, warnings};

use super::*;
use crate::Verdict::{CannotRun, NeedsStep, Unchanged};

fn volume(source: &str) -> String {
    object(
        "v1",
        "PersistentVolume",
        &format!("spec: {{capacity: {{storage: 1Gi}}, accessModes: [ReadWriteOnce], {source}}}"),
    )
}

fn policy(cidr: &str) -> String {
    let spec = format!("spec: {{podSelector: {{}}, egress: [{{to: [{{ipBlock: {{cidr: '{cidr}'}}}}]}}]}}");
    object("networking.k8s.io/v1", "NetworkPolicy", &spec)
}

#[test]
fn the_server_warns_about_each_finding_of_the_shared_rules() {
    let deployer = "command: [longhorn-manager, -d, deploy-driver]";
    let master = "{nodeSelectorTerms: [{matchExpressions: [{key: node-role.kubernetes.io/master, operator: Exists}]}]}";
    let affinity = format!("affinity: {{nodeAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {master}}}}}");
    let image = |name: &str| deployment("", "").replace("image: web", &format!("image: '{name}'"));
    for (manifest, verdict, rules) in [
        (deployment("", ""), Unchanged, ""),
        (with_volume("hostPath: {path: /dev/ttyUSB0}"), Unchanged, ""),
        (with_volume("hostPath: {path: /run/containerd-notes}"), Unchanged, ""),
        (with_volume("hostPath: {path: /var/run/docker.sock}"), CannotRun, "runtime-socket"),
        (with_volume("hostPath: {path: /run/k3s/containerd/}"), CannotRun, "runtime-socket"),
        (with_volume("hostPath: {path: /var/lib/rancher/k3s}"), NeedsStep, "distribution-path"),
        (with_volume("gitRepo: {repository: r}"), CannotRun, "volume-type"),
        (deployment("resourceClaims: [{name: g, resourceClaimName: g}]", ""), CannotRun, "device-claim"),
        (deployment("hostUsers: false", ""), Unchanged, ""),
        (deployment("os: {name: windows}", ""), CannotRun, "windows"),
        (deployment("securityContext: {seLinuxOptions: {type: t}}", ""), Unchanged, "warning"),
        (deployment("", "resources: {limits: {memory: 1Gi, hugepages-2Mi: 2Mi}}"), CannotRun, "huge-pages"),
        (
            deployment("", "securityContext: {seccompProfile: {type: Localhost, localhostProfile: p}}"),
            CannotRun,
            "seccomp-profile",
        ),
        (deployment("", "ports: [{containerPort: 1, hostPort: 1, hostIP: '::1'}]"), NeedsStep, "ipv6"),
        (deployment("nodeSelector: {node-role.kubernetes.io/control-plane: 'true'}", ""), NeedsStep, "node-role"),
        (deployment("nodeSelector: {node-role.kubernetes.io/control-plane: ''}", ""), Unchanged, ""),
        (deployment(&affinity, ""), NeedsStep, "node-role"),
        (deployment("", deployer), NeedsStep, "kubelet-directory"),
        (deployment("", &format!("{deployer}, env: [{{name: KUBELET_ROOT_DIR, value: /k}}]")), Unchanged, ""),
        (image("quay.io:443/cilium/cilium:v1@sha256:00"), CannotRun, "pod-network"),
        (image("rancher/klipper-lb"), NeedsStep, "built-in"),
        (image("example/not-kube-proxy"), Unchanged, ""),
        (claim("volumeMode: Block"), CannotRun, "block-volume"),
        (volume("iscsi: {targetPortal: p, iqn: iqn.2001-04.com.example:a, lun: 0}"), CannotRun, "volume-type"),
        (volume("hostPath: {path: /data}"), Unchanged, "warning"),
        (service("ipFamilies: [IPv6]"), NeedsStep, "ipv6"),
        (service("ipFamilyPolicy: RequireDualStack"), NeedsStep, "ipv6"),
        (service("ipFamilyPolicy: PreferDualStack"), Unchanged, "ipv6-ignored"),
        (service("externalIPs: ['2001:db8::1']"), NeedsStep, "ipv6 warning"),
        (service("").replace("port: 80", "port: 80, protocol: SCTP"), CannotRun, "sctp"),
        (policy("::/0"), Unchanged, "ipv6-ignored"),
        (object("v1", "Endpoints", "subsets: [{addresses: [{ip: '2001:db8::1'}]}]"), NeedsStep, "ipv6"),
        (object("discovery.k8s.io/v1", "EndpointSlice", "addressType: IPv6, endpoints: []"), NeedsStep, "ipv6"),
        (object("v1", "ConfigMap", "").replace("name: a", "name: coredns-custom"), NeedsStep, "coredns-custom"),
        (object("node.k8s.io/v1", "RuntimeClass", "handler: runsc"), NeedsStep, "runtime-handler"),
        (object("node.k8s.io/v1", "RuntimeClass", "handler: nvidia"), Unchanged, ""),
        (object("resource.k8s.io/v1", "DeviceClass", "spec: {}"), CannotRun, "device-claim"),
        (object("storage.k8s.io/v1", "StorageClass", "provisioner: kubernetes.io/aws-ebs"), CannotRun, "volume-type"),
    ] {
        let report = checked(&[&manifest]);
        assert_eq!((first_rules(&report).as_str(), report.verdict()), (rules, Some(verdict)), "{manifest}: {report:?}");
        let value = trellis_cli_core::yaml::parse(&manifest).unwrap().remove(0);
        let from_server = warnings::for_cluster(AnyObject::kind_of_value(&value).unwrap(), &value, false);
        assert_eq!(from_server.len(), report.objects[0].findings.len(), "{manifest}: {from_server:?}");
        assert!(from_server.iter().all(|warning| report.text(true).contains(warning)), "{from_server:?}");
    }
}

#[test]
fn a_user_namespace_has_only_65536_ids() {
    let shared = "volumeMounts: [{name: v, mountPath: /v, mountPropagation: Bidirectional}], securityContext: {privileged: true}";
    for (context, container, rules) in [
        ("runAsUser: 65535", "", ""),
        ("runAsUser: 65536", "", "unmapped"),
        ("runAsUser: 65536", "securityContext: {runAsUser: 1}", ""),
        ("", "securityContext: {runAsGroup: 70000}", "unmapped"),
        ("fsGroup: 70000", "", "unmapped"),
        ("supplementalGroups: [70000, 1]", "", "unmapped"),
        ("sysctls: [{name: net.ipv4.ping_group_range, value: '0 2147483647'}]", "", "unmapped"),
        ("", shared, "unmapped"),
    ] {
        for (host_users, rules) in [(false, rules), (true, "")] {
            let spec = format!(
                "hostUsers: {host_users}, securityContext: {{{context}}}, volumes: [{{name: v, emptyDir: {{}}}}]"
            );
            assert_eq!(first_rules(&checked(&[&deployment(&spec, container)])), rules, "{spec} {container}");
        }
    }
}

#[test]
fn each_need_and_each_refusal_has_its_rule() {
    let rollout = "spec: {template: {spec: {containers: [], volumes: [{hostPath: {path: /run/crio/crio.sock}}]}}}";
    let templated_address = "name: a, annotations: {lbipam.cilium.io/ips: '${ADDRESS}'}";
    let csi_parameters = "provisioner: d.example, parameters: {secret: '${pvc.name}'}";
    let multus = "annotations: {k8s.v1.cni.cncf.io/networks: lan}, labels:";
    let job = "spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: web}]}}}";
    for (manifest, verdict, rules) in [
        (object("batch/v1", "Job", job).replace("name: a", "generateName: a-"), Unchanged, ""),
        (deployment("", "resources: {limits: {example.com/gpu: 1}}"), NeedsStep, "device"),
        (deployment("runtimeClassName: nvidia", ""), NeedsStep, "runtime-class nvidia"),
        (deployment("priorityClassName: high", ""), Unchanged, "unverified"),
        (deployment("priorityClassName: system-node-critical", ""), Unchanged, ""),
        (deployment("nodeSelector: {zigbee: here}", ""), NeedsStep, "node-label"),
        (deployment("nodeSelector: {kubernetes.io/arch: arm64}", ""), Unchanged, ""),
        (deployment("securityContext: {sysctls: [{name: net.ipv4.ip_forward, value: '1'}]}", ""), NeedsStep, "sysctl"),
        (deployment("dnsConfig: {nameservers: [10.43.0.10]}", ""), NeedsStep, "k3s-address"),
        (deployment("", "").replace("labels:", multus), NeedsStep, "chained-cni"),
        (deployment("", "colour: red"), NeedsStep, "unknown-field"),
        (deployment("restartPolicy: Never", ""), CannotRun, "invalid"),
        (deployment("", "ports: 80"), CannotRun, "invalid"),
        (deployment("", "").replace("apps/v1", "extensions/v1beta1"), CannotRun, "unserved-kind"),
        (deployment("", "").replace("apiVersion: apps/v1,", ""), CannotRun, "invalid"),
        (
            deployment("volumes: [{name: v, hostPath: {path: /srv}}]", "volumeMounts: [{name: v, mountPath: /v}]"),
            Unchanged,
            "host-data",
        ),
        (with_volume("nfs: {server: nas, path: /media}"), NeedsStep, "nfs"),
        (with_volume("csi: {driver: smb.csi.k8s.io}"), NeedsStep, "csi-driver"),
        (with_volume("persistentVolumeClaim: {claimName: other}"), Unchanged, "unverified"),
        (volume("nfs: {server: nas, path: /media}"), NeedsStep, "nfs"),
        (claim(""), Unchanged, ""),
        (claim("storageClassName: longhorn"), NeedsStep, "storage-class"),
        (claim("storageClassName: ''"), NeedsStep, "missing-volume"),
        (service("clusterIP: 10.43.0.53"), NeedsStep, "cluster-ip"),
        (service("clusterIP: 10.96.0.53"), Unchanged, ""),
        (service("type: LoadBalancer"), Unchanged, ""),
        (service("type: LoadBalancer, loadBalancerIP: 192.0.2.9"), NeedsStep, "load-balancer-address"),
        (service("type: LoadBalancer, loadBalancerClass: other"), NeedsStep, "load-balancer"),
        (policy("10.42.0.0/16"), NeedsStep, "k3s-address"),
        (policy("10.0.0.0/8"), Unchanged, ""),
        (deployment("", "").replace("image: web", "image: quay.io/cilium/cilium-cli"), CannotRun, "pod-network"),
        (service("type: LoadBalancer").replace("name: a", templated_address), NeedsStep, "load-balancer-address"),
        (object("storage.k8s.io/v1", "StorageClass", csi_parameters), NeedsStep, "csi-driver"),
        (object("v1", "ConfigMap", "data: {a: 'forward-addr: 10.43.0.10.'}"), NeedsStep, "k3s-address"),
        (object("v1", "ConfigMap", "data: {a: '110.43.0.10 v10.42.0.1 10.42.1 10.43.0.1.5'}"), Unchanged, ""),
        (deployment("", "args: ['--trusted=10.42.0.0/16,10.0.0.1']"), NeedsStep, "k3s-address"),
        (object("x.example/v1", "Database", "spec: {storageClass: ceph}"), NeedsStep, "storage-class custom-resource"),
        (
            object("networking.k8s.io/v1", "Ingress", "spec: {rules: [{host: a.example}]}"),
            NeedsStep,
            "ingress-controller",
        ),
        (object("cilium.io/v2", "CiliumNetworkPolicy", "spec: {}"), NeedsStep, "cni-policy"),
        (object("projectcalico.org/v3", "GlobalNetworkPolicy", "spec: {}"), NeedsStep, "cni-policy"),
        (
            object("cilium.io/v2", "CiliumNetworkPolicy", "spec: {egress: [{toFQDNs: []}]}"),
            CannotRun,
            "cni-policy-feature",
        ),
        (object("cilium.io/v2", "CiliumLoadBalancerIPPool", ""), NeedsStep, "cni-address-pool"),
        (object("cilium.io/v2", "CiliumBGPPeerConfig", ""), CannotRun, "pod-network"),
        (object("helm.cattle.io/v1", "HelmChart", "spec: {chart: web}"), NeedsStep, "k3s-helm-chart"),
        (
            object("upgrade.cattle.io/v1", "Plan", "spec: {upgrade: {image: rancher/k3s-upgrade}}"),
            NeedsStep,
            "distribution",
        ),
        (object("cert-manager.io/v1", "Certificate", ""), NeedsStep, "custom-resource"),
        (object("argoproj.io/v1alpha1", "Rollout", rollout), CannotRun, "runtime-socket custom-resource"),
    ] {
        let report = checked(&[&manifest]);
        assert_eq!((first_rules(&report).as_str(), report.verdict()), (rules, Some(verdict)), "{manifest}: {report:?}");
    }
}

#[test]
fn what_is_accepted_but_never_starts_does_not_pass() {
    let image = |name: &str| deployment("", "").replace("image: web", &format!("image: '{name}'"));
    let socket = "volumeMounts: [{name: v, mountPath: /s, subPath: docker.sock}]";
    for (manifest, rules) in [
        (deployment("schedulerName: volcano", ""), "scheduler"),
        (deployment("nodeName: k3s-1", ""), "unverified"),
        (deployment("nodeSelector: {kubernetes.io/os: windows}", ""), "windows"),
        (deployment(&spread("topology.kubernetes.io/zone"), ""), "node-label"),
        (deployment(&spread("kubernetes.io/hostname"), ""), ""),
        (deployment("volumes: [{name: v, hostPath: {path: /var/run}}]", socket), "runtime-socket"),
        (image("Web"), "invalid"),
        (image("web:"), "invalid"),
        (image("https://example.com/web"), "invalid"),
        (image("Example.com:5000/a/web_1:V1"), ""),
        (image("localhost:5000/web@sha256:ab"), ""),
        (claim("dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: b}"), "claim-source"),
        (claim("selector: {matchLabels: {a: b}}"), "missing-volume"),
        (local_volume("kubernetes.io/hostname", "k3s-1"), "unverified"),
        (local_volume("disk", "ssd"), "node-label"),
        (service("type: NodePort").replace("port: 80", "port: 80, nodePort: 80"), "node-port"),
    ] {
        assert_eq!(first_rules(&checked(&[&manifest])), rules, "{manifest}");
    }
    let baseline = "{apiVersion: v1, kind: Namespace, metadata: {name: default, \
                    labels: {pod-security.kubernetes.io/enforce: baseline}}}";
    assert_eq!(first_rules(&checked(&[&deployment("hostPID: true", ""), baseline])), "pod-security");
    assert_eq!(first_rules(&checked(&[&deployment("", ""), baseline])), "");
}

#[test]
fn a_workload_inherits_what_its_claim_and_classes_need() {
    let user = with_volume("persistentVolumeClaim: {claimName: a}");
    let class = object("storage.k8s.io/v1", "StorageClass", "provisioner: driver.example.com");
    let driver = object("storage.k8s.io/v1", "CSIDriver", "spec: {}").replace("name: a", "name: driver.example.com");
    let of_class = claim("storageClassName: a");
    assert_eq!(first_rules(&checked(&[&user, &of_class])), "storage-class");
    assert_eq!(first_rules(&checked(&[&user, &of_class, &class])), "csi-driver");
    assert_eq!(first_rules(&checked(&[&user, &of_class, &class, &driver])), "");
    assert_eq!(
        first_rules(&checked(&[&user, &of_class, &volume("storageClassName: a, nfs: {server: s, path: /}")])),
        "nfs"
    );
    assert_eq!(first_rules(&checked(&[&user, &claim("volumeMode: Block")])), "block-volume");
    let old = volume("hostPath: {path: /var/lib/rancher/k3s/storage/pvc-1}");
    assert_eq!(first_rules(&checked(&[&user, &claim("volumeName: a"), &old])), "distribution-path");

    let sandboxed = deployment("runtimeClassName: a", "");
    let runtime = |handler: &str| object("node.k8s.io/v1", "RuntimeClass", &format!("handler: {handler}"));
    assert_eq!(first_rules(&checked(&[&sandboxed, &runtime("runsc")])), "missing-handler");
    assert_eq!(first_rules(&checked(&[&sandboxed, &runtime("crun")])), "");
}

#[test]
fn an_unrendered_chart_can_fail_but_never_passes() {
    let release = |chart: &str, values: &str| {
        let spec = format!("spec: {{chart: {{spec: {{chart: {chart}}}}}, values: {{{values}}}}}");
        object("helm.toolkit.fluxcd.io/v2", "HelmRelease", &spec)
    };
    let argo = |values: &str| {
        let spec = format!("spec: {{sources: [{{chart: longhorn, helm: {{values: '{values}'}}}}]}}");
        object("argoproj.io/v1alpha1", "Application", &spec)
    };
    for (manifest, rules) in [
        (release("web", "replicas: 2"), None),
        (release("web", "media: {enabled: false, type: nfs}"), None),
        (release("web", "media: {type: nfs}"), Some("nfs")),
        (release("web", "pod: {resourceClaims: [{name: gpu}]}"), Some("device-claim")),
        (release("web", "resources: {limits: {example.com/tun: 1}}"), Some("device")),
        (release("web", "data: {storageClass: ceph}"), Some("storage-class")),
        (release("web", "nodeSelector: {node-role.kubernetes.io/master: x}"), Some("node-role")),
        (release("web", "nodeSelector: {room: attic}"), Some("node-label")),
        (release("web", "nodeSelector: {}"), None),
        (release("web", "service: {clusterIP: 10.43.0.10}"), Some("cluster-ip")),
        (release("web", "proxies: [10.42.0.0/16]"), Some("k3s-address")),
        (release("kube-prometheus-stack", ""), Some("monitoring")),
        (release("kube-prometheus-stack", "kubeScheduler: {enabled: false}"), None),
        (release("cilium", ""), Some("pod-network")),
        (argo("a: b"), Some("kubelet-directory")),
        (argo("csi: {kubeletRootDir: /var/lib/kubelet}"), None),
    ] {
        let report = checked(&[&manifest]);
        assert_eq!(report.objects.first().map(rule_names).as_deref(), rules, "{manifest}");
        assert!(report.has_gaps() && report.verdict() != Some(Unchanged), "{manifest}");
    }
}

#[test]
fn the_text_has_the_worst_first_and_one_line_for_each_cause() {
    let certificate = object("cert-manager.io/v1", "Certificate", "");
    let forged = object("x.example/v1", "X", "").replace("name: a", "name: \"a\\nCannot run\"");
    let (user, data) = (with_volume("persistentVolumeClaim: {claimName: a}"), claim("storageClassName: fast"));
    let blocked = deployment("os: {name: windows}", "");
    let others = [&forged, &data, &user, &blocked].map(String::as_str);
    let report = checked(&[&[certificate.as_str(); 12][..], &others[..]].concat());
    let text = report.text(false);
    assert!(text.starts_with("Cannot run\n  Deployment default/a (f, document 16): "), "{text}");
    assert!(text.contains("\n  Certificate a (f, document 1) and 11 more: "), "{text}");
    assert!(text.contains("\n  Deployment default/a (f, document 15) and 1 more: "), "{text}");
    assert!(text.contains("Other objects:  0 run unchanged, 14 need a step, 0 cannot run"), "{text}");
    assert!(!text.contains("\nCannot run"), "{text}");
    assert_eq!((text.matches("]\n").count(), report.text(true).matches("]\n").count()), (4, 16), "{text}");
}

#[test]
fn a_report_quotes_a_bounded_part_of_its_input() {
    let long = "a".repeat(100_000);
    for manifest in [
        object("v1", &long, ""),
        object(&long, "ConfigMap", ""),
        object("v1", "ConfigMap", &format!("data: {long}")),
        object("v1", "ConfigMap", &format!("? {long}: 1")),
        format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {long}, namespace: {long}}}}}"),
        format!("{{apiVersion: v1, kind: Event, metadata: {{name: {long}}}}}"),
    ] {
        let json = serde_json::to_string(&checked(&[&manifest])).unwrap();
        assert!(json.contains("a[...]a") && json.len() < 20_000, "{} bytes for {manifest:.80}", json.len());
    }
}

#[test]
fn the_worst_findings_of_an_object_are_kept_and_the_rest_counted() {
    let unknown: String = (0..1000).map(|n| format!("k{n}: 1, ")).collect();
    let report = checked(&[&object("v1", "ConfigMap", &format!("{unknown} data: {{'a/b': c}}"))]);
    assert_eq!((report.verdict(), report.objects[0].findings.len()), (Some(CannotRun), 200));
    assert!(report.text(true).contains("(801 more findings are not shown)"));
}
