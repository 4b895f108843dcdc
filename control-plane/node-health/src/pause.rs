//! Pausing failover after a mass failure, which is more often a fault of the network than of the nodes.
//!
//! A lost majority pauses failover until Kubernetes would have noticed it. After that, the pause lasts only while
//! Kubernetes would evict nothing either. Excused nodes count on neither side.

use std::time::{Duration, Instant};

use trellis_proto::patience::stretched;

/// When the network between halves of a cluster heals, agents are heard again one after another:
/// each first notices its dead connection (1 s), then tries the members in turn (1 s each). Until
/// all had the time for it, the last of them must not be taken for the only ones lost.
pub(crate) const RETURN_HOLD: Duration = Duration::from_secs(5);
/// The default of kube-controller-manager's `--node-monitor-grace-period`.
pub(crate) const KUBERNETES_GRACE_PERIOD: Duration = Duration::from_secs(50);

/// Why failover is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pause {
    /// Most agents have missed a renewal, as they do when the member that they talk to dies. No hold follows, which
    /// would delay the failover of that member's own node.
    Suspected,
    /// Most nodes have failed just now, or are returning.
    Brief,
    /// See [`is_disrupted`].
    Lasting,
}

/// What the Node object of a node that is not Ready says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absence {
    pub(crate) is_self_reported: bool,
    pub(crate) excused_from: Option<Instant>,
}

impl Absence {
    /// `excused_from` is when the absence becomes a planned or an old one.
    pub fn new(is_self_reported: bool, excused_from: Option<Instant>) -> Self {
        Self { is_self_reported, excused_from }
    }
}

/// Whether Kubernetes stops evicting in a small cluster: all nodes are not Ready, or at least three and 55%.
pub fn is_disrupted(not_ready: usize, nodes: usize) -> bool {
    not_ready > 0 && (not_ready >= nodes || (not_ready >= 3 && not_ready * 100 >= nodes * 55))
}

/// The nodes that are not excused.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Census {
    pub nodes: usize,
    pub failed: usize,
    /// Failed, or late with a renewal.
    pub suspected: usize,
}

#[derive(Debug, Default)]
pub(crate) struct MassFailure {
    pub pause: Option<Pause>,
    /// While a majority is suspected: when Kubernetes would notice.
    brief_until: Option<Instant>,
    /// Until then the last nodes may return.
    held_until: Option<Instant>,
}

impl MassFailure {
    pub fn update(&mut self, Census { nodes, failed, suspected }: Census, lead: Duration, now: Instant) {
        self.brief_until = (suspected * 2 > nodes).then(|| self.brief_until.unwrap_or(now + lead));
        let brief_until = self.brief_until.filter(|until| now < *until);
        let hold = now + stretched(RETURN_HOLD);
        self.held_until = match brief_until {
            _ if is_disrupted(failed, nodes) => Some(hold),
            Some(until) if failed * 2 > nodes => Some(hold.min(until)),
            _ => self.held_until.filter(|until| suspected > 0 && now < *until),
        };
        self.pause = if is_disrupted(failed, nodes) && brief_until.is_none() {
            Some(Pause::Lasting)
        } else if self.held_until.is_some() {
            Some(Pause::Brief)
        } else {
            (brief_until.is_some() || is_disrupted(suspected, nodes)).then_some(Pause::Suspected)
        };
    }

    pub fn deadlines(&self) -> impl Iterator<Item = Instant> {
        self.brief_until.into_iter().chain(self.held_until)
    }
}

#[cfg(test)]
mod tests {
    use super::{Pause::*, *};

    #[test]
    fn a_majority_pauses_for_fifty_seconds_and_then_only_at_the_threshold_of_kubernetes() {
        for (failed, nodes, expected) in [
            (1, 2, [None; 3]),
            (2, 2, [Some(Brief), Some(Brief), Some(Lasting)]),
            (2, 3, [Some(Brief), Some(Brief), None]),
            (3, 5, [Some(Brief), Some(Brief), Some(Lasting)]),
            (6, 11, [Some(Brief), Some(Brief), None]),
        ] {
            let (mut failure, start) = (MassFailure::default(), Instant::now());
            let pauses = [0, 49, 50].map(|seconds| {
                let census = Census { nodes, failed, suspected: failed };
                failure.update(census, KUBERNETES_GRACE_PERIOD, start + Duration::from_secs(seconds));
                failure.pause
            });
            assert_eq!(pauses, expected, "{failed} of {nodes}");
        }
    }
}
