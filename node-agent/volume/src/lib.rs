//! Volumes: [`payload`] decides what a configMap, secret or projected volume holds, [`atomic`]
//! writes it so that readers see the old or the new content as a whole, [`local`] makes the
//! folders, and [`subpath`] finds a folder inside a volume without following links out of it.
//!
//! | source | where it lies |
//! |---|---|
//! | emptyDir | `<pod dir>/volumes/<name>`; medium Memory: a tmpfs mounted there |
//! | hostPath | where it says; made where it is missing and `type` allows it, never removed |
//! | persistentVolumeClaim, ephemeral | `<pod dir>/volumes/<name>` links to the volume's directory |
//! | csi, and a claim bound to a CSI volume | below the kubelet directory; see [`csi`] |
//! | nfs, and a claim bound to an NFS volume | below the kubelet directory; see [`nfs`] |
//! | image | an overlay mounted at `<pod dir>/volumes/<name>` |
//! | an image's `VOLUME` | `<pod dir>/containers/<id>/volumes`; see [`declared`] |
//! | configMap, downwardAPI | `<pod dir>/volumes/<name>` |
//! | secret, projected | a tmpfs at `<run dir>/agent/volumes/<uid>/<name>` |
//!
//! [`transfer`] exports, imports, moves and restores the data of persistent volumes.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub(crate) mod arrival;
#[expect(clippy::disallowed_methods, reason = "files that are projected from API objects")]
pub mod atomic;
pub mod csi;
pub mod declared;
pub(crate) mod departure;
mod disk_image;
pub mod env_file;
mod expand;
#[cfg(test)]
mod fixtures;
pub mod image;
pub mod inputs;
pub mod kubelet;
pub(crate) mod layout;
pub mod local;
pub mod mounts;
#[cfg(test)]
mod mounts_tests;
pub mod nfs;
mod ownership;
pub mod payload;
mod pending;
#[cfg_attr(not(test), forbid(clippy::disallowed_methods))]
pub mod persistent;
mod portability;
pub mod probe;
pub mod propagation;
#[cfg_attr(not(test), forbid(clippy::disallowed_methods))]
pub mod reclaim;
pub(crate) mod reuse;
pub mod store;
pub mod subpath;
#[cfg(test)]
mod tests;
pub mod tokens;
#[cfg_attr(not(test), forbid(clippy::disallowed_methods))]
pub mod transfer;
pub mod used;
pub mod variables;

use k8s_openapi::api::core::v1::{Pod, Volume};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use trellis_model::service_account::{ROOT_CA_CONFIG_MAP, tokens_in};

use crate::inputs::RefKind;

/// The kubelet words this differently for each kind.
fn missing_key(kind: &str) -> &'static str {
    match kind {
        "configmap" => "configmap references non-existent config key",
        "secret" => "references non-existent secret key",
        _ => "references non-existent key",
    }
}

/// Why a volume is not ready.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// What it is made of is not there.
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : {kind} \"{name}\" not found")]
    Missing {
        /// The volume.
        volume: String,
        /// configmap or secret.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// It is there without a key that the volume asks for.
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : {}: {key} ({kind} \"{name}\")", missing_key(kind))]
    MissingKey {
        /// The volume.
        volume: String,
        /// configmap or secret.
        kind: &'static str,
        /// Its name.
        name: String,
        /// The key.
        key: String,
    },
    /// subPathExpr without a value would mean another folder, or the whole volume.
    #[error("missing value for {variable} (subPathExpr {expr:?} of volume \"{volume}\")")]
    NoValue {
        /// The volume.
        volume: String,
        /// The environment's variable.
        variable: String,
        /// The expression.
        expr: String,
    },
    /// A path in it that leads out of it.
    #[error("volume \"{volume}\": path {path:?} must be relative and must not contain \"..\"")]
    Path {
        /// The volume.
        volume: String,
        /// The path.
        path: String,
    },
    /// hostPath's type does not fit what is there.
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : hostPath type check failed: {path} is not a {wanted}")]
    HostPath {
        /// The volume.
        volume: String,
        /// The path.
        path: PathBuf,
        /// What `type` asks for.
        wanted: &'static str,
    },
    /// A source that Trellis does not act on.
    #[error(
        "volume \"{0}\": this kind of volume is not supported (emptyDir, hostPath, image, configMap, secret, downwardAPI, projected, csi, nfs, persistentVolumeClaim and ephemeral are)"
    )]
    Unsupported(String),
    /// A projected volume with a `podCertificate` or `clusterTrustBundle` source.
    #[error("volume \"{0}\": podCertificate and clusterTrustBundle are not supported; use a Secret or a ConfigMap")]
    CertificateProjection(String),
    /// A mount of a volume that the Pod does not have.
    #[error("volumeMount refers to volume \"{0}\", which the Pod does not have")]
    Unknown(String),
    /// A subPath that leads out of its volume or cannot be had.
    #[error("failed to prepare subPath {sub_path:?} of volume \"{volume}\": {source}")]
    SubPath {
        /// The volume.
        volume: String,
        /// The path.
        sub_path: String,
        /// Why.
        source: io::Error,
    },
    /// The file system refused.
    #[error("volume \"{volume}\": {path}: {source}")]
    Io {
        /// The volume.
        volume: String,
        /// The path.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

/// Where volumes of one Pod lie.
#[derive(Clone, Debug, Default)]
pub struct Places {
    /// On disk.
    pub disk: PathBuf,
    /// In memory.
    pub memory: PathBuf,
    /// The mount points of CSI and NFS volumes, by name.
    pub published: BTreeMap<String, PathBuf>,
    /// The directory of all Pods in [the kubelet's layout](kubelet).
    pub kubelet: PathBuf,
}

impl Places {
    /// The folder (or, for hostPath, the path) of a volume.
    pub fn of(&self, volume: &Volume) -> PathBuf {
        if let Some(path) = self.published.get(&volume.name) {
            return path.clone();
        }
        match &volume.host_path {
            Some(host) => PathBuf::from(&host.path),
            None if volume.secret.is_some() || volume.projected.is_some() => self.memory.join(&volume.name),
            None if volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() => {
                let link = self.disk.join(&volume.name);
                std::fs::canonicalize(&link).unwrap_or(link)
            }
            None => self.disk.join(&volume.name),
        }
    }
}

/// The in-memory folder of a Pod's secrets.
pub fn memory_dir(run_dir: &Path, uid: &str) -> PathBuf {
    run_dir.join("agent").join("volumes").join(uid)
}

/// Does a volume show something of the Pod itself?
pub fn show_pod(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    volumes.any(|v| {
        let mut sources = v.projected.iter().flat_map(|p| p.sources.iter().flatten());
        v.downward_api.is_some() || sources.any(|s| s.downward_api.is_some())
    })
}

/// The ConfigMaps and Secrets to fetch for a Pod's volumes. Beside a token, the CA certificate is the node's own copy,
/// which saves nearly every Pod a request and a write to disk.
pub fn references(pod: &Pod) -> BTreeSet<(RefKind, String)> {
    let mut all = BTreeSet::new();
    for v in pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()) {
        all.extend(v.config_map.iter().map(|c| (RefKind::ConfigMap, c.name.clone())));
        all.extend(v.secret.iter().filter_map(|s| Some((RefKind::Secret, s.secret_name.clone()?))));
        for p in v.projected.iter().flat_map(|p| p.sources.iter().flatten()) {
            let fetched = p.config_map.iter().filter(|c| c.name != ROOT_CA_CONFIG_MAP || tokens_in(v).next().is_none());
            all.extend(fetched.map(|c| (RefKind::ConfigMap, c.name.clone())));
            all.extend(p.secret.iter().map(|s| (RefKind::Secret, s.name.clone())));
        }
    }
    all
}
