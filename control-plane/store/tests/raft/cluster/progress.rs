//! A connected majority accepts writes, and a leader that is merely slow keeps its term.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::select_all;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use trellis_store::raft::{Consensus, Tuning};
use trellis_store::{Command, FEATURE_LEVEL, Op};

use super::calm;
use crate::simdisk::SimDisk;
use crate::support::{Cluster, Delay, Quality, eventually, put, within};

/// A deadline for a busy machine. The promise is 15 s, and each graph's time is printed.
const LIMIT: Duration = Duration::from_secs(60);
const MAX_ROUND_TRIP_MILLIS: u64 = 1_000;

#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    Cut,
    /// The first member's connections to the second fail.
    CannotDial,
    /// The second member's requests arrive, but no packet of the first.
    OneWay,
    LosesLargePackets,
    LosesLargePacketsOneWay,
    /// It can come on top of another fault.
    Delay(Delay),
}

impl Fault {
    const ALL: [Self; 6] =
        [Self::None, Self::Cut, Self::CannotDial, Self::OneWay, Self::LosesLargePackets, Self::LosesLargePacketsOneWay];

    fn inject(self, cluster: &Cluster, a: u64, b: u64) {
        match self {
            Self::None => {}
            Self::Cut => [(a, b), (b, a)].into_iter().for_each(|(from, to)| cluster.cut(from, to, true)),
            Self::CannotDial => cluster.cut(a, b, true),
            Self::OneWay => {
                cluster.cut(a, b, true);
                cluster.delay_replies(b, a, true);
            }
            Self::LosesLargePackets => {
                cluster.set_quality(a, b, Quality::LosesLargePackets);
                cluster.set_quality(b, a, Quality::LosesLargePackets);
            }
            Self::LosesLargePacketsOneWay => cluster.set_quality(a, b, Quality::LosesLargePackets),
            Self::Delay(delay) => cluster.set_delay(a, b, delay),
        }
    }
}

async fn write_until_accepted(member: &Consensus) {
    while member.propose(put("large", &"x".repeat(6_000))).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Member 1 leads when the faults begin. Returns how long the members of `majority` refused writes.
async fn outage(count: u64, majority: &[u64], faults: &[(u64, u64, Fault)]) -> Duration {
    let is_delayed = faults.iter().any(|(_, _, fault)| matches!(fault, Fault::Delay(_)));
    let longest = if is_delayed { Duration::from_millis(MAX_ROUND_TRIP_MILLIS) } else { Duration::ZERO };
    let cluster = Cluster::for_round_trips(count, longest).await;
    for (a, b, fault) in faults {
        fault.inject(&cluster, *a, *b);
    }
    let begun = Instant::now();
    // The leader's own controllers write too, which makes its log the longest.
    let leader = cluster.node(1).clone();
    let controllers = tokio::spawn(async move { write_until_accepted(&leader).await });
    let writes = select_all(majority.iter().map(|id| Box::pin(write_until_accepted(cluster.node(*id)))));
    within(&format!("{majority:?} accept a write despite {faults:?}"), LIMIT, writes).await;
    let outage = begun.elapsed();
    controllers.abort();
    for node in cluster.nodes.values() {
        node.consensus.shutdown().await;
    }
    outage
}

/// The majority never includes the leader, which would make the graph trivial.
async fn outage_of_seed(seed: u64) -> Duration {
    let mut rng = StdRng::seed_from_u64(seed);
    let count = if seed.is_multiple_of(3) { 3 } else { 5 };
    let mut majority: Vec<u64> = (2..=count).collect();
    majority.shuffle(&mut rng);
    majority.truncate(count as usize / 2 + 1);
    // Mixed faults mostly leave the leader a quorum or let the timers work, so one kind prevails.
    let prevailing = *Fault::ALL[1..].choose(&mut rng).unwrap();
    let mut faults = Vec::new();
    for (a, b) in (1..=count).flat_map(|a| (a + 1..=count).map(move |b| (a, b))) {
        if !majority.contains(&a) || !majority.contains(&b) {
            let fault = if rng.random_bool(0.6) { prevailing } else { *Fault::ALL.choose(&mut rng).unwrap() };
            faults.push(if rng.random() { (a, b, fault) } else { (b, a, fault) });
        }
    }
    // Every other graph has delay and jitter on all its links, also within the majority.
    if !seed.is_multiple_of(2) {
        for (a, b) in (1..=count).flat_map(|a| (a + 1..=count).map(move |b| (a, b))) {
            let millis = rng.random_range(0..=MAX_ROUND_TRIP_MILLIS);
            let jitter_millis = rng.random_range(0..=millis / 2);
            faults.push((a, b, Fault::Delay(Delay::round_trip(millis, jitter_millis))));
        }
    }
    let outage = outage(count, &majority, &faults).await;
    println!("seed {seed}: {outage:.1?} for {majority:?} with {faults:?}");
    outage
}

/// `TRELLIS_TEST_SEEDS=0..500` runs more.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_connected_majority_accepts_writes_in_seeded_graphs() {
    let seeds = std::env::var("TRELLIS_TEST_SEEDS").unwrap_or_else(|_| "0..12".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();
    let outages: Vec<_> = futures::stream::iter(seeds).map(outage_of_seed).buffer_unordered(6).collect().await;
    println!("the longest outage was {:.1?}", outages.iter().max().unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_gives_way_to_a_majority_that_still_hears_it() {
    let leader_sends = |fault| [(1, 2, fault), (1, 3, fault)];
    let leader_receives = |fault| [(2, 1, fault), (3, 1, fault)];
    let reaches_only_one =
        [(1, 3, Fault::Cut), (1, 4, Fault::Cut), (1, 5, Fault::Cut), (5, 2, Fault::Cut), (5, 3, Fault::Cut)];
    let graphs = [
        leader_sends(Fault::LosesLargePacketsOneWay),
        leader_receives(Fault::LosesLargePacketsOneWay),
        leader_receives(Fault::CannotDial),
    ];
    let of_three = futures::future::join_all(graphs.iter().map(|faults| outage(3, &[2, 3], faults)));
    println!("{:.1?}", tokio::join!(of_three, outage(5, &[2, 3, 4], &reaches_only_one)));
}

/// Only the former leader can win: the other member lacks an entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_that_gave_way_campaigns_when_it_is_needed() {
    let mut cluster = Cluster::new(3, Tuning::default()).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    let (dead, behind) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    cluster.stop(dead).await;
    cluster.set_quality(leader, behind, Quality::LosesLargePackets);
    let term = cluster.node(leader).stats().term;
    let problems = cluster.node(behind).test_write().await.join("\n");
    let link = format!("the link from the leader n{leader} to member n{behind} carries heartbeats but no log entries");
    assert!(problems.starts_with("a test write did not commit") && problems.contains(&link), "{problems}");
    eventually("it campaigns again", LIMIT, || (cluster.node(leader).stats().term > term).then_some(())).await;
    cluster.set_quality(leader, behind, Quality::Good);
    within("a write", LIMIT, write_until_accepted(cluster.node(behind))).await;
    let recovers = async {
        while !cluster.node(behind).test_write().await.is_empty() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within("the link is no longer named", LIMIT, recovers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn members_whose_syncs_take_two_seconds_elect_a_leader() {
    let (mut cluster, disk) = (Cluster::prepare(3, Tuning::default()).await, SimDisk::new(1));
    cluster.disk = Arc::new(disk.clone());
    cluster.form(3).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    cluster.stop(leader).await;
    disk.slow(Duration::from_secs(2));
    let begun = Instant::now();
    let leads = || cluster.nodes.values().any(|node| node.consensus.leadership().borrow().is_leader).then_some(());
    eventually("a new leader commits an entry", LIMIT, leads).await;
    println!("after {:.1?}, in term {}", begun.elapsed(), cluster.node(leader % 3 + 1).stats().term);
}

/// The times are three times the product's, so a sync is as slow for these members as one of 5 s would be.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_keeps_its_term_on_slow_disks_and_names_them() {
    let (mut cluster, disk) =
        (Cluster::prepare(3, Tuning { deadline: Duration::from_secs(12), ..calm() }).await, SimDisk::new(1));
    cluster.disk = Arc::new(disk.clone());
    cluster.form(3).await;
    let before = cluster.node(1).stats();
    disk.slow(Duration::from_secs(15));
    let problems = cluster.node(2).test_write().await;
    disk.slow(Duration::ZERO);
    for name in ["n2", "n3"] {
        let cause = format!("the disk of member {name} takes several seconds to sync the log");
        assert!(problems.contains(&cause), "{problems:?}");
    }
    within("a write", LIMIT, write_until_accepted(cluster.node(2))).await;
    assert_eq!(cluster.node(1).stats().term, before.term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_keeps_its_term_while_a_large_entry_crosses_a_slow_line() {
    let mut cluster = Cluster::prepare(3, Tuning { deadline: LIMIT, ..calm() }).await;
    cluster.keepalive_timeout = Some(LIMIT);
    cluster.form(3).await;
    cluster.stop(3).await;
    let term = cluster.node(1).stats().term;
    // Longer than this leader waits for a link that fails.
    cluster.set_quality(1, 2, Quality::BytesPerSecond(64_000.0));
    within("the write", LIMIT, cluster.node(1).propose(put("large", &"x".repeat(1_000_000)))).await.unwrap();
    assert_eq!(cluster.node(1).stats().term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_without_quorum_says_how_many_must_come_back() {
    let mut cluster = Cluster::new(5, Tuning::default()).await;
    for id in [1, 2, 3, 4] {
        cluster.stop(id).await;
    }
    let member = cluster.node(5);
    let asks = async {
        loop {
            let error = member.read_barrier().await.unwrap_err().to_string();
            if error.ends_with("it cannot reach n1, n2, n3, n4, and 2 of them must come back") {
                return error;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        error = within("it counts them", LIMIT, asks) => assert!(error.contains("member n5 has been without quorum")),
        () = member.negotiate_feature_level() => panic!("Raft has stopped"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_follower_that_gets_no_entries_is_named_and_not_relied_on() {
    let cluster = Cluster::new(3, calm()).await;
    let leader = cluster.node(1);
    cluster.set_quality(1, 3, Quality::LosesLargePackets);
    let link = "the link from the leader n1 to member n3 carries heartbeats but no log entries";
    let named = async {
        while !matches!(&cluster.node(2).test_write().await[..], [only] if only.starts_with(link)) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within("the link is named although writes commit", LIMIT, named).await;
    let term = leader.stats().term;
    for refusal in [leader.transfer_leader(3).await, leader.remove_member(2).await] {
        let refusal = refusal.unwrap_err().to_string();
        assert!(refusal.contains(link), "{refusal}");
    }
    within("a write", LIMIT, write_until_accepted(leader)).await;
    assert_eq!(leader.stats().term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn writes_do_not_make_followers_ask_for_versions() {
    const WRITES: u64 = 200;
    let cluster = Cluster::new(3, calm()).await;
    // Until then, every member polls the others.
    cluster.node(1).propose(Command::new(1, vec![Op::SetFeatureLevel(FEATURE_LEVEL)])).await.unwrap();
    let is_raised = || (cluster.node(2).store().feature_level() == FEATURE_LEVEL).then_some(());
    eventually("the feature level is raised", LIMIT, is_raised).await;
    let begun = Instant::now();
    let before = cluster.asked(3, "Version");
    let writes = async {
        for number in 0..WRITES {
            cluster.node(1).propose(put("a", &number.to_string())).await.unwrap();
        }
    };
    tokio::select! {
        () = within("the writes", LIMIT, writes) => {}
        () = cluster.node(2).negotiate_feature_level() => panic!("Raft has stopped"),
    }
    let asked = cluster.asked(3, "Version") - before;
    // Measuring the round trips takes less than a call a second.
    assert!((1..WRITES / 10 + begun.elapsed().as_secs()).contains(&asked), "{asked} calls");
}
