//! The stores under test, their faults and their expected verdicts.

use clap::ValueEnum;
use trellis_test_store::Bug;

use super::{
    triggers::Trigger,
    verdict::{Anomaly, Verdict},
};

#[derive(Clone, Copy, PartialEq)]
pub enum Fault {
    /// Cuts off the node of the store's leader.
    Partition,
    /// Cuts the power of all nodes.
    Blackout,
    Special(Trigger),
}

#[derive(Clone, Copy, PartialEq)]
pub enum Check {
    /// A set with the default settings.
    Set,
    /// A set without stale or dirty reads.
    StrictSet,
    Register,
    /// Strictly serializable transactions.
    ListAppend,
    /// Exactly-once delivery in total order.
    Queue,
    /// A register whose writes may hang for most of a partition.
    SlowRegister,
    /// The same queue, whose consumers abandon messages.
    Abandoning,
    ManyKeys,
    CompareAndSet,
    LargeValues,
    Deletes,
    /// Read your writes and monotonic reads, on a server with a lagging copy.
    SessionRegister,
    SessionSet,
    StrongSession,
}

impl Check {
    pub fn needs_standalone_server(self) -> bool {
        !matches!(self, Self::Set | Self::StrictSet | Self::Register | Self::SlowRegister)
    }

    /// Whether its anomalies need many operations after the recovery.
    pub fn needs_time_after_recovery(self) -> bool {
        self.has_sessions() || matches!(self, Self::ListAppend | Self::Abandoning | Self::CompareAndSet)
    }

    fn has_sessions(self) -> bool {
        matches!(self, Self::SessionRegister | Self::SessionSet | Self::StrongSession)
    }
}

/// What a replica catches up and recovers from.
#[derive(Clone, Copy)]
pub enum Recovery {
    Log,
    Snapshot,
    BySeed,
}

pub struct Case {
    pub name: String,
    pub bug: Option<Bug>,
    pub lags: bool,
    pub faults: Vec<Fault>,
    pub check: Check,
    pub recovery: Recovery,
    /// Each of these must be reported.
    required: &'static [Anomaly],
    /// Other true consequences of the bug. Any further anomaly makes the verdict wrong.
    possible: &'static [Anomaly],
}

impl Case {
    /// For a bug with several cases.
    fn named(self, suffix: &str) -> Self {
        Self { name: format!("{}-{suffix}", self.name), ..self }
    }

    pub fn expected(&self) -> Verdict {
        if self.bug.is_some() { Verdict::Failed(self.required.to_vec()) } else { Verdict::Passed }
    }

    pub fn accepts(&self, actual: &Verdict) -> bool {
        match actual {
            Verdict::Passed => self.bug.is_none(),
            Verdict::Failed(found) => {
                let is_explained = |anomaly| self.required.contains(anomaly) || self.possible.contains(anomaly);
                let is_complete = self.required.iter().all(|anomaly| found.contains(anomaly));
                self.bug.is_some() && is_complete && found.iter().all(is_explained)
            }
            Verdict::Missing(_) => false,
        }
    }
}

/// Neighbors share a test, so those that take all of `converge_within` are listed together.
pub fn all() -> Vec<Case> {
    use {Anomaly::*, Bug::*, Check::*, Fault::*, Recovery::*};
    let mut cases = vec![
        planted(AckBeforeReplication, Partition, Log, Set, &[Lost], &[]),
        planted(AckOnTimeout, Partition, Log, Set, &[Lost], &[]),
        planted(UncleanElection, Partition, Log, Set, &[Lost], &[]),
        planted(ResendOnFailover, Partition, Log, Set, &[Duplicated], &[]),
        planted(StaleLeaderReads, Partition, Log, Register, &[NotLinearizable], &[]),
        planted(StaleFallback, Partition, Log, StrictSet, &[Stale], &[]),
        planted(EmptyOnTimeout, Partition, Log, StrictSet, &[Stale], &[]),
        planted(ReadUncommitted, Partition, Log, StrictSet, &[DirtyRead], &[Stale]),
        planted(SplitBrain, Partition, Log, Set, &[Diverged], &[]),
        planted(NoRollback, Partition, Log, Set, &[Diverged], &[]),
        planted(KeepConflicts, Partition, Log, Set, &[Diverged], &[]),
        planted(SnapshotWithoutData, Partition, Snapshot, Set, &[Diverged], &[]),
        planted(SnapshotMerged, Partition, Snapshot, Set, &[Diverged], &[Duplicated]),
        planted(NeverCatchesUp, Partition, Snapshot, Set, &[Diverged], &[]),
        planted(CrashOnSnapshot, Partition, Snapshot, Set, &[NotRecovered], &[]),
        planted(LeakedWriteLock, Partition, Log, Set, &[NotRecovered], &[]),
        planted(LeaseTooLong, Partition, Log, SlowRegister, &[NotLinearizable], &[]),
        planted(AckBeforeSync, Blackout, Log, Set, &[Lost], &[]),
        planted(SnapshotNotSynced, Blackout, Snapshot, Set, &[Lost, LostInitial], &[]),
        planted(LogNotReplayed, Blackout, Log, Set, &[Lost], &[]),
        planted(ImportNotSaved, Blackout, Log, Set, &[LostInitial], &[]),
        planted(ReplayTwice, Blackout, Log, Set, &[Duplicated], &[Diverged]),
        planted(MetadataAsValue, Blackout, Log, Set, &[Invented], &[]),
        planted(DeletedOnRecovery, Blackout, Log, Set, &[Lost, LostInitial, NotRecovered], &[]),
        planted(StaleLockFile, Blackout, Log, Set, &[NotRecovered], &[]),
        planted(ReadsNotValidated, Blackout, Log, ListAppend, &[G2], &[GRealtime]),
        planted(BacklogSkipped, Blackout, Log, Queue, &[Lost], &[]),
        planted(AcksNotReplayed, Blackout, Log, Queue, &[Duplicated], &[]),
        planted(BacklogReversed, Blackout, Log, Queue, &[Reordered], &[]),
        planted(RemovedOnDelivery, Blackout, Log, Abandoning, &[Lost], &[]),
        planted(ShardNotReplayed, Blackout, Log, ManyKeys, &[NotLinearizable], &[]),
        planted(SwapNotCompared, Blackout, Log, CompareAndSet, &[NotLinearizable], &[]),
        planted(OverflowPagesLost, Blackout, Log, LargeValues, &[Lost, Invented], &[]),
        planted(DeletesNotReplayed, Blackout, Log, Deletes, &[Resurrected], &[]),
        planted(GarbageDuringRecovery, Blackout, Log, Deletes, &[Invented], &[]),
        planted(WritesNotTracked, Blackout, Log, SessionRegister, &[ReadYourWrites], &[]).named("in-register"),
        planted(WritesNotTracked, Blackout, Log, SessionSet, &[ReadYourWrites], &[]).named("in-set"),
        planted(WritesNotTracked, Blackout, Log, StrongSession, &[GProcess], &[]).named("in-lists"),
        planted(ReadsNotTracked, Blackout, Log, SessionRegister, &[MonotonicReads], &[]).named("in-register"),
        planted(ReadsNotTracked, Blackout, Log, SessionSet, &[MonotonicReads], &[]).named("in-set"),
        correct("correct-list-append", ListAppend),
        correct("correct-queue", Queue),
        correct("correct-set", StrictSet),
        correct("correct-register", Register),
        Case { lags: true, ..correct("correct-lagging", Set) },
        correct("correct-slow-register", SlowRegister),
        correct("correct-abandoning", Abandoning),
        correct("correct-many-keys", ManyKeys),
        correct("correct-compare-and-set", CompareAndSet),
        correct("correct-large-values", LargeValues),
        correct("correct-deletes", Deletes),
        correct("correct-session-register", SessionRegister),
        correct("correct-session-set", SessionSet),
        correct("correct-strong-session", StrongSession),
    ];
    for (bug, trigger, name, required) in [
        (IgnoreSyncError, Trigger::DiskError, "correct-disk-error", &[Lost]),
        (AckOnSlowSync, Trigger::DiskSlow, "correct-disk-slow", &[Lost]),
        (ResetOnTornLog, Trigger::Corrupt, "correct-corrupt", &[Diverged]),
        (WallClockExpiry, Trigger::ClockJump, "correct-clock-jump", &[Diverged]),
        (AckOldLeader, Trigger::Bridge, "correct-bridge", &[Lost]),
        (QuarantineOnFlap, Trigger::Flap, "correct-flap", &[NotRecovered]),
        (ResendOnLostReply, Trigger::LostReplies, "correct-lost-replies", &[Duplicated]),
        (AckDuringSync, Trigger::OnSync, "correct-on-sync", &[Lost]),
        (ResetOnInterruptedCheckpoint, Trigger::OnLog, "correct-on-log", &[Diverged]),
        (ResetAfterCleanShutdown, Trigger::RestartPod, "correct-restart-pod", &[Diverged]),
        (ExpireAfterDowntime, Trigger::Drain, "correct-drain", &[Diverged]),
        (UpgradeDropsSnapshot, Trigger::Rollout, "correct-rollout", &[LostInitial]),
    ] {
        cases.push(planted(bug, Special(trigger), Log, Set, required, &[]));
        cases.push(Case { faults: vec![Special(trigger)], recovery: Log, ..correct(name, Set) });
    }
    cases.extend([
        planted(OneCopy, Special(Trigger::Wipe), Log, LargeValues, &[Lost], &[LostInitial]),
        planted(NeverRefills, Special(Trigger::Wipe), Log, Set, &[Lost], &[Diverged]),
        Case { faults: vec![Special(Trigger::Wipe)], ..correct("correct-wipe", Set) },
    ]);
    for &bug in Bug::value_variants() {
        assert!(cases.iter().any(|case| case.bug == Some(bug)), "the bug {bug} has no case");
    }
    cases
}

fn planted(
    bug: Bug,
    fault: Fault,
    recovery: Recovery,
    check: Check,
    required: &'static [Anomaly],
    possible: &'static [Anomaly],
) -> Case {
    Case { bug: Some(bug), faults: vec![fault], recovery, required, possible, ..correct(&bug.to_string(), check) }
}

fn correct(name: &str, check: Check) -> Case {
    Case {
        name: name.to_owned(),
        bug: None,
        lags: check.has_sessions(),
        faults: vec![Fault::Partition, Fault::Blackout],
        check,
        recovery: Recovery::BySeed,
        required: &[],
        possible: &[],
    }
}
