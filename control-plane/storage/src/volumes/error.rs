//! The errors of volume operations.

use std::path::PathBuf;

use trellis_apiserver::ops::ApiError;
use trellis_base::agents::AgentError;
use trellis_model::backup;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VolumeError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error("internal error: the node ended its stream early")]
    Truncated,
    #[error("the copy on node {node} differs from volume {volume}")]
    CopyDiffers { node: String, volume: String },
    #[error("the move changed during the attempt")]
    Superseded,
}

impl VolumeError {
    pub(crate) fn is_disk_full(&self) -> bool {
        let Self::Agent(AgentError::Replied(status)) = self else { return false };
        trellis_proto::status::subreason(status) == trellis_proto::api::Subreason::DiskFull
    }

    /// Whether the agent, or the control plane, did not answer.
    pub(crate) fn is_unreachable(&self) -> bool {
        match self {
            Self::Api(error) => matches!(error, ApiError::Unreachable(_) | ApiError::Unavailable { .. }),
            Self::Agent(error) => error.is_unreachable(),
            _ => false,
        }
    }

    /// Whether waiting is unlikely to cure it.
    pub(crate) fn is_persistent(&self) -> bool {
        match self {
            Self::Api(error) => matches!(
                error,
                ApiError::Internal(_)
                    | ApiError::Denied(_)
                    | ApiError::Forbidden { .. }
                    | ApiError::QuotaExceeded { .. }
                    | ApiError::NamespaceTerminating { .. }
                    | ApiError::NotFound { .. }
                    | ApiError::BadRequest(_)
                    | ApiError::Invalid { .. }
                    | ApiError::Unprocessable(_)
            ),
            Self::Agent(error) => error.is_persistent(),
            Self::Truncated | Self::CopyDiffers { .. } => true,
            Self::Refused(_) | Self::Superseded => false,
        }
    }
}

/// Why an operation cannot work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    #[error("volume {0} is a static volume; Trellis transfers only the volumes that it provisions")]
    Static(String),
    #[error("volume {volume} belongs to CSI driver {driver}; Trellis moves, abandons and undeletes only local volumes")]
    Csi { volume: String, driver: String },
    #[error("CSI volumes and new volumes for a restore need feature level 10; finish the upgrade first")]
    NeedsLevel,
    #[error("volume {0} is a block device; Trellis transfers only volumes with a file system")]
    Block(String),
    #[error("no Ready node can use volumes of {0}; start that driver, or restore with --map-class")]
    NoDriver(String),
    #[error(
        "the disk of claim {claim} has too little space to stage the backup beside its current data: {needed_mib} MiB \
         are needed, and {free_mib} MiB are free; {advice}, or cancel the restore and delete the claim to get a \
         new disk"
    )]
    DiskTooFull { claim: String, needed_mib: u64, free_mib: u64, advice: &'static str },
    #[error(
        "no space is left on the disk of claim {claim}, which must hold both its current and its new data until the \
         transfer ends; {advice}, or use a larger claim"
    )]
    DiskFilled { claim: String, advice: &'static str },
    #[error("timed out mounting volume {0}")]
    NotMounted(String),
    #[error("claim {claim} is also mounted on node {node}; stop its Pods there first")]
    MountedElsewhere { claim: String, node: String },
    #[error("StorageClass {0:?} does not exist; create it, or restore with --map-class {0}=CLASS")]
    NoClass(String),
    #[error("cannot provision a volume for claim {claim} in StorageClass {class}: {cause}")]
    NotProvisioned { claim: String, class: String, cause: String },
    #[error("Pod {0} would keep the old volume, and nothing would recreate it; delete it first")]
    KeepsOldVolume(String),
    #[error("volume {0} is being deleted")]
    Deleting(String),
    #[error("claim {0} is an unfinished clone; wait until it is bound, or delete it")]
    Cloning(String),
    #[error("volume {0} is not bound to a claim")]
    Unbound(String),
    #[error("{}", backup::explain_pending(.0))]
    AwaitsRestore(String),
    #[error("volume {0} may have moved since the backup, and its node has not answered yet; try again")]
    Unlocated(String),
    #[error(
        "claim {0} is being restored; see `trellis cluster restore-status`, or run `trellis cluster restore-cancel`"
    )]
    Restoring(String),
    #[error(
        "another restore is in progress; see `trellis cluster restore-status`, or run `trellis cluster restore-cancel`"
    )]
    OtherRestore,
    #[error(
        "the restore has begun to replace data, and cannot be cancelled; `trellis cluster restore-status` shows what \
         it is waiting for. `restore-cancel --force` gives up the remaining volumes"
    )]
    RestoreCommitted,
    #[error(
        "the Namespace's objects are already replaced; finish with `trellis cluster restore FILE --only-namespace NAME`, \
         or pass --force to leave the backup's objects with the current data"
    )]
    ObjectsReplaced,
    #[error("the restore is not waiting for the data of volume {0}")]
    NotAwaitingData(String),
    #[error("claim {claim} is being moved to node {to}; wait, or run `trellis volume move {claim} --cancel`")]
    Moving { claim: String, to: String },
    /// A move that has already read the volume would bring the old data back.
    #[error("claim {claim} may have the new data or the old, so repeat this command: after it was written, {cause}")]
    Unconfirmed { claim: String, cause: String },
    #[error("{0} moves are in progress, which is the limit; wait for one to finish")]
    TooManyMoves(usize),
    #[error("claim {claim} is an ephemeral volume, which is deleted with Pod {pod}")]
    Ephemeral { claim: String, pod: String },
    #[error("volumes {0} and {1} would use the same directory")]
    SharedDirectory(String, String),
    #[error("Pod {0} has no controller, so nothing would recreate it; use --force to delete it anyway")]
    BarePod(String),
    #[error(
        "the move stops {pods} Pods at once, but disruption budget {budget} never allows more than {most}; relax the \
         budget, or ignore it with `trellis volume move --force`"
    )]
    BudgetTooSmall { budget: String, pods: i32, most: i32 },
    #[error("Pod {pod} is pinned to node {node} by nodeName in its controller's template; remove that first")]
    Pinned { pod: String, node: String },
    #[error("Pod {pod} cannot run on node {node}: its nodeSelector or node affinity excludes that node")]
    Excluded { pod: String, node: String },
    #[error("Pod {pod} also mounts claim {claim}, whose volume is not available on node {node}")]
    OtherVolume { pod: String, claim: String, node: String },
    #[error("Pod {pod} cannot run on {place}: {why}")]
    DoesNotFit { pod: String, place: String, why: String },
    #[error("the allowedTopologies of StorageClass {class} exclude node {node}")]
    Topology { class: String, node: String },
    #[error("node {0} does not exist")]
    NoSuchNode(String),
    #[error("node {0} is not Ready")]
    NotReady(String),
    #[error("node {0} must be upgraded")]
    Outdated(String),
    #[error("no other node can take the volume; add or uncordon one, or name one with --to to see its reason")]
    NoTarget,
    #[error(
        "node {node} has too little space: {needed_mib} MiB are needed, and {free_mib} MiB are free before disk pressure"
    )]
    NoSpace { node: String, needed_mib: u64, free_mib: u64 },
    #[error("node {node} has too few inodes: {needed} are needed, and {free} are free before disk pressure")]
    NoInodes { node: String, needed: u64, free: u64 },
    #[error(
        "node {node} has too little space to unpack the data without deleting some from the trash ({missing_mib} MiB \
         more are needed): {advice}"
    )]
    TrashNeedsSpace { node: String, missing_mib: u64, advice: String },
    #[error(
        "node {node} has too few inodes to unpack the data without deleting some from the trash ({missing} more are \
         needed): {advice}"
    )]
    TrashNeedsInodes { node: String, missing: u64, advice: String },
    #[error(
        "node {node} holds older data of the volume in {}; save and remove that directory, or overwrite it with \
         `trellis volume move --to {node} --force`",
        directory.display()
    )]
    RetainedData { node: String, directory: PathBuf },
    #[error("the data of claim {claim} is missing on node {node}; import a copy, or run `trellis volume abandon`")]
    DataMissing { claim: String, node: String },
    #[error(
        "another file system is mounted inside claim {claim} at {mount_point}, and would not move; unmount it first"
    )]
    Submount { claim: String, mount_point: String },
    #[error("node {node} is up and has the data of claim {claim}; use `trellis volume move`, or delete the claim")]
    NotLost { claim: String, node: String },
    #[error("Namespace {0} does not exist or is being deleted; create it again first")]
    NamespaceDeleted(String),
    #[error("claim {0} exists; pass --replace to move its data to the trash, or choose another name with --as")]
    ClaimExists(String),
    #[error("claim {0} is being deleted; wait until it is gone, or choose another name with --as")]
    ClaimDeleting(String),
    #[error("claim {0} is not bound to a volume; see `trellis why pvc/{0}`")]
    ClaimUnbound(String),
    #[error("cannot undelete: {0}")]
    UndeleteFailed(String),
    #[error("{0}; the undelete has begun to replace data and continues, see `trellis cluster restore-status`")]
    UndeleteContinues(String),
}
