//! Whether a node has room for volumes. Its agent reports what can be used without causing disk pressure, and how
//! much of that must stay free for the trash.

use std::collections::BTreeMap;

use trellis_model::storage::{self, node_path};
use trellis_model::volume_move::{self, Move};

use super::agent::{Detail, Measurement};
use super::placement::Group;
use super::snapshot::marked_volumes;
use super::{Refusal, Volume, VolumeError, VolumeOps, claim_name};

/// A move leaves at least this much on its target.
const SPARE_BYTES: u64 = 64 << 20;
const SPARE_INODES: u64 = 1024;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Size {
    bytes: u64,
    inodes: u64,
}

/// What volumes need of their new node's disks.
#[derive(Debug, Clone, Default)]
pub(super) struct Needs {
    pub bytes: u64,
    pub volumes: BTreeMap<String, Size>,
    /// Whether old data of the volumes on that node may be replaced.
    pub overwrite: bool,
}

impl VolumeOps {
    pub(super) async fn needs_of(&self, group: &Group) -> Result<Needs, VolumeError> {
        let mut needs = Needs::default();
        for volume in &group.volumes {
            let Measurement { usage, mut submounts, .. } =
                self.measure_fully(&group.source, volume, Detail::Size).await?;
            if let Some(mount_point) = submounts.pop() {
                return Err(Refusal::Submount { claim: claim_name(volume), mount_point }.into());
            }
            if !usage.exists && !storage::directory_state(&volume.object).is_empty() {
                return Err(Refusal::DataMissing { claim: claim_name(volume), node: group.source.clone() }.into());
            }
            needs.bytes = needs.bytes.saturating_add(usage.used_bytes);
            // A size-limited volume is one file on its node.
            let inodes = if storage::is_size_limited(&volume.object) { 0 } else { usage.entries };
            needs.volumes.insert(volume.name().to_owned(), Size { bytes: usage.used_bytes, inodes });
        }
        Ok(needs)
    }

    /// Data that is not listed as a stale copy was retained on purpose, or is newer than a restored backup.
    pub(super) async fn check_disk(&self, group: &Group, node: &str, needs: &Needs) -> Result<(), VolumeError> {
        let mut by_device = BTreeMap::new();
        for volume in &group.volumes {
            let disk = self.measure_fully(node, volume, Detail::Size).await?;
            let has_files = disk.usage.entries > 1;
            if has_files && !needs.overwrite && !volume_move::stale_copies(&volume.object).contains(node) {
                let directory = storage::data_path(&volume.object).unwrap_or_default();
                return Err(Refusal::RetainedData { node: node.to_owned(), directory }.into());
            }
            let own = needs.volumes.get(volume.name()).copied().unwrap_or_default();
            let total = by_device.entry(disk.device).or_insert(Size { bytes: SPARE_BYTES, inodes: SPARE_INODES });
            total.bytes = total.bytes.saturating_add(own.bytes);
            total.inodes = total.inodes.saturating_add(own.inodes);
            self.check_bytes(node, volume, total.bytes, &disk)?;
            check_inodes(node, total.inodes, &disk)?;
        }
        Ok(())
    }

    /// Fails unless `extra` bytes fit on the volume's disk on `node`, together with what the recorded moves still have
    /// to copy there. A move to several disks does not record the share of each, and is not counted.
    pub(super) fn check_bytes(
        &self,
        node: &str,
        volume: &Volume,
        extra: u64,
        target: &Measurement,
    ) -> Result<(), Refusal> {
        let marked = marked_volumes(self.ops().store());
        let inbound = marked.iter().filter_map(|volume| Move::of(&volume.object)).filter(|state| state.to == node);
        let mut remaining: BTreeMap<_, _> =
            inbound.map(|state| (state.id, state.total_bytes.saturating_sub(state.copied_bytes))).collect();
        let disk = node_path::of_volume(&volume.object);
        let elsewhere = marked.iter().filter(|other| node_path::of_volume(&other.object) != disk);
        for state in elsewhere.filter_map(|other| Move::of(&other.object)) {
            remaining.remove(&state.id);
        }
        let needed = remaining.into_values().fold(extra, u64::saturating_add);
        let available = target.usage.available_bytes;
        // The trash is not the obstacle if the data would not fit without it either.
        if let Some(trash) = &target.trash
            && needed > available.saturating_sub(trash.margin_bytes)
            && needed <= available.saturating_add(trash.bytes)
        {
            let missing_mib = (needed.saturating_add(trash.margin_bytes) - available).div_ceil(1 << 20);
            return Err(Refusal::TrashNeedsSpace { node: node.to_owned(), missing_mib, advice: trash.advice() });
        }
        if available < needed {
            return Err(Refusal::NoSpace {
                node: node.to_owned(),
                needed_mib: needed.div_ceil(1 << 20),
                free_mib: available >> 20,
            });
        }
        Ok(())
    }
}

pub(super) fn check_inodes(node: &str, needed: u64, target: &Measurement) -> Result<(), Refusal> {
    let Some(free) = target.available_inodes else { return Ok(()) };
    if let Some(trash) = &target.trash
        && needed > free.saturating_sub(trash.margin_inodes)
        && needed <= free.saturating_add(trash.inodes)
    {
        let missing = needed.saturating_add(trash.margin_inodes) - free;
        return Err(Refusal::TrashNeedsInodes { node: node.to_owned(), missing, advice: trash.advice() });
    }
    if free < needed { Err(Refusal::NoInodes { node: node.to_owned(), needed, free }) } else { Ok(()) }
}
