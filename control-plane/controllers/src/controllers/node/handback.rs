//! Who keeps the place when the node of a replaced Pod returns. A replacement is provisional: it gives way once the
//! original is available. `docs/decisions/0060-replace-early-delete-late.md` has the reasons.
//!
//! An exclusive Pod has a provisional replacement only after a shutdown has handed it over.

/// How far the original has come, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Original {
    /// It has no sandbox, as after a reboot.
    Stopped,
    Started,
    Ready,
    Available,
}

/// How far the replacement has come, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Replacement {
    Missing,
    /// It is no replica any more, but may still run.
    Stopping,
    Unscheduled,
    /// It is not running, has crashed, or is on a node that is not Ready.
    Failing,
    /// It runs, and has not restarted.
    Starting,
    Ready,
    Available,
}

/// What keeps a replacement in its place, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Protection {
    None,
    /// A required affinity ties it to a Pod whose own place is still open. That Pod's time limit ends the wait.
    AwaitsPartner,
    Lasting(&'static str),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub original: Original,
    pub replacement: Replacement,
    /// Also a failing one can be, for a while, and one that is itself being replaced.
    pub is_replacement_ready: bool,
    pub protection: Protection,
    pub is_exclusive: bool,
    /// It has a host port or uses the host's network, so its clients wait for the original.
    pub serves_on_node_address: bool,
    /// The original's agent obeys `StartAllowed`. Any other starts it after a timeout.
    pub agent_obeys: bool,
    /// The original's node can do its work, and it is this original's turn.
    pub may_take_over: bool,
    /// The time for a start is over.
    pub is_overdue: bool,
    /// The workload needs no further Pod.
    pub is_full: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// Start the original beside its replacement.
    StartOriginal,
    /// Stop the replacement, and create no other.
    StopReplacement,
    /// Make the original a replica again, and delete the replacement.
    Restore,
    /// Delete the original, for this reason.
    KeepReplacement(&'static str),
}

const EXCLUSIVE: &str = "the two must not run together, and this one runs already";

pub(super) fn decide(facts: Facts) -> Step {
    let Facts { original, replacement, .. } = facts;
    if replacement == Replacement::Missing && facts.is_full {
        Step::KeepReplacement("the workload has enough replicas")
    } else if !facts.is_exclusive {
        decide_overlapping(facts)
    } else if original == Original::Stopped && facts.agent_obeys {
        decide_exclusive(facts)
    } else {
        end_overlap(facts)
    }
}

fn decide_overlapping(facts: Facts) -> Step {
    let Facts { original, replacement, .. } = facts;
    if replacement < Replacement::Ready {
        // An agent that cannot be told would wait for its timeout, while nothing serves.
        let can_wait = facts.agent_obeys || facts.is_replacement_ready;
        let is_open = (original < Original::Ready && can_wait) || facts.protection != Protection::None;
        let has_rival = replacement > Replacement::Unscheduled || facts.is_replacement_ready;
        let is_race = has_rival && is_open;
        return match (facts.is_overdue, facts.may_take_over) {
            (false, false) => Step::Wait,
            (false, true) if is_race => Step::StartOriginal,
            _ => Step::Restore,
        };
    }
    let keep = |why| if replacement == Replacement::Available { Step::KeepReplacement(why) } else { Step::Wait };
    match facts.protection {
        Protection::Lasting(why) => keep(why),
        Protection::None if original == Original::Available && facts.may_take_over => Step::Restore,
        Protection::AwaitsPartner if facts.is_overdue => Step::Wait,
        _ if facts.is_overdue => keep("the original has not become available"),
        _ if facts.may_take_over => Step::StartOriginal,
        _ => Step::Wait,
    }
}

/// The original does not start until it is restored.
fn decide_exclusive(facts: Facts) -> Step {
    match facts.replacement {
        Replacement::Ready | Replacement::Available if must_move_back(facts) && facts.may_take_over => {
            Step::StopReplacement
        }
        Replacement::Available if must_move_back(facts) && !facts.is_overdue => Step::Wait,
        Replacement::Available => Step::KeepReplacement(EXCLUSIVE),
        Replacement::Ready => Step::Wait,
        Replacement::Starting if !facts.is_overdue => Step::Wait,
        _ if !facts.may_take_over && !facts.is_overdue => Step::Wait,
        Replacement::Missing => Step::Restore,
        _ => Step::StopReplacement,
    }
}

/// Whether even a working replacement is stopped for an exclusive original that has yet to start.
fn must_move_back(facts: Facts) -> bool {
    facts.serves_on_node_address && facts.protection == Protection::None
}

/// An exclusive original runs already, or is about to: release 0.9.0 replaced it early, or its node returned between
/// the end of its toleration and its eviction. One of the two stops at once.
fn end_overlap(facts: Facts) -> Step {
    if facts.replacement >= Replacement::Ready && facts.original < Original::Ready {
        Step::KeepReplacement(EXCLUSIVE)
    } else {
        Step::Restore
    }
}
