//! A Pod's own limits on the disk: `ephemeral-storage`, and the `sizeLimit` of emptyDirs. No I/O.

use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as K8sQuantity;
use trellis_model::quantity::Quantity;
use trellis_model::resources::pod_limits;

use super::usage::{Ephemeral, Written, is_on_disk};

fn limit_of(c: &Container) -> Option<&K8sQuantity> {
    c.resources.as_ref()?.limits.as_ref()?.get("ephemeral-storage")
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    pod.spec.iter().flat_map(|s| s.init_containers.iter().flatten().chain(&s.containers))
}

/// emptyDirs on disk that have a limit.
fn limited_volumes(pod: &Pod) -> impl Iterator<Item = (&str, &K8sQuantity)> {
    let all = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    all.filter_map(|v| {
        let source = v.empty_dir.as_ref().filter(|source| is_on_disk(source))?;
        Some((v.name.as_str(), source.size_limit.as_ref()?))
    })
}

pub(super) fn is_limited(pod: &Pod) -> bool {
    containers(pod).any(|c| limit_of(c).is_some()) || limited_volumes(pod).next().is_some()
}

/// The first limit that a Pod has exceeded, in the kubelet's words.
pub(super) fn exceeded(pod: &Pod, usage: &Ephemeral) -> Option<String> {
    let over = |used: Option<&Written>, limit: &K8sQuantity| {
        let limit = Quantity::try_from(limit).ok().and_then(|q| u64::try_from(q.bytes()).ok()).filter(|l| *l > 0);
        used.zip(limit).is_some_and(|(used, limit)| used.bytes > limit)
    };
    if let Some((name, limit)) = limited_volumes(pod).find(|(name, limit)| over(usage.volumes.get(*name), limit)) {
        return Some(format!("Usage of EmptyDir volume {name:?} exceeds the limit {:?}.", limit.0));
    }
    let too_large = |c: &&Container| limit_of(c).is_some_and(|limit| over(usage.containers.get(&c.name), limit));
    if let Some(c) = containers(pod).find(too_large) {
        let limit = limit_of(c).map_or("", |l| &l.0);
        return Some(format!("Container {} exceeded its local ephemeral storage limit {limit:?}.", c.name));
    }
    let all = u64::try_from(pod_limits(pod.spec.as_ref()?).ephemeral_storage_bytes).unwrap_or(0);
    (all > 0 && usage.total().bytes > all)
        .then(|| format!("Pod ephemeral local storage usage exceeds the total limit of containers {}Mi.", all >> 20))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn each_limit_counts() {
        let pod = |limit: &str, size: &str| -> Pod {
            serde_json::from_value(json!({"spec": {
                "containers": [{"name": "a", "resources": {"limits": {"ephemeral-storage": limit}}}, {"name": "b"}],
                "volumes": [{"name": "v", "emptyDir": {"sizeLimit": size}},
                    {"name": "m", "emptyDir": {"medium": "Memory", "sizeLimit": "1"}}]}}))
            .unwrap()
        };
        let mib = |n: u64| Written { bytes: n << 20, inodes: 1 };
        let usage = Ephemeral {
            containers: [("a".into(), mib(5)), ("b".into(), mib(1))].into(),
            volumes: [("v".into(), mib(10))].into(),
            etc: Written::default(),
        };
        let said = |limit, size| exceeded(&pod(limit, size), &usage).unwrap_or_default();
        assert_eq!(said("20Mi", "10Mi"), "");
        assert_eq!(said("20Mi", "9Mi"), "Usage of EmptyDir volume \"v\" exceeds the limit \"9Mi\".");
        assert_eq!(said("4Mi", "10Mi"), "Container a exceeded its local ephemeral storage limit \"4Mi\".");
        assert!(said("15Mi", "10Mi").contains("the total limit of containers 15Mi"));
        let free: Pod = serde_json::from_value(json!({"spec": {"containers": [{"name": "a"}]}})).unwrap();
        assert!(is_limited(&pod("1Gi", "1Gi")) && !is_limited(&free) && exceeded(&free, &usage).is_none());
    }
}
