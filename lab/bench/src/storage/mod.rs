//! Backups, volume moves and the lab's snapshots.

pub(crate) mod backup;
mod input;
pub(crate) mod snapshot;
pub(crate) mod volume_move;
