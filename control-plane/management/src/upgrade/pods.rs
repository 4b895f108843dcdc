//! Finds present and future Pods that the agent of an earlier feature level would mishandle.

use std::path::Path;

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, ReplicationController, Volume, VolumeMount,
};
use trellis_model::resources::is_finished;
use trellis_model::{AnyObject, Typed, batch, restart, storage};
use trellis_store::Store;

use super::verdict::{LEVEL_3, LEVEL_4};
use super::{Audience, MAX_NAMED};
use crate::volumes::snapshot::{get, list};

const BIDIRECTIONAL: &str = "Bidirectional";

/// One sentence for each problem.
pub(super) fn incompatible(store: &Store, level: u32, audience: Audience) -> Vec<String> {
    let kinds = [
        all::<CronJob>,
        all::<DaemonSet>,
        all::<Deployment>,
        all::<StatefulSet>,
        all::<ReplicationController>,
        all::<Job>,
        all::<ReplicaSet>,
        all::<Pod>,
    ];
    describe(store, kinds.into_iter().flat_map(|all| all(store)), level, audience)
}

fn all<T: Typed>(store: &Store) -> Vec<AnyObject> {
    list::<T>(store, None, "").into_iter().map(|item| item.object.into()).collect()
}

fn describe(
    store: &Store,
    objects: impl IntoIterator<Item = AnyObject>,
    level: u32,
    audience: Audience,
) -> Vec<String> {
    if level > LEVEL_4 {
        return Vec::new();
    }
    let (mut restarting, mut nested, mut env_files) = (Vec::new(), Vec::new(), Vec::new());
    let mut nfs = Vec::new();
    for object in objects {
        let Some(pod) = pod_of(&object) else { continue };
        let Some(spec) = &pod.spec else { continue };
        let name = || format!("{} {}/{}", object.kind().name(), object.namespace(), object.name());
        env_files.extend(reads_env_file(spec).then(name));
        nfs.extend(mounts_nfs(store, object.namespace(), spec).then(name));
        if level > LEVEL_3 {
            continue;
        }
        restarting.extend(restart::overriding(spec).next().map(|_| name()));
        nested.extend(has_nested_mount(spec).then(name));
    }
    let found = [
        (restarting, "set a container's restartPolicy or restartPolicyRules; that release ignores them"),
        (nested, "mount a volume inside a Bidirectional mount; that release cannot start such a container"),
        (nfs, "have an NFS volume; that release cannot mount it"),
        (env_files, "use fileKeyRef; that release cannot start such a container"),
    ];
    let present = found.into_iter().filter(|(names, _)| !names.is_empty());
    present
        .map(|(names, problem)| {
            let examples = match audience {
                Audience::Administrator => format!(", such as {},", names[..names.len().min(MAX_NAMED)].join(", ")),
                Audience::Node => String::new(),
            };
            format!("{} Pod(s) or workload(s){examples} {problem}", names.len())
        })
        .collect()
}

/// The Pod itself, or a workload's next one. A Deployment or CronJob stands for the workloads that it owns.
fn pod_of(object: &AnyObject) -> Option<Pod> {
    let mut owners = object.meta().owner_references.iter().flatten();
    let is_copy = owners.any(|owner| matches!(owner.kind.as_str(), "Deployment" | "CronJob"));
    match object {
        AnyObject::Pod(pod) => (!is_finished(pod)).then(|| Pod::clone(pod)),
        AnyObject::Job(job) if batch::finished(job).is_some() => None,
        AnyObject::Job(_) | AnyObject::ReplicaSet(_) if is_copy => None,
        workload => Some(Pod { spec: Some(workload.pod_spec()?.clone()), ..Pod::default() }),
    }
}

fn mounts_nfs(store: &Store, namespace: &str, spec: &PodSpec) -> bool {
    let bound_volume = |volume: &Volume| {
        let claim =
            get::<PersistentVolumeClaim>(store, namespace, &volume.persistent_volume_claim.as_ref()?.claim_name)?;
        get::<PersistentVolume>(store, "", storage::volume_name(&claim.object)?)?.object.spec
    };
    let mut volumes = spec.volumes.iter().flatten();
    volumes.any(|volume| volume.nfs.is_some() || bound_volume(volume).is_some_and(|bound| bound.nfs.is_some()))
}

fn reads_env_file(spec: &PodSpec) -> bool {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut sources = containers.flat_map(|c| c.env.iter().flatten()).filter_map(|env| env.value_from.as_ref());
    sources.any(|source| source.file_key_ref.is_some())
}

fn has_nested_mount(spec: &PodSpec) -> bool {
    spec.containers.iter().chain(spec.init_containers.iter().flatten()).any(|container| {
        let mounts = container.volume_mounts.as_deref().unwrap_or_default();
        let mut shared = mounts.iter().filter(|mount| is_shared(mount));
        shared.any(|outer| mounts.iter().any(|inner| inner != outer && covers_part_of(spec, inner, outer)))
    })
}

/// An inner mount that repeats what the outer one shows at that path does not count.
fn covers_part_of(spec: &PodSpec, inner: &VolumeMount, outer: &VolumeMount) -> bool {
    let Ok(inside) = Path::new(&inner.mount_path).strip_prefix(&outer.mount_path) else { return false };
    let sources = host_path(spec, outer).zip(host_path(spec, inner));
    !(is_shared(inner) && sources.is_some_and(|(outer, inner)| outer.join(inside) == inner))
}

fn is_shared(mount: &VolumeMount) -> bool {
    mount.mount_propagation.as_deref() == Some(BIDIRECTIONAL)
}

fn host_path<'a>(spec: &'a PodSpec, mount: &VolumeMount) -> Option<&'a Path> {
    let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
    Some(Path::new(&volume.host_path.as_ref()?.path))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trellis_model::Resource;

    use super::*;

    #[test]
    fn a_workload_counts_while_it_can_create_pods() -> anyhow::Result<()> {
        let template = json!({"spec": {"containers": [{"name": "c", "restartPolicy": "Never"}]}});
        let spec = json!({"replicas": 0, "selector": {}, "template": template});
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "u", "controller": true});
        let complete = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        for (kind, mut manifest, count) in [
            (Resource::Pod, template, 1),
            (Resource::CronJob, json!({"spec": {"schedule": "@daily", "jobTemplate": {"spec": spec}}}), 1),
            (Resource::Deployment, json!({"spec": spec}), 1),
            (Resource::ReplicaSet, json!({"spec": spec}), 1),
            (Resource::ReplicaSet, json!({"spec": spec, "metadata": {"ownerReferences": [owner]}}), 0),
            (Resource::Job, json!({"spec": spec, "status": complete}), 0),
        ] {
            manifest["metadata"]["name"] = "payroll".into();
            let object = AnyObject::decode(kind, manifest.to_string().as_bytes())?;
            for (audience, is_named) in [(Audience::Administrator, count > 0), (Audience::Node, false)] {
                let found = describe(&Store::default(), [object.clone()], LEVEL_3, audience);
                assert_eq!((found.len(), found.concat().contains("payroll")), (count, is_named), "{manifest}");
            }
        }
        Ok(())
    }

    #[test]
    fn variables_from_files_prevent_a_rollback_only_below_level_5() -> anyhow::Result<()> {
        let variable = json!({"name": "A", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "p", "key": "A"}}});
        for (env, count) in [(json!([]), 0), (json!([variable]), 1)] {
            let container = json!({"name": "c", "restartPolicy": "Never", "env": env});
            let manifest = json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}});
            let pod = AnyObject::decode(Resource::Pod, manifest.to_string().as_bytes())?;
            let found = [4, 5].map(|level| describe(&Store::default(), [pod.clone()], level, Audience::Node).len());
            assert_eq!(found, [count, 0]);
        }
        Ok(())
    }

    #[test]
    fn only_a_mount_that_changes_a_bidirectional_one_is_nested() -> serde_json::Result<()> {
        for (path, source, propagation, expected) in [
            ("/kubelet2", "/other", "None", false),
            ("/kubelet/pods", "/host/pods", BIDIRECTIONAL, false),
            ("/kubelet/pods", "/host/pods", "None", true),
            ("/kubelet/pods", "/other", BIDIRECTIONAL, true),
        ] {
            let mounts = json!([{"name": "a", "mountPath": "/kubelet", "mountPropagation": BIDIRECTIONAL},
                {"name": "b", "mountPath": path, "mountPropagation": propagation}]);
            let spec = json!({"containers": [{"name": "c", "volumeMounts": mounts}],
                "volumes": [{"name": "a", "hostPath": {"path": "/host"}}, {"name": "b", "hostPath": {"path": source}}]});
            assert_eq!(has_nested_mount(&serde_json::from_value(spec)?), expected, "{path} {source} {propagation}");
        }
        Ok(())
    }
}
