//! Why a transfer fails.

use std::path::PathBuf;
use std::sync::Arc;

use trellis_proto::file::FileError;
use trellis_proto::trash::TrashSpace;
use trellis_sandbox::SandboxError;

use super::archive::ArchiveError;
use super::space_guard::Shortage;
use super::trash::PolicyError;
use crate::csi::CsiError;
use crate::store::StoreError;

#[derive(Debug, thiserror::Error)]
pub(super) enum TransferError {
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
    #[error("the entry is no longer in the trash")]
    NotInTrash,
    #[error("the entry may be on a disk that cannot be read: {0}")]
    TrashUnseen(String),
    #[error("the entry is being undeleted; see `trellis cluster restore-status`")]
    BeingUndeleted,
    #[error(transparent)]
    TrashPolicy(#[from] PolicyError),
    #[error("cannot freeze Pod {pod}: {cause}")]
    Freeze { pod: String, cause: Arc<Self> },
    #[error("a container of Pod {0} was killed while the volume was being read; try again")]
    Thawed(String),
    #[error("Pod {0} is stopping a container, which cannot be frozen during its grace period; try again")]
    Terminating(String),
    #[error("the other side made no progress for {0} s")]
    Stalled(u64),
    #[error("the other side made no progress for {0} s, while Pods were frozen for lack of room for a local copy")]
    StalledWhileFrozen(u64),
    #[error("the disk of {} is running out of space, so the local copy was deleted; try again", .0.display())]
    CopyEvicted(PathBuf),
    #[error("a Pod needs the disk of volume {0}, so the read was given up; try again")]
    Recalled(String),
    #[error(transparent)]
    Csi(#[from] CsiError),
    #[error("the other side disconnected")]
    Disconnected,
    #[error("the node agent is shutting down")]
    Stopping,
    #[error("{0} without causing disk pressure")]
    Shortage(#[from] Shortage),
    #[error("{shortage} without deleting data from the trash: {}", trash.advice())]
    TrashNeedsRoom { shortage: Shortage, trash: Box<TrashSpace> },
    /// One of those two, on the target of a move. The mover gives up instead of keeping the Pods stopped.
    #[error(transparent)]
    MoveDoesNotFit(Box<Self>),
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
    /// Whether a write has failed for lack of space.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::Archive(ArchiveError::File { source, .. } | ArchiveError::Spool(source))
            | Self::Store(StoreError::Io { source, .. } | StoreError::Kernel(SandboxError { source, .. }))
            | Self::Kernel(SandboxError { source, .. })
            | Self::File(FileError::Io { source, .. }) => source.kind() == std::io::ErrorKind::StorageFull,
            _ => false,
        }
    }

    /// Whether it concerns the whole call, and not just one of its volumes.
    pub(crate) fn ends_call(&self) -> bool {
        matches!(self, Self::Stalled(_) | Self::StalledWhileFrozen(_) | Self::Disconnected | Self::Stopping)
    }
}

/// Starts `work` on a blocking thread at once.
pub(super) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TransferError> + Send + 'static,
) -> impl Future<Output = Result<T, TransferError>> {
    let task = tokio::task::spawn_blocking(work);
    async { task.await.unwrap_or(Err(TransferError::Stopping)) }
}
