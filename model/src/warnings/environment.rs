//! Finds supported fields whose values rely on another distribution, container runtime or network plugin.
//!
//! A manifest may be a merge patch, so these rules react only to what is present.

use std::net::Ipv6Addr;
use std::path::Path;

use serde_json::Value;

use super::items;
use super::rules::{self, Finding, Rule};
use crate::node_labels::CONTROL_PLANE;
use crate::resource::Resource;

/// The RuntimeClass handlers that select the built-in runtime, with or without NVIDIA's devices.
const HANDLERS: [&str; 5] = ["trellis", "runc", "crun", "youki", "nvidia"];
const RUNTIME_SOCKETS: [&str; 6] =
    ["containerd.sock", "docker.sock", "dockershim.sock", "cri-dockerd.sock", "crio.sock", "podman.sock"];
/// Directories of those sockets, below `/run` or `/var/run`.
const RUNTIME_DIRECTORIES: [&str; 3] = ["containerd", "k3s/containerd", "crio"];
const DISTRIBUTION_DIRECTORIES: [&str; 7] = [
    "/var/lib/rancher",
    "/etc/rancher",
    "/etc/kubernetes",
    "/etc/containerd",
    "/var/lib/containerd",
    "/var/lib/etcd",
    "/var/lib/k0s",
];
const MASTER: &str = "node-role.kubernetes.io/master";
const CNI_GROUPS: [&str; 4] = ["cilium.io", "projectcalico.org", "crd.projectcalico.org", "crd.antrea.io"];
/// Fields of other plugins' policies that select by DNS name or application protocol.
const POLICY_FEATURES: [&str; 6] = ["toFQDNs", "fqdn", "domains", "domainNames", "http", "kafka"];
const NO_IPV6: &str = "the cluster has no IPv6";
const REPLACES_NETD: &str = "another Pod network or Service proxy conflicts with netd";

/// Images by the end of their repository.
const IMAGES: &[(&str, Rule, &str)] = &[
    ("cilium/cilium", rules::POD_NETWORK, REPLACES_NETD),
    ("cilium/operator-generic", rules::POD_NETWORK, REPLACES_NETD),
    ("calico/node", rules::POD_NETWORK, REPLACES_NETD),
    ("flannel", rules::POD_NETWORK, REPLACES_NETD),
    ("kube-router", rules::POD_NETWORK, REPLACES_NETD),
    ("kube-proxy", rules::POD_NETWORK, REPLACES_NETD),
    ("rancher/klipper-lb", rules::BUILT_IN, "Trellis serves LoadBalancer Services itself"),
    (
        "rancher/local-path-provisioner",
        rules::BUILT_IN,
        "Trellis provisions the volumes of rancher.io/local-path itself",
    ),
    ("rancher/klipper-helm", rules::HELM_CHART, "this image belongs to k3s' Helm controller"),
    ("rancher/k3s-upgrade", rules::DISTRIBUTION, "this image upgrades k3s"),
];

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Whether the value is an IPv6 address or CIDR.
fn is_ipv6(value: &Value) -> bool {
    text(value).trim().split('/').next().is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}

/// The finding for a path on the node that exists only with another container runtime or distribution.
pub fn host_path(field: &str, path: &str) -> Option<Finding> {
    let parsed = Path::new(path);
    let is_socket = parsed.file_name().is_some_and(|name| RUNTIME_SOCKETS.iter().any(|socket| name == *socket));
    let below_run = parsed.strip_prefix("/run").or_else(|_| parsed.strip_prefix("/var/run"));
    let is_socket_directory = below_run.is_ok_and(|rest| RUNTIME_DIRECTORIES.iter().any(|name| rest.starts_with(name)));
    if is_socket || is_socket_directory {
        let why = format!("Trellis has no container runtime socket, so {path} gives no access to its containers");
        return Some(rules::RUNTIME_SOCKET.at(field, why));
    }
    if parsed.starts_with("/var/lib/kubelet/pod-resources") {
        return Some(rules::WARNING.at(field, "Trellis does not serve the kubelet's PodResources API"));
    }
    let is_foreign = DISTRIBUTION_DIRECTORIES.iter().any(|directory| parsed.starts_with(directory));
    let why = || format!("{path} belongs to another Kubernetes distribution; Trellis keeps nothing there");
    is_foreign.then(|| rules::DISTRIBUTION_PATH.at(field, why()))
}

fn image(field: impl FnOnce() -> String, reference: &str) -> Option<Finding> {
    let name = reference.split('@').next().unwrap_or(reference);
    let repository = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name);
    let matches = |end: &str| repository.strip_suffix(end).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'));
    let (_, rule, why) = IMAGES.iter().find(|(end, ..)| matches(end))?;
    Some(rule.at(field(), *why))
}

pub(super) fn pod_spec(spec: &Value, path: &str, out: &mut Vec<Finding>) {
    for (i, volume) in items(&spec["volumes"]) {
        if let Some(on_node) = volume["hostPath"]["path"].as_str() {
            out.extend(host_path(&format!("{path}.volumes[{i}].hostPath.path"), on_node));
        }
    }
    for (i, _) in items(&spec["dnsConfig"]["nameservers"]).filter(|(_, server)| is_ipv6(server)) {
        let field = format!("{path}.dnsConfig.nameservers[{i}]");
        out.push(rules::IPV6_IGNORED.at(field, "the Pod network has no IPv6 to reach this server"));
    }
    node_roles(spec, path, out);
    seccomp(spec, || path.to_owned(), out);
    for list in ["initContainers", "containers"] {
        for (i, container) in items(&spec[list]) {
            let path = || format!("{path}.{list}[{i}]");
            out.extend(image(|| format!("{}.image", path()), text(&container["image"])));
            seccomp(container, path, out);
            if detects_kubelet_directory(container) {
                let why = "Longhorn looks for a kubelet process to find its directory, and Trellis has none";
                out.push(rules::KUBELET_DIRECTORY.at(format!("{}.env", path()), why));
            }
            for (j, port) in items(&container["ports"]) {
                if is_ipv6(&port["hostIP"]) {
                    out.push(rules::IPV6.at(format!("{}.ports[{j}].hostIP", path()), NO_IPV6));
                }
            }
        }
    }
}

fn seccomp(owner: &Value, path: impl FnOnce() -> String, out: &mut Vec<Finding>) {
    if owner["securityContext"]["seccompProfile"]["type"] == "Localhost" {
        let field = format!("{}.securityContext.seccompProfile", path());
        out.push(rules::SECCOMP_PROFILE.at(field, "a container with a Localhost profile does not start"));
    }
}

/// Whether this is Longhorn's driver deployer, without a setting for the kubelet directory.
fn detects_kubelet_directory(container: &Value) -> bool {
    let words = || items(&container["command"]).chain(items(&container["args"])).map(|(_, word)| text(word));
    let has_variable = || items(&container["env"]).any(|(_, variable)| variable["name"] == "KUBELET_ROOT_DIR");
    words().any(|word| word == "deploy-driver")
        && words().any(|word| word.ends_with("longhorn-manager"))
        && !words().any(|word| word.starts_with("--kubelet-root-dir"))
        && !has_variable()
}

/// k3s gives its servers both role labels with the value `true`. Trellis sets one, with an empty value.
fn node_roles(spec: &Value, path: &str, out: &mut Vec<Finding>) {
    let why =
        "no node matches: a control-plane node has only node-role.kubernetes.io/control-plane, with an empty value";
    for (key, value) in spec["nodeSelector"].as_object().into_iter().flatten() {
        if key == MASTER && value.is_string() || key == CONTROL_PLANE && !text(value).is_empty() {
            out.push(rules::NODE_ROLE.at(format!("{path}.nodeSelector[{key}]"), why));
        }
    }
    let never_holds = |requirement: &Value| match (text(&requirement["key"]), text(&requirement["operator"])) {
        (MASTER, "In" | "Exists") => true,
        (CONTROL_PLANE, "In") => items(&requirement["values"]).all(|(_, value)| !text(value).is_empty()),
        _ => false,
    };
    let never_matches = |term: &Value| items(&term["matchExpressions"]).any(|(_, one)| never_holds(one));
    let required = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    if required["nodeSelectorTerms"]
        .as_array()
        .is_some_and(|terms| !terms.is_empty() && terms.iter().all(never_matches))
    {
        out.push(rules::NODE_ROLE.at(format!("{path}.affinity.nodeAffinity"), why));
    }
}

pub(super) fn object(kind: Resource, manifest: &Value, out: &mut Vec<Finding>) {
    match kind {
        Resource::ConfigMap if manifest["metadata"]["name"] == "coredns-custom" => {
            let why = "k3s' CoreDNS reads coredns-custom, but Trellis's built-in DNS server does not";
            out.push(rules::COREDNS_CUSTOM.at("", why));
        }
        Resource::RuntimeClass => {
            if let Some(handler) = manifest["handler"].as_str().filter(|handler| !HANDLERS.contains(handler)) {
                let why = format!("no node has the handler {handler:?}, so the Pods of this class stay Pending");
                out.push(rules::RUNTIME_HANDLER.at("handler", why));
            }
        }
        Resource::PersistentVolume => {
            for source in ["hostPath", "local"] {
                if let Some(path) = manifest["spec"][source]["path"].as_str() {
                    out.extend(host_path(&format!("spec.{source}.path"), path));
                }
            }
        }
        Resource::Service => service(&manifest["spec"], out),
        Resource::Endpoints => endpoints(manifest, out),
        Resource::NetworkPolicy => network_policy(&manifest["spec"], out),
        Resource::Custom(_) => out.extend(custom_resource(kind.group(), kind.name(), manifest)),
        _ => {}
    }
}

fn service(spec: &Value, out: &mut Vec<Finding>) {
    let why = NO_IPV6;
    // Kubernetes gives a headless Service without a selector both families.
    let has_any_family = spec["clusterIP"] == "None" && spec["selector"].is_null();
    if !has_any_family {
        match text(&spec["ipFamilyPolicy"]) {
            "RequireDualStack" => out.push(rules::IPV6.at("spec.ipFamilyPolicy", why)),
            "PreferDualStack" => {
                out.push(rules::IPV6_IGNORED.at("spec.ipFamilyPolicy", "the Service gets no IPv6 address"));
            }
            _ => {}
        }
        for (i, _) in items(&spec["ipFamilies"]).filter(|(_, family)| **family == "IPv6") {
            out.push(rules::IPV6.at(format!("spec.ipFamilies[{i}]"), why));
        }
    }
    if is_ipv6(&spec["clusterIP"]) {
        out.push(rules::IPV6.at("spec.clusterIP", why));
    }
    for (i, _) in items(&spec["externalIPs"]).filter(|(_, address)| is_ipv6(address)) {
        out.push(rules::IPV6.at(format!("spec.externalIPs[{i}]"), why));
    }
}

fn endpoints(manifest: &Value, out: &mut Vec<Finding>) {
    for (i, subset) in items(&manifest["subsets"]) {
        for (j, _) in items(&subset["addresses"]).filter(|(_, address)| is_ipv6(&address["ip"])) {
            out.push(rules::IPV6.at(format!("subsets[{i}].addresses[{j}].ip"), "an IPv6 endpoint receives no traffic"));
        }
    }
}

fn network_policy(spec: &Value, out: &mut Vec<Finding>) {
    for (direction, side) in [("ingress", "from"), ("egress", "to")] {
        for (i, rule) in items(&spec[direction]) {
            for (j, _) in items(&rule[side]).filter(|(_, peer)| is_ipv6(&peer["ipBlock"]["cidr"])) {
                let field = format!("spec.{direction}[{i}].{side}[{j}].ipBlock.cidr");
                out.push(rules::IPV6_IGNORED.at(field, "matches nothing, because Pods have no IPv6 address"));
            }
        }
    }
}

/// The finding for a custom resource whose controller belongs to another network plugin or distribution.
pub fn custom_resource(group: &str, kind: &str, manifest: &Value) -> Option<Finding> {
    // Tetragon shares Cilium's group, and does not need its network.
    let is_cni = CNI_GROUPS.contains(&group) && !kind.starts_with("TracingPolicy");
    let is_policy = is_cni && kind.ends_with("NetworkPolicy") || group == "policy.networking.k8s.io";
    let (rule, why) = match (group, kind) {
        _ if is_policy => return Some(foreign_policy(kind, manifest)),
        ("cilium.io", "CiliumLoadBalancerIPPool" | "CiliumL2AnnouncementPolicy") => {
            (rules::CNI_ADDRESS_POOL, "only Cilium assigns and announces these addresses")
        }
        _ if is_cni => (rules::POD_NETWORK, "it configures a network plugin that Trellis does not run"),
        ("helm.cattle.io", _) => (rules::HELM_CHART, "Trellis does not include k3s' Helm controller"),
        ("k3s.cattle.io", _) => (rules::DISTRIBUTION, "only k3s reads it"),
        ("talos.dev" | "tuppr.home-operations.com", _) => (rules::DISTRIBUTION, "it needs the API of Talos Linux"),
        ("upgrade.cattle.io", "Plan") => {
            return image(|| "spec.upgrade.image".to_owned(), text(&manifest["spec"]["upgrade"]["image"]));
        }
        _ => return None,
    };
    Some(rule.at("", format!("this {kind} has no effect: {why}")))
}

fn foreign_policy(kind: &str, manifest: &Value) -> Finding {
    let why = format!("this {kind} has no effect: Trellis enforces only NetworkPolicy of networking.k8s.io");
    let uses = |name: &&str| has_field(&manifest["spec"], name) || has_field(&manifest["specs"], name);
    match POLICY_FEATURES.into_iter().find(uses) {
        Some(feature) => rules::CNI_POLICY_FEATURE.at("", format!("{why}, which has no equivalent of {feature}")),
        None => rules::CNI_POLICY.at("", why),
    }
}

fn has_field(value: &Value, name: &str) -> bool {
    match value {
        Value::Object(fields) => fields.contains_key(name) || fields.values().any(|value| has_field(value, name)),
        Value::Array(values) => values.iter().any(|value| has_field(value, name)),
        _ => false,
    }
}
