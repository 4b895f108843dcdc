//! What the machine needs to know of a Pod's spec, and nothing else of it.
use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use std::time::Duration;
use trellis_model::{Quantity, pod_resources, restart::Rules};

/// Kubernetes' default for `spec.terminationGracePeriodSeconds`.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(30);

/// The `restartPolicy` of a Pod or a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPolicy {
    /// Whatever ended is started again.
    Always,
    /// Only what failed is started again.
    OnFailure,
    /// Nothing is started again.
    Never,
}

impl RestartPolicy {
    fn parse(text: Option<&str>) -> Option<Self> {
        match text? {
            "Always" => Some(Self::Always),
            "OnFailure" => Some(Self::OnFailure),
            "Never" => Some(Self::Never),
            _ => None,
        }
    }
}

/// What part a container plays.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Runs to its end before the next one starts.
    Init,
    /// An init container with `restartPolicy: Always`: starts in order, runs beside the others.
    Sidecar,
    /// One of `spec.containers`.
    Main,
    /// One of `spec.ephemeralContainers`: runs once, and affects neither phase nor readiness.
    Ephemeral,
}

impl Role {
    /// Whether it is one of `spec.initContainers`.
    pub fn is_init(self) -> bool {
        matches!(self, Self::Init | Self::Sidecar)
    }
}

/// A container as the machine sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerPlan {
    /// Its name, unique in the Pod.
    pub name: String,
    /// Its part.
    pub role: Role,
    /// Overrides the Pod's policy.
    pub restart: Option<RestartPolicy>,
    /// Checked before either policy.
    pub restart_rules: Rules,
    /// The image reference as written in the spec.
    pub image: String,
    /// The request and limit of each resource whose `resizePolicy` is `RestartContainer`.
    pub fixed_resources: Vec<[Option<Quantity>; 2]>,
    /// Has a startup probe.
    pub startup_probe: bool,
    /// Has a readiness probe.
    pub readiness_probe: bool,
    /// Has a liveness probe.
    pub liveness_probe: bool,
    /// The grace period after the startup probe has failed, if that has its own.
    pub startup_grace: Option<Duration>,
    /// The same for the liveness probe.
    pub liveness_grace: Option<Duration>,
    /// Has a postStart hook.
    pub post_start: bool,
    /// Has a preStop hook.
    pub pre_stop: bool,
}

/// A Pod as the machine sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodPlan {
    /// metadata.uid
    pub uid: String,
    /// metadata.namespace
    pub namespace: String,
    /// metadata.name
    pub name: String,
    /// What happens to containers that end.
    pub restart: RestartPolicy,
    /// Uses the node's own network: nothing to attach.
    pub host_network: bool,
    /// From SIGTERM to SIGKILL.
    pub grace: Duration,
    /// `spec.activeDeadlineSeconds`.
    pub active_deadline: Option<Duration>,
    /// Init containers in order, then the regular ones, then the ephemeral ones.
    pub containers: Vec<ContainerPlan>,
}

impl PodPlan {
    /// Reads the plan out of an object.
    pub fn from_pod(pod: &Pod) -> Self {
        let meta = &pod.metadata;
        let spec = pod.spec.as_ref();
        let mut containers = Vec::new();
        for c in spec.and_then(|s| s.init_containers.as_deref()).unwrap_or_default() {
            let role = match c.restart_policy.as_deref() {
                Some("Always") => Role::Sidecar,
                _ => Role::Init,
            };
            containers.push(container(pod, c, role));
        }
        for c in spec.map(|s| s.containers.as_slice()).unwrap_or_default() {
            containers.push(container(pod, c, Role::Main));
        }
        containers.extend(
            spec.into_iter()
                .flat_map(trellis_model::ephemeral::containers)
                .map(|c| container(pod, &c, Role::Ephemeral)),
        );
        Self {
            uid: meta.uid.clone().unwrap_or_default(),
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            restart: RestartPolicy::parse(spec.and_then(|s| s.restart_policy.as_deref()))
                .unwrap_or(RestartPolicy::Always),
            host_network: spec.and_then(|s| s.host_network).unwrap_or(false),
            grace: spec.and_then(|s| s.termination_grace_period_seconds).map_or(DEFAULT_GRACE, seconds),
            active_deadline: spec.and_then(|s| s.active_deadline_seconds).map(seconds),
            containers,
        }
    }
}

/// Whole seconds of an API field; negative ones count as none.
pub fn seconds(value: i64) -> Duration {
    Duration::from_secs(u64::try_from(value).unwrap_or(0))
}

/// A container without a limit of its own has the Pod-level one.
fn fixed_resources(pod: &Pod, c: &Container) -> Vec<[Option<Quantity>; 2]> {
    let fixed = c.resize_policy.iter().flatten().filter(|policy| policy.restart_policy == "RestartContainer");
    let amounts = |name: &String| {
        let resources = c.resources.clone().unwrap_or_default();
        let shared = pod_resources::of_pod(pod).and_then(|shared| shared.limits.clone());
        let [request, limit, pod_limit] =
            [resources.requests, resources.limits, shared].map(|map| Quantity::try_from(map?.get(name)?).ok());
        [request, limit.or(pod_limit)]
    };
    fixed.map(|policy| amounts(&policy.resource_name)).collect()
}

fn container(pod: &Pod, c: &Container, role: Role) -> ContainerPlan {
    // Probes of ordinary init containers are refused by validation; ignoring them keeps the
    // machine's rule simple: only what runs beside the others is probed.
    let probed = role != Role::Init;
    let grace = |probe: &Option<Probe>| probe.as_ref()?.termination_grace_period_seconds.map(seconds);
    ContainerPlan {
        name: c.name.clone(),
        role,
        restart: RestartPolicy::parse(c.restart_policy.as_deref()),
        restart_rules: Rules::of(c),
        image: c.image.clone().unwrap_or_default(),
        fixed_resources: fixed_resources(pod, c),
        startup_probe: probed && c.startup_probe.is_some(),
        readiness_probe: probed && c.readiness_probe.is_some(),
        liveness_probe: probed && c.liveness_probe.is_some(),
        startup_grace: grace(&c.startup_probe),
        liveness_grace: grace(&c.liveness_probe),
        post_start: c.lifecycle.as_ref().is_some_and(|l| l.post_start.is_some()),
        pre_stop: c.lifecycle.as_ref().is_some_and(|l| l.pre_stop.is_some()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_level_limit_restarts_only_containers_that_inherit_it() {
        for (own, restarts) in [(json!({}), true), (json!({"memory": "1Mi"}), false)] {
            let [before, after] = ["1Gi", "2Gi"].map(|limit| {
                let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
                let container = json!({"resizePolicy": policy, "resources": {"limits": own}});
                let spec = json!({"containers": [container], "resources": {"limits": {"memory": limit}}});
                let pod = serde_json::from_value(json!({"spec": spec, "status": {"resources": {}}})).unwrap();
                PodPlan::from_pod(&pod).containers.remove(0).fixed_resources
            });
            assert_eq!(before != after, restarts);
        }
    }
}
