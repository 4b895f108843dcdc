//! Streams provisioned volumes out of and into this node, on the order of a control-plane member.
//!
//! An operation runs as a task of its own, so that it always cleans up, and does its file I/O on a blocking thread.

pub(crate) mod archive;
mod capture;
mod chunks;
mod fence;
mod freeze;
mod gate;
mod local_copy;
mod read;
mod restore;
mod service;
mod space;
mod write;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_proto::file::FileError;
use trellis_sandbox::SandboxError;

use self::archive::ArchiveError;
pub use self::freeze::thaw_abandoned;
pub(crate) use self::gate::Gate;
pub(crate) use self::restore::release_abandoned;
pub(crate) use self::service::Service;
use crate::pod::persist::PodDir;
use crate::pod::steps::Context;
use crate::volume::store::{Location, Store, StoreError};

#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("{0}")]
    BadRequest(&'static str),
    #[error("another transfer is using the volume or its Pods; try again when it has finished")]
    Busy,
    #[error("it is in use by Pod {0}")]
    InUse(String),
    #[error("it is in use by Pod {0}; stop the Pod, or use --replace to restart it on the new contents")]
    WouldRestart(String),
    #[error("it already holds data; use --replace to overwrite it")]
    NotEmpty,
    #[error("the node has a newer copy than this request expects")]
    Fenced,
    #[error("the node has no staged data of this restore")]
    NotStaged,
    #[error("cannot freeze Pod {pod}: {cause}")]
    Freeze { pod: String, cause: Arc<Self> },
    #[error("a container of Pod {0} was killed while the volume was being read; try again")]
    Thawed(String),
    #[error("Pod {0} is stopping a container, which cannot be frozen during its grace period; try again")]
    Terminating(String),
    #[error("the other side made no progress for {0} s")]
    Stalled(u64),
    #[error("the disk of {} is running out of space, so the local copy was deleted; try again", .0.display())]
    CopyEvicted(PathBuf),
    #[error("the other side disconnected")]
    Disconnected,
    #[error("the node agent is shutting down")]
    Stopping,
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Kernel(#[from] SandboxError),
    #[error(transparent)]
    File(#[from] FileError),
}

impl TransferError {
    /// Whether it concerns the whole call, and not just one of its volumes.
    fn ends_call(&self) -> bool {
        matches!(self, Self::Stalled(_) | Self::Disconnected | Self::Stopping)
    }
}

/// A PersistentVolume and its place on this node.
#[derive(Debug, Clone)]
struct Volume {
    object: PersistentVolume,
    location: Location,
}

/// A Pod that has a volume linked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct User {
    uid: String,
    /// `NAMESPACE/NAME`, if the agent knows it.
    name: String,
}

impl Volume {
    fn decode(ctx: &Context, json: &[u8]) -> Result<Self, TransferError> {
        let object = serde_json::from_slice(json).map_err(|_| TransferError::BadRequest("invalid PersistentVolume"))?;
        let location = Store::new(&ctx.data_dir).locate(&object)?;
        let volume = Self { object, location };
        if !trellis_model::names::check_dns1123_subdomain(volume.name()).is_empty() {
            return Err(TransferError::BadRequest("invalid PersistentVolume name"));
        }
        Ok(volume)
    }

    fn name(&self) -> &str {
        self.object.metadata.name.as_deref().unwrap_or_default()
    }

    /// Read from the disk, which also has the Pods that the API has already forgotten.
    fn users(&self, ctx: &Context) -> Result<Vec<User>, TransferError> {
        let own = self.location.path();
        let real = own.canonicalize().unwrap_or_else(|_| own.to_owned());
        let leads_here = |link: &Path| {
            let Ok(target) = link.read_link() else { return false };
            target.starts_with(own) || target.canonicalize().is_ok_and(|target| target.starts_with(&real))
        };
        let mut users = Vec::new();
        for pod in list(&ctx.data_dir.join("pods"))? {
            let uid = pod.file_name().to_string_lossy().into_owned();
            let links = list(&PodDir::new(&ctx.data_dir, &uid).volumes())?;
            if !links.iter().any(|link| leads_here(&link.path())) {
                continue;
            }
            let meta = ctx.registry.get(&uid).map(|view| view.pod.metadata.clone()).unwrap_or_default();
            let name = meta.namespace.zip(meta.name).map(|(namespace, name)| format!("{namespace}/{name}"));
            users.push(User { name: name.unwrap_or_else(|| uid.clone()), uid });
        }
        Ok(users)
    }
}

/// A directory that does not exist is empty.
fn list(directory: &Path) -> Result<Vec<std::fs::DirEntry>, FileError> {
    match directory.read_dir().and_then(Iterator::collect) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Vec::new()),
        listed => listed.map_err(FileError::io(directory)),
    }
}

/// Starts `work` on a blocking thread at once.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TransferError> + Send + 'static,
) -> impl Future<Output = Result<T, TransferError>> {
    let task = tokio::task::spawn_blocking(work);
    async { task.await.unwrap_or(Err(TransferError::Stopping)) }
}
