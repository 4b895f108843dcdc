//! State written by released programs (see `tests/fixtures/README.md`).
#![allow(clippy::unwrap_used)]

use tempfile::TempDir;
use trellis_test_support::files;

pub(crate) const LEVEL_3_LIMITED_VOLUME: &str = "pvc-8e3232ad-538c-44e3-8a0b-a1350f10ea61";

/// A copy that the test may change.
pub(crate) fn fixtures(level: u32) -> TempDir {
    files::copy_of(&files::fixture(&format!("level-{level}")))
}

#[test]
fn a_released_restore_is_found_held_and_can_be_swapped() {
    let dir = fixtures(4);
    let data = dir.path().join("node-agent");
    let name = "pvc-fe4be682-c453-4410-a06d-6bd323b42a6a";
    let volume = data.join("persistent-volumes").join(name);
    std::fs::write(volume.join("note"), "written since the backup").unwrap();

    let store = crate::store::Store::new(&data);
    let replacement = store.replacements().unwrap().remove(0);
    assert_eq!(
        (&*replacement.owner.restore_id, &*replacement.owner.volume),
        ("dfb5065e50cb44bdaf5621a4284d681c", name)
    );
    assert!(replacement.target.is_held() && !replacement.is_swapped() && crate::pending::is_set(&store, &volume));
    replacement.swap(&crate::store::Disposal::trash()).unwrap();
    assert_eq!(std::fs::read_to_string(volume.join("note")).unwrap(), "from the Pod\n");
}

#[test]
fn released_records_of_a_move_a_takeover_and_a_kubelet_directory_open() {
    let dir = fixtures(4);
    let data = dir.path().join("node-agent");
    let store = crate::store::Store::new(&data);
    let volume =
        |name, uid| serde_json::from_value(serde_json::json!({"metadata": {"name": name, "uid": uid}})).unwrap();

    let moved = volume("pvc-047619ea-4d8f-4e1f-a738-a3a7864f01bc", "412a9efe-df4f-49be-973e-e60cd3155766");
    assert_eq!(crate::departure::recorded(&store, &moved).unwrap().as_deref(), Some("n1"));
    let lost = volume("pvc-783220a1-1a8d-4710-a80b-01d33f90f38b", "972b146d-f6b3-44bf-afb4-1cbcbd174697");
    let takeover = crate::departure::takeover(&store, &lost).unwrap().unwrap();
    assert_eq!((&*takeover.node, takeover.revision), ("n1", 244));
    assert_eq!(crate::kubelet::recorded(&data), ["4f58c8d9-1887-4dc0-8602-c3433f9f479b"]);
}

#[test]
fn a_released_trash_has_its_replaced_and_deleted_data() {
    assert_trash_opens(5, 1_798_714_294_057, 1_798_714_294_349);
    assert_trash_opens(6, 1_798_857_691_825, 1_798_857_692_130);
    assert_trash_opens(7, 1_799_034_905_377, 1_799_034_907_278);
    assert_trash_opens(8, 1_799_100_364_987, 1_799_100_365_141);
    assert_trash_opens(9, 1_799_411_649_130, 1_799_411_649_516);
}

fn assert_trash_opens(level: u32, replaced_at_millis: u64, deleted_at_millis: u64) {
    use crate::store::TrashReason::{Deleted, Import};
    let dir = fixtures(level);
    let mut entries = crate::store::Store::new(&dir.path().join("node-agent")).trash_entries().unwrap();
    entries.sort_by_key(|entry| entry.record.deleted_at_millis);
    let found = entries.iter().map(|entry| (entry.record.reason, entry.record.deleted_at_millis));
    assert_eq!(Vec::from_iter(found), [(Import, replaced_at_millis), (Deleted, deleted_at_millis)]);
    for entry in entries {
        assert_eq!((&*entry.record.namespace, &*entry.record.claim), ("shop", "trashed"));
        assert_eq!(std::fs::read_to_string(entry.open().unwrap().root().join("note")).unwrap(), "from the Pod\n");
    }
}
