//! Which stored Pods may lack a default that a later release added.

use trellis_store::{Store, Versioned};

use crate::names::LEVEL_6_SINCE;

/// A release that adds a default to Pods must name its own level's record here. Until the leader has written the
/// record, every Pod counts as older.
pub(super) fn may_lack_defaults(store: &Store, pod: &Versioned) -> bool {
    let Some(record) = store.sys_get(LEVEL_6_SINCE) else { return true };
    serde_json::from_slice::<u64>(&record.value).is_ok_and(|since| pod.create_revision <= since)
}
