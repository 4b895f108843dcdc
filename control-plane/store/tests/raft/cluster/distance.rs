//! Members that are far apart, with the product's timings.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use trellis_store::raft::Consensus;

use crate::support::{Cluster, Delay, eventually, key, put, within};

/// A deadline for a busy machine. The time of each election is printed.
const LIMIT: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);

/// Member 1 leads, and every member has measured the round trips.
async fn far_apart(count: u64, delay: Delay) -> Cluster {
    let cluster = Cluster::for_round_trips(count, SECOND).await;
    for a in 1..=count {
        for b in a + 1..=count {
            cluster.set_delay(a, b, delay);
        }
    }
    let has_measured = || cluster.nodes.values().all(|node| !node.consensus.distance_allowance().is_zero());
    eventually("all notice the distance", LIMIT, || has_measured().then_some(())).await;
    cluster
}

async fn leader(cluster: &Cluster, among: &[u64]) -> u64 {
    let leads = |id: &u64| cluster.node(*id).leadership().borrow().is_leader;
    eventually("a leader commits an entry", LIMIT, || among.iter().copied().find(leads)).await
}

async fn write_until_accepted(member: &Consensus) {
    while member.propose(put("a", "v")).await.is_err() {
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_member_writes_reads_and_is_reachable_at_a_round_trip_of_a_second() {
    let cluster = &far_apart(3, Delay::round_trip(1_000, 100)).await;
    let term = cluster.node(1).stats().term;
    let write_and_read = |id: u64| async move {
        let reader = cluster.node(id % 3 + 1);
        for round in 0..2 {
            let name = format!("k{id}-{round}");
            cluster.node(id).propose(put(&name, "v")).await.unwrap();
            reader.read_barrier().await.unwrap();
            assert!(reader.store().get(&key(&name)).is_some());
        }
        let overview = cluster.node(id).overview().await;
        assert_eq!(overview.note, None);
        assert!(overview.members.iter().all(|member| member.silent_millis.is_some_and(|millis| millis < 1_000)));
        assert!([2, 3].iter().all(|id| overview.round_trips[id] >= Duration::from_millis(900)), "{overview:?}");
    };
    within("the requests", LIMIT, join_all([1, 2, 3].map(write_and_read))).await;
    assert_eq!(cluster.node(1).stats().term, term);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn distant_members_elect_a_new_leader() {
    let failover = |count: u64| async move {
        let mut cluster = far_apart(count, Delay::round_trip(1_000, 100)).await;
        cluster.stop(1).await;
        let begun = Instant::now();
        let others: Vec<u64> = (2..=count).collect();
        let new = leader(&cluster, &others).await;
        println!("{count} members: {:.1?}, in term {}", begun.elapsed(), cluster.node(new).stats().term);
        let writes = others.iter().map(|id| write_until_accepted(cluster.node(*id)));
        within("writes through every member", LIMIT, join_all(writes)).await;
    };
    join_all([3, 5].map(failover)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_whose_links_are_too_slow_gives_way_for_good() {
    let cluster = Cluster::for_round_trips(3, SECOND * 3).await;
    let term = cluster.node(1).stats().term;
    for other in [2, 3] {
        cluster.set_delay(1, other, Delay::round_trip(2_500, 0));
    }
    // Its log becomes the longest.
    let old = cluster.node(1).clone();
    let controllers = tokio::spawn(async move { write_until_accepted(&old).await });
    let new = leader(&cluster, &[2, 3]).await;
    within("a write", LIMIT, write_until_accepted(cluster.node(new))).await;
    let follows = || (cluster.node(1).leadership().borrow().leader_id == Some(new)).then_some(());
    eventually("the former leader follows", LIMIT, follows).await;
    controllers.abort();
    assert!(cluster.node(new).stats().term <= term + 2, "{:?}", cluster.node(new).stats());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_distant_member_joins_and_takes_over() {
    let mut cluster = Cluster::prepare(3, Default::default()).await;
    cluster.keepalive_timeout = Some(LIMIT);
    for other in [1, 2] {
        cluster.set_delay(3, other, Delay::round_trip(1_000, 0));
    }
    cluster.form(2).await;
    cluster.start(3).await;
    within("it joins", LIMIT, cluster.node(1).add_member(cluster.nodes[&3].member.clone())).await.unwrap();
    // As in the product, asking for the feature levels opens the connections that votes use.
    let distant = cluster.node(3).clone();
    tokio::spawn(async move { distant.negotiate_feature_level().await });
    let is_connected = || [1, 2].into_iter().try_for_each(|id| cluster.node(3).member_feature_level(id).map(drop));
    eventually("it reaches the others", LIMIT, is_connected).await;
    within("it takes over", LIMIT, cluster.node(1).transfer_leader(3)).await.unwrap();
    within("a write", LIMIT, write_until_accepted(cluster.node(2))).await;
    assert_eq!(leader(&cluster, &[1, 2, 3]).await, 3);
}

/// Each attempt is a stream of its own, and costs a round trip.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_new_leader_needs_no_search_for_the_end_of_a_followers_log() {
    let mut cluster = Cluster::new(3, super::calm()).await;
    let writes = (0..4_000).map(|_| cluster.node(1).propose(put("a", "v")));
    assert!(within("the writes", LIMIT, join_all(writes)).await.iter().all(Result::is_ok));
    within("member 3 has them", LIMIT, cluster.node(3).read_barrier()).await.unwrap();
    cluster.cut(1, 3, true);
    within("a write that it misses", LIMIT, cluster.node(1).propose(put("b", "v"))).await.unwrap();
    cluster.stop(1).await;
    let before = cluster.asked(3, "Append");
    assert_eq!(leader(&cluster, &[2, 3]).await, 2);
    // The conflict, the missing entries, further entries, and heartbeats.
    let streams = cluster.asked(3, "Append") - before;
    assert!(streams <= 5, "{streams} streams");
}

/// A heartbeat that waits for its reply is repeated. The replies to the repetitions answer no later heartbeat.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn replies_that_were_sent_before_a_read_do_not_confirm_it() {
    let mut cluster = Cluster::prepare(2, super::calm()).await;
    cluster.keepalive_timeout = Some(LIMIT);
    cluster.form(2).await;
    cluster.delay_replies(1, 2, true);
    // These pauses only make the bad order likely.
    sleep(SECOND).await;
    cluster.cut(1, 2, true);
    let leader = cluster.node(1).clone();
    let read = tokio::spawn(async move { leader.read_barrier().await });
    sleep(Duration::from_millis(100)).await;
    cluster.delay_replies(1, 2, false);
    assert!(!matches!(timeout(SECOND, read).await, Ok(Ok(Ok(())))));
}

/// openraft's own lease ends with the first campaign, so from then on only the follower's protects the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_member_that_does_not_hear_the_leader_gets_no_vote_from_one_that_does() {
    let cluster = Cluster::new(3, super::calm()).await;
    let term = cluster.node(1).stats().term;
    // Both have the whole log, so that only the lease stands in the way.
    let last = cluster.node(1).stats().last_log_index;
    let is_current = |id| cluster.node(id).stats().last_log_index == last;
    eventually("all have the log", LIMIT, || [2, 3].into_iter().all(is_current).then_some(())).await;
    cluster.cut(1, 2, true);
    eventually("it campaigns twice", LIMIT, || (cluster.asked(3, "PreVote") >= 2).then_some(())).await;
    assert_eq!([1, 2, 3].map(|id| cluster.node(id).stats().term), [term; 3]);
}
