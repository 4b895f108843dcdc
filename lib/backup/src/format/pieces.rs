//! Joins the pieces of each volume. The last is written when the others are known, and is read first as their preface.

use std::collections::BTreeMap;

use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupVolume, BackupVolumeEnd};

use super::{Position, Volume};

#[derive(Default)]
pub(super) struct Catalog {
    ended: Vec<Volume>,
    /// By the volume's name.
    continued: BTreeMap<String, Pieces>,
}

#[derive(Default)]
struct Pieces {
    positions: Vec<Position>,
    bytes: u64,
}

impl Catalog {
    /// Takes the next piece of the file, whose data begins at `position`.
    pub fn add(&mut self, id: BackupVolume, end: BackupVolumeEnd, bytes: u64, position: Position) {
        let mut pieces = self.continued.remove(&id.name).unwrap_or_default();
        pieces.bytes += bytes;
        if end.state() == State::Continued {
            pieces.positions.push(position);
            self.continued.insert(id.name, pieces);
        } else {
            pieces.positions.insert(0, position);
            self.ended.push(Volume { id, end, bytes: pieces.bytes, pieces: pieces.positions });
        }
    }

    /// `None` if a volume lacks its last piece.
    pub fn finish(self) -> Option<Vec<Volume>> {
        self.continued.is_empty().then_some(self.ended)
    }
}
