//! Rules for resizing a Pod in place.

use k8s_openapi::api::core::v1::{Container, Pod};

use crate::field::{FieldError, Path};
use crate::pod_resources;
use crate::quota::parsed;
use crate::resources::qos_class;

pub(crate) fn update(old: &Pod, new: &Pod, out: &mut Vec<FieldError>) {
    let path = Path::new("spec");
    if pod_resources::of_pod(old).is_some() {
        return out.push(FieldError::forbidden(&path, "pods with pod-level resources cannot be resized"));
    }
    let (Some(old), Some(new)) = (pod_resources::effective_spec(old), pod_resources::effective_spec(new)) else {
        return;
    };
    let (old, new) = (&*old, &*new);
    if qos_class(old) != qos_class(new) {
        out.push(FieldError::invalid(&path, qos_class(new), "Pod QOS Class may not change as a result of resizing"));
    }
    for (i, (old, new)) in old.containers.iter().zip(&new.containers).enumerate() {
        container(old, new, true, &path.child("containers").index(i), out);
    }
    for (i, (old, new)) in old.init_containers.iter().flatten().zip(new.init_containers.iter().flatten()).enumerate() {
        let is_sidecar = old.restart_policy.as_deref() == Some("Always");
        let needs_restart =
            new.resize_policy.iter().flatten().any(|policy| policy.restart_policy == "RestartContainer");
        container(old, new, is_sidecar || !needs_restart, &path.child("initContainers").index(i), out);
    }
}

fn container(old: &Container, new: &Container, resizable: bool, path: &Path, out: &mut Vec<FieldError>) {
    let [old, new] = [old, new].map(|container| container.resources.clone().unwrap_or_default());
    for (side, old, new) in [("requests", old.requests, new.requests), ("limits", old.limits, new.limits)] {
        let (old, new) = (parsed(old.as_ref()), parsed(new.as_ref()));
        let added = new.keys().filter(|name| !old.contains_key(*name));
        for name in old.keys().chain(added).filter(|name| old.get(*name) != new.get(*name)) {
            let why = match name.as_str() {
                _ if !resizable => "a non-sidecar init container cannot be resized with the policy RestartContainer",
                "cpu" | "memory" if new.contains_key(name) => continue,
                "cpu" | "memory" => "resource requests and limits cannot be removed",
                _ => "only cpu and memory resources are mutable",
            };
            out.push(FieldError::forbidden(&path.child("resources").child(side).key(name), why));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn an_init_container_is_resized_only_without_a_restart() {
        for (restart, resize, allowed) in
            [(None, "NotRequired", true), (None, "RestartContainer", false), (Some("Always"), "RestartContainer", true)]
        {
            let pod = |cpu: &str| -> Pod {
                let init = json!({"name": "i", "restartPolicy": restart, "resources": {"requests": {"cpu": cpu}},
                    "resizePolicy": [{"resourceName": "cpu", "restartPolicy": resize}]});
                serde_json::from_value(json!({"spec": {"containers": [], "initContainers": [init]}})).unwrap()
            };
            let mut problems = Vec::new();
            update(&pod("1"), &pod("2"), &mut problems);
            assert_eq!(problems.is_empty(), allowed, "{restart:?}, {resize}: {problems:?}");
        }
    }
}
