//! What members make of the nodes' reports about their trash. Each node starts with 1 GiB.

use trellis_proto::api::{PurgeTrashRequest, UndeleteItem, UndeleteRequest, VolumeFootprint};
use trellis_proto::trash::{LiveCopy, TrashSpace};

use super::bed::{Bed, admin, move_to};
use super::*;

#[tokio::test]
async fn restores_and_moves_that_need_the_space_of_the_trash_say_what_to_purge() {
    let bed = Bed::start().await;
    let mut trash = TrashSpace::default();
    (trash.margin_bytes, trash.margin_inodes, trash.entries, trash.bytes) = (124 << 20, 10, 1, 500 << 20);
    trash.suggest("e1", 500 << 20);
    bed.disk(2).trash = Some(trash);
    bed.disk(2).available_inodes = Some(100);
    for (mib, inodes, expected, names_entry) in [
        (900, 90, "", false),
        (901, 90, "1 MiB more are needed", true),
        (900, 91, "1 more are needed", true),
        (1525, 90, "1525 MiB are needed", false),
    ] {
        let volume = VolumeFootprint { name: "pv-new".into(), node: "n2".into(), bytes: mib << 20, inodes };
        let why = bed.volumes.check_restore_space(&[volume]).await.unwrap().shortages.concat();
        assert!(why.contains(expected) && why.is_empty() == expected.is_empty(), "{mib} MiB: {why}");
        assert_eq!(why.contains("e1 (500 MiB)"), names_entry, "{why}");
    }
    bed.disk(1).usage.used_bytes = 900 << 20;
    let why = bed.refusal(bed.start_move(move_to("n2"))).await.to_string();
    assert!(why.contains("e1 (500 MiB)"), "{why}");
    assert_eq!(bed.start_move(move_to("")).await.unwrap().target, "n3");
}

#[tokio::test]
async fn a_stale_copy_is_discarded_with_the_answer_of_the_volumes_own_node() {
    let bed = Bed::start().await;
    let mut moved = volume("data", "n1").object;
    mover::finish(&mut moved, "n2");
    bed.put(moved);
    let moved = bed.volumes.provisioned("pv-data").unwrap();
    cleanup::clean(&bed.volumes, &moved).await.unwrap();
    assert_eq!(bed.disk(1).discards, []);
    bed.disk(2).usage.exists = true;
    bed.disk(2).live = Some(LiveCopy::installed_at(20));
    cleanup::clean(&bed.volumes, &moved).await.unwrap();
    assert_eq!(bed.disk(1).discards, [Some(LiveCopy::installed_at(20))]);
}

#[tokio::test]
async fn a_list_an_undelete_and_a_purge_report_a_disk_that_was_not_seen() {
    let (bed, access) = (Bed::start().await, TrashAccess::Administrator);
    bed.disk(2).gaps.add_disk("/ssd is missing");
    bed.disk(3).gaps.omitted = 7;
    let list = bed.volumes.list_trash("b", access).await.unwrap();
    let [gap] = &list.unreachable[..] else { panic!("{list:?}") };
    assert_eq!((&*gap.node, &*gap.error, list.omitted), ("n2", "/ssd is missing", 7));
    for (node, expected) in [("n1", "not found"), ("n2", "/ssd is missing")] {
        let purge = PurgeTrashRequest { namespace: "a".into(), id: "e1".into(), node: node.into(), claim: "c".into() };
        let items = vec![UndeleteItem { id: "e1".into(), node: node.into(), claim: "c".into() }];
        let undelete = UndeleteRequest { namespace: "a".into(), items, replace: false };
        let purged = bed.refusal(bed.volumes.purge_trash(&admin(), &purge, access)).await.to_string();
        let undeleted = bed.refusal(bed.volumes.undelete(&admin(), undelete, access)).await.to_string();
        assert!(purged.contains(expected) && undeleted.contains(expected), "{purged}; {undeleted}");
    }
}
