//! The operations, and the nodes and claims that they act on.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The members that run the applications.
pub const NODES: [Node; 3] = [Node(1), Node(2), Node(3)];
/// The member that joins and leaves.
pub const EXTRA_NODE: Node = Node(4);
pub const REPLICAS: [Claim; 3] = [Claim::Db0, Claim::Db1, Claim::Db2];
pub const CLAIMS: [Claim; 5] = [Claim::Db0, Claim::Db1, Claim::Db2, Claim::Full, Claim::Wal];
/// Twice the size in `application.yaml`.
pub const EXPANDED_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Node(pub u8);

impl Node {
    pub fn parse(name: &str) -> Option<Self> {
        name.strip_prefix('n')?.parse().ok().map(Self)
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Claim {
    Db0,
    Db1,
    Db2,
    /// Size-limited, and kept almost full.
    Full,
    /// The second claim of that Pod.
    Wal,
}

impl Claim {
    pub fn namespace(self) -> &'static str {
        if REPLICAS.contains(&self) { "replicated" } else { "limited" }
    }

    pub fn stateful_set(self) -> &'static str {
        if REPLICAS.contains(&self) { "db" } else { "full" }
    }

    pub fn pod(self) -> &'static str {
        match self {
            Self::Db0 => "db-0",
            Self::Db1 => "db-1",
            Self::Db2 => "db-2",
            Self::Full | Self::Wal => "full-0",
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", if *self == Self::Wal { "wal" } else { "data" }, self.pod())
    }
}

/// The file that one export or backup writes, or the trash entry of one deleted or abandoned volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Archive(pub u8);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    Zeros,
    Truncated,
    FlippedBit,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    Claims(Vec<Claim>),
    /// The Namespace of this claim.
    Namespace(Claim),
    /// Everything, by a command on this member.
    Cluster(Node),
}

impl Scope {
    pub fn contains(&self, claim: Claim) -> bool {
        match self {
            Self::Claims(claims) => claims.contains(&claim),
            Self::Namespace(other) => other.namespace() == claim.namespace(),
            Self::Cluster(_) => true,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Move {
        claim: Claim,
        to: Node,
    },
    /// Starts a move, and cancels it.
    CancelMove {
        claim: Claim,
        to: Node,
    },
    /// A move whose target fills up during the copy.
    MoveToFullDisk {
        claim: Claim,
        to: Node,
    },
    Clone {
        claim: Claim,
        to: Node,
    },
    /// Cuts the power of the claim's node, abandons the volume, and starts the node again.
    Abandon {
        claim: Claim,
        moving_to: Option<Node>,
        archive: Archive,
    },
    /// Erases the node's disk, abandons its volumes, and lets it join again.
    LoseNode(Node),
    /// Purges all of the claim's entries.
    Purge(Claim),
    Export {
        claim: Claim,
        archive: Archive,
    },
    Import {
        claim: Claim,
        archive: Archive,
    },
    DamagedImport {
        claim: Claim,
        archive: Archive,
        damage: Damage,
    },
    Backup(Archive),
    Restore {
        scope: Scope,
        archive: Archive,
    },
    /// Starts a restore of all claims, kills its command, and cancels it.
    CancelRestore(Archive),
    /// Restores the replicas' Namespace with `--objects-only`, which must leave their data alone.
    RestoreObjects(Archive),
    /// Deletes this claim's StatefulSet with `--cascade=orphan`, and creates it again.
    RecreateSet(Claim),
    Expand,
    Drain(Node),
    Scale(usize),
    DeleteClaim(Claim),
    /// Deletes a claim whose data an `Undelete` brings back.
    TrashClaim {
        claim: Claim,
        archive: Archive,
    },
    Undelete {
        claim: Claim,
        archive: Archive,
    },
    /// Deletes a claim under a short `volume-trash-ttl`, and watches its trash entry until that is gone.
    Expire(Claim),
    Rotate(String),
    AddMember,
    RemoveMember,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Kind {
    Move,
    CancelMove,
    MoveToFullDisk,
    Clone,
    Abandon,
    LoseNode,
    Purge,
    Export,
    Import,
    DamagedImport,
    Backup,
    RestoreClaims,
    RestoreNamespace,
    RestoreCluster,
    CancelRestore,
    RestoreObjects,
    RecreateSet,
    Expand,
    Drain,
    Scale,
    DeleteClaim,
    TrashClaim,
    Undelete,
    Expire,
    Rotate,
    Membership,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(clap::ValueEnum::to_possible_value(self).ok_or(fmt::Error)?.get_name())
    }
}

impl Action {
    pub fn kind(&self) -> Kind {
        match self {
            Self::Move { .. } => Kind::Move,
            Self::CancelMove { .. } => Kind::CancelMove,
            Self::MoveToFullDisk { .. } => Kind::MoveToFullDisk,
            Self::Clone { .. } => Kind::Clone,
            Self::Abandon { .. } => Kind::Abandon,
            Self::LoseNode(_) => Kind::LoseNode,
            Self::Purge(_) => Kind::Purge,
            Self::Export { .. } => Kind::Export,
            Self::Import { .. } => Kind::Import,
            Self::DamagedImport { .. } => Kind::DamagedImport,
            Self::Backup(_) => Kind::Backup,
            Self::Restore { scope: Scope::Claims(_), .. } => Kind::RestoreClaims,
            Self::Restore { scope: Scope::Namespace(_), .. } => Kind::RestoreNamespace,
            Self::Restore { scope: Scope::Cluster(_), .. } => Kind::RestoreCluster,
            Self::CancelRestore(_) => Kind::CancelRestore,
            Self::RestoreObjects(_) => Kind::RestoreObjects,
            Self::RecreateSet(_) => Kind::RecreateSet,
            Self::Expand => Kind::Expand,
            Self::Drain(_) => Kind::Drain,
            Self::Scale(_) => Kind::Scale,
            Self::DeleteClaim(_) => Kind::DeleteClaim,
            Self::TrashClaim { .. } => Kind::TrashClaim,
            Self::Undelete { .. } => Kind::Undelete,
            Self::Expire(_) => Kind::Expire,
            Self::Rotate(_) => Kind::Rotate,
            Self::AddMember | Self::RemoveMember => Kind::Membership,
        }
    }

    /// The claim, if it acts on exactly one.
    pub fn claim(&self) -> Option<Claim> {
        match *self {
            Self::Move { claim, .. }
            | Self::CancelMove { claim, .. }
            | Self::MoveToFullDisk { claim, .. }
            | Self::Clone { claim, .. }
            | Self::Abandon { claim, .. }
            | Self::Purge(claim)
            | Self::Export { claim, .. }
            | Self::Import { claim, .. }
            | Self::DamagedImport { claim, .. }
            | Self::TrashClaim { claim, .. }
            | Self::Undelete { claim, .. }
            | Self::Expire(claim)
            | Self::DeleteClaim(claim) => Some(claim),
            Self::Expand => Some(Claim::Full),
            _ => None,
        }
    }

    pub fn input(&self) -> Option<Archive> {
        match *self {
            Self::Import { archive, .. }
            | Self::DamagedImport { archive, .. }
            | Self::Restore { archive, .. }
            | Self::Undelete { archive, .. }
            | Self::RestoreObjects(archive)
            | Self::CancelRestore(archive) => Some(archive),
            _ => None,
        }
    }

    pub fn output(&self) -> Option<Archive> {
        match *self {
            Self::Export { archive, .. }
            | Self::TrashClaim { archive, .. }
            | Self::Abandon { archive, .. }
            | Self::Backup(archive) => Some(archive),
            _ => None,
        }
    }

    pub fn is_restore(&self) -> bool {
        matches!(self, Self::Restore { .. } | Self::CancelRestore(_) | Self::RestoreObjects(_) | Self::Undelete { .. })
    }

    /// Whether it can delete a claim, or replace it by another of the same name.
    pub fn removes_claims(&self) -> bool {
        use Kind::{DeleteClaim, Expire, RestoreCluster, RestoreNamespace, TrashClaim, Undelete};
        matches!(self.kind(), DeleteClaim | TrashClaim | Undelete | Expire | RestoreNamespace | RestoreCluster)
    }

    /// Whether its command derives a key for seconds before it calls the cluster.
    pub fn starts_slowly(&self) -> bool {
        (self.is_restore() && self.kind() != Kind::Undelete) || self.kind() == Kind::Backup
    }

    /// Whether a failure can leave work that only another command finishes.
    pub fn needs_resuming(&self) -> bool {
        self.reconfigures() || self.kind() == Kind::Clone || (self.is_restore() && self.kind() != Kind::CancelRestore)
    }

    /// Whether it changes the members or the keys, and so may close other commands' connections.
    pub fn reconfigures(&self) -> bool {
        matches!(self.kind(), Kind::Rotate | Kind::Membership | Kind::RestoreCluster)
    }
}
