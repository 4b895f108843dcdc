//! Feature levels in a cluster whose members advertise different ones.

use std::time::Duration;

use trellis_proto::version::OLDEST_SERVED_LEVEL;
use trellis_store::raft::{Hold, Member, MemberError, Tuning};
use trellis_store::{Command, FEATURE_LEVEL, FIRST_FEATURE_LEVEL, Op};

use super::{SOON, calm};
use crate::support::{Cluster, eventually, put, within};

/// Starts or restarts a member that advertises `level`.
async fn start_at(cluster: &mut Cluster, id: u64, level: u32) {
    cluster.stop(id).await;
    cluster.tuning.feature_level = level;
    cluster.start(id).await;
    let consensus = cluster.node(id).clone();
    tokio::spawn(async move { consensus.negotiate_feature_level().await });
}

async fn of_the_previous_release() -> Cluster {
    let cluster = Cluster::new(3, Tuning { feature_level: OLDEST_SERVED_LEVEL, ..calm() }).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    cluster.node(leader).propose(Command::new(1, vec![Op::SetFeatureLevel(OLDEST_SERVED_LEVEL)])).await.unwrap();
    until_level(&cluster, &[1, 2, 3], OLDEST_SERVED_LEVEL).await;
    cluster
}

/// A leader refuses the transfer until it has heard from a member that has just restarted.
async fn make_first_member_lead(cluster: &Cluster) {
    cluster.leader(&[1, 2, 3]).await;
    let transfer = async {
        while cluster.node(1).transfer_leader(1).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within("the transfer", SOON * 2, transfer).await;
}

async fn until_level(cluster: &Cluster, ids: &[u64], level: u32) {
    let reached = || ids.iter().all(|id| cluster.node(*id).store().feature_level() == level).then_some(());
    eventually("the feature level is raised", SOON, reached).await;
}

/// Waits until the leader has finished two rounds with member `id`, and returns the cluster's level.
async fn level_after_two_rounds(cluster: &Cluster, among: &[u64], id: u64) -> u32 {
    let leader = cluster.leader(among).await;
    // Every member probes, so the leader's rounds are a share of the calls.
    let goal = cluster.asked(id, "Version") + 3 * among.len() as u64;
    eventually("more rounds", SOON * 2, || (cluster.asked(id, "Version") >= goal).then_some(())).await;
    cluster.node(leader).store().feature_level()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_hold_keeps_the_level_until_it_is_cleared() {
    let mut cluster = of_the_previous_release().await;
    let all = [1, 2, 3];
    let leader = cluster.node(cluster.leader(&all).await).clone();
    let outdated = Hold::read(leader.store());
    leader.propose(Command::new(1, vec![Hold::set(OLDEST_SERVED_LEVEL)])).await.unwrap();
    let overtaking = Command::new(1, vec![outdated.clear(), Op::SetFeatureLevel(FEATURE_LEVEL)]);
    assert!(leader.propose(overtaking).await.unwrap().done().is_none());
    drop(leader);
    for id in all {
        start_at(&mut cluster, id, FEATURE_LEVEL).await;
    }
    assert_eq!(level_after_two_rounds(&cluster, &all, 3).await, OLDEST_SERVED_LEVEL);

    let leader = cluster.node(cluster.leader(&all).await);
    leader.read_barrier().await.unwrap();
    leader.propose(Command::new(1, vec![Hold::read(leader.store()).clear()])).await.unwrap();
    until_level(&cluster, &all, FEATURE_LEVEL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_level_rises_once_the_last_member_supports_it() {
    let mut cluster = of_the_previous_release().await;
    start_at(&mut cluster, 1, FEATURE_LEVEL).await;
    start_at(&mut cluster, 2, FEATURE_LEVEL).await;
    make_first_member_lead(&cluster).await;
    assert_eq!(level_after_two_rounds(&cluster, &[1, 2, 3], 3).await, OLDEST_SERVED_LEVEL);
    let seen = [1, 2, 3].map(|id| cluster.node(1).member_feature_level(id));
    assert_eq!(seen, [Some(FEATURE_LEVEL), Some(FEATURE_LEVEL), Some(OLDEST_SERVED_LEVEL)]);

    // A member that is down may come back as the old release.
    cluster.stop(3).await;
    assert_eq!(level_after_two_rounds(&cluster, &[1, 2], 2).await, OLDEST_SERVED_LEVEL);
    start_at(&mut cluster, 3, FEATURE_LEVEL).await;
    until_level(&cluster, &[1, 2, 3], FEATURE_LEVEL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_old_cluster_is_raised_once_no_old_member_answers() {
    let mut cluster = Cluster::new(3, Tuning { feature_level: FIRST_FEATURE_LEVEL, ..calm() }).await;
    let leader = cluster.leader(&[1, 2, 3]).await;
    cluster.node(leader).propose(Command::new(1, vec![Hold::set(FIRST_FEATURE_LEVEL)])).await.unwrap();
    start_at(&mut cluster, 1, FEATURE_LEVEL).await;
    start_at(&mut cluster, 2, FEATURE_LEVEL).await;
    make_first_member_lead(&cluster).await;
    assert_eq!(level_after_two_rounds(&cluster, &[1, 2, 3], 3).await, FIRST_FEATURE_LEVEL);

    cluster.stop(3).await;
    until_level(&cluster, &[1, 2], OLDEST_SERVED_LEVEL).await;
    assert!(!cluster.node(1).is_held());
    assert_eq!(level_after_two_rounds(&cluster, &[1, 2], 2).await, OLDEST_SERVED_LEVEL);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_learner_holds_the_level_back_and_an_old_member_is_refused_afterwards() {
    let mut cluster = Cluster::prepare(2, Tuning { catch_up: SOON / 5, ..calm() }).await;
    cluster.start(1).await;
    let leader = cluster.node(1).clone();
    leader.bootstrap(cluster.nodes[&1].member.clone()).await.unwrap();
    let old = Member { id: 2, name: "n2".into(), api_address: "api-2".into(), peer_address: "member-2:2380".into() };
    let absent = leader.add_member(old.clone()).await.unwrap_err();
    assert!(matches!(absent, MemberError::NotCaughtUp { .. }), "{absent}");
    cluster.tuning.feature_level = FIRST_FEATURE_LEVEL;
    cluster.start(2).await;
    let negotiating = leader.clone();
    tokio::spawn(async move { negotiating.negotiate_feature_level().await });
    assert_eq!(level_after_two_rounds(&cluster, &[1], 2).await, FIRST_FEATURE_LEVEL);
    leader.remove_member(2).await.unwrap();
    until_level(&cluster, &[1], FEATURE_LEVEL).await;

    let refused = leader.add_member(old.clone()).await.unwrap_err();
    assert!(matches!(refused, MemberError::FeatureLevelTooLow { supported: 1, .. }), "{refused}");
    assert_eq!(leader.members().len(), 1);

    // If it does not answer at first, it becomes a learner and is removed instead of being promoted.
    cluster.stop(2).await;
    cluster.wipe(2);
    leader.add_member(old.clone()).await.unwrap_err();
    assert_eq!(leader.members().len(), 2);
    cluster.start(2).await;
    let refused = leader.add_member(old).await.unwrap_err();
    assert!(matches!(refused, MemberError::FeatureLevelTooLow { .. }), "{refused}");
    eventually("the learner is removed", SOON, || (leader.members().len() == 1).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn members_stop_at_a_command_that_they_cannot_apply() {
    let cluster = Cluster::new(2, calm()).await;
    let id = cluster.leader(&[1, 2]).await;
    let (leader, follower) = (cluster.node(id), cluster.node(3 - id));
    let unsupported = Command::new(1, vec![Op::SetFeatureLevel(FEATURE_LEVEL + 1)]);
    // The leader does not append such a command for another member.
    let refused = follower.propose(unsupported.clone()).await.unwrap_err();
    assert!(refused.to_string().contains("cannot apply a forwarded command"), "{refused}");
    within("a write", SOON, leader.propose(put("a", "1"))).await.unwrap();

    within("the proposal", SOON * 2, leader.propose(unsupported)).await.unwrap_err();
    within("the leader stops", SOON, leader.stopped()).await;
    let failure = leader.failure().unwrap();
    assert!(failure.contains(&format!("this member only supports level {FEATURE_LEVEL}")), "{failure}");
    assert_eq!(leader.store().feature_level(), FIRST_FEATURE_LEVEL);
}
