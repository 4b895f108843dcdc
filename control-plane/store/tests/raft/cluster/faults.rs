//! Delayed replies and full disks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};
use trellis_store::raft::disk::Disk as _;
use trellis_store::raft::{ProposeError, Tuning};
use trellis_store::{Command, Op, When};

use super::calm;
use crate::simdisk::SimDisk;
use crate::support::{Cluster, eventually, key, put, within};

const LIMIT: Duration = Duration::from_secs(40);

/// One follower's late reply commits an entry, which makes the leader queue a commit notice for the other. That one's
/// late reply must not count as the answer to the notice.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn delayed_replies_do_not_let_a_deposed_leader_confirm_a_read() {
    let mut cluster = Cluster::prepare(3, calm()).await;
    cluster.keepalive_timeout = Some(LIMIT * 2);
    cluster.form(3).await;
    let old = cluster.leader(&[1, 2, 3]).await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    let has = |id: u64, name: &str| cluster.node(id).store().get(&key(name)).is_some();
    within("a write", LIMIT, cluster.node(old).propose(put("first", "v"))).await.unwrap();
    eventually("all apply it", LIMIT, || others.iter().all(|id| has(*id, "first")).then_some(())).await;

    others.iter().for_each(|id| cluster.delay_replies(old, *id, true));
    let before = cluster.node(old).stats().last_log_index;
    let leader = cluster.node(old).clone();
    tokio::spawn(async move { leader.propose(put("second", "v")).await });
    let appended = |id: &u64| cluster.node(*id).stats().last_log_index > before;
    eventually("both followers append it", LIMIT, || others.iter().all(appended).then_some(())).await;
    cluster.isolate(old, true);
    let new = cluster.leader(&others).await;
    within("a write to the new leader", LIMIT, cluster.node(new).propose(put("third", "v"))).await.unwrap();

    let leader = cluster.node(old).clone();
    let read = tokio::spawn(async move { leader.read_barrier().await });
    // These pauses only make the bad order likely.
    sleep(Duration::from_millis(200)).await;
    cluster.delay_replies(old, others[0], false);
    eventually("the old leader commits", LIMIT, || has(old, "second").then_some(())).await;
    sleep(Duration::from_millis(100)).await;
    cluster.delay_replies(old, others[1], false);
    let confirmed = matches!(timeout(Duration::from_secs(1), read).await, Ok(Ok(Ok(()))));
    assert!(!has(old, "third"));
    assert!(!confirmed);
}

/// The streams that timed out must take none of the entries that the next one is to carry.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_stream_whose_replies_nobody_reads_any_more_takes_no_further_request() {
    let mut cluster = Cluster::prepare(3, calm()).await;
    cluster.keepalive_timeout = Some(LIMIT * 2);
    cluster.form(3).await;
    cluster.stop(2).await;
    cluster.delay_replies(1, 2, true);
    let opened = cluster.asked(2, "Append");
    cluster.start(2).await;
    within("a write", LIMIT, cluster.node(1).propose(put("first", "v"))).await.unwrap();
    eventually("streams time out", LIMIT, || (cluster.asked(2, "Append") >= opened + 3).then_some(())).await;
    cluster.delay_replies(1, 2, false);
    cluster.stop(3).await;
    for i in 0..20 {
        within("a write that needs it", LIMIT, cluster.node(1).propose(put(&format!("k{i}"), "v"))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_that_refuses_connections_is_not_dialled_without_end() {
    let mut cluster = Cluster::new(3, calm()).await;
    cluster.stop(3).await;
    let (before, begun) = (cluster.dials(1, 3), Instant::now());
    within("a write", LIMIT, cluster.node(1).propose(put("a", "v"))).await.unwrap();
    eventually("it is dialled again", LIMIT, || (cluster.dials(1, 3) >= before + 100).then_some(())).await;
    assert!(begun.elapsed() > Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_only_member_takes_small_writes_on_a_full_disk_across_snapshots_and_power_cuts() {
    let (mut cluster, mut disk) = only_member_with_room(1).await;
    disk.exhaust(true);
    eventually("it notices", LIMIT, || cluster.node(1).disk_full()).await;
    let refused = cluster.node(1).propose(put("large", &"x".repeat(8 << 10))).await.unwrap_err();
    assert!(matches!(refused, ProposeError::DiskFull(_)), "{refused}");
    assert!(refused.to_string().starts_with("the disk of control-plane member n1 is full"), "{refused}");

    // More than twice what the reserve holds.
    for round in 0..6 {
        for update in 0..12 {
            let value = format!("{update:016000}");
            write_when_there_is_room(&cluster, put("updated", &value)).await;
        }
        write_when_there_is_room(&cluster, put(&format!("k{round}"), "v")).await;
        if round % 3 == 2 {
            let after = disk.power_cut();
            cluster.stop(1).await;
            disk = after;
            cluster.disk = Arc::new(disk.clone());
            cluster.start(1).await;
            within("a read", LIMIT, cluster.node(1).read_barrier()).await.unwrap();
        }
    }
    let member = cluster.node(1);
    assert!((0..6).all(|round| member.store().get(&key(&format!("k{round}"))).is_some()));
    disk.exhaust(false);
    eventually("it notices the space", LIMIT, || member.disk_full().is_none().then_some(())).await;
    within("a large write", LIMIT, member.propose(put("large", &"x".repeat(8 << 10)))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_whose_disk_is_full_steps_down_and_waits_for_space() {
    let (mut cluster, disk) =
        (Cluster::prepare(3, Tuning { segment_bytes: 64 << 10, ..calm() }).await, SimDisk::new(2));
    let real = std::mem::replace(&mut cluster.disk, Arc::new(disk.clone()));
    cluster.start(1).await;
    cluster.disk = real;
    cluster.form(3).await;
    disk.exhaust(true);
    let led_by_another = || cluster.node(2).leadership().borrow().leader_id.filter(|id| *id != 1);
    let leader = eventually("another member leads", LIMIT, led_by_another).await;
    // More than the preallocated space, and more appends than its writer queues.
    for i in 0..400 {
        within("a write", LIMIT, cluster.node(leader).propose(put(&format!("k{i}"), &"x".repeat(500)))).await.unwrap();
    }
    let full = cluster.node(1);
    within("it stays responsive", LIMIT, full.responsive()).await;
    assert_eq!(full.failure(), None);
    assert!(matches!(full.propose(put("a", "v")).await, Err(ProposeError::DiskFull(_))));
    disk.exhaust(false);
    eventually("it catches up", LIMIT, || full.store().get(&key("k399"))).await;
    eventually("it accepts writes", LIMIT, || full.disk_full().is_none().then_some(())).await;
    within("a write through it", LIMIT, full.propose(put("a", "v"))).await.unwrap();
    // What it wrote around the stall can be read back.
    cluster.stop(1).await;
    cluster.disk = Arc::new(disk.die());
    cluster.start(1).await;
    eventually("it has everything", LIMIT, || cluster.node(1).store().get(&key("a"))).await;
}

/// A member with an object `updated` of 16 kB, whose reserve of 512 KiB and room for snapshots are complete.
async fn only_member_with_room(seed: u64) -> (Cluster, SimDisk) {
    let tuning = Tuning { segment_bytes: 256 << 10, snapshot_retry: Duration::from_millis(100), ..calm() };
    let mut cluster = Cluster::prepare(1, tuning).await;
    let disk = SimDisk::new(seed);
    cluster.disk = Arc::new(disk.clone());
    cluster.form(1).await;
    within("a write", LIMIT, cluster.node(1).propose(put("updated", &"x".repeat(16_000)))).await.unwrap();
    wait_for_reserve(&cluster, &disk).await;
    (cluster, disk)
}

async fn wait_for_reserve(cluster: &Cluster, disk: &SimDisk) {
    let reserve = cluster.nodes[&1].dir.join("reserve");
    let exists = |name: &&str| disk.length(&reserve.join(name)).is_ok_and(|bytes| bytes > 0);
    eventually("the reserve is complete", LIMIT, || ["15", "snapshot-1"].iter().all(exists).then_some(())).await;
}

/// This disk is so small that the test writes faster than the member compacts its log.
async fn write_when_there_is_room(cluster: &Cluster, command: Command) {
    let member = cluster.node(1);
    loop {
        eventually("there is room", LIMIT, || member.has_room_for_small_writes().then_some(())).await;
        match within("a write", LIMIT, member.propose(command.clone())).await {
            Err(ProposeError::DiskFull(_)) if !member.has_room_for_small_writes() => {}
            outcome => return assert!(outcome.unwrap().done().is_some()),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn creates_stop_when_the_state_outgrows_its_room_and_resume_after_deletes() {
    let (cluster, disk) = only_member_with_room(5).await;
    let member = cluster.node(1);
    disk.exhaust(true);
    eventually("it notices", LIMIT, || member.disk_full()).await;
    let mut created = 0;
    while within("a create", LIMIT, member.propose(put(&format!("k{created}"), &"x".repeat(3_000)))).await.is_ok() {
        created += 1;
    }
    assert!(created > 20, "{created}");
    for i in 0..created {
        within("a delete", LIMIT, member.propose(delete(&format!("k{i}")))).await.unwrap();
    }
    write_when_there_is_room(&cluster, put("again", "v")).await;
}

fn delete(name: &str) -> Command {
    Command::new(0, vec![Op::Delete { key: key(name), when: When::Always }])
}

/// No file can grow, as if another process took every freed byte, and no snapshot wins space back.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn long_test_deletes_work_on_a_full_disk_across_restarts_and_the_reserve_is_rebuilt() {
    const OBJECTS: usize = 200;
    let (mut cluster, mut disk) =
        (Cluster::prepare(1, Tuning { segment_bytes: 128 << 10, ..calm() }).await, SimDisk::new(3));
    cluster.disk = Arc::new(disk.clone());
    cluster.form(1).await;
    // The second round needs the whole reserve again.
    for round in 0..2 {
        for i in 0..OBJECTS {
            within("a write", LIMIT, cluster.node(1).propose(put(&format!("k{i}"), "v"))).await.unwrap();
        }
        wait_for_reserve(&cluster, &disk).await;
        disk.exhaust(true);
        disk.fill_up(Some(&cluster.nodes[&1].dir.join("snapshots")));
        eventually("it notices", LIMIT, || cluster.node(1).disk_full()).await;
        let mut updates = 0;
        let refused = loop {
            let update = put("k0", &format!("{updates:01000}"));
            match within("an update", LIMIT, cluster.node(1).propose(update)).await {
                Ok(_) => updates += 1,
                Err(error) => break error,
            }
        };
        assert!(updates > 40 && matches!(refused, ProposeError::DiskFull(_)), "round {round}: {updates}, {refused}");
        for i in 0..OBJECTS {
            // More restarts than the reserve has files left.
            if i % 35 == 34 {
                cluster.stop(1).await;
                disk = disk.die();
                disk.exhaust(true);
                cluster.disk = Arc::new(disk.clone());
                cluster.start(1).await;
                within("a read", LIMIT, cluster.node(1).read_barrier()).await.unwrap();
                assert!(cluster.node(1).store().get(&key(&format!("k{}", i - 1))).is_none());
            }
            let outcome = within("a delete", LIMIT, cluster.node(1).propose(delete(&format!("k{i}")))).await;
            assert!(outcome.unwrap().done().is_some());
        }
        assert!(matches!(cluster.node(1).propose(put("new", "v")).await, Err(ProposeError::DiskFull(_))));
        disk.exhaust(false);
        disk.fill_up(None);
        eventually("it notices the space", LIMIT, || cluster.node(1).disk_full().is_none().then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn deletes_work_through_every_member_when_all_disks_are_full() {
    let (mut cluster, disk) =
        (Cluster::prepare(3, Tuning { segment_bytes: 64 << 10, ..calm() }).await, SimDisk::new(4));
    cluster.disk = Arc::new(disk.clone());
    cluster.form(3).await;
    for id in 1..=3 {
        within("a write", LIMIT, cluster.node(1).propose(put(&format!("k{id}"), "v"))).await.unwrap();
    }
    disk.exhaust(true);
    for id in 1..=3 {
        let member = cluster.node(id);
        eventually("it notices", LIMIT, || member.disk_full()).await;
        assert!(matches!(member.propose(put("new", "v")).await, Err(ProposeError::DiskFull(_))));
        let outcome = within("a delete", LIMIT, member.propose(delete(&format!("k{id}")))).await;
        assert!(outcome.unwrap().done().is_some());
    }
}
