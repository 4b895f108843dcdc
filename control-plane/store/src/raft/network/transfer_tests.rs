#![allow(clippy::unwrap_used, missing_docs)]
use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use tonic::transport::Server;

use super::super::tests::Plain;
use super::super::{Network, Peers, Purpose};
use super::*;
use crate::raft::config::{LogId, SnapshotMeta, StoredMembership};
use crate::raft::disk::RealDisk;
use crate::raft::snapshots::Snapshots;
use crate::raft::{Consensus, LeaderHooks, LeaseGrant, Member, NetworkReport, Options, PeerServices, Tuning, start};
use crate::{Command, Index, Key, Op, Store, Stored, When};

struct NoHooks;

impl LeaderHooks for NoHooks {
    fn renew_lease(&self, _node: &str, _instance: &str) -> LeaseGrant {
        LeaseGrant { ttl_millis: 1, term: 1 }
    }
    fn report_network(&self, _node: &str, report: NetworkReport) -> u64 {
        report.applied_revision
    }
}

async fn member(dir: &Path) -> (Consensus, PeerServices) {
    let options = Options {
        id: 2,
        cluster_name: "test".into(),
        data_dir: dir.to_owned(),
        disk: Arc::new(RealDisk),
        dialer: Arc::new(Plain),
        hooks: Arc::new(NoHooks),
        tuning: Tuning::default(),
    };
    start(options, Store::default()).await.unwrap()
}

/// A store with one object of some chunks' size.
fn large() -> Store {
    let object = Stored { json: vec![b'x'; 3 * CHUNK].into(), splice_at: 0, index: Index::default(), sealed: false };
    let op = Op::Put { key: Key::new("", "ConfigMap", "default", "a"), when: When::Always, object };
    let store = Store::default();
    store.apply([(1, &Command::new(1, vec![op]).encode().unwrap()[..])]);
    store
}

#[tokio::test]
async fn a_snapshot_that_goes_on_arriving_has_no_limit_and_one_that_stalls_has() {
    let (tell, taken) = watch::channel(0);
    let mut transfer = std::pin::pin!(overdue(taken, Duration::from_secs(3600), Duration::ZERO));
    for bytes in 1..100 {
        tell.send_replace(bytes);
        assert_eq!(transfer.as_mut().now_or_never(), None, "the limit of the installation is over already");
    }
    drop(tell);
    assert!(transfer.await.contains("did not install it"), "all has arrived");
    let (_tell, taken) = watch::channel(7);
    let stalled = overdue(taken, Duration::ZERO, Duration::from_secs(3600)).await;
    assert!(stalled.contains("received 7 bytes"), "{stalled}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_snapshot_is_refused_and_the_follower_takes_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let (follower, services) = member(&dir.path().join("follower")).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer_address = listener.local_addr().unwrap().to_string();
    let incoming = tonic::transport::server::TcpIncoming::from(listener);
    tokio::spawn(Server::builder().add_service(services.raft).serve_with_incoming(incoming));
    let peers = Peers::new(Arc::new(Plain));
    let network = Network { peers: peers.clone() };
    let mut link = network.link(&Member { peer_address, ..Member::default() }, Purpose::Snapshot);

    let store = large();
    let snapshots = Snapshots::open(Arc::new(RealDisk), &dir.path().join("leader")).unwrap();
    let last = LogId::new(openraft::vote::leader_id_std::CommittedLeaderId::new(1), 9);
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::default() };
    let mut send = async || {
        let (meta, snapshot) = snapshots.current().unwrap().unwrap();
        let option = RPCOption::new(Duration::from_secs(30));
        let vote = Vote::new_committed(1, 1);
        link.full_snapshot(vote, Snapshot { meta, snapshot }, std::future::pending(), option).await
    };
    snapshots.write(&meta, &store.capture()).unwrap();
    let path = snapshots.current().unwrap().unwrap().1.path;
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let error = send().await.unwrap_err();
    assert!(error.to_string().contains("checksum"), "{error}");
    assert!(peers.damaged.notified().now_or_never().is_some(), "another one is asked for");
    assert_eq!(std::fs::read_dir(dir.path().join("follower/snapshots")).unwrap().count(), 0, "nothing is left of it");

    // As the leader writes it again, with nothing applied since.
    snapshots.write(&meta, &store.capture()).unwrap();
    send().await.unwrap();
    assert_eq!(follower.store().revision(), store.revision());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_was_found_damaged_is_written_anew() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, _services) = member(dir.path()).await;
    leader.bootstrap(Member { id: 2, ..Member::default() }).await.unwrap();
    assert_eq!(leader.stats().snapshot_index, None);
    leader.inner.peers.damaged.notify_one();
    let written = leader.inner.raft.wait(Some(Duration::from_secs(30)));
    written.metrics(|m| m.snapshot.is_some(), "a snapshot is written").await.unwrap();
}

#[test]
fn a_snapshot_counts_as_on_its_way_until_it_has_ended() {
    let sending = Sending::default();
    let (later, first, same) = (sending.begin(7), sending.begin(5), sending.begin(5));
    assert_eq!(sending.needs_from(), Some(5));
    drop(first);
    assert_eq!(sending.needs_from(), Some(5), "another is sent the same");
    drop(same);
    assert_eq!(sending.needs_from(), Some(7));
    drop(later);
    assert_eq!(sending.needs_from(), None);
}
