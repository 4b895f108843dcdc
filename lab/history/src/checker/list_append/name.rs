//! The names that Elle gives to anomalies.

use std::fmt;

use super::{
    cycles::class_by_dependencies,
    graph::{Edge, Reason},
};
use crate::result::Anomaly;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    /// Coarser than the name, and stable across releases.
    pub anomaly: Anomaly,
    base: &'static str,
    suffix: &'static str,
    meaning: &'static str,
}

impl Name {
    pub(crate) const FUTURE_READ: Self =
        Self { anomaly: Anomaly::Internal, base: "future-read", suffix: "", meaning: "read of its own later append" };

    pub fn of(anomaly: Anomaly) -> Self {
        // Without predicates, every anti-dependency is on an item.
        let (base, meaning) = match anomaly {
            Anomaly::G0 => ("G0", "write cycle"),
            Anomaly::G1a => ("G1a", "aborted read"),
            Anomaly::G1b => ("G1b", "intermediate read"),
            Anomaly::G1c => ("G1c", "circular information flow"),
            Anomaly::GSingle => ("G-single-item", "read skew"),
            Anomaly::GNonadjacent => ("G-nonadjacent-item", "long fork"),
            Anomaly::G2 => ("G2-item", "anti-dependency cycle"),
            Anomaly::LostUpdate => ("lost-update", "two updates of one version"),
            Anomaly::IncompatibleOrder => ("incompatible-order", "contradicting reads"),
            Anomaly::Internal => ("internal", "inconsistency within a transaction"),
            Anomaly::Duplicated => ("duplicate-elements", "repeated value"),
            // Elle has no name for this one.
            _ => ("invented", "value that nobody appended"),
        };
        Self { anomaly, base, suffix: "", meaning }
    }

    pub(crate) fn of_cycle(cycle: &[Edge]) -> Self {
        let name = Self::of(class_by_dependencies(cycle));
        let has = |reason| cycle.iter().any(|edge| edge.reason == reason);
        if has(Reason::RealTime) {
            Self { anomaly: Anomaly::GRealtime, suffix: "-realtime", meaning: "real-time cycle", ..name }
        } else if has(Reason::Session) {
            Self { anomaly: Anomaly::GProcess, suffix: "-process", meaning: "session cycle", ..name }
        } else {
            name
        }
    }

    /// As in Elle's `:anomaly-types`.
    pub fn anomaly_type(self) -> String {
        format!("{}{}", self.base, self.suffix)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{} ({})", self.base, self.suffix, self.meaning)
    }
}
