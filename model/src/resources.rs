//! What a Pod asks of a node: the effective sums of its containers' requests and limits.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Node, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as K8sQuantity;

use crate::pod_resources;
use crate::quantity::Quantity;

/// Amounts by resource. Values are milli-cores for `cpu`, units (bytes) for all else.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Amounts {
    /// Thousandths of a core.
    pub cpu_milli: i64,
    /// Bytes of memory.
    pub memory_bytes: i64,
    /// Bytes of local storage.
    pub ephemeral_storage_bytes: i64,
    /// Everything else by name, in units.
    pub other: BTreeMap<String, i64>,
}

impl Amounts {
    /// From a `requests`, `limits` or `allocatable` map. Validation has refused what does not
    /// parse; a value that is no quantity counts as nothing.
    pub fn from_map(map: Option<&BTreeMap<String, K8sQuantity>>) -> Self {
        let mut out = Amounts::default();
        for (name, q) in map.into_iter().flatten() {
            let q = Quantity::try_from(q).unwrap_or_default();
            match name.as_str() {
                "cpu" => out.cpu_milli = q.milli(),
                "memory" => out.memory_bytes = q.bytes(),
                "ephemeral-storage" => out.ephemeral_storage_bytes = q.bytes(),
                _ => {
                    out.other.insert(name.clone(), q.value());
                }
            }
        }
        out
    }

    /// Adds each amount.
    pub fn add(&mut self, other: &Amounts) {
        self.merge(other, i64::saturating_add);
    }

    /// Lowers each amount to `most`.
    pub fn cap(&mut self, most: i64) {
        let named = [&mut self.cpu_milli, &mut self.memory_bytes, &mut self.ephemeral_storage_bytes];
        named.into_iter().chain(self.other.values_mut()).for_each(|amount| *amount = most.min(*amount));
    }

    /// Keeps the greater of each amount.
    pub fn max(&mut self, other: &Amounts) {
        self.merge(other, Ord::max);
    }

    fn merge(&mut self, other: &Amounts, f: impl Fn(i64, i64) -> i64) {
        self.cpu_milli = f(self.cpu_milli, other.cpu_milli);
        self.memory_bytes = f(self.memory_bytes, other.memory_bytes);
        self.ephemeral_storage_bytes = f(self.ephemeral_storage_bytes, other.ephemeral_storage_bytes);
        for (k, v) in &other.other {
            let mine = self.other.entry(k.clone()).or_default();
            *mine = f(*mine, *v);
        }
    }
}

/// What the scheduler reserves for a Pod: the sum over its containers and sidecars, or what an
/// init container needs beside the sidecars started before it, whichever is more, plus overhead.
/// A Pod-level request replaces that of the containers; for a stored Pod, pass its [`pod_resources::effective_spec`].
pub fn pod_requests(spec: &PodSpec) -> Amounts {
    total(spec, container_requests(spec), pod_resources::requests(spec).as_ref())
}

/// What the containers request together, without Pod-level requests and overhead.
pub fn container_requests(spec: &PodSpec) -> Amounts {
    effective(spec, |c| Amounts::from_map(c.resources.as_ref().and_then(|r| r.requests.as_ref())))
}

/// The same as [`pod_requests`] of limits: a resource counts only where a container or the Pod limits it.
pub fn pod_limits(spec: &PodSpec) -> Amounts {
    let of_containers = effective(spec, |c| Amounts::from_map(c.resources.as_ref().and_then(|r| r.limits.as_ref())));
    total(spec, of_containers, spec.resources.as_ref().and_then(|r| r.limits.as_ref()))
}

fn total(spec: &PodSpec, mut total: Amounts, pod_level: Option<&BTreeMap<String, K8sQuantity>>) -> Amounts {
    if let Some(list) = pod_level {
        let shared = Amounts::from_map(pod_level);
        if list.contains_key("cpu") {
            total.cpu_milli = shared.cpu_milli;
        }
        if list.contains_key("memory") {
            total.memory_bytes = shared.memory_bytes;
        }
    }
    total.add(&Amounts::from_map(spec.overhead.as_ref()));
    total
}

fn effective(spec: &PodSpec, of: impl Fn(&Container) -> Amounts) -> Amounts {
    let mut sidecars = Amounts::default();
    let mut init_peak = Amounts::default();
    for c in spec.init_containers.iter().flatten() {
        let mut at_this_point = sidecars.clone();
        at_this_point.add(&of(c));
        init_peak.max(&at_this_point);
        if c.restart_policy.as_deref() == Some("Always") {
            sidecars = at_this_point;
        }
    }
    let mut total = sidecars;
    for c in &spec.containers {
        total.add(&of(c));
    }
    total.max(&init_peak);
    total
}

/// What a node lets Pods use.
pub fn node_allocatable(node: &Node) -> Amounts {
    Amounts::from_map(node.status.as_ref().and_then(|s| s.allocatable.as_ref().or(s.capacity.as_ref())))
}

/// Kubernetes' QoS class: who is killed first when memory runs out.
pub fn qos_class(spec: &PodSpec) -> &'static str {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let all: Vec<_> = match pod_resources::of_spec(spec) {
        Some(shared) => vec![Some(shared)],
        None => containers.map(|c| c.resources.as_ref()).collect(),
    };
    let get = |m: Option<&BTreeMap<String, K8sQuantity>>, r: &str| {
        m.and_then(|m| m.get(r)).and_then(|q| Quantity::try_from(q).ok()).filter(|q| !q.is_zero())
    };
    let mut any = false;
    let mut guaranteed = true;
    for res in all {
        for r in ["cpu", "memory"] {
            let requests = res.and_then(|r| r.requests.as_ref());
            let request = get(requests, r);
            let limit = get(res.and_then(|r| r.limits.as_ref()), r);
            any |= request.is_some() || limit.is_some();
            // Defaulting makes a request that is left out equal to the limit; one of 0 reserves nothing.
            let left_out = requests.is_none_or(|all| !all.contains_key(r));
            guaranteed &= limit.is_some() && (left_out || request == limit);
        }
    }
    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

/// Whether the Pod has ended and holds nothing of its node any more.
pub fn is_finished(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).is_some_and(|p| p == "Succeeded" || p == "Failed")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    fn spec(v: serde_json::Value) -> PodSpec {
        serde_json::from_value(v).unwrap()
    }
    fn c(cpu: &str) -> serde_json::Value {
        json!({"name":"x","resources":{"requests":{"cpu":cpu,"memory":"1Mi","example.com/gpu":"1"}}})
    }

    #[test]
    fn init_containers_count_only_by_their_peak() {
        let s = spec(json!({"containers":[c("100m"), c("200m")], "initContainers":[c("1"), c("50m")]}));
        let a = pod_requests(&s);
        assert_eq!((a.cpu_milli, a.memory_bytes, a.other["example.com/gpu"]), (1000, 2 << 20, 2));
        let s = spec(json!({"containers":[c("100m"), c("200m")], "initContainers":[c("250m")]}));
        assert_eq!(pod_requests(&s).cpu_milli, 300);
    }

    #[test]
    fn sidecars_count_beside_what_starts_after_them() {
        let mut side = c("100m");
        side["restartPolicy"] = json!("Always");
        let s = spec(json!({"containers":[c("100m")], "initContainers":[side, c("500m")],
            "overhead":{"cpu":"10m"}}));
        assert_eq!(pod_requests(&s).cpu_milli, 610);
    }

    #[test]
    fn qos() {
        let s = |r: serde_json::Value| spec(json!({"containers":[{"name":"x","resources":r}]}));
        assert_eq!(qos_class(&s(json!({}))), "BestEffort");
        assert_eq!(qos_class(&s(json!({"requests":{"cpu":"1"}}))), "Burstable");
        let full = json!({"limits":{"cpu":"1","memory":"1Gi"},"requests":{"cpu":"1","memory":"1Gi"}});
        assert_eq!(qos_class(&s(full)), "Guaranteed");
        let same = json!({"limits":{"cpu":"1","memory":"1Gi"},"requests":{"cpu":"1000m","memory":"1024Mi"}});
        assert_eq!(qos_class(&s(same)), "Guaranteed");
        assert_eq!(qos_class(&s(json!({"limits":{"cpu":"1","memory":"1Gi"}}))), "Guaranteed");
        let nothing = json!({"limits":{"cpu":"1","memory":"1Gi"},"requests":{"cpu":"0","memory":"0"}});
        assert_eq!(qos_class(&s(nothing)), "Burstable", "it reserves nothing");
    }
}
