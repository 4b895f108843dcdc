//! Why a CSI volume cannot be mounted or unmounted. Users read these messages in Events.

use std::io;
use std::path::{Path, PathBuf};

use tonic::Code;
use trellis_client::Error as ApiError;
use trellis_proto::file::FileError;
use trellis_sandbox::SandboxError;

use crate::persistent::MountError;

/// Why a CSI volume cannot be mounted or unmounted.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum CsiError {
    #[error("CSI driver {0} is not registered on this node; check its node plugin")]
    Unregistered(String),
    #[error("the volume can be used by one node only, and node {0} has not released it")]
    AssignedElsewhere(String),
    #[error("waiting for the control plane to assign the volume to this node")]
    Unassigned,
    #[error("waiting for CSI driver {driver} to attach the volume (VolumeAttachment {attachment})")]
    NotAttached { driver: String, attachment: String },
    #[error("CSI driver {driver} cannot attach the volume: {message}")]
    AttachFailed { driver: String, message: String },
    #[error("the Pod with uid {0} still has the volume mounted from an earlier attachment")]
    StaleMount(String),
    #[error("the volume has access mode ReadWriteOncePod and is already in use by another Pod")]
    InUse,
    #[error("the claim was bound to another volume during the mount")]
    Replaced,
    #[error("another volume of the Pod is also named {0:?}")]
    SameDirectory(String),
    #[error(
        "a cancelled restore has left the volume empty; repeat the restore, use `trellis volume import`, or delete the claim"
    )]
    NeverRestored,
    #[error("it is not a CSI volume")]
    NotCsi,
    #[error("CSI driver {driver} does not support {mode} volumes; see volumeLifecycleModes of its CSIDriver object")]
    Lifecycle { driver: String, mode: &'static str },
    #[error("key {key:?} of Secret {secret} is not valid UTF-8")]
    BinarySecret { secret: String, key: String },
    #[error("cannot get a ServiceAccount token for the driver: {0}")]
    Token(String),
    #[error("{method} of CSI driver {driver} failed ({code:?}): {message}")]
    Call { driver: String, method: &'static str, code: Code, message: String },
    #[error(
        "CSI driver {driver} reported success, but nothing is mounted at {}; its Pod must mount the kubelet directory \
         with mountPropagation: Bidirectional",
        path.display()
    )]
    NothingMounted { driver: String, path: PathBuf },
    #[error("CSI driver {driver} reported success, but {} is still mounted", path.display())]
    StillMounted { driver: String, path: PathBuf },
    #[error("cannot {verb} {}: {source}", path.display())]
    Io { verb: &'static str, path: PathBuf, source: io::Error },
    #[error("the node agent is shutting down")]
    ShuttingDown(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Claim(#[from] MountError),
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Kernel(#[from] SandboxError),
}

impl CsiError {
    /// Whether the volume is still on its way to this node, and no driver has reported a failure.
    pub(crate) fn is_attaching(&self) -> bool {
        matches!(self, Self::Unregistered(_) | Self::AssignedElsewhere(_) | Self::Unassigned | Self::NotAttached { .. })
    }

    /// Whether this is an ordinary delay, which usually ends within seconds.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(
            self,
            Self::Unregistered(_)
                | Self::AssignedElsewhere(_)
                | Self::Unassigned
                | Self::NotAttached { .. }
                | Self::StaleMount(_)
        )
    }

    pub(super) fn io(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { verb, path, source }
    }
}
