//! Since when nodes have not been Ready, which of them count towards a mass failure, and whom its pause holds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Node;
use trellis_model::conditions;
use trellis_model::evacuation::{Evacuation, is_shutting_down};

use super::situation::loss_taint;
use super::{READY, SHUT_DOWN_MESSAGE, prior_health, ready_status};
use crate::nodes::pause::{Absence, Pause, is_disrupted};
use crate::nodes::{HealthMonitor, NodeHealth};
use crate::reconcile::{Item, Now};

/// A loss that was handled this long ago is no part of a mass failure.
const HANDLED_AFTER: Duration = Duration::from_secs(60);

/// When this leader first saw each state in a node's present absence.
#[derive(Debug)]
struct Clocks {
    not_ready: Instant,
    disk: Option<Instant>,
    /// `None` while the reason is a failed disk, which Kubernetes does not notice.
    other: Option<Instant>,
    /// The lease has expired while the Node still reports only a failed disk. Kubernetes does notice that.
    unheard: Option<Instant>,
    /// An earlier leader tainted the node, and `other` has run since this one took over.
    is_inherited: bool,
}

#[derive(Debug, Default)]
pub(super) struct Absences {
    clocks: HashMap<Arc<str>, Clocks>,
    /// Since when so many nodes are not Ready, excused or not, that Kubernetes would evict nothing.
    disrupted_since: Option<Instant>,
    /// Kubernetes would have noticed by now.
    is_disruption_lasting: bool,
    /// The end of the last such disruption.
    recovered_at: Option<Instant>,
    none_is_ready: bool,
}

/// Read from the Node, so that a new leader agrees.
pub(super) fn of_node(node: &Node, now: &Now) -> Option<Absence> {
    if ready_status(node) == Some("True") {
        return None;
    }
    let ready = conditions::find(node.status.as_ref().and_then(|status| status.conditions.as_ref()), READY);
    let is_planned = is_shutting_down(node) || ready.is_some_and(|c| c.message.as_deref() == Some(SHUT_DOWN_MESSAGE));
    let tainted = loss_taint(node).and_then(|taint| taint.time_added.as_ref());
    let handled = tainted.map(|time| now.mono + HANDLED_AFTER.saturating_sub(now.since(time)));
    let is_self_reported = prior_health(node) == NodeHealth::Healthy;
    Some(Absence::new(is_self_reported, if is_planned { Some(now.mono) } else { handled }))
}

impl Absences {
    /// `None` if the Node has been deleted.
    pub fn set(&mut self, name: &str, node: Option<&Node>, now: Instant) {
        let Some(node) = node.filter(|node| ready_status(node) != Some("True")) else {
            self.clocks.remove(name);
            return;
        };
        let new = Clocks { not_ready: now, disk: None, other: None, unheard: None, is_inherited: false };
        let clocks = self.clocks.entry(name.into()).or_insert(new);
        if Evacuation::of(node) == Some(Evacuation::DiskFailure) {
            *clocks = Clocks { disk: clocks.disk.or(Some(now)), other: None, is_inherited: false, ..*clocks };
        } else {
            let since = clocks.unheard.take().unwrap_or(now);
            clocks.other.get_or_insert(since);
        }
    }

    pub(crate) fn set_health(&mut self, node: &str, health: NodeHealth, now: Instant) {
        let Some(clocks) = self.clocks.get_mut(node).filter(|clocks| clocks.other.is_none()) else { return };
        if matches!(health, NodeHealth::Silent | NodeHealth::Dead) {
            clocks.unheard.get_or_insert(now);
        } else {
            clocks.unheard = None;
        }
    }

    pub(crate) fn is_unheard_after_disk_failure(&self, node: &str) -> bool {
        self.clocks.get(node).is_some_and(|clocks| clocks.unheard.is_some())
    }

    /// The node was tainted as lost when this leader first saw it.
    pub(crate) fn inherit(&mut self, node: &str) {
        if let Some(clocks) = self.clocks.get_mut(node) {
            clocks.is_inherited = clocks.other.is_some();
        }
    }

    /// The start of the node's grace period. After a disruption it starts again: the node is probably recovering too.
    pub fn since(&self, node: &str) -> Option<Instant> {
        Some(self.clocks.get(node)?.not_ready).max(self.recovered_at)
    }

    /// The start of the tolerations on a lost node. A failed disk has its own clock, because Pods may outlast it.
    pub(crate) fn lost_since(&self, node: &str, tainted: Instant) -> Instant {
        let clocks = self.clocks.get(node);
        clocks.and_then(|clocks| clocks.other.map(|since| since.max(tainted)).or(clocks.disk)).unwrap_or(tainted)
    }

    /// Returns whether the answers about any node may have changed. `lead` is [`HealthMonitor::lead`].
    pub fn update(&mut self, nodes: usize, lead: Duration, now: Instant) -> bool {
        let state = |this: &Self| (this.disrupted_since, this.is_disruption_lasting, this.none_is_ready);
        let (before, absent) = (state(self), self.clocks.len());
        self.disrupted_since = is_disrupted(absent, nodes).then(|| self.disrupted_since.unwrap_or(now));
        if self.is_disruption_lasting && self.disrupted_since.is_none() {
            self.recovered_at = Some(now);
        }
        self.is_disruption_lasting = self.disrupted_since.is_some_and(|since| now >= since + lead);
        self.none_is_ready = absent >= nodes;
        before != state(self)
    }

    pub(crate) fn next_update(&self, lead: Duration) -> Option<Instant> {
        self.disrupted_since.filter(|_| !self.is_disruption_lasting).map(|since| since + lead)
    }

    pub(crate) fn kubernetes_taints_at(&self, node: &str, lead: Duration) -> Option<Instant> {
        let clocks = self.clocks.get(node).filter(|_| !self.is_disruption_lasting)?;
        let lead = if clocks.is_inherited { Duration::ZERO } else { lead };
        Some(clocks.other.or(clocks.unheard)? + lead).max(self.recovered_at)
    }

    /// The latest start of the tolerations. A pause may delay the taint, but no eviction beyond Kubernetes' time.
    pub(crate) fn taint_due(&self, node: &str, grace: Duration, lead: Duration) -> Option<Instant> {
        Some(self.kubernetes_taints_at(node, lead)?.max(self.clocks.get(node)?.not_ready + grace))
    }

    /// A pause that Kubernetes would not notice leaves a taint in place, so that no toleration starts again.
    pub fn pause(&self, node: &Item<Node>, monitor: &HealthMonitor, now: Instant) -> Option<Pause> {
        let pause = match (self.none_is_ready, self.is_disruption_lasting) {
            (true, true) => Pause::Lasting,
            (true, false) => Pause::Brief,
            (false, _) => monitor.pause().filter(|_| !monitor.is_excused(node.name(), now))?,
        };
        (pause == Pause::Lasting || loss_taint(&node.object).is_none()).then_some(pause)
    }
}

/// The reason that users see; `None` for a pause that usually ends within a second.
pub(super) fn explain(pause: Pause) -> Option<&'static str> {
    match pause {
        Pause::Brief => Some("most nodes have just failed together, which usually means a fault of the network"),
        Pause::Lasting => Some("too few nodes are Ready; start more, or delete the Nodes that are gone for good"),
        _ => None,
    }
}
