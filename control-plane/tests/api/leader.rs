//! The fence on a leader's tasks, with two real members.

use tokio::sync::{mpsc, watch};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, Call, Ops, Target, WriteOptions, WriteRequest};
use trellis_base::leader::while_leading;
use trellis_control_plane::run::Running;
use trellis_model::Resource;
use trellis_store::{Command, Op, SysWhen};

use crate::bed::*;
use crate::members::{joined, run, until_voters};

/// What a task of the member writes through, if it never hears that the current term has ended.
async fn ops_of_this_term(member: &Running) -> Ops {
    let now = member.consensus.leadership().wait_for(|now| now.is_leader).await.unwrap().clone();
    let (_raft, never_updated) = watch::channel(now);
    let (sender, mut started) = mpsc::unbounded_channel();
    tokio::select! {
        () = while_leading(&member.ops, never_updated, |ops| async { sender.send(ops).unwrap() }) => unreachable!(),
        ops = started.recv() => ops.unwrap(),
    }
}

async fn write(ops: &Ops, name: &str) -> Result<(), ApiError> {
    let (target, json) = (Target::new(Resource::ConfigMap, "default", ""), config(name).to_string());
    ops.write(
        Call::new(&Caller::System("test"), &target, &WriteOptions::default()),
        WriteRequest::create(json.as_bytes()),
    )
    .await
    .map(drop)
}

fn is_fenced_out<T>(result: Result<T, ApiError>) -> bool {
    match result {
        Ok(_) => panic!("a deposed leader's write was accepted"),
        Err(error) => error.to_string().contains("this member led in term"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_leaders_write_is_refused() {
    let bed = Bed::start().await;
    let first = bed.running.as_ref().unwrap();
    let stale = ops_of_this_term(first).await;
    write(&stale, "in-time").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    joined(&bed, dir.path(), "n2").await;
    let second = run(dir.path()).await;
    until_voters(&bed, &[(1, "n1"), (2, "n2")]).await;

    // The old term stays over when the same member leads again.
    for leader in [&second, first] {
        eventually("the leadership moves", || async {
            drop(first.consensus.transfer_leader(leader.consensus.id()).await);
            leader.consensus.leadership().borrow().is_leader
        })
        .await;
        let record =
            |key: &str| Command::new(0, vec![Op::SysPut { key: key.into(), when: SysWhen::Always, value: "x".into() }]);
        eventually("an object is refused", || async { is_fenced_out(write(&stale, "late").await) }).await;
        eventually("a record is refused", || async { is_fenced_out(stale.backend().propose(record("late")).await) })
            .await;
        eventually("the member's other writes pass", || async {
            first.ops.backend().propose(record("other")).await.is_ok()
        })
        .await;
        let store = first.ops.store();
        assert!(store.sys_get("other").is_some() && store.sys_get("late").is_none());
        assert!(store.get(&Target::new(Resource::ConfigMap, "default", "late").key()).is_none());
    }
    second.shutdown().await;
}
