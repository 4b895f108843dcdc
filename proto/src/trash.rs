//! What node agents tell members about the volume trash. It travels in gRPC metadata, which older peers ignore.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::metadata::{MetadataMap, MetadataValue};

/// These two keep the metadata within the size limit of HTTP/2 headers.
const MAX_LISTED: usize = 5;
const MAX_TEXT_BYTES: usize = 400;

/// A value that is sent as JSON in the metadata of a request, a reply or an error.
pub trait Attachment: Serialize + DeserializeOwned {
    /// The metadata key, which ends in `-bin`.
    const KEY: &'static str;

    /// Adds the value to the metadata.
    fn attach(&self, metadata: &mut MetadataMap) {
        if let Ok(json) = serde_json::to_vec(self) {
            metadata.insert_bin(Self::KEY, MetadataValue::from_bytes(&json));
        }
    }

    /// `None` if the peer sent none.
    fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        serde_json::from_slice(&metadata.get_bin(Self::KEY)?.to_bytes().ok()?).ok()
    }
}

/// The data that a volume's own node has. That node sends it with the reply to `NodeVolumes.Measure`. A member passes
/// it on with `Discard` and `Write`, so that another node can tell whether its stale copy is a duplicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LiveCopy {
    /// The fence of the move, import, restore or abandon that installed it; 0 if it was created on that node.
    pub revision: u64,
}

impl LiveCopy {
    /// See [`Self::revision`].
    pub fn installed_at(revision: u64) -> Self {
        Self { revision }
    }
}

impl Attachment for LiveCopy {
    const KEY: &'static str = "trellis-live-copy-bin";
}

/// What the reply to `NodeTrash.List` lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct TrashGaps {
    /// For up to five disks, why they could not be read.
    pub disks: Vec<String>,
    /// How many older entries exceeded the limit of the list.
    pub omitted: u64,
}

impl TrashGaps {
    /// Lists a disk, if the limit allows.
    pub fn add_disk(&mut self, error: &str) {
        if self.disks.len() < MAX_LISTED {
            self.disks.push(shortened(error));
        }
    }

    /// `None` if every disk was read.
    pub fn unseen_disks(&self) -> Option<String> {
        (!self.disks.is_empty()).then(|| self.disks.join("; "))
    }
}

impl Attachment for TrashGaps {
    const KEY: &'static str = "trellis-trash-gaps-bin";
}

/// The space that the trash needs on one disk, for its entries or for data that a transfer would replace. Sent with the
/// reply to `NodeVolumes.Measure`, and with the error of a transfer that would need this space.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct TrashSpace {
    /// How many of the available bytes a transfer must leave free.
    pub margin_bytes: u64,
    /// The same for inodes.
    pub margin_inodes: u64,
    /// The number of entries.
    pub entries: u64,
    /// What the entries take together.
    pub bytes: u64,
    /// The same for inodes.
    pub inodes: u64,
    /// The IDs and bytes of the largest entries that can be purged. Their claims may be another tenant's.
    largest: Vec<(String, u64)>,
}

impl TrashSpace {
    /// Makes an entry a candidate for [`Self::advice`].
    pub fn suggest(&mut self, id: &str, bytes: u64) {
        self.largest.push((shortened(id), bytes));
        self.largest.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        self.largest.truncate(MAX_LISTED);
    }

    /// Keeps the entries with these IDs out of [`Self::advice`].
    pub fn spare(&mut self, is_needed: impl Fn(&str) -> bool) {
        self.largest.retain(|(id, _)| !is_needed(id));
    }

    /// How to make room.
    pub fn advice(&self) -> String {
        if self.entries == 0 {
            return "the replaced data could not stay there; free some space on the disk".to_owned();
        }
        if self.largest.is_empty() {
            return "free some space on the disk, or purge other entries if there are any; an undelete into a new \
                    claim needs no space"
                .to_owned();
        }
        let describe = |(id, bytes): &(String, u64)| format!("{id} ({} MiB)", bytes.div_ceil(1 << 20));
        let largest: Vec<_> = self.largest.iter().map(describe).collect();
        format!(
            "free some space, or run `trellis volume purge` for entries that you do not need. The largest on that disk: \
             {}; see `trellis volume trash -A`",
            largest.join(", ")
        )
    }
}

impl Attachment for TrashSpace {
    const KEY: &'static str = "trellis-trash-space-bin";
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].replace(char::is_control, "?")
}
