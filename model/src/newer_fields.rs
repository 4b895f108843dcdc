//! The fields of recent Kubernetes versions that Trellis accepts and drops.
//!
//! Nearly all are behind feature gates that Kubernetes leaves off, so it drops them too. Trellis warns about each.
//! Release 0.9 cannot store any that 1.36 or 1.37 added, so keeping one needs a feature level.

use std::borrow::Cow;
use std::collections::HashSet;
use std::ptr;

use serde_json::Value;

use crate::resource::Resource;
use crate::warnings::{items, pod_spec_in};

/// `a|b` is either field, and `*` is any key. A step into a list applies to each item.
const POD_SPEC: &[&str] = &[
    // Kubernetes had `workloadRef` only in 1.35.
    "evictionResponders|schedulingGroup|workloadRef",
    "volumes.emptyDir.mode",
    "volumes.configMap|secret|downwardAPI|projected.defaultUser",
    "volumes.configMap|secret|downwardAPI.items.user",
    "volumes.projected.sources.configMap|secret|downwardAPI.items.user",
    "volumes.projected.sources.serviceAccountToken|clusterTrustBundle|podCertificate.user",
    "containers|initContainers|ephemeralContainers.volumeMounts.bindMountOptions",
    "containers|initContainers|ephemeralContainers.livenessProbe|readinessProbe|startupProbe.httpGet.protocol",
    "containers|initContainers|ephemeralContainers.livenessProbe|readinessProbe|startupProbe.grpc.mode",
    "containers|initContainers|ephemeralContainers.lifecycle.postStart|preStop.httpGet.protocol",
];

fn patterns(kind: Resource) -> &'static [&'static str] {
    match kind {
        Resource::CronJob => &["spec.jobTemplate.spec.scheduling"],
        Resource::CSIDriver => &["spec.preventPodSchedulingIfMissing"],
        Resource::CSINode => &["status"],
        Resource::HorizontalPodAutoscaler => &["status.conditions.observedGeneration"],
        Resource::Job => &["spec.scheduling"],
        Resource::Node => &["spec.podPreemptionPolicy", "status.nodeInfo.runningInUserNamespace"],
        Resource::PersistentVolumeClaim => &["status.healthStatus"],
        Resource::Pod => &[
            "status.nodeAllocatableResourceClaimStatuses|volumeHealth",
            "status.*.allocatedResourcesStatus.resources.message",
            "status.*.volumeMounts.volumeStatus",
        ],
        Resource::ResourceClaim => &[
            "spec.devices.requests.exactly|firstAvailable.derivedAttributes",
            "status.allocation.devices.results.skipNodeOperations",
        ],
        Resource::ResourceClaimTemplate => &["spec.spec.devices.requests.exactly|firstAvailable.derivedAttributes"],
        Resource::ResourceSlice => &[
            "spec.partitionTypeAttribute|skipNodeOperations",
            "spec.devices.attributes.*.bools|ints|strings|versions",
            "spec.devices.consumesCounters.compatibilityGroups",
            "spec.devices.nodeAllocatableResources",
        ],
        Resource::StatefulSet => &["spec.volumeClaimTemplates.status.healthStatus"],
        _ => &[],
    }
}

/// The path and value of each such field in a manifest.
pub(crate) fn find(kind: Resource, manifest: &Value) -> Vec<(String, &Value)> {
    let mut found = Vec::new();
    if let Some((spec, path)) = pod_spec_in(kind, manifest) {
        for pattern in POD_SPEC {
            collect(spec, pattern, &|| path.clone(), &mut found);
        }
    }
    for pattern in patterns(kind) {
        collect(manifest, pattern, &String::new, &mut found);
    }
    found
}

/// The manifest without such fields. It is copied only if it has one.
pub(crate) fn without(kind: Resource, manifest: &Value) -> Cow<'_, Value> {
    let dropped: HashSet<_> = find(kind, manifest).into_iter().map(|(_, field)| ptr::from_ref(field)).collect();
    if dropped.is_empty() { Cow::Borrowed(manifest) } else { Cow::Owned(copy_except(manifest, &dropped)) }
}

fn copy_except(value: &Value, dropped: &HashSet<*const Value>) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| copy_except(item, dropped)).collect(),
        Value::Object(fields) => {
            let kept = fields.iter().filter(|(_, field)| !dropped.contains(&ptr::from_ref(*field)));
            Value::Object(kept.map(|(name, field)| (name.clone(), copy_except(field, dropped))).collect())
        }
        scalar => scalar.clone(),
    }
}

/// Every write passes here, so a path is formatted only for a match.
fn collect<'a>(value: &'a Value, pattern: &str, path: &dyn Fn() -> String, found: &mut Vec<(String, &'a Value)>) {
    for (i, item) in items(value) {
        collect(item, pattern, &|| format!("{}[{i}]", path()), found);
    }
    let (names, rest) = pattern.split_once('.').unwrap_or((pattern, ""));
    let Some(fields) = value.as_object() else { return };
    let any = (names == "*").then_some(fields).into_iter().flatten();
    for (name, field) in any.chain(names.split('|').filter_map(|name| fields.get_key_value(name))) {
        let path = || format!("{}.{name}", path()).trim_start_matches('.').to_owned();
        if rest.is_empty() {
            found.push((path(), field));
        } else {
            collect(field, rest, &path, found);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::json;

    use crate::warnings::{findings, rules, unacted};
    use crate::workload::revision_template;
    use crate::{AnyObject, Resource};

    #[test]
    fn a_newer_field_is_dropped_with_one_warning_and_a_misplaced_one_is_unknown() {
        let secret = json!({"defaultUser": 0, "items": [{"key": "a", "mode": 256}, {"key": "b", "user": 1}]});
        let container = json!({"readinessProbe": {"httpGet": {"port": 1, "protocol": "HTTP2"}}});
        let pod = json!({"containers": [container], "volumes": [{"emptyDir": {"mode": 448}}, {"secret": secret}]});
        let job = json!({"spec": {"scheduling": {"a": 1}, "schedulingGroup": {}, "template": {"spec": pod}}});

        let (object, unknown) = AnyObject::from_value(Resource::Job, &job).unwrap();
        assert_eq!(unknown, ["spec.schedulingGroup"]);
        assert_eq!(super::find(Resource::Job, &object.to_value()), []);

        let found = findings(Resource::Job, &job);
        assert!(found.iter().all(|f| f.rule == rules::WARNING && f.message.contains("drops")), "{found:?}");
        let fields: Vec<_> = found.iter().map(|f| f.field.trim_start_matches("spec.template.spec.")).collect();
        let expected = [
            "spec.scheduling",
            "containers[0].readinessProbe.httpGet.protocol",
            "volumes[0].emptyDir.mode",
            "volumes[1].secret.defaultUser",
            "volumes[1].secret.items[1].user",
        ];
        assert_eq!(fields, expected);
    }

    #[test]
    fn a_dropped_field_may_have_any_type() {
        let job = json!({"spec": {"scheduling": 1, "parallelism": "two"}});
        let errors = AnyObject::type_errors(Resource::Job, &job);
        assert_eq!(errors.iter().map(|(field, _)| field).collect::<Vec<_>>(), ["spec.parallelism"]);
    }

    #[test]
    fn a_workload_reference_is_dropped_from_manifests_and_stored_objects() {
        let pod = json!({"spec": {"containers": [], "workloadRef": {"name": "a", "podGroup": "b"}}});
        let (object, unknown) = AnyObject::from_value(Resource::Pod, &pod).unwrap();
        assert!(unknown.is_empty());
        assert_eq!(object.to_value()["spec"], json!({"containers": []}));
        assert_eq!(AnyObject::decode(Resource::Pod, pod.to_string().as_bytes()).unwrap(), object);
        let expected = "spec.workloadRef: Trellis does not support this field, and drops it";
        assert_eq!(unacted(Resource::Pod, &pod), [expected]);
    }

    #[test]
    fn the_template_of_a_revision_has_no_dropped_field() {
        let data = json!({"spec": {"template": {"spec": {"volumes": [{"emptyDir": {"mode": 448}}]}}}});
        assert_eq!(revision_template(&data), Some(json!({"spec": {"volumes": [{"emptyDir": {}}]}})));
    }

    #[test]
    fn the_status_of_an_exported_object_gets_no_warning() {
        let node = json!({"status": {"nodeInfo": {"runningInUserNamespace": true}}});
        let (object, unknown) = AnyObject::from_value(Resource::Node, &node).unwrap();
        assert!(unknown.is_empty());
        assert_eq!(super::find(Resource::Node, &object.to_value()), []);
        assert!(findings(Resource::Node, &node).is_empty());
    }
}
