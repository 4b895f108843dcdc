//! Rules for ephemeral containers.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{EphemeralContainer, Pod, ResourceRequirements};

use super::common::forbid;
use super::container::container;
use crate::ephemeral::as_container;
use crate::field::{FieldError, Path};

const NOT_ALLOWED: &str = "cannot be set for an Ephemeral Container";

/// Containers can only be appended.
pub(crate) fn update(old: &Pod, new: &Pod, out: &mut Vec<FieldError>) {
    let (Some(old), Some(spec)) = (&old.spec, &new.spec) else { return };
    let [existing, all] = [old, spec].map(|s| s.ephemeral_containers.as_deref().unwrap_or_default());
    let path = Path::new("spec").child("ephemeralContainers");
    if !all.starts_with(existing) {
        out.push(FieldError::forbidden(&path, "existing ephemeral containers may not be changed or removed"));
        return;
    }
    let volumes: BTreeSet<String> = spec.volumes.iter().flatten().map(|v| v.name.clone()).collect();
    let declared = spec.init_containers.iter().flatten().chain(&spec.containers);
    let targets: BTreeSet<&str> = declared.map(|c| c.name.as_str()).collect();
    let mut names = targets.clone();
    names.extend(existing.iter().map(|c| c.name.as_str()));
    for (i, c) in all.iter().enumerate().skip(existing.len()) {
        let path = path.index(i);
        container(&as_container(c), spec, &volumes, &path, out);
        if !names.insert(c.name.as_str()) {
            out.push(FieldError::duplicate(&path.child("name"), c.name.as_str()));
        }
        if let Some(target) = &c.target_container_name
            && !target.is_empty()
            && !targets.contains(target.as_str())
        {
            out.push(FieldError::not_found(&path.child("targetContainerName"), target));
        }
        forbidden_fields(c, &path, out);
    }
}

/// An ephemeral container gets no resources and takes no part in the Pod's lifecycle.
fn forbidden_fields(c: &EphemeralContainer, path: &Path, out: &mut Vec<FieldError>) {
    let has_resources = |r: &ResourceRequirements| {
        r.limits.iter().chain(&r.requests).any(|amounts| !amounts.is_empty()) || has_items(r.claims.as_deref())
    };
    let set = [
        ("ports", has_items(c.ports.as_deref())),
        ("resources", c.resources.as_ref().is_some_and(has_resources)),
        ("resizePolicy", has_items(c.resize_policy.as_deref())),
        ("restartPolicy", c.restart_policy.is_some()),
        ("restartPolicyRules", has_items(c.restart_policy_rules.as_deref())),
        ("lifecycle", c.lifecycle.is_some()),
        ("livenessProbe", c.liveness_probe.is_some()),
        ("readinessProbe", c.readiness_probe.is_some()),
        ("startupProbe", c.startup_probe.is_some()),
    ];
    forbid(out, path, &set, NOT_ALLOWED);
    for (i, mount) in c.volume_mounts.iter().flatten().enumerate() {
        for (field, value) in [("subPath", &mount.sub_path), ("subPathExpr", &mount.sub_path_expr)] {
            if value.as_ref().is_some_and(|text| !text.is_empty()) {
                out.push(FieldError::forbidden(&path.child("volumeMounts").index(i).child(field), NOT_ALLOWED));
            }
        }
    }
}

fn has_items<T>(list: Option<&[T]>) -> bool {
    list.is_some_and(|list| !list.is_empty())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn pod(ephemeral: Value) -> Pod {
        let spec = json!({"containers": [{"name": "app", "image": "a"}], "ephemeralContainers": ephemeral,
            "volumes": [{"name": "data", "image": {"reference": "data:1"}}]});
        let mut pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        crate::defaults::pod::pod(&mut pod);
        pod
    }

    fn errors(check: fn(&Pod, &Pod, &mut Vec<FieldError>), ephemeral: Value) -> String {
        let mut out = Vec::new();
        check(&pod(json!([{"name": "first", "image": "a"}])), &pod(ephemeral), &mut out);
        out.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn additions_are_validated() {
        let mount = |name: &str, sub: &str| json!([{"name": name, "mountPath": "/d", "subPath": sub}]);
        for (field, value, expected) in [
            ("targetContainerName", json!("app"), ""),
            ("volumeMounts", mount("data", ""), ""),
            ("targetContainerName", json!("first"), "[1].targetContainerName: Not found"),
            ("name", json!("app"), "[1].name: Duplicate"),
            ("name", json!("first"), "[1].name: Duplicate"),
            ("image", json!(""), "[1].image: Required"),
            ("ports", json!([{"containerPort": 80}]), "[1].ports: Forbidden"),
            ("resources", json!({"limits": {"cpu": "1"}}), "[1].resources: Forbidden"),
            ("volumeMounts", mount("data", "x"), "[1].volumeMounts[0].subPath: Forbidden"),
            ("volumeMounts", mount("other", ""), "[1].volumeMounts[0].name: Not found"),
        ] {
            let mut added = json!({"name": "second", "image": "b"});
            added[field] = value;
            let found = errors(update, json!([{"name": "first", "image": "a"}, added]));
            assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{field}: {found}");
        }
    }

    #[test]
    fn only_the_subresource_adds_and_nothing_changes_or_removes() {
        for list in [json!([]), json!([{"name": "first", "image": "b"}])] {
            assert!(errors(update, list).contains("may not be changed or removed"));
        }
        let longer = json!([{"name": "first", "image": "a"}, {"name": "second", "image": "b"}]);
        assert!(errors(crate::validate::pod_update::update, longer).contains("spec.ephemeralContainers"));
    }

    #[test]
    fn pull_policies_default_by_tag() {
        let spec = pod(json!([{"name": "first", "image": "a"}])).spec.unwrap();
        assert_eq!(spec.ephemeral_containers.unwrap()[0].image_pull_policy.as_deref(), Some("Always"));
        assert_eq!(spec.volumes.unwrap()[0].image.as_ref().unwrap().pull_policy.as_deref(), Some("IfNotPresent"));
    }
}
