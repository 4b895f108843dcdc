//! What the same faults do to a cluster that only waits, as Kubernetes does by default. It reads nothing but the history.

use std::time::Duration;

use super::app::App;
use super::history::{Fault, History, Incident};

/// A node that is unheard for this long is not Ready, and its Pods get no traffic.
const GRACE_PERIOD: Duration = Duration::from_secs(50);
const TOLERATION: Duration = Duration::from_secs(300);
/// Faults begin and end on whole seconds.
const STEP: Duration = Duration::from_secs(1);
const UNANNOUNCED: [Fault; 3] = [Fault::PowerCut, Fault::Partition, Fault::Silence];

/// Kubernetes' scheduler cannot tell a healthy node from one that has just failed, and may choose either.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    #[default]
    Lucky,
    Unlucky,
}

/// How the Pods of an app start.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Start {
    pub delay: Duration,
    pub placement: Placement,
}

#[derive(Default)]
struct Pod {
    /// `None` while it is pending.
    node: Option<usize>,
    /// `Some` while its process runs.
    serves_at: Option<Duration>,
    unheard_for: Duration,
    tolerated_for: Duration,
    start: Start,
}

impl Pod {
    fn serves(&mut self, app: App, history: &History, at: Duration) -> bool {
        let is_replaceable =
            !matches!(app, App::Stateful | App::Quorum | App::Fenced | App::Job) && !app.has_network_disk();
        let is_expired = is_replaceable && self.tolerated_for >= TOLERATION;
        // Any other Pod moves only once its node has confirmed the stop.
        let is_drained = |node| history.has(Fault::Drain, node, at) && (is_replaceable || is_heard(history, node, at));
        if is_expired || self.node.is_none_or(is_drained) {
            let candidates = if app == App::Pinned || app.has_local_volume() { 0..1 } else { 0..history.nodes };
            let wants_trouble = self.start.placement == Placement::Unlucky;
            let ready = candidates.filter(|node| looks_ready(history, *node, at));
            let node = ready.min_by_key(|node| history.is_troubled(*node, at) != wants_trouble);
            *self = Self { node, start: self.start, ..Self::default() };
        }
        let Some(node) = self.node else { return false };
        let has = |fault| history.has(fault, node, at);
        let is_off = has(Fault::PowerCut) || has(Fault::Reboot);
        let is_heard = is_heard(history, node, at);
        self.unheard_for = if is_heard { Duration::ZERO } else { self.unheard_for + STEP };
        // A new leader starts the tolerations again, and so does the end of a mass failure that has outlasted the grace period.
        let elects = |incident: &Incident| incident.fault == Fault::LeaderChange && incident.during.start == at;
        let sees_mass_failure = !evicts(history, at) && !evicts(history, at.saturating_sub(GRACE_PERIOD));
        if history.incidents.iter().any(elects) || sees_mass_failure {
            self.tolerated_for = Duration::ZERO;
        } else {
            self.tolerated_for =
                if self.unheard_for > GRACE_PERIOD { self.tolerated_for + STEP } else { Duration::ZERO };
        }
        // Only an agent that is heard can report that a Pod has become Ready.
        if is_off || (!is_heard && self.serves_at.is_some_and(|since| since > at)) {
            self.serves_at = None;
        } else if is_heard && !has(Fault::FailedDisk) {
            self.serves_at.get_or_insert(at + self.start.delay);
        }
        let is_reachable = !has(Fault::Partition) && self.unheard_for <= GRACE_PERIOD;
        is_reachable && self.serves_at.is_some_and(|since| since <= at)
    }
}

/// The scheduler learns of a fault that nobody announces only after the grace period.
fn looks_ready(history: &History, node: usize, at: Duration) -> bool {
    history.on(node).filter(|incident| incident.during.contains(&at)).all(|incident| {
        let begin = incident.during.start;
        let is_unannounced = match incident.fault {
            Fault::Reboot => UNANNOUNCED.iter().any(|fault| history.has(*fault, node, begin)),
            fault => UNANNOUNCED.contains(&fault),
        };
        is_unannounced && at - begin < GRACE_PERIOD
    })
}

fn is_heard(history: &History, node: usize, at: Duration) -> bool {
    let faults = [Fault::PowerCut, Fault::Reboot, Fault::Partition, Fault::Silence];
    !faults.iter().any(|fault| history.has(*fault, node, at))
}

/// How long no Pod of the app serves until `end`, if its Pods begin on the nodes `homes`.
pub(super) fn downtime(history: &History, app: App, homes: &[usize], start: Start, end: Duration) -> Duration {
    let serves_at = Some(Duration::ZERO);
    let running = |node: &usize| Pod { node: Some(*node), serves_at, start, ..Pod::default() };
    let mut pods: Vec<Pod> = homes.iter().map(running).collect();
    let mut total = Duration::ZERO;
    for at in (0..end.as_secs()).map(Duration::from_secs) {
        let serving = pods.iter_mut().map(|pod| pod.serves(app, history, at)).filter(|serves| *serves).count();
        if serving == 0 {
            total += STEP;
        }
    }
    total
}

/// Kubernetes evicts nothing while all nodes, or at least three and 55%, are in trouble.
pub(super) fn evicts(history: &History, at: Duration) -> bool {
    let troubled = history.count_troubled(at);
    troubled < history.nodes && (troubled < 3 || troubled * 100 < history.nodes * 55)
}

/// Whether a drain has begun, or a toleration may have ended. Until then no Pod is deleted, and so none is preempted.
pub(super) fn may_have_evicted(history: &History, at: Duration) -> bool {
    (0..history.nodes).any(|node| may_have_evicted_from(history, node, at))
}

pub(super) fn may_have_evicted_from(history: &History, node: usize, at: Duration) -> bool {
    let begun = || history.on(node).filter(|incident| incident.during.start <= at);
    let total: Duration = begun().map(|incident| incident.during.end.min(at) - incident.during.start).sum();
    total >= TOLERATION || begun().any(|incident| incident.fault == Fault::Drain)
}
