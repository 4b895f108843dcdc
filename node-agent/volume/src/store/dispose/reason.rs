//! Why data may go. Each way around the trash has a constructor that checks its evidence. No I/O.

use trellis_proto::api::TrashPolicy;
use trellis_proto::trash::LiveCopy;

use crate::store::{StoreError, TrashRecord};

/// What becomes of the data that a volume loses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Disposal(Fate);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Fate {
    Trash(Box<TrashRecord>),
    TrashIsOff,
    Duplicate,
    DiskFull,
}

/// What a node knows about its copy of a volume that belongs to another node. The numbers are store revisions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StaleCopy {
    /// When a move last began to send it to that node. This alone proves nothing: the move may have broken.
    pub sent_at: Option<u64>,
    /// When it arrived, if the volume has not been assigned to this node since.
    pub received_at: Option<u64>,
}

/// Why an entry leaves the trash.
#[derive(Clone, Copy)]
pub(crate) enum Removal<'a> {
    Expired,
    /// By a user, or after an undelete has installed a verified copy.
    Purged,
    /// The disk needs the space. `announce` records the Event, and runs before any file is deleted.
    Pressure {
        announce: &'a dyn Fn(),
    },
}

impl Disposal {
    /// The trash, unless the control plane says that it is off.
    pub fn new(policy: &TrashPolicy, record: TrashRecord) -> Self {
        Self(if policy.enabled { Fate::Trash(Box::new(record)) } else { Fate::TrashIsOff })
    }

    /// Skips the trash if the volume's own node has the verified result of moving this copy, or still has the data from
    /// which this copy was made. An import, a restore or an abandon since then has given `live` a later revision.
    pub(crate) fn unless_duplicate(self, copy: StaleCopy, live: Option<LiveCopy>) -> Self {
        let Some(live) = live else { return self };
        let is_source = copy.sent_at == Some(live.revision);
        let is_unused_target = copy.received_at.is_some_and(|received_at| live.revision < received_at);
        if is_source || is_unused_target { Self(Fate::Duplicate) } else { self }
    }

    /// Skips the trash if `failure` shows that the disk has no room even for the entry's record. `announce` then
    /// records the Event.
    pub(crate) fn unless_disk_full(self, failure: &StoreError, announce: impl FnOnce(&TrashRecord)) -> Self {
        let Some(record) = self.record().filter(|_| failure.is_disk_full()) else { return self };
        announce(record);
        Self(Fate::DiskFull)
    }

    /// `None` if the data is deleted.
    pub(super) fn record(&self) -> Option<&TrashRecord> {
        match &self.0 {
            Fate::Trash(record) => Some(record),
            Fate::TrashIsOff | Fate::Duplicate | Fate::DiskFull => None,
        }
    }
}

#[cfg(test)]
impl Disposal {
    pub(crate) const TRASH_OFF: Self = Self(Fate::TrashIsOff);

    pub(crate) fn trash() -> Self {
        Self(Fate::Trash(Box::new(TrashRecord { claim: "data".to_owned(), ..TrashRecord::default() })))
    }
}
