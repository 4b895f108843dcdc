//! Finds a Pod's volumes on its node.

use std::{
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use trellis_model::k8s_openapi::api::core::v1::Pod;

use super::{AGENT_PODS_DIRECTORY, containers::Containers, pods_directory};
use crate::{
    Error, Result,
    fault::volume::{Volume, paths_of_mount},
    objects::{self, Metadata},
};

/// The names and paths of the volumes that a fault is for.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VolumePaths(Vec<(String, Location)>);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Location {
    Node(PathBuf),
    /// Under a kubelet, the path on the node depends on the volume's driver, so a container's mount must show it.
    Container {
        container: Containers,
        mount_path: PathBuf,
    },
}

impl Location {
    /// `None` under Trellis. A mount of the whole volume is preferred to that of a `subPath`.
    fn in_container(pod: &Pod, volume: &str) -> Option<Self> {
        let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
        let mut found = Vec::new();
        for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
            let mut statuses = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
            let Some(own) = statuses.find(|status| status.name == container.name) else { continue };
            let id = own.container_id.as_deref().and_then(|id| id.split_once("://"));
            let Some((_, id)) = id.filter(|(runtime, _)| *runtime != "trellis") else { continue };
            let is_stopped = own.state.as_ref().is_none_or(|state| state.running.is_none());
            for mount in container.volume_mounts.iter().flatten().filter(|mount| mount.name == volume) {
                let is_partial = mount.sub_path.is_some() || mount.sub_path_expr.is_some();
                found.push(((is_stopped, is_partial), id, &mount.mount_path));
            }
        }
        let (_, id, path) = found.into_iter().min_by_key(|(rank, ..)| *rank)?;
        let container = Containers { pod_uid: pod.uid().to_owned(), ids: vec![id.to_owned()] };
        Some(Self::Container { container, mount_path: path.into() })
    }

    /// `None` if disk faults must not touch it.
    fn open(&self, name: &str) -> io::Result<Option<Volume>> {
        match self {
            Self::Node(path) => {
                let moved = path.strip_prefix(AGENT_PODS_DIRECTORY).map(|relative| pods_directory().join(relative));
                Ok(Some(Volume::open(name, moved.as_ref().unwrap_or(path))?).filter(Volume::is_on_own_disk))
            }
            Self::Container { container, mount_path } => {
                let paths = container.processes().into_iter().find_map(|pid| paths_of_mount(pid, mount_path).ok());
                let paths = paths.ok_or_else(|| io::Error::other("no running container has it mounted"))?;
                let own = pods_directory().join(&container.pod_uid);
                let is_attached = |volume: &Volume| volume.directory.starts_with(&own) && volume.is_on_block_device();
                let mut volumes = paths.iter().filter_map(|path| Volume::open(name, path).ok());
                Ok(volumes.find(|volume| volume.is_on_own_disk() || is_attached(volume)))
            }
        }
    }
}

impl VolumePaths {
    /// The named volume, or else the Pod's claims, or else its emptyDirs and hostPaths.
    pub fn of(pod: &Pod, name: Option<&str>) -> Result<Self> {
        let Some(volumes) = objects::data_volumes(pod, name) else {
            let named = name.map(|name| format!(" named {name:?}")).unwrap_or_default();
            let why = format!("it has no claim, emptyDir or hostPath volume{named}");
            return Err(Error::format(format!("Pod {}/{}", pod.namespace(), pod.name()), why));
        };
        let directory = Path::new(AGENT_PODS_DIRECTORY).join(pod.uid()).join("volumes");
        let located = volumes.into_iter().map(|volume| {
            let path = volume
                .host_path
                .as_ref()
                .map_or_else(|| directory.join(&volume.name), |host| PathBuf::from(&host.path));
            (volume.name.clone(), Location::in_container(pod, &volume.name).unwrap_or(Location::Node(path)))
        });
        Ok(Self(located.collect()))
    }

    /// Fails unless all of them are on the node's own disk.
    pub(super) fn open(&self) -> Result<Vec<Volume>> {
        let open = |(name, location): &(String, Location)| {
            let problem = match location.open(name) {
                Ok(Some(volume)) => return Ok(volume),
                Ok(None) => "is a host folder, in memory or on another mount".to_owned(),
                Err(error) => format!("is not a local directory ({error})"),
            };
            let how = "disk faults act only on a node's own disk; choose a volume there with `volume`";
            Err(Error::lacking(format!("volume {name:?} {problem}"), how))
        };
        self.0.iter().map(open).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::typed;

    #[test]
    fn claims_come_first_and_other_mounts_are_refused() {
        let mut pod = objects::fixtures::pod("db-0", "n1");
        pod["spec"]["volumes"] = json!([{"name": "tmp", "emptyDir": {}}, {"name": "data", "persistentVolumeClaim": {}},
            {"name": "config", "configMap": {}}, {"name": "other", "hostPath": {"path": "/proc"}}]);
        let pod: Pod = typed(&pod);
        let names = |name| Vec::from_iter(VolumePaths::of(&pod, name).unwrap().0.into_iter().map(|(name, _)| name));
        assert_eq!([names(None), names(Some("tmp"))], [["data"], ["tmp"]]);
        assert!(VolumePaths::of(&pod, Some("config")).is_err());
        let refused = VolumePaths::of(&pod, Some("other")).unwrap().open().unwrap_err();
        assert!(refused.to_string().contains("on another mount"), "{refused}");
    }
}
