//! What happens to a Pod on a troubled node. A replacement is requested early, but nothing is taken from the Pod until
//! another can do its work. The table of the test is the one in `docs/workloads/node-failure.md`.
//!
//! Fencing is separate: a node kills a fenced Pod whatever is decided here.

/// What is wrong with the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    Dead,
    /// The machine lives, but its agent has been silent or not Ready beyond the grace period.
    NotReady,
    FailedDisk,
    /// It waits for replacements before it stops its Pods.
    ShutdownPending,
    ShuttingDown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    /// A ReplicaSet's Pod that may run beside its replacement, or is known to have stopped.
    Replica,
    /// One that must not before its toleration ends: it has the `Recreate` strategy or a volume for one writer.
    Exclusive,
    /// One that must not at any time.
    Fenced,
    /// Any other Pod. Nothing replaces it before it is deleted.
    Other,
    /// Such a Pod that a shutdown has stopped, and that its node will not start again unannounced.
    Stopped,
}

/// How far another Pod is from doing this one's work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Successor {
    Impossible,
    Possible,
    Running,
    /// Some other replica is ready.
    Ready,
    /// As many as the workload wants are.
    Complete,
}

/// The last of the timers that has run out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Elapsed {
    /// Also while failover is paused, and while a Pod waits for the node that has its data.
    Nothing,
    FailoverDelay,
    /// The time that a failed disk has to recover.
    DiskGrace,
    Toleration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Wait,
    /// Keep it, and start a replacement.
    Replace,
    /// Delete it, and start a replacement once it has stopped.
    Stop,
    /// Delete it as Kubernetes does after a toleration.
    Evict,
    /// Delete it without waiting for its agent.
    Remove,
}

/// Which new connections a serving Pod gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    None,
    /// It is a terminating endpoint.
    Draining,
    /// It is a ready endpoint only while its Service has no other.
    LastResort,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decision {
    pub action: Action,
    pub traffic: Traffic,
    pub resets_connections: bool,
}

/// `Successor::Impossible` and `Elapsed::Nothing` take the least from a Pod, so they also stand for "not looked up".
pub(crate) fn decide(cause: Cause, workload: Workload, successor: Successor, elapsed: Elapsed) -> Decision {
    use {Cause::*, Workload::*};
    let is_expired = elapsed == Elapsed::Toleration;
    let can_move = successor >= Successor::Possible;
    let action = match (cause, workload) {
        _ if elapsed == Elapsed::Nothing => Action::Wait,
        (FailedDisk, Replica) if is_expired && successor == Successor::Complete => Action::Evict,
        (FailedDisk, Exclusive | Fenced) if elapsed >= Elapsed::DiskGrace && can_move => Action::Stop,
        (FailedDisk, Other) if is_expired && can_move => Action::Evict,
        (_, Stopped) if is_expired && can_move => Action::Remove,
        (Dead | NotReady | ShuttingDown, _) if is_expired => Action::Evict,
        (_, Replica) => Action::Replace,
        _ => Action::Wait,
    };
    let traffic = match cause {
        Dead => Traffic::None,
        ShuttingDown => Traffic::Draining,
        NotReady | FailedDisk | ShutdownPending => Traffic::LastResort,
    };
    Decision { action, traffic, resets_connections: cause == Dead && successor >= Successor::Running }
}

#[cfg(test)]
mod tests {
    use super::{Action::*, Cause::*, Successor::*, Workload::*, *};

    #[test]
    fn the_table() {
        // After the failover delay, the disk's grace and the toleration: without a successor, and with one.
        for (causes, workloads, alone, succeeded) in [
            (&[Dead, NotReady][..], &[Replica][..], [Replace, Replace, Evict], [Replace, Replace, Evict]),
            (&[Dead, NotReady], &[Exclusive, Fenced, Other], [Wait, Wait, Evict], [Wait, Wait, Evict]),
            (&[ShutdownPending], &[Replica], [Replace; 3], [Replace; 3]),
            (&[ShutdownPending], &[Exclusive, Fenced, Other], [Wait; 3], [Wait; 3]),
            (&[ShuttingDown], &[Replica], [Replace, Replace, Evict], [Replace, Replace, Evict]),
            (&[ShuttingDown], &[Exclusive, Fenced, Other], [Wait, Wait, Evict], [Wait, Wait, Evict]),
            (&[Dead, NotReady, ShuttingDown], &[Stopped], [Wait, Wait, Evict], [Wait, Wait, Remove]),
            (&[ShutdownPending, FailedDisk], &[Stopped], [Wait; 3], [Wait, Wait, Remove]),
            (&[FailedDisk], &[Replica], [Replace; 3], [Replace, Replace, Evict]),
            (&[FailedDisk], &[Exclusive, Fenced], [Wait; 3], [Wait, Stop, Stop]),
            (&[FailedDisk], &[Other], [Wait; 3], [Wait, Wait, Evict]),
        ] {
            for (&cause, &workload) in causes.iter().flat_map(|cause| workloads.iter().map(move |w| (cause, w))) {
                let timers = [Elapsed::FailoverDelay, Elapsed::DiskGrace, Elapsed::Toleration];
                let actions = |successor| timers.map(|elapsed| decide(cause, workload, successor, elapsed).action);
                assert_eq!((actions(Impossible), actions(Complete)), (alone, succeeded), "{cause:?} {workload:?}");
                assert_eq!(decide(cause, workload, Complete, Elapsed::Nothing).action, Wait);
            }
        }
        assert_eq!(decide(FailedDisk, Replica, Ready, Elapsed::Toleration).action, Replace, "a replica is missing");
        for (cause, traffic, resets) in [
            (Dead, Traffic::None, true),
            (NotReady, Traffic::LastResort, false),
            (FailedDisk, Traffic::LastResort, false),
            (ShutdownPending, Traffic::LastResort, false),
            (ShuttingDown, Traffic::Draining, false),
        ] {
            let [early, late] = [Possible, Running].map(|next| decide(cause, Replica, next, Elapsed::FailoverDelay));
            assert_eq!((early.traffic, early.resets_connections, late.resets_connections), (traffic, false, resets));
        }
    }
}
