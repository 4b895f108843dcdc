//! Finds a Pod's volumes on its node.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trellis_model::k8s_openapi::api::core::v1::Pod;

use crate::{
    Error, Result,
    fault::volume::Volume,
    objects::{self, Metadata},
};

pub(super) const PODS_DIRECTORY: &str = "/var/lib/trellis/node-agent/pods";

/// The names and paths of the volumes that a fault is for.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct VolumePaths(Vec<(String, PathBuf)>);

impl VolumePaths {
    /// The named volume, or else the Pod's claims, or else its emptyDirs and hostPaths.
    pub fn of(pod: &Pod, name: Option<&str>) -> Result<Self> {
        let named = || objects::volumes(pod).filter(|volume| name.is_none_or(|name| volume.name == name));
        let claims = named().filter(|volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some());
        let directories = named().filter(|volume| volume.empty_dir.is_some() || volume.host_path.is_some());
        let mut choices = [Vec::from_iter(claims), Vec::from_iter(directories)].into_iter();
        let Some(volumes) = choices.find(|volumes| !volumes.is_empty()) else {
            let named = name.map(|name| format!(" named {name:?}")).unwrap_or_default();
            return Err(Error::Format {
                what: format!("Pod {}/{}", pod.namespace(), pod.name()),
                why: format!("it has no claim, emptyDir or hostPath volume{named}"),
            });
        };
        let directory = Path::new(PODS_DIRECTORY).join(pod.uid()).join("volumes");
        let located = volumes.into_iter().map(|volume| {
            let path = volume
                .host_path
                .as_ref()
                .map_or_else(|| directory.join(&volume.name), |host| PathBuf::from(&host.path));
            (volume.name.clone(), path)
        });
        Ok(Self(located.collect()))
    }

    /// Fails unless all of them are on the node's own disk.
    pub(super) fn open(&self) -> Result<Vec<Volume>> {
        let open = |(name, path): &(String, PathBuf)| {
            let problem = match Volume::open(name, path) {
                Ok(volume) if volume.is_on_own_disk() => return Ok(volume),
                Ok(_) => "is a host folder, in memory or on another mount".to_owned(),
                Err(error) => format!("is not a local directory ({error})"),
            };
            Err(Error::Lacking {
                what: format!("volume {name:?} {problem}"),
                how: "disk faults act only on a node's own disk; choose a volume there with `volume`".to_owned(),
            })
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
