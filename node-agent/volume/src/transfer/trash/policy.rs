//! When data enters and leaves the trash. No I/O.

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::storage::{self, trash};
use trellis_proto::api::TrashPolicy;

use crate::store::{TrashReason, TrashRecord};

/// A fast writer outruns a periodic check, so the trash gives way while this share of the disk is still free, up to the
/// two limits.
const HEADROOM_DIVISOR: u64 = 5;
const MAX_HEADROOM_BYTES: u64 = 2 << 30;
const MAX_HEADROOM_INODES: u64 = 200_000;
/// This share of the headroom is always above the eviction threshold.
const MIN_MARGIN_DIVISOR: u64 = 10;
/// The checks are frequent enough for a writer of this speed.
const WRITE_BYTES_PER_MILLISECOND: u64 = 2 << 20;
const MIN_CHECK_PERIOD: Duration = Duration::from_millis(50);
pub(super) const MAX_CHECK_PERIOD: Duration = Duration::from_secs(2);

pub(super) fn record(policy: &TrashPolicy, volume: &PersistentVolume, reason: TrashReason) -> TrashRecord {
    let spec = volume.spec.clone().unwrap_or_default();
    let claim = spec.claim_ref.unwrap_or_default();
    TrashRecord {
        namespace: claim.namespace.unwrap_or_default(),
        namespace_uid: trash::namespace_uid(volume).unwrap_or_default().to_owned(),
        claim: claim.name.unwrap_or_default(),
        claim_uid: claim.uid.unwrap_or_default(),
        volume: volume.metadata.name.clone().unwrap_or_default(),
        reason,
        deleted_at_millis: policy.now_millis,
        storage_class: storage::volume_class(volume).to_owned(),
        access_modes: spec.access_modes.unwrap_or_default(),
        capacity: storage::capacity(volume).to_string(),
        reclaim_policy: spec.persistent_volume_reclaim_policy.unwrap_or_default(),
        size: None,
    }
}

pub(super) fn has_expired(policy: &TrashPolicy, record: &TrashRecord) -> bool {
    let age_millis = policy.now_millis.saturating_sub(record.deleted_at_millis);
    age_millis / 1000 >= policy.ttl_seconds
}

/// The trash gives way when less than this is free above the eviction threshold, `reserved`.
pub(in crate::transfer) fn margin_bytes(capacity: u64, reserved: u64) -> u64 {
    margin((capacity / HEADROOM_DIVISOR).min(MAX_HEADROOM_BYTES), reserved)
}

pub(in crate::transfer) fn margin_inodes(capacity: u64, reserved: u64) -> u64 {
    margin((capacity / HEADROOM_DIVISOR).min(MAX_HEADROOM_INODES), reserved)
}

fn margin(headroom: u64, reserved: u64) -> u64 {
    headroom.saturating_sub(reserved).max(headroom / MIN_MARGIN_DIVISOR)
}

/// For a disk with this much space above its margin.
pub(super) fn check_period(free_bytes: u64) -> Duration {
    Duration::from_millis(free_bytes / WRITE_BYTES_PER_MILLISECOND).clamp(MIN_CHECK_PERIOD, MAX_CHECK_PERIOD)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_names_the_owner() {
        let volume = json!({"metadata": {"name": "pv", "annotations": {trash::NAMESPACE_UID: "first"}},
            "spec": {"claimRef": {"namespace": "shop", "name": "data"}, "capacity": {"storage": "1Gi"}}});
        let volume = serde_json::from_value(volume).unwrap();
        let policy = TrashPolicy { enabled: true, ttl_seconds: 60, now_millis: 7 };
        let TrashRecord { namespace, namespace_uid, claim, capacity, deleted_at_millis, .. } =
            record(&policy, &volume, TrashReason::Deleted);
        assert_eq!([namespace, namespace_uid, claim, capacity], ["shop", "first", "data", "1Gi"]);
        assert_eq!(deleted_at_millis, 7);
    }

    #[test]
    fn an_entry_expires_by_the_current_setting_and_the_control_planes_clock() {
        let record = TrashRecord { deleted_at_millis: 10_000, ..TrashRecord::default() };
        let expired =
            |ttl_seconds, now_millis| has_expired(&TrashPolicy { enabled: true, ttl_seconds, now_millis }, &record);
        assert_eq!([expired(60, 69_999), expired(60, 70_000)], [false, true]);
        assert_eq!([expired(60, 5), expired(0, 5)], [false, true], "the clock went back");
    }

    #[test]
    fn margins_and_checks_follow_the_disk() {
        assert_eq!([0, 50 << 20, 200 << 20].map(|reserved| margin_bytes(500 << 20, reserved) >> 20), [100, 50, 10]);
        assert_eq!([0, 10 << 30].map(|reserved| margin_bytes(1 << 40, reserved) >> 20), [2048, 204]);
        assert_eq!([0, 1000, 1 << 30].map(|capacity| margin_inodes(capacity, 0)), [0, 200, 200_000]);
        assert_eq!([0, 1 << 30, 1 << 40].map(|free| check_period(free).as_millis()), [50, 512, 2000]);
    }
}
