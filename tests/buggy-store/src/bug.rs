//! The planted bugs. Search for a variant to find its mechanism; this crate's `README.md` has the sources.

use std::fmt;

use clap::ValueEnum;

/// A mistake that does no lasting harm until a fault triggers it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[non_exhaustive]
pub enum Bug {
    /// The leader acknowledges a write that only it has.
    AckBeforeReplication,
    /// A write that times out is reported as successful.
    AckOnTimeout,
    /// The preferred replica campaigns before it has caught up, and voters do not compare logs.
    UncleanElection,
    /// A replica sends its last write to every new leader, which does not deduplicate it.
    ResendOnFailover,
    /// The leader answers reads without confirming that it still leads.
    StaleLeaderReads,
    /// A leader that is cut off answers reads for longer than an election takes, while its writes hang.
    LeaseTooLong,
    /// A read that times out is answered from the replica's own state.
    StaleFallback,
    /// A read that times out returns no values instead of an error.
    EmptyOnTimeout,
    /// The leader answers reads from its whole log, committed or not.
    ReadUncommitted,
    /// The leader removes silent members without a quorum.
    SplitBrain,
    /// The leader applies entries before they commit, and does not undo those that are overwritten.
    NoRollback,
    /// A follower compares entries by index and ignores their terms.
    KeepConflicts,
    /// A follower takes a snapshot's position but not its values.
    SnapshotWithoutData,
    /// A follower adds a snapshot's values to its own.
    SnapshotMerged,
    /// The leader sends no snapshots, and followers answer reads however far behind they are.
    NeverCatchesUp,
    /// A snapshot from the leader stops the server, although not its process.
    CrashOnSnapshot,
    /// A leader that is deposed with writes in flight never releases its write lock.
    LeakedWriteLock,
    /// After a restart, the standalone server looks for conflicts only on the keys that a transaction writes.
    ReadsNotValidated,
    /// After a restart, its consumers continue at the end of the queue.
    BacklogSkipped,
    /// Its recovery ignores the consumers' acknowledgements.
    AcksNotReplayed,
    /// Its recovery puts the newest message first.
    BacklogReversed,
    /// After a restart, it removes a message when it delivers it, without waiting for the acknowledgement.
    RemovedOnDelivery,
    /// Its recovery skips the registers of one shard in four.
    ShardNotReplayed,
    /// Its recovery keeps only the first page of a large value, and fills the rest with zeros.
    OverflowPagesLost,
    /// Its recovery ignores deletes.
    DeletesNotReplayed,
    /// Its first reads after a restart include a record of the recovery.
    GarbageDuringRecovery,
    /// After a restart, its compare-and-set does not compare.
    SwapNotCompared,
    /// After a restart, it tells no session the position of its writes, so the lagging copy answers their reads.
    WritesNotTracked,
    /// After a restart, it spreads reads over both copies, and tells no session their positions.
    ReadsNotTracked,
    /// The log is not synced.
    AckBeforeSync,
    /// The log is compacted although the snapshot is not synced.
    SnapshotNotSynced,
    /// Recovery loads the snapshot and ignores the log.
    LogNotReplayed,
    /// The initial values are only in memory until the first snapshot.
    ImportNotSaved,
    /// Recovery applies the log without advancing the applied index.
    ReplayTwice,
    /// Recovery decodes a leader's empty first entry as a write.
    MetadataAsValue,
    /// Recovery deletes the list as an orphan, and writes to it are refused from then on.
    DeletedOnRecovery,
    /// A replica waits for the lock file that it left behind when it crashed.
    StaleLockFile,
    /// A failed sync of the log counts as successful.
    IgnoreSyncError,
    /// A sync of the log that takes long counts as finished.
    AckOnSlowSync,
    /// The log is synced in the background, so a write is acknowledged a moment before it is durable.
    AckDuringSync,
    /// Recovery takes the snapshot for incomplete after an interrupted checkpoint, and drops its values.
    ResetOnInterruptedCheckpoint,
    /// Recovery after a clean shutdown skips the snapshot's values.
    ResetAfterCleanShutdown,
    /// A replica that was shut down for a long time drops the snapshot's values as expired.
    ExpireAfterDowntime,
    /// The second version does not read the values of the first version's snapshot.
    UpgradeDropsSnapshot,
    /// Recovery takes a torn log for an unfinished import, and drops the snapshot's values.
    ResetOnTornLog,
    /// A replica drops its values when the wall clock says that it has been idle for ten minutes.
    WallClockExpiry,
    /// A follower that has seen a newer term acknowledges the old leader's entries without storing them.
    AckOldLeader,
    /// A leader that is deposed twice with writes in flight stays read-only.
    QuarantineOnFlap,
    /// A replica whose call gets no reply sends its forwarded writes again.
    ResendOnLostReply,
    /// The store has one copy, because it runs as the standalone server on a node's own disk.
    OneCopy,
    /// A follower with an empty disk continues at the leader's position, without the earlier values.
    NeverRefills,
}

/// The value of `--bug`.
impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
