//! Mounting claims. Once a claim is resolved, `<pod>/volumes/<name>` is a link to the volume's directory, so the Pod
//! starts again after a reboot without the control plane.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use trellis_model::storage::{self, DIRECTORY_CREATED, LOCAL_DIRECTORY};
use trellis_proto::client::Connection;

use super::{local, ownership};
use crate::api;

/// The controller sets a new volume's phase just when its first Pod starts.
const REPORT_ATTEMPTS: usize = 3;

/// The directory of a provisioned volume.
pub fn directory(data_dir: &Path, volume: &PersistentVolume) -> Option<PathBuf> {
    let name = volume
        .metadata
        .name
        .as_deref()
        .filter(|name| trellis_model::names::check_dns1123_subdomain(name).is_empty())?;
    Some(data_dir.join(LOCAL_DIRECTORY).join(name))
}

/// Records in the volume's status what has happened to its directory.
pub async fn report(conn: &Connection, mut volume: PersistentVolume, state: &str) -> Result<(), api::ApiError> {
    volume.status.get_or_insert_default().reason = Some(state.to_owned());
    let key = api::key("PersistentVolume", "", volume.metadata.name.as_deref().unwrap_or_default());
    api::update(conn, &key, &volume, "status").await.map(drop)
}

/// Where and for whom claims are resolved.
#[derive(Debug)]
pub struct Resolver<'a> {
    /// The control plane.
    pub conn: &'a Connection,
    /// This node's name.
    pub node: &'a str,
    /// The agent's data directory.
    pub data_dir: &'a Path,
    /// The Pod's `volumes` directory.
    pub links: &'a Path,
    /// The Pod.
    pub pod: &'a Pod,
}

impl Resolver<'_> {
    /// Links every claim of the Pod.
    pub async fn link_all(&self) -> Result<(), String> {
        for (volume, claim) in storage::claims_of(self.pod).collect::<Vec<_>>() {
            let failed =
                |why| format!("MountVolume.SetUp failed for volume {:?} (claim {claim:?}): {why}", volume.name);
            self.link(volume, &claim).await.map_err(failed)?;
        }
        Ok(())
    }

    async fn link(&self, source: &Volume, claim: &str) -> Result<(), String> {
        let link = self.links.join(&source.name);
        if let Ok(target) = fs::read_link(&link) {
            return if target.exists() { Ok(()) } else { Err(self.missing(&target)) };
        }
        let volume = self.bound_volume(source, claim).await?;
        let spec = volume.spec.clone().unwrap_or_default();
        if spec.volume_mode.as_deref() == Some("Block") {
            return Err("block volumes are not supported".to_owned());
        }
        let target = match (storage::provisioned_on(&volume), &spec.local, &spec.host_path) {
            (Some(node), ..) if node != self.node => return Err(format!("its data is on node {node}")),
            (Some(_), ..) => self.provisioned(&volume).await?,
            (None, Some(local), _) if Path::new(&local.path).is_dir() => PathBuf::from(&local.path),
            (None, Some(local), _) => return Err(format!("{} is not a directory on node {}", local.path, self.node)),
            (None, None, Some(host)) => {
                self.check_affinity(&volume).await?;
                local::host_path(&source.name, host).map_err(|e| e.to_string())?;
                std::path::absolute(&host.path).map_err(|e| format!("{}: {e}", host.path))?
            }
            (None, None, None) => return Err("only local and hostPath PersistentVolumes are supported".to_owned()),
        };
        if spec.local.is_some() && storage::provisioned_on(&volume).is_none() {
            self.check_affinity(&volume).await?;
        }
        let security = self.pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default();
        // As in Kubernetes, fsGroup changes neither a hostPath nor a read-only volume.
        let read_only = source.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true));
        let group =
            security.fs_group.and_then(|id| u32::try_from(id).ok()).filter(|_| spec.local.is_some() && !read_only);
        let on_mismatch_only = security.fs_group_change_policy.as_deref() == Some("OnRootMismatch");
        let links = self.links.to_owned();
        let linked = tokio::task::spawn_blocking(move || {
            group.map_or(Ok(()), |group| ownership::apply(&target, group, on_mismatch_only))?;
            fs::create_dir_all(&links)?;
            symlink(&target, &link)?;
            File::open(&links)?.sync_all()
        });
        linked.await.map_err(|e| e.to_string())?.map_err(|e: io::Error| e.to_string())
    }

    async fn bound_volume(&self, source: &Volume, claim: &str) -> Result<PersistentVolume, String> {
        let key = api::key("PersistentVolumeClaim", self.pod.metadata.namespace.as_deref().unwrap_or_default(), claim);
        let claim: PersistentVolumeClaim = api::get(self.conn, &key).await.map_err(|e| e.to_string())?;
        let mut owners = claim.metadata.owner_references.iter().flatten();
        if source.ephemeral.is_some() && !owners.any(|owner| Some(&owner.uid) == self.pod.metadata.uid.as_ref()) {
            return Err("the claim was not created for this Pod".to_owned());
        }
        let key = api::key("PersistentVolume", "", storage::volume_name(&claim).ok_or("the claim is not bound yet")?);
        let volume: PersistentVolume = api::get(self.conn, &key).await.map_err(|e| e.to_string())?;
        let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
        if holder != claim.metadata.uid.as_ref() {
            return Err(format!("volume {:?} is not bound to the claim", key.name));
        }
        Ok(volume)
    }

    /// A Pod with `spec.nodeName` in its manifest was not checked by the scheduler.
    async fn check_affinity(&self, volume: &PersistentVolume) -> Result<(), String> {
        let Some(required) = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref())
        else {
            return Ok(());
        };
        let node: k8s_openapi::api::core::v1::Node =
            api::get(self.conn, &api::key("Node", "", self.node)).await.map_err(|e| e.to_string())?;
        if trellis_model::node_affinity::selector_matches(
            required,
            self.node,
            &node.metadata.labels.unwrap_or_default(),
        ) {
            return Ok(());
        }
        Err(format!("the volume's node affinity does not match node {}", self.node))
    }

    /// Creates the directory on first use. That is recorded before any container can write to it.
    async fn provisioned(&self, volume: &PersistentVolume) -> Result<PathBuf, String> {
        let path = directory(self.data_dir, volume).ok_or("the volume has an invalid name")?;
        let key = api::key("PersistentVolume", "", volume.metadata.name.as_deref().unwrap_or_default());
        let mut volume = volume.clone();
        for attempt in 1..=REPORT_ATTEMPTS {
            if !storage::directory_state(&volume).is_empty() {
                break;
            }
            create(&path).map_err(|e| format!("cannot create {}: {e}", path.display()))?;
            match report(self.conn, volume.clone(), DIRECTORY_CREATED).await {
                Ok(()) => break,
                Err(api::ApiError::Conflict(_)) if attempt < REPORT_ATTEMPTS => {}
                Err(error) => return Err(error.to_string()),
            }
            volume = api::get(self.conn, &key).await.map_err(|e| e.to_string())?;
        }
        if path.is_dir() { Ok(path) } else { Err(self.missing(&path)) }
    }

    fn missing(&self, path: &Path) -> String {
        let (path, node) = (path.display(), self.node);
        format!("its data directory {path} is missing on node {node}; restore it, or delete the claim to start empty")
    }
}

fn create(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o777))?;
    path.ancestors().take(3).try_for_each(|dir| File::open(dir)?.sync_all())
}
