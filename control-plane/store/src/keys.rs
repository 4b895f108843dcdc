//! What the state machine knows about key rotation. It holds no key, and reads only the key ID in a sealed object.

use bytes::Bytes;

use super::history::Event;
use super::{Stored, SysValue};

/// The record of the cluster's keys and their rotation. [`Store::watch_key_state`](super::Store::watch_key_state)
/// tells of its changes.
pub const KEY_STATE: &str = "cluster/keys";
/// The IDs of the keys that objects may be sealed with, concatenated. Without the record, any key is accepted.
///
/// It stops a write that was sealed before a rotation and arrives after it, which would be unreadable.
pub const SEALING_KEY_IDS: &str = "cluster/sealing-key-ids";
/// Writing this record compacts the history until only versions sealed with [`SEALING_KEY_IDS`] are left.
pub const COMPACT_SEALED_HISTORY: &str = "cluster/compact-sealed-history";

/// In the envelope of `trellis_proto::pki::seal`.
const KEY_ID: std::ops::Range<usize> = 1..5;

pub(super) fn is_accepted(ids: Option<&SysValue>, object: &Stored) -> bool {
    let has_id = |ids: &Bytes| ids.chunks(KEY_ID.len()).any(|id| Some(id) == object.json.get(KEY_ID));
    !object.sealed || ids.is_none_or(|ids| has_id(&ids.value))
}

pub(super) fn needs_retired_key(ids: Option<&SysValue>, event: &Event) -> bool {
    [&event.old, &event.new].into_iter().flatten().any(|version| !is_accepted(ids, &version.object))
}
