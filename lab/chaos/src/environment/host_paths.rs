//! The application's `hostPath` and `local` volumes that are not on their node's disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use trellis_model::k8s_openapi::api::core::v1::{HostPathVolumeSource, PersistentVolume, Pod, Volume};

use crate::{
    backend::{ChaosTarget, Durability},
    objects::{self, Workload},
    record::OffDiskPath,
};

pub(crate) fn find<'a>(
    lab: &dyn ChaosTarget,
    pods: impl Iterator<Item = &'a Pod>,
    volumes: &[PersistentVolume],
) -> BTreeSet<OffDiskPath> {
    let mut uses = BTreeSet::new();
    for pod in pods {
        let mut paths = writable_paths(pod, volumes);
        for shared in lab.topology().mounts.iter().filter(|mount| !mount.read_only) {
            // A volume includes the mounts below it.
            if paths.iter().any(|path| shared.node.starts_with(path)) {
                paths.push(shared.node.clone());
            }
        }
        uses.extend(paths.into_iter().map(|path| (objects::node_of(pod), path, Workload::of(pod))));
    }
    let classified = uses.into_iter().map(|(node, path, workload)| {
        let durability = lab.durability(node, &resolve(lab, node, &path));
        OffDiskPath { workload, path, durability }
    });
    classified.filter(|found| found.durability != Durability::Disk).collect()
}

/// Follows the node's symbolic links, such as `/var/run`, if the node answers.
fn resolve(lab: &dyn ChaosTarget, node: &str, path: &Path) -> PathBuf {
    let Some(lab) = lab.as_lab() else { return path.to_owned() };
    match lab.run(node, &["realpath", "-m", "--", &path.to_string_lossy()], &BTreeMap::new()) {
        Ok(output) if output.code == 0 => output.stdout.trim_end_matches('\n').into(),
        _ => path.to_owned(),
    }
}

fn writable_paths(pod: &Pod, persistent: &[PersistentVolume]) -> Vec<PathBuf> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let mut paths = Vec::new();
    for mount in mounts.filter(|mount| mount.read_only != Some(true)) {
        let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name);
        if let Some(source) = volume.and_then(|volume| path_on_node(pod, volume, persistent)) {
            let mut path = PathBuf::from(source);
            path.extend(&mount.sub_path);
            paths.push(path);
        }
    }
    paths
}

fn path_on_node<'a>(pod: &Pod, volume: &'a Volume, persistent: &'a [PersistentVolume]) -> Option<&'a str> {
    if let Some(source) = &volume.host_path {
        return data_path(source);
    }
    let claim = match &volume.ephemeral {
        Some(_) => format!("{}-{}", pod.metadata.name.as_ref()?, volume.name),
        None => volume.persistent_volume_claim.as_ref()?.claim_name.clone(),
    };
    let bound = persistent.iter().filter_map(|volume| volume.spec.as_ref()).find(|spec| {
        let bound_to = spec.claim_ref.as_ref();
        bound_to.is_some_and(|to| to.name.as_ref() == Some(&claim) && to.namespace == pod.metadata.namespace)
    })?;
    match &bound.local {
        Some(local) => Some(&local.path),
        None => data_path(bound.host_path.as_ref()?),
    }
}

fn data_path(source: &HostPathVolumeSource) -> Option<&str> {
    let is_special = matches!(source.type_.as_deref(), Some("Socket" | "CharDevice" | "BlockDevice"));
    (!is_special).then_some(source.path.as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::typed;

    #[test]
    fn writable_paths_are_found_in_the_pod_and_behind_its_claims() {
        let volume = |namespace: &str, claim: &str, source: &str, path: &str| {
            let spec = json!({"claimRef": {"namespace": namespace, "name": claim}, source: {"path": path}});
            typed(&json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {}, "spec": spec}))
        };
        let volumes = [
            volume("other", "a", "hostPath", "/other"),
            volume("shop", "a", "hostPath", "/tmp/a"),
            volume("shop", "b", "local", "/run/b"),
        ];
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": "shop"}, "spec": {
            "containers": [{"name": "c", "volumeMounts": [{"name": "a"}, {"name": "b"}, {"name": "socket"},
                {"name": "logs", "readOnly": true}, {"name": "logs", "subPath": "trellis"}]}],
            "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "a"}},
                {"name": "b", "persistentVolumeClaim": {"claimName": "b"}},
                {"name": "socket", "hostPath": {"path": "/run/s", "type": "Socket"}},
                {"name": "logs", "hostPath": {"path": "/var/log"}}]}});
        let found = writable_paths(&typed(&pod), &volumes);
        assert_eq!(found, ["/tmp/a", "/run/b", "/var/log/trellis"].map(PathBuf::from));
    }
}
