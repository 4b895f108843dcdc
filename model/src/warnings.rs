//! Fields that are accepted but not acted on: none is dropped silently.
//!
//! The list below names what Trellis acts on; whatever else a manifest sets is warned about by its
//! path. Values that ask for nothing (empty, false, Kubernetes' own default) are passed over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde_json::Value;

use crate::newer_fields;
use crate::resource::Resource;

mod addresses;
mod classify;
mod environment;
pub(crate) mod portability;
#[cfg(test)]
mod reference;
pub mod rules;
mod suspicious;

pub(crate) use addresses::fixed_addresses;
pub use addresses::k3s_addresses;
pub use environment::{custom_resource, host_path};
use rules::Finding;
pub(crate) use suspicious::host_bits;

pub(crate) const NO_POD_CERTIFICATES: &str =
    "certificates for Pods are not supported; mount a certificate from a Secret";
pub(crate) const NO_TRUST_BUNDLES: &str = "ClusterTrustBundles are not supported; mount the bundle from a ConfigMap";
pub(crate) const NO_DEVICE_ALLOCATION: &str = "dynamic resource allocation is not supported; use a device plugin";

/// What Trellis acts on below a Pod's spec. `x.**`: `x` and all below it.
const POD_SPEC: &[&str] = &[
    "containers.**",
    "initContainers.**",
    "ephemeralContainers.**",
    "volumes.[].name",
    "volumes.[].csi.**",
    "volumes.[].emptyDir.medium",
    "volumes.[].emptyDir.sizeLimit",
    "volumes.[].ephemeral.**",
    "volumes.[].hostPath.**",
    "volumes.[].image.**",
    "volumes.[].nfs.**",
    "volumes.[].persistentVolumeClaim.**",
    "volumes.[].configMap.**",
    "volumes.[].secret.**",
    "volumes.[].downwardAPI.**",
    "volumes.[].projected.defaultMode",
    "volumes.[].projected.sources.[].configMap.**",
    "volumes.[].projected.sources.[].secret.**",
    "volumes.[].projected.sources.[].downwardAPI.**",
    "volumes.[].projected.sources.[].serviceAccountToken.**",
    "securityContext.runAsUser",
    "securityContext.runAsGroup",
    "securityContext.runAsNonRoot",
    "securityContext.fsGroup",
    "securityContext.fsGroupChangePolicy",
    "securityContext.supplementalGroups.**",
    "securityContext.supplementalGroupsPolicy",
    "securityContext.appArmorProfile.**",
    "securityContext.seccompProfile.**",
    "securityContext.sysctls.**",
    "activeDeadlineSeconds",
    "affinity.**",
    "automountServiceAccountToken",
    "dnsConfig.**",
    "dnsPolicy",
    "enableServiceLinks",
    "hostAliases.**",
    "hostIPC",
    "hostNetwork",
    "hostPID",
    "hostUsers",
    "hostname",
    "hostnameOverride",
    "imagePullSecrets.**",
    "nodeName",
    "nodeSelector.**",
    "os.name",
    "overhead.**",
    "preemptionPolicy",
    "priority",
    "priorityClassName",
    "readinessGates.**",
    "resources.limits.cpu",
    "resources.limits.memory",
    "resources.requests.cpu",
    "resources.requests.memory",
    "restartPolicy",
    "runtimeClassName",
    "schedulerName",
    "schedulingGates.**",
    "serviceAccount",
    "serviceAccountName",
    "setHostnameAsFQDN",
    "shareProcessNamespace",
    "subdomain",
    "terminationGracePeriodSeconds",
    "tolerations.**",
    "topologySpreadConstraints.**",
];

/// What Trellis acts on in a container.
const CONTAINER: &[&str] = &[
    "name",
    "image",
    "imagePullPolicy",
    "command.**",
    "args.**",
    "workingDir",
    "env.[].name",
    "env.[].value",
    "env.[].valueFrom.fieldRef.**",
    "env.[].valueFrom.resourceFieldRef.**",
    "env.[].valueFrom.configMapKeyRef.**",
    "env.[].valueFrom.secretKeyRef.**",
    "env.[].valueFrom.fileKeyRef.**",
    "envFrom.**",
    "lifecycle.postStart.**",
    "lifecycle.preStop.**",
    "lifecycle.stopSignal",
    "ports.[].name",
    "ports.[].containerPort",
    "ports.[].hostIP",
    "ports.[].hostPort",
    "ports.[].protocol",
    "resources.limits.cpu",
    "resources.limits.memory",
    "resources.limits.ephemeral-storage",
    "resources.requests.cpu",
    "resources.requests.memory",
    "resources.requests.ephemeral-storage",
    "resizePolicy.**",
    "restartPolicy",
    "restartPolicyRules.**",
    "readinessProbe.**",
    "stdin",
    "stdinOnce",
    "targetContainerName",
    "terminationMessagePath",
    "terminationMessagePolicy",
    "tty",
    "volumeMounts.[].name",
    "volumeMounts.[].mountPath",
    "volumeMounts.[].mountPropagation",
    "volumeMounts.[].subPath",
    "volumeMounts.[].subPathExpr",
    "volumeMounts.[].readOnly",
    "volumeMounts.[].recursiveReadOnly",
    "securityContext.runAsUser",
    "securityContext.runAsGroup",
    "securityContext.runAsNonRoot",
    "securityContext.capabilities.**",
    "securityContext.privileged",
    "securityContext.procMount",
    "securityContext.readOnlyRootFilesystem",
    "securityContext.allowPrivilegeEscalation",
    "securityContext.appArmorProfile.**",
    "securityContext.seccompProfile.**",
];

/// What Trellis acts on in a probe that restarts a container.
const PROBE: &[&str] = &[
    "exec.**",
    "failureThreshold",
    "grpc.**",
    "httpGet.**",
    "initialDelaySeconds",
    "periodSeconds",
    "successThreshold",
    "tcpSocket.**",
    "terminationGracePeriodSeconds",
    "timeoutSeconds",
];

/// Fields of patterns, one level deep per name.
#[derive(Default)]
struct Tree {
    below: BTreeMap<&'static str, Tree>,
    /// Everything from here on is acted on.
    whole: bool,
}

impl Tree {
    fn of(patterns: &[&'static str]) -> Tree {
        let mut root = Tree::default();
        for p in patterns {
            root.add(p);
        }
        root
    }

    fn add(&mut self, pattern: &'static str) {
        let mut at = self;
        for part in pattern.split('.') {
            if part == "**" {
                break;
            }
            at = at.below.entry(part).or_default();
        }
        at.whole = true;
    }

    fn unacted(&self, value: &Value, path: &str, out: &mut Vec<String>) {
        if self.whole || asks_nothing(value) {
            return;
        }
        match value {
            Value::Object(m) if !self.below.is_empty() => {
                for (k, v) in m {
                    let below = self.below.get(k.as_str());
                    if below.is_some_and(|tree| tree.whole) {
                        continue;
                    }
                    let at = if path.is_empty() { k.clone() } else { format!("{path}.{k}") };
                    match below {
                        Some(t) => t.unacted(v, &at, out),
                        None if asks_nothing(v) => {}
                        // An extended resource.
                        None if k.contains('/') && path.contains(".resources.") => {}
                        None => out.push(at),
                    }
                }
            }
            Value::Array(items) if self.below.contains_key("[]") => {
                for (i, v) in items.iter().enumerate() {
                    self.below["[]"].unacted(v, &format!("{path}[{i}]"), out);
                }
            }
            _ => out.push(path.to_owned()),
        }
    }
}

/// The field is there, and asks for no more than its absence would.
fn asks_nothing(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(s) => s.is_empty(),
        Value::Array(a) => a.is_empty(),
        Value::Object(m) => m.is_empty(),
        _ => false,
    }
}

static POD_TREE: LazyLock<Tree> = LazyLock::new(|| Tree::of(POD_SPEC));
static CONTAINER_TREE: LazyLock<Tree> = LazyLock::new(container_tree);

fn container_tree() -> Tree {
    let mut container = Tree::of(CONTAINER);
    for probe in ["livenessProbe", "startupProbe"] {
        container.below.insert(probe, Tree::of(PROBE));
    }
    container
}

/// Every warning about a manifest or merge patch, as written and before defaults: unsupported fields, values that are
/// probably mistakes or rely on another distribution, and the kind's own warnings.
/// A cluster with IPv6 gets no warnings about its absence.
pub fn for_cluster(kind: Resource, manifest: &Value, has_ipv6: bool) -> Vec<String> {
    let mut findings = findings(kind, manifest);
    if has_ipv6 {
        findings.retain(|finding| !finding.rule.is_about_missing_ipv6());
    }
    findings.iter().map(ToString::to_string).collect()
}

/// The warnings of [`for_cluster`], each with its rule.
pub fn findings(kind: Resource, manifest: &Value) -> Vec<Finding> {
    let pod_spec = pod_spec_in(kind, manifest);
    let mut warnings = unacted(kind, manifest);
    if let Some((spec, path)) = &pod_spec {
        suspicious::pod_spec(spec, path, &mut warnings);
        portability::pod_spec(spec, path, &mut warnings);
    }
    (kind.descriptor().warnings)(manifest, &mut warnings);

    let mut out: Vec<Finding> = warnings.iter().map(|warning| classify::finding(kind, manifest, warning)).collect();
    if let Some((spec, path)) = &pod_spec {
        environment::pod_spec(spec, path, &mut out);
    }
    environment::object(kind, manifest, &mut out);
    out
}

/// One warning for each field of the manifest's Pod spec that Trellis does not support, and each that it drops.
pub(crate) fn unacted(kind: Resource, manifest: &Value) -> Vec<String> {
    let mut paths = Vec::new();
    if let Some((spec, path)) = pod_spec_in(kind, manifest) {
        pod_spec(Some(spec), &path, &mut paths);
    }
    let dropped: BTreeSet<String> = newer_fields::find(kind, manifest)
        .into_iter()
        .filter_map(|(path, value)| (!asks_nothing(value) && !path.starts_with("status")).then_some(path))
        .collect();
    let ignored = paths.iter().filter(|path| !dropped.contains(*path)).map(|path| explained(path));
    ignored
        .chain(dropped.iter().map(|path| format!("{path}: Trellis does not support this field, and drops it")))
        .collect()
}

fn explained(path: &str) -> String {
    let why = match path.rsplit('.').next() {
        Some("podCertificate") => NO_POD_CERTIFICATES,
        Some("clusterTrustBundle") => NO_TRUST_BUNDLES,
        Some("resourceClaims" | "claims") => NO_DEVICE_ALLOCATION,
        _ => return unsupported(path),
    };
    format!("{path}: {why}")
}

/// The warning for a field that is stored but has no effect.
pub(crate) fn unsupported(path: &str) -> String {
    format!("{path}: Trellis does not act on this field yet")
}

/// The elements of a JSON array with their indexes; none for any other value.
pub(crate) fn items(value: &Value) -> impl Iterator<Item = (usize, &Value)> {
    value.as_array().into_iter().flatten().enumerate()
}

pub(crate) fn pod_spec_in(kind: Resource, manifest: &Value) -> Option<(&Value, String)> {
    let path = Some(kind.info().pod_spec_path).filter(|path| !path.is_empty())?;
    Some((path.iter().try_fold(manifest, |value, field| value.get(field))?, path.join(".")))
}

fn pod_spec(spec: Option<&Value>, path: &str, out: &mut Vec<String>) {
    let Some(spec) = spec else { return };
    POD_TREE.unacted(spec, path, out);
    for (i, v) in spec.get("volumes").and_then(Value::as_array).into_iter().flatten().enumerate() {
        empty_dir(v, &format!("{path}.volumes[{i}].emptyDir"), out);
    }
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        let items = spec.get(list).and_then(Value::as_array);
        for (i, c) in items.into_iter().flatten().enumerate() {
            let at = format!("{path}.{list}[{i}]");
            CONTAINER_TREE.unacted(c, &at, out);
        }
    }
}

/// There is no medium but the disk and memory.
fn empty_dir(volume: &Value, path: &str, out: &mut Vec<String>) {
    let Some(source) = volume.get("emptyDir") else { return };
    let medium = source.get("medium").and_then(Value::as_str).unwrap_or_default();
    if !matches!(medium, "" | "Memory") {
        out.push(format!("{path}.medium"));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::AnyObject;
    use serde_json::json;

    fn paths(v: &Value) -> Vec<String> {
        let kind = AnyObject::kind_of_value(v).unwrap();
        unacted(kind, v).iter().map(|w| w.split(':').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn each_field_is_named() {
        let v = json!({"apiVersion":"apps/v1","kind":"Deployment","spec":{"template":{"spec":{
            "affinity":{"nodeAffinity":{"x":1}},"priorityClassName":"high","hostNetwork":false,"hostUsers":false,
            "topologySpreadConstraints":[{"maxSkew":1}],
            "initContainers":[{"name":"s","image":"b","restartPolicy":"Always"},{"name":"i","image":"b","restartPolicy":"Never"}],
            "containers":[{"name":"a","image":"b","restartPolicy":"OnFailure","startupProbe":{"exec":{"command":["x"]}},
               "resources":{"limits":{"cpu":"1","ephemeral-storage":"1Gi"},"requests":{"ephemeral-storage":"1Gi"}},
               "lifecycle":{"stopSignal":"SIGUSR1"},"ports":[{"containerPort":1,"hostPort":2}],
               "volumeMounts":[{"name":"v","mountPropagation":"HostToContainer"},{"name":"w","mountPropagation":"Bidirectional"}],
               "livenessProbe":{"grpc":{"port":1},"terminationGracePeriodSeconds":1},"volumeDevices":[{"name":"x"}]}],
            "volumes":[{"name":"v","iscsi":{"iqn":"x"}},{"name":"w","emptyDir":{"medium":"Memory","sizeLimit":"1Mi"}},
               {"name":"x","emptyDir":{"sizeLimit":"1Gi"}},{"name":"y","emptyDir":{"medium":"HugePages"}}]}}}});
        assert_eq!(
            paths(&v),
            [
                "spec.template.spec.volumes[0].iscsi",
                "spec.template.spec.volumes[3].emptyDir.medium",
                "spec.template.spec.containers[0].volumeDevices",
            ]
        );
    }

    #[test]
    fn a_defaulted_pod_is_not_warned_about() {
        let v = json!({"apiVersion":"v1","kind":"Pod","metadata":{"name":"a"},"spec":{
            "securityContext":{"fsGroup":1,"fsGroupChangePolicy":"Always","supplementalGroupsPolicy":"Strict"},
            "containers":[{"name":"a","image":"b","ports":[{"containerPort":1}],"resources":{"limits":{"cpu":1}},"tty":true,
               "env":[{"name":"a","valueFrom":{"fieldRef":{"fieldPath":"metadata.name"}}}],
               "livenessProbe":{"httpGet":{"port":1}}}],
            "volumes":[{"name":"v","secret":{"secretName":"x","items":[{"key":"a","path":"b"}]}},{"name":"e","emptyDir":{}}]}});
        let (mut o, _) = AnyObject::from_value(Resource::Pod, &v).unwrap();
        o.set_defaults();
        assert_eq!(paths(&o.to_value()), Vec::<String>::new());
    }

    #[test]
    fn missing_features_are_named() {
        let sources = json!([{"podCertificate": {"signerName": "a/b"}}, {"clusterTrustBundle": {"name": "a"}}]);
        let spec = json!({"resourceClaims": [{"name": "a"}], "volumes": [{"projected": {"sources": sources}}]});
        let warnings = unacted(Resource::Pod, &json!({"spec": spec})).join("\n");
        for (version, kind, why) in [
            ("certificates.k8s.io/v1", "PodCertificateRequest", NO_POD_CERTIFICATES),
            ("certificates.k8s.io/v1", "ClusterTrustBundle", NO_TRUST_BUNDLES),
            ("resource.k8s.io/v1", "DeviceTaintRule", NO_DEVICE_ALLOCATION),
        ] {
            assert!(warnings.contains(why), "{warnings}");
            assert!(Resource::from_api_version_kind(version, kind).unwrap_err().to_string().ends_with(why));
        }
    }
}
