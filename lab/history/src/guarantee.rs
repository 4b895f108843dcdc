//! What a scenario claims of a database or a queue.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Model {
    #[default]
    Set,
    Register,
    #[serde(rename = "list-append")]
    ListAppend,
    Queue,
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The levels are those of Adya's "Weak Consistency" (1999), whatever a database calls them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    ReadUncommitted,
    ReadCommitted,
    SnapshotIsolation,
    /// Differs from serializability only for predicates, which the transactions do not use.
    RepeatableRead,
    #[default]
    Serializable,
    StrictSerializable,
    /// Also, each transaction sees the earlier ones of its session (Daudjee and Salem, 2006).
    StrongSessionSnapshotIsolation,
    StrongSessionSerializable,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Delivery {
    #[default]
    AtLeastOnce,
    AtMostOnce,
    ExactlyOnce,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MessageOrder {
    #[default]
    None,
    PerProducer,
    /// A message that was acknowledged before another was published is delivered first.
    Total,
}

/// What each session of a set or a register is promised (Terry and others, "Session Guarantees", 1994).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Consistency {
    ReadYourWrites,
    MonotonicReads,
    /// Both of the others.
    Session,
}

impl Consistency {
    pub fn has_read_your_writes(self) -> bool {
        self != Self::MonotonicReads
    }

    pub(crate) fn has_monotonic_reads(self) -> bool {
        self != Self::ReadYourWrites
    }
}

impl fmt::Display for Isolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
