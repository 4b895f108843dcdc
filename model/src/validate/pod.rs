//! Rules for Pods and Pod templates.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec, Toleration};

use super::common::{at_most_bytes, name_or_empty, within};
use super::{complain, container, dns, meta, one_of, security, volume};
use crate::field::{FieldError, Path};
use crate::names;

pub(crate) fn pod(o: &Pod, out: &mut Vec<FieldError>) {
    crate::disk_io::validate(o.metadata.annotations.as_ref(), &Path::new("metadata.annotations"), out);
    crate::node_loss::validate(o.metadata.annotations.as_ref(), &Path::new("metadata.annotations"), out);
    let path = Path::new("spec");
    match &o.spec {
        Some(s) => pod_spec(s, true, &path, out),
        None => out.push(FieldError::required(&path, "")),
    }
}

pub(crate) fn template(t: &PodTemplateSpec, path: &Path, out: &mut Vec<FieldError>) {
    if let Some(m) = &t.metadata {
        meta::labels(m.labels.as_ref(), &path.child("metadata").child("labels"), out);
        crate::disk_io::validate(m.annotations.as_ref(), &path.child("metadata").child("annotations"), out);
        crate::node_loss::validate(m.annotations.as_ref(), &path.child("metadata").child("annotations"), out);
        meta::annotations(m.annotations.as_ref(), &path.child("metadata").child("annotations"), out);
    }
    if t.spec.as_ref().and_then(|s| s.ephemeral_containers.as_ref()).is_some_and(|e| !e.is_empty()) {
        let p = path.child("spec").child("ephemeralContainers");
        out.push(FieldError::forbidden(&p, "ephemeral containers not allowed in pod template"));
    }
    match &t.spec {
        Some(s) => pod_spec(s, false, &path.child("spec"), out),
        None => out.push(FieldError::required(&path.child("spec"), "")),
    }
}

/// `of_pod`: not of a template, whose Pods get further defaults.
fn pod_spec(s: &PodSpec, of_pod: bool, path: &Path, out: &mut Vec<FieldError>) {
    let volumes = volume::volumes(s.volumes.as_deref().unwrap_or_default(), &path.child("volumes"), out);
    container::containers(s, &volumes, path, out);
    // A template may leave the reference to whoever creates its Pods.
    for (i, v) in s.volumes.iter().flatten().enumerate().filter(|_| of_pod) {
        if v.image.as_ref().is_some_and(|image| image.reference.as_deref().unwrap_or_default().is_empty()) {
            out.push(FieldError::required(&path.child("volumes").index(i).child("image").child("reference"), ""));
        }
    }
    one_of(out, &path.child("restartPolicy"), s.restart_policy.as_deref(), &["Always", "Never", "OnFailure"]);
    dns::dns(s, path, out);
    host_namespaces(s, of_pod, path, out);
    pod_names(s, path, out);
    hostname_override(s, &path.child("hostnameOverride"), out);
    crate::pod_resources::validate(s, path, out);
    meta::labels(s.node_selector.as_ref(), &path.child("nodeSelector"), out);
    let why = "must be between 1 and 2147483647, inclusive";
    within(out, &path.child("activeDeadlineSeconds"), s.active_deadline_seconds, 1..=i64::from(i32::MAX), why);
    for (i, t) in s.tolerations.iter().flatten().enumerate() {
        toleration(t, &path.child("tolerations").index(i), out);
    }
    security::pod(s, &path.child("securityContext"), out);
    security::user_namespace(s, path, out);
    gates(s, path, out);
    super::scheduling::scheduling(s, path, out);
    super::os::os(s, path, out);
    super::quantities(s.overhead.as_ref(), &path.child("overhead"), out);
    if s.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty()) {
        let why = "Trellis does not allocate devices, so a Pod that needs a resource claim cannot run";
        out.push(FieldError::forbidden(&path.child("resourceClaims"), why));
    }
}

fn gates(s: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    let mut seen = BTreeSet::new();
    for (i, gate) in s.scheduling_gates.iter().flatten().enumerate() {
        let p = path.child("schedulingGates").index(i);
        complain(out, &p, &gate.name, names::check_qualified_name(&gate.name));
        if !seen.insert(gate.name.as_str()) {
            out.push(FieldError::duplicate(&p, gate.name.as_str()));
        }
    }
    for (i, gate) in s.readiness_gates.iter().flatten().enumerate() {
        let p = path.child("readinessGates").index(i).child("conditionType");
        complain(out, &p, &gate.condition_type, names::check_qualified_name(&gate.condition_type));
    }
}

fn host_namespaces(s: &PodSpec, of_pod: bool, path: &Path, out: &mut Vec<FieldError>) {
    if s.share_process_namespace == Some(true) && s.host_pid == Some(true) {
        out.push(FieldError::invalid(
            &path.child("shareProcessNamespace"),
            true,
            "ShareProcessNamespace and HostPID cannot both be enabled",
        ));
    }
    let mut taken = BTreeSet::new();
    for (i, c) in s.containers.iter().enumerate() {
        for (j, port) in c.ports.iter().flatten().enumerate() {
            let p = path.child("containers").index(i).child("ports").index(j);
            let host = port.host_port.unwrap_or(0);
            if s.host_network == Some(true) && (of_pod || host != 0) && host != port.container_port {
                let m = "must match `containerPort` when `hostNetwork` is true";
                out.push(FieldError::invalid(&p.child("hostPort"), host, m));
            }
            let protocol = port.protocol.clone().unwrap_or_default();
            let key = (host, protocol, port.host_ip.clone().unwrap_or_default());
            let shown = format!("{}/{}/{}", key.1, key.2, key.0);
            if host != 0 && !taken.insert(key) {
                out.push(FieldError::duplicate(&p.child("hostPort"), shown));
            }
        }
    }
}

fn pod_names(s: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    let mut check = |field: &str, value: &Option<String>, rule: fn(&str) -> Vec<String>| {
        name_or_empty(out, &path.child(field), value.as_deref(), rule);
    };
    check("nodeName", &s.node_name, names::check_dns1123_subdomain);
    check("hostname", &s.hostname, names::check_dns1123_label);
    check("subdomain", &s.subdomain, names::check_dns1123_label);
    check("serviceAccountName", &s.service_account_name, names::check_dns1123_subdomain);
    check("priorityClassName", &s.priority_class_name, names::check_dns1123_subdomain);
    check("runtimeClassName", &s.runtime_class_name, names::check_dns1123_subdomain);
    check("schedulerName", &s.scheduler_name, names::check_qualified_name);
}

fn hostname_override(s: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    const MAX_BYTES: usize = 64;
    let Some(name) = &s.hostname_override else { return };
    for (field, value) in [("setHostnameAsFQDN", s.set_hostname_as_fqdn), ("hostNetwork", s.host_network)] {
        if value == Some(true) {
            out.push(FieldError::forbidden(path, &format!("may not be specified when {field} is true")));
        }
    }
    at_most_bytes(out, path, name.len(), MAX_BYTES);
    complain(out, path, name, names::check_dns1123_subdomain(name));
}

pub(crate) fn toleration(t: &Toleration, path: &Path, out: &mut Vec<FieldError>) {
    let get = |o: &Option<String>| o.clone().unwrap_or_default();
    let (key, operator, effect) = (get(&t.key), get(&t.operator), get(&t.effect));
    name_or_empty(out, &path.child("key"), t.key.as_deref(), names::check_qualified_name);
    let p = path.child("operator");
    if key.is_empty() && operator != "Exists" {
        out.push(FieldError::invalid(
            &p,
            operator.as_str(),
            "operator must be Exists when `key` is empty, which means \"match all values and all keys\"",
        ));
    }
    match operator.as_str() {
        "" | "Equal" => {
            let v = get(&t.value);
            complain(out, &p, &v, names::check_label_value(&v));
        }
        "Exists" => {
            if let Some(v) = t.value.as_deref().filter(|v| !v.is_empty()) {
                out.push(FieldError::invalid(&p, v, "value must be empty when `operator` is 'Exists'"));
            }
        }
        other => out.push(FieldError::not_supported(&p, other, &["Equal", "Exists"])),
    }
    if t.toleration_seconds.is_some() && effect != "NoExecute" {
        out.push(FieldError::invalid(
            &path.child("effect"),
            effect.as_str(),
            "effect must be 'NoExecute' when `tolerationSeconds` is set",
        ));
    }
    let effect = Some(effect.as_str()).filter(|e| !e.is_empty());
    one_of(out, &path.child("effect"), effect, super::TAINT_EFFECTS);
}
