//! Mounting claims. Once a claim is resolved, `<pod>/volumes/<name>` is a link to the volume's directory, so the Pod
//! starts again after a reboot without the control plane. Claims of CSI volumes are left to [`super::csi`],
//! and those of NFS volumes are recorded for [`super::nfs`].

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use trellis_client::{Error as ApiError, PostParams, node::objects, object::Named};
use trellis_model::backup;
use trellis_model::note::Note;
use trellis_model::storage::{self, DIRECTORY_ADOPTED, DIRECTORY_CREATED, deletion};
use trellis_model::volume_move::Move;
use trellis_proto::client::Connection;
use trellis_proto::file::FileError;
use trellis_proto::heartbeat::Heartbeat;
use trellis_proto::patience::stretched;

use super::store::{Store, StoreError, io_error, sync_parents};
use super::{VolumeError, departure, local, nfs, ownership, pending, reuse};

/// The controller sets a new volume's phase just when its first Pod starts.
const REPORT_ATTEMPTS: usize = 3;
/// How long a linked volume waits for a control plane that does not answer the node's heartbeats either.
const OFFLINE_AFTER: Duration = Duration::from_secs(2);

/// Why a claim cannot be mounted.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum MountError {
    #[error("the claim was not created for this Pod")]
    ForeignClaim,
    #[error("the claim is not bound yet")]
    Unbound,
    #[error("volume {0:?} is not bound to the claim")]
    Misbound(String),
    #[error("block volumes are not supported")]
    Block,
    #[error("only csi, nfs, local and hostPath PersistentVolumes are supported")]
    UnsupportedSource,
    #[error("its data is on node {0}")]
    OtherNode(String),
    #[error(
        "its data was moved to node {node}, which the PersistentVolume does not show, as after a restore; archive the \
         contents of {} on {node} with tar, and load them with `trellis volume import`",
        path.display()
    )]
    MovedAway { node: String, path: PathBuf },
    #[error("the volume's node affinity does not match node {0}")]
    Affinity(String),
    #[error("{} is not a directory on node {node}", path.display())]
    NoDirectory { path: PathBuf, node: String },
    #[error("the volume's data has been deleted")]
    Deleted,
    #[error("{}", backup::explain_pending(.0))]
    RestorePending(String),
    #[error("the volume was waiting for its data from a backup, and the control plane is unreachable")]
    RestoreUnconfirmed,
    #[error("the volume is being restored; see `trellis cluster restore-status`")]
    Held,
    #[error("the cluster was restored, and is checking whether the volume has moved since the backup")]
    Unlocated,
    #[error("the volume is being moved to node {0}")]
    Moving(String),
    #[error("the volume has access mode ReadWriteOncePod and is already in use by another Pod")]
    InUse,
    #[error("the node agent is shutting down")]
    ShuttingDown(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    HostPath(#[from] VolumeError),
}

/// Writes the volume's status, on condition that nothing has changed since the volume was read.
pub(super) async fn write_status(conn: &Connection, volume: &PersistentVolume) -> Result<PersistentVolume, ApiError> {
    let volumes = objects::<PersistentVolume>(conn, "");
    Ok(volumes.replace_status(volume.name(), &PostParams::default(), volume).await?.object)
}

/// Where and for whom claims are resolved.
#[derive(Debug)]
pub struct Resolver<'a> {
    /// The control plane.
    pub conn: &'a Connection,
    /// Tells a slow control plane from an unreachable one.
    pub heartbeat: &'a Heartbeat,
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
    /// Links every claim of the Pod that is not in `csi_volumes`, and adds the CSI volumes that it finds to those.
    /// Returns warnings for the Pod's Events.
    pub async fn link_all(&self, csi_volumes: &mut BTreeSet<String>) -> Result<Vec<Note>, String> {
        let mut warnings = Vec::new();
        for (volume, claim) in storage::claims_of(self.pod).collect::<Vec<_>>() {
            if !csi_volumes.contains(&volume.name) {
                let linked = self.link(volume, &claim, csi_volumes).await;
                warnings.extend(linked.map_err(|error| self.explain(volume, &claim, &error))?);
            }
        }
        Ok(warnings)
    }

    /// Refuses a container's start on a volume that has been marked for a restore since the Pod linked it.
    pub async fn check_restores(&self) -> Result<(), MountError> {
        for (volume, claim) in storage::claims_of(self.pod).collect::<Vec<_>>() {
            let Ok(target) = fs::read_link(self.links.join(&volume.name)) else { continue };
            let store = Store::new(self.data_dir);
            refuse_if_held(&store, &target)?;
            if pending::is_set(&store, &target) {
                self.confirm(volume, &claim, Err(MountError::RestoreUnconfirmed)).await?;
            }
        }
        Ok(())
    }

    /// Asks whether a linked volume may still be used. Returns `offline` if the control plane is unreachable.
    async fn confirm(&self, source: &Volume, claim: &str, offline: Result<(), MountError>) -> Result<(), MountError> {
        let mut read = std::pin::pin!(bound_volume(self.conn, self.pod, source, claim));
        let answer = match tokio::time::timeout(stretched(OFFLINE_AFTER), &mut read).await {
            Ok(answer) => answer,
            Err(_) if self.has_lease() => read.await,
            Err(_) => return offline,
        };
        let volume = match answer {
            Ok((_, volume)) => volume,
            // A Pod keeps its data when the claim or the PersistentVolume is lost.
            Err(
                MountError::Api(ApiError::NotFound(_))
                | MountError::Unbound
                | MountError::Misbound(_)
                | MountError::ForeignClaim,
            ) => return Ok(()),
            Err(MountError::Api(ApiError::Forbidden(_))) => return offline,
            Err(error) if self.has_lease() => return Err(error),
            Err(_) => return offline,
        };
        refuse_if_restoring(&volume)?;
        match storage::provisioned_on(&volume) {
            Some(node) if node != self.node => Err(MountError::OtherNode(node.to_owned())),
            _ => Ok(()),
        }
    }

    fn has_lease(&self) -> bool {
        let renewal = self.heartbeat.status().borrow().renewal.clone();
        renewal.is_some_and(|renewal| renewal.at.elapsed() < renewal.ttl)
    }

    fn explain(&self, volume: &Volume, claim: &str, error: &MountError) -> String {
        let failure = format!("MountVolume.SetUp failed for volume {:?} (claim {claim:?}): {error}", volume.name);
        if !matches!(error, MountError::Store(StoreError::Missing(_))) {
            return failure;
        }
        format!(
            "{failure} on node {}; restore it with `trellis cluster restore FILE --volumes-only` or `trellis volume \
             import {claim} FILE`, or start empty with `trellis volume abandon {claim}`",
            self.node
        )
    }

    async fn link(
        &self,
        source: &Volume,
        claim: &str,
        csi_volumes: &mut BTreeSet<String>,
    ) -> Result<Option<Note>, MountError> {
        let store = Store::new(self.data_dir);
        let link = self.links.join(&source.name);
        if nfs::is_recorded(self.links, source) {
            return Ok(None);
        }
        if let Ok(target) = fs::read_link(&link) {
            refuse_if_held(&store, &target)?;
            if pending::is_set(&store, &target) {
                self.confirm(source, claim, Err(MountError::RestoreUnconfirmed)).await?;
            } else if store.containing(&target).is_some() {
                self.confirm(source, claim, Ok(())).await?;
            }
            tokio::task::spawn_blocking(move || reopen(&store, &target)).await??;
            return Ok(None);
        }
        // Not later, in a blocking task: that can outlast the Pod, and its link would keep the volume in use.
        fs::create_dir_all(self.links).map_err(io_error("create", self.links))?;
        let (_, volume) = bound_volume(self.conn, self.pod, source, claim).await?;
        let spec = volume.spec.clone().unwrap_or_default();
        if spec.volume_mode.as_deref() == Some("Block") {
            return Err(MountError::Block);
        }
        if spec.csi.is_some() {
            self.check_affinity(&volume).await?;
            csi_volumes.insert(source.name.clone());
            return Ok(None);
        }
        if let Some(export) = nfs::Source::of_claim(self.pod, source, &volume) {
            self.check_affinity(&volume).await?;
            let (links, source) = (self.links.to_owned(), source.clone());
            tokio::task::spawn_blocking(move || nfs::record(&links, &source, &export)).await??;
            return Ok(None);
        }
        if let Some(state) = Move::of(&volume) {
            return Err(MountError::Moving(state.to));
        }
        refuse_if_restoring(&volume)?;
        let target = match (storage::provisioned_on(&volume), &spec.local, &spec.host_path) {
            (_, None, None) => return Err(MountError::UnsupportedSource),
            (Some(node), ..) if node != self.node => return Err(MountError::OtherNode(node.to_owned())),
            (Some(_), ..) => self.provisioned(&store, volume.clone()).await?,
            (None, Some(local), _) => {
                self.check_affinity(&volume).await?;
                let path = PathBuf::from(&local.path);
                if store.containing(&path).is_none() && !path.is_dir() {
                    return Err(MountError::NoDirectory { path, node: self.node.to_owned() });
                }
                path
            }
            (None, None, Some(host)) => {
                self.check_affinity(&volume).await?;
                let path = std::path::absolute(&host.path).map_err(io_error("resolve", Path::new(&host.path)))?;
                // A path in a size-limited volume does not exist until that is mounted.
                if store.containing(&path).and_then(|location| location.image_file()).is_none() {
                    local::host_path(&source.name, host)?;
                }
                path
            }
        };
        refuse_if_held(&store, &target)?;
        let security = self.pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default();
        // As in Kubernetes, fsGroup changes neither a hostPath nor a read-only volume.
        let read_only = source.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true));
        let fs_group = security.fs_group.filter(|_| spec.local.is_some() && !read_only);
        let mount = Mount {
            link,
            target,
            pod_uid: self.pod.metadata.uid.clone().unwrap_or_default(),
            is_exclusive: spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOncePod"),
            fs_group: fs_group.and_then(|id| u32::try_from(id).ok()),
            trusts_root: security.fs_group_change_policy.as_deref() == Some("OnRootMismatch"),
        };
        let namespace = self.pod.metadata.namespace.clone().unwrap_or_default();
        tokio::task::spawn_blocking(move || {
            if let Some(location) = store.containing(&mount.target) {
                reuse::record(&store, location.path(), &namespace, storage::claim_uid(&volume).unwrap_or_default())?;
            }
            mount.create(&store)
        })
        .await?
    }

    /// A Pod with `spec.nodeName` in its manifest was not checked by the scheduler.
    async fn check_affinity(&self, volume: &PersistentVolume) -> Result<(), MountError> {
        let Some(required) = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref())
        else {
            return Ok(());
        };
        let node = objects::<Node>(self.conn, "").get(self.node).await?;
        let labels = node.metadata.labels.unwrap_or_default();
        if trellis_model::node_affinity::selector_matches(required, self.node, &labels) {
            return Ok(());
        }
        Err(MountError::Affinity(self.node.to_owned()))
    }

    /// Creates the directory on first use. That is recorded before any container can write to it.
    async fn provisioned(&self, store: &Store, mut volume: PersistentVolume) -> Result<PathBuf, MountError> {
        let moved_to = departure::destination(store, &volume)?;
        for attempt in 1..=REPORT_ATTEMPTS {
            if !storage::directory_state(&volume).is_empty() {
                break;
            }
            let mut reported = volume.clone();
            let mut state = DIRECTORY_ADOPTED;
            if storage::has_own_directory(&volume) && moved_to.is_none() {
                let location = store.locate(&volume)?;
                tokio::task::spawn_blocking(move || location.create()).await??;
                state = DIRECTORY_CREATED;
            }
            reported.status.get_or_insert_default().reason = Some(state.to_owned());
            volume = match write_status(self.conn, &reported).await {
                Err(ApiError::Conflict(_)) if attempt < REPORT_ATTEMPTS => {
                    objects::<PersistentVolume>(self.conn, "").get(volume.name()).await?
                }
                other => other?,
            };
        }
        if deletion::has_begun(&volume) && storage::awaits_deletion(&volume) {
            return Err(MountError::Deleted);
        }
        let location = store.locate(&volume)?;
        let path = location.path().to_owned();
        if let Some(node) = moved_to {
            return Err(MountError::MovedAway { node, path });
        }
        let location = tokio::task::spawn_blocking(move || location.adopt_disk().map(|()| location)).await??;
        // The claim's conditions report a failed expansion, and the Pod can use the volume at its old size.
        if let Err(error) =
            tokio::task::spawn_blocking(move || location.repair().and_then(|()| location.grow())).await?
        {
            tracing::warn!(%error, path = %path.display(), "cannot repair or grow a volume before mounting it");
        }
        Ok(path)
    }
}

fn refuse_if_restoring(volume: &PersistentVolume) -> Result<(), MountError> {
    if backup::awaits_restore(volume) {
        return Err(MountError::RestorePending(volume.name().to_owned()));
    }
    if backup::unlocated_since(volume).is_some() { Err(MountError::Unlocated) } else { Ok(()) }
}

fn refuse_if_held(store: &Store, path: &Path) -> Result<(), MountError> {
    if store.containing(path).is_some_and(|location| location.is_held()) { Err(MountError::Held) } else { Ok(()) }
}

pub(super) async fn bound_volume(
    conn: &Connection,
    pod: &Pod,
    source: &Volume,
    claim: &str,
) -> Result<(PersistentVolumeClaim, PersistentVolume), MountError> {
    let claim = objects::<PersistentVolumeClaim>(conn, pod.namespace()).get(claim).await?;
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if source.ephemeral.is_some() && !owners.any(|owner| Some(&owner.uid) == pod.metadata.uid.as_ref()) {
        return Err(MountError::ForeignClaim);
    }
    let name = storage::volume_name(&claim).filter(|_| storage::claim_phase(&claim) != "Pending");
    let name = name.ok_or(MountError::Unbound)?;
    let volume = objects::<PersistentVolume>(conn, "").get(name).await?;
    if storage::claim_uid(&volume) != claim.metadata.uid.as_deref() || storage::claim_phase(&claim) != "Bound" {
        return Err(MountError::Misbound(name.to_owned()));
    }
    Ok((claim, volume))
}

/// Mounts the volume behind an existing link again, as is necessary after a reboot.
fn reopen(store: &Store, target: &Path) -> Result<(), StoreError> {
    if let Some(location) = store.containing(target) {
        location.open()?;
    }
    if target.exists() { Ok(()) } else { Err(StoreError::Missing(target.to_owned())) }
}

/// A Pod's first mount of a volume.
struct Mount {
    link: PathBuf,
    target: PathBuf,
    pod_uid: String,
    /// ReadWriteOncePod.
    is_exclusive: bool,
    fs_group: Option<u32>,
    /// `fsGroupChangePolicy: OnRootMismatch`.
    trusts_root: bool,
}

impl Mount {
    fn create(&self, store: &Store) -> Result<Option<Note>, MountError> {
        let location = store.containing(&self.target).unwrap_or_else(|| store.at(&self.target));
        location.while_open(|| self.create_locked(store))?
    }

    fn create_locked(&self, store: &Store) -> Result<Option<Note>, MountError> {
        let real = self.target.canonicalize().map_err(|_| StoreError::Missing(self.target.clone()))?;
        let is_other_user = |(pod, target): &(String, PathBuf)| {
            *pod != self.pod_uid && target.canonicalize().is_ok_and(|target| target == real)
        };
        let is_shared = (self.is_exclusive || self.fs_group.is_some()) && store.links()?.iter().any(is_other_user);
        if is_shared && self.is_exclusive {
            return Err(MountError::InUse);
        }
        let mut warning = None;
        match self.fs_group {
            // Changing the group would lock out the Pods that are using the volume.
            Some(group) if is_shared => warning = group_mismatch(&real, group),
            Some(group) => {
                ownership::apply(&real, group, self.trusts_root).map_err(io_error("apply fsGroup to", &real))?;
            }
            None => {}
        }
        symlink(&self.target, &self.link).map_err(io_error("create", &self.link))?;
        sync_parents(&self.link)?;
        Ok(warning)
    }
}

fn group_mismatch(directory: &Path, wanted: u32) -> Option<Note> {
    let actual = fs::metadata(directory).ok()?.gid();
    let message = format!(
        "fsGroup {wanted} was not applied to {}, because another Pod is using the volume; its group is {actual}",
        directory.display()
    );
    (actual != wanted).then_some(Note { warning: true, reason: "AlreadyMountedVolume", message, container: None })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn mount(data_dir: &Path, pod: &str, name: &str) -> Mount {
        let (links, target) = (data_dir.join("pods").join(pod).join("volumes"), data_dir.join("disk"));
        [&links, &target].iter().for_each(|directory| fs::create_dir_all(directory).unwrap());
        let link = links.join(name);
        Mount { link, target, pod_uid: pod.to_owned(), is_exclusive: false, fs_group: None, trusts_root: false }
    }

    #[test]
    fn a_once_pod_volume_is_mounted_by_one_pod_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(dir.path());
        let create = |pod, name| Mount { is_exclusive: true, ..mount(dir.path(), pod, name) }.create(&store);
        create("first", "a").unwrap();
        create("first", "b").unwrap();
        assert!(matches!(create("second", "a"), Err(MountError::InUse)));
        local::remove(&dir.path().join("pods/first/volumes")).unwrap();
        create("second", "a").unwrap();
    }

    #[test]
    fn only_the_first_user_applies_its_fs_group() {
        let dir = tempfile::tempdir().unwrap();
        let (store, disk) = (Store::new(dir.path()), dir.path().join("disk"));
        let own_group = rustix::process::getegid().as_raw();
        let create =
            |pod, group| Mount { fs_group: Some(group), ..mount(dir.path(), pod, "a") }.create(&store).unwrap();
        assert!(create("first", own_group).is_none());
        assert_eq!(fs::metadata(&disk).unwrap().mode() & 0o2770, 0o2770);
        fs::set_permissions(&disk, Permissions::from_mode(0o700)).unwrap();
        assert!(create("second", own_group).is_none());
        assert_eq!(create("third", own_group + 1).unwrap().reason, "AlreadyMountedVolume");
        let metadata = fs::metadata(&disk).unwrap();
        assert_eq!((metadata.gid(), metadata.mode() & 0o7777), (own_group, 0o700));
    }
}
