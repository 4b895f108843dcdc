//! Defaults of Pods and Pod templates.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, DownwardAPIVolumeFile, EnvVar, EphemeralContainer, HTTPGetAction, LocalObjectReference, Pod, PodSpec,
    PodTemplateSpec, Probe, Toleration, Volume,
};

use super::text;
use crate::taints;

/// Seconds that a Pod may take to end, as in Kubernetes.
const GRACE_SECONDS: i64 = 30;
/// Mode of files from ConfigMaps and Secrets: 0644.
const FILE_MODE: i32 = 0o644;
/// Seconds that a Pod stays on a node that is not ready or unreachable, as in Kubernetes.
const TOLERATION_SECONDS: i64 = 300;

pub(crate) fn pod(o: &mut Pod) {
    let Some(spec) = o.spec.as_mut() else { return };
    pod_spec(spec);
    // A template keeps a negative value.
    if spec.termination_grace_period_seconds.is_some_and(i64::is_negative) {
        spec.termination_grace_period_seconds = Some(1);
    }
    host_ports(spec);
    spec.enable_service_links.get_or_insert(true);
    for c in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        requests_from_limits(c);
    }
    spec.ephemeral_containers.iter_mut().flatten().for_each(ephemeral_container);
    tolerate_lost_node(spec, TOLERATION_SECONDS);
}

pub(crate) fn template(template: &mut PodTemplateSpec) {
    if let Some(spec) = &mut template.spec {
        pod_spec(spec);
    }
}

/// What a Pod and a Pod template have in common.
pub(crate) fn pod_spec(spec: &mut PodSpec) {
    text(&mut spec.dns_policy, "ClusterFirst");
    text(&mut spec.restart_policy, "Always");
    text(&mut spec.scheduler_name, "default-scheduler");
    spec.termination_grace_period_seconds.get_or_insert(GRACE_SECONDS);
    spec.security_context.get_or_insert_default();
    // One without a name names none, as templates write it whose value was not set.
    let named = |all: Vec<LocalObjectReference>| all.into_iter().filter(|s| !s.name.is_empty()).collect::<Vec<_>>();
    spec.image_pull_secrets = spec.image_pull_secrets.take().map(named).filter(|all| !all.is_empty());
    for c in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        container(c);
    }
    for v in spec.volumes.iter_mut().flatten() {
        volume(v);
    }
}

/// [`tolerate_lost_node`] for 300 s, or for no time if `replaced`.
pub fn tolerations(spec: &mut PodSpec, replaced: bool) {
    tolerate_lost_node(spec, if replaced { 0 } else { TOLERATION_SECONDS });
}

/// Adds the tolerations of a lost node, unless the Pod has its own.
pub fn tolerate_lost_node(spec: &mut PodSpec, seconds: i64) {
    for key in [taints::NOT_READY, taints::UNREACHABLE] {
        let list = spec.tolerations.get_or_insert_default();
        let has_own = list.iter().any(|t| {
            let own_key = t.key.as_deref().unwrap_or_default();
            let effect = t.effect.as_deref().unwrap_or_default();
            (own_key == key || own_key.is_empty()) && (effect == taints::NO_EXECUTE || effect.is_empty())
        });
        if !has_own {
            list.push(Toleration {
                key: Some(key.to_owned()),
                operator: Some("Exists".to_owned()),
                effect: Some(taints::NO_EXECUTE.to_owned()),
                toleration_seconds: Some(seconds),
                ..Default::default()
            });
        }
    }
}

/// `Always` for `:latest`, be a digest behind it or not, and for neither tag nor digest, else
/// `IfNotPresent`.
pub fn image_pull_policy(image: &str) -> &'static str {
    let last = image.rsplit('/').next().unwrap_or(image);
    let (name, digest) = last.split_once('@').map_or((last, None), |(name, digest)| (name, Some(digest)));
    match (name.split_once(':'), digest) {
        (Some((_, "latest")), _) | (None, None) => "Always",
        _ => "IfNotPresent",
    }
}

/// In the host's network each port is the host's. Of Pods only: a template is kept as it was
/// written.
fn host_ports(spec: &mut PodSpec) {
    if spec.host_network != Some(true) {
        return;
    }
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    for p in containers.flat_map(|c| c.ports.iter_mut().flatten()) {
        if p.host_port.unwrap_or(0) == 0 {
            p.host_port = Some(p.container_port);
        }
    }
}

fn container(c: &mut Container) {
    let policy = image_pull_policy(c.image.as_deref().unwrap_or_default());
    text(&mut c.image_pull_policy, policy);
    text(&mut c.termination_message_path, "/dev/termination-log");
    text(&mut c.termination_message_policy, "File");
    c.resources.get_or_insert_default();
    for p in c.ports.iter_mut().flatten() {
        text(&mut p.protocol, "TCP");
    }
    for e in c.env.iter_mut().flatten() {
        env(e);
    }
    let probes = [&mut c.liveness_probe, &mut c.readiness_probe, &mut c.startup_probe];
    for p in probes.into_iter().flatten() {
        probe(p);
    }
    if let Some(l) = &mut c.lifecycle {
        for h in [&mut l.post_start, &mut l.pre_stop].into_iter().flatten() {
            if let Some(get) = &mut h.http_get {
                http_get(get);
            }
        }
    }
}

fn ephemeral_container(c: &mut EphemeralContainer) {
    let mut defaulted = crate::ephemeral::as_container(c);
    container(&mut defaulted);
    c.env = defaulted.env;
    c.image_pull_policy = defaulted.image_pull_policy;
    c.resources = defaulted.resources;
    c.termination_message_path = defaulted.termination_message_path;
    c.termination_message_policy = defaulted.termination_message_policy;
}

fn env(e: &mut EnvVar) {
    if let Some(f) = e.value_from.as_mut().and_then(|v| v.field_ref.as_mut()) {
        text(&mut f.api_version, "v1");
    }
}

fn probe(p: &mut Probe) {
    let number = |field: &mut Option<i32>, default: i32| {
        if field.unwrap_or(0) == 0 {
            *field = Some(default);
        }
    };
    number(&mut p.timeout_seconds, 1);
    number(&mut p.period_seconds, 10);
    number(&mut p.success_threshold, 1);
    number(&mut p.failure_threshold, 3);
    if let Some(get) = &mut p.http_get {
        http_get(get);
    }
    if let Some(grpc) = &mut p.grpc {
        grpc.service.get_or_insert_default();
    }
}

fn http_get(get: &mut HTTPGetAction) {
    text(&mut get.path, "/");
    text(&mut get.scheme, "HTTP");
}

/// A request that is not given is the limit.
fn requests_from_limits(c: &mut Container) {
    let Some(r) = &mut c.resources else { return };
    let Some(limits) = &r.limits else { return };
    let requests = r.requests.get_or_insert_with(BTreeMap::new);
    for (name, amount) in limits {
        requests.entry(name.clone()).or_insert_with(|| amount.clone());
    }
}

fn volume(v: &mut Volume) {
    let files = |list: &mut Option<Vec<DownwardAPIVolumeFile>>| {
        for f in list.iter_mut().flatten().filter_map(|f| f.field_ref.as_mut()) {
            text(&mut f.api_version, "v1");
        }
    };
    if has_no_source(v) {
        v.empty_dir = Some(Default::default());
    }
    if let Some(template) = v.ephemeral.as_mut().and_then(|source| source.volume_claim_template.as_mut()) {
        super::claim_spec(&mut template.spec);
    }
    if let Some(s) = &mut v.image {
        text(&mut s.pull_policy, image_pull_policy(s.reference.as_deref().unwrap_or_default()));
    }
    if let Some(s) = &mut v.secret {
        s.default_mode.get_or_insert(FILE_MODE);
    }
    if let Some(s) = &mut v.config_map {
        s.default_mode.get_or_insert(FILE_MODE);
    }
    if let Some(s) = &mut v.host_path {
        s.type_.get_or_insert_default();
    }
    if let Some(s) = &mut v.downward_api {
        s.default_mode.get_or_insert(FILE_MODE);
        files(&mut s.items);
    }
    if let Some(s) = &mut v.projected {
        s.default_mode.get_or_insert(FILE_MODE);
        for source in s.sources.iter_mut().flatten() {
            if let Some(t) = &mut source.service_account_token {
                t.expiration_seconds.get_or_insert(3600);
            }
            if let Some(d) = &mut source.downward_api {
                files(&mut d.items);
            }
        }
    }
}

fn has_no_source(v: &Volume) -> bool {
    *v == Volume { name: v.name.clone(), ..Default::default() }
}
