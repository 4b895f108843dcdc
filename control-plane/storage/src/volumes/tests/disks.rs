//! The room on a move's target. Each node starts with 1 GiB.

use super::bed::{Bed, move_to};
use super::*;

#[tokio::test]
async fn moves_to_one_node_must_fit_together() {
    let bed = Bed::start().await;
    bed.disk(1).usage.used_bytes = 500 << 20;
    bed.put(volume("other", "n1").object);
    bed.start_move(MoveVolumeRequest { volume: "pv-other".into(), ..move_to("n2") }).await.unwrap();
    let why = bed.refusal(bed.start_move(move_to("n2"))).await.to_string();
    assert!(why.contains("1064 MiB are needed, and 1024 MiB are free"), "{why}");
    assert_eq!(bed.start_move(move_to("")).await.unwrap().target, "n3");
}

#[tokio::test]
async fn a_move_needs_inodes() {
    let bed = Bed::start().await;
    bed.disk(1).usage.entries = 5_000;
    bed.disk(2).available_inodes = Some(6_023);
    let why = bed.refusal(bed.start_move(move_to("n2"))).await.to_string();
    assert!(why.contains("too few inodes: 6024 are needed"), "{why}");
    bed.disk(2).available_inodes = Some(6_024);
    bed.start_move(move_to("n2")).await.unwrap();
}

#[tokio::test]
async fn a_target_that_fills_up_after_the_request_ends_the_move() {
    let bed = Bed::start().await;
    bed.put(pod("db", "n1", &["data"], Value::Null).object.clone());
    bed.disk(1).usage.used_bytes = 500 << 20;
    bed.start_move(move_to("n2")).await.unwrap();
    bed.disk(2).usage.available_bytes = 499 << 20;
    let why = bed.failure_of_move().await;
    assert!(why.contains("node n2 has too little space"), "{why}");
}

#[tokio::test]
async fn each_disk_needs_room_only_for_its_own_volumes() {
    let bed = Bed::start().await;
    bed.disk(1).usage.used_bytes = 600 << 20;
    bed.put(pod("db", "n1", &["data", "wal"], Value::Null).object.clone());
    let mut wal = volume("wal", "n1").object;
    bed.put(wal.clone());
    let why = bed.refusal(bed.start_move(move_to("n2"))).await.to_string();
    assert!(why.contains("1264 MiB are needed"), "{why}");
    wal.metadata.annotations.as_mut().unwrap().insert(storage::node_path::ANNOTATION.into(), "/ssd".into());
    wal.spec.as_mut().unwrap().local.as_mut().unwrap().path = "/ssd/trellis-volumes/pv-wal".into();
    bed.put(wal);
    assert_eq!(bed.start_move(move_to("n2")).await.unwrap().volumes.len(), 2);
}

#[tokio::test]
async fn a_mount_inside_a_volume_is_reported_by_an_export_and_prevents_a_move() {
    let bed = Bed::start().await;
    bed.disk(1).report.skip_mount("n1:/v/share");
    let archives = bed.volumes.export(&super::bed::admin(), &["pv-data".to_owned()]).await.unwrap();
    assert_eq!(archives.report().await.skipped_mount_points, ["n1:/v/share"]);
    let why = bed.refusal(bed.start_move(move_to("n2"))).await.to_string();
    assert!(why.contains("mounted inside claim data at n1:/v/share"), "{why}");
}

#[tokio::test]
async fn a_dry_run_adds_up_existing_and_deleted_volumes() {
    let bed = Bed::start().await;
    bed.disk(2).available_inodes = Some(99);
    let footprint = |name: &str, node: &str| trellis_proto::api::VolumeFootprint {
        name: name.into(),
        node: node.into(),
        bytes: 600 << 20,
        inodes: 100,
    };
    let volumes =
        [footprint("pv-data", "n1"), footprint("pv-a", "n1"), footprint("pv-b", "n2"), footprint("pv-c", "n9")];
    assert_eq!(bed.volumes.check_restore_space(&volumes[..1]).await.unwrap(), Default::default());
    let reply = bed.volumes.check_restore_space(&volumes).await.unwrap();
    let [bytes, inodes] = &reply.shortages[..] else { panic!("{reply:?}") };
    assert!(
        bytes.contains("n1 has too little space: 1200 MiB") && inodes.contains("n2 has too few inodes"),
        "{reply:?}"
    );
    assert_eq!(reply.unchecked, ["node n9 does not exist"]);
}

#[tokio::test]
async fn a_call_ends_when_its_node_is_lost() {
    let bed = Bed::start().await;
    let lost: Item<Node> =
        item(json!({"metadata": {"name": "n2"}, "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}));
    bed.put(lost.object);
    let error = bed.volumes.unless_lost("n2", std::future::pending::<()>()).await.unwrap_err();
    assert!(error.is_unreachable() && error.to_string().contains("lost contact"), "{error}");
    assert_eq!(bed.volumes.unless_lost("n2", std::future::ready(1)).await.unwrap(), 1);
}

#[tokio::test]
async fn a_full_disk_is_explained_without_advising_an_expansion_that_would_be_refused() {
    let bed = Bed::start().await;
    let disk: Volume = item(
        json!({"metadata": {"name": "pv"}, "spec": {"storageClassName": "fixed", "csi": {"driver": "d", "volumeHandle": "h"}}}),
    );
    let status = tonic::Status::internal("No space left on device");
    let status = trellis_proto::status::with_subreason(&status, trellis_proto::api::Subreason::DiskFull);
    let full = trellis_base::agents::AgentError::Replied(status);
    let why = bed.volumes.explain_full_disk(&disk, full.into()).to_string();
    assert!(why.contains("both its current and its new data") && !why.contains("expand the claim"), "{why}");
}
