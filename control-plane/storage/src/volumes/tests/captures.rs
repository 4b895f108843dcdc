//! The order in which a capture drives its nodes.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::mpsc;
use trellis_proto::api::capture_reply::Reply;
use trellis_proto::api::capture_step::Step;
use trellis_proto::api::captured_volume::State;
use trellis_proto::api::{CaptureReply, CaptureStatus, CapturedVolume, VolumeChunk};

use super::bed::{Bed, CaptureCall};
use super::*;
use crate::volumes::capture::{Form, Received};

/// What the mock agents have done, in order.
type Log = Arc<Mutex<Vec<String>>>;

/// How a node with one volume behaves.
#[derive(Clone, Copy, PartialEq)]
enum Behavior {
    Copies,
    SendsPasses,
    FailsInAPass,
    FreezesSlowlyWithoutRoom,
    DiesWhileFreezing,
    FailsToSend,
}

async fn serve(node: usize, behavior: Behavior, mut call: CaptureCall, log: Log) {
    let status = |state: State| {
        let in_passes = matches!(behavior, Behavior::SendsPasses | Behavior::FailsInAPass);
        let volume = CapturedVolume { state: state.into(), error: String::new(), in_passes };
        Reply::Status(CaptureStatus { volumes: vec![volume] })
    };
    let end = || Reply::Chunk(VolumeChunk { end: Some(VolumeSummary::default()), ..VolumeChunk::default() });
    while let Ok(Some(message)) = call.steps.message().await {
        let (done, reply) = match (message.step.unwrap(), behavior) {
            (Step::Hold(_), _) => ("hold", status(State::Held)),
            (Step::Prepare(_), _) => ("prepare", status(State::Held)),
            (Step::Freeze(_), Behavior::DiesWhileFreezing) => return,
            (Step::Freeze(_), Behavior::FreezesSlowlyWithoutRoom) => {
                tokio::time::sleep(Duration::from_millis(200)).await;
                ("freeze", status(State::Frozen))
            }
            (Step::Freeze(_), _) => ("freeze", status(State::Frozen)),
            (Step::Copy(_), Behavior::FreezesSlowlyWithoutRoom) => ("copy", status(State::Frozen)),
            (Step::Copy(_), _) => ("copy", status(State::Copied)),
            (Step::Send(_), Behavior::FailsToSend) => ("send", Reply::Error("bad disk".to_owned())),
            (Step::Send(_), Behavior::SendsPasses) => {
                let _ = call.replies.send(Ok(CaptureReply { reply: Some(end()) })).await;
                ("send", end())
            }
            (Step::Send(_), _) => ("send", end()),
            (Step::Pass(_), Behavior::FailsInAPass) => ("pass", Reply::Error("bad disk".to_owned())),
            (Step::Pass(_), _) => ("pass", end()),
        };
        log.lock().unwrap().push(format!("{done} n{node}"));
        let _ = call.replies.send(Ok(CaptureReply { reply: Some(reply) })).await;
    }
    log.lock().unwrap().push(format!("end n{node}"));
}

/// Puts the volume `pv-N` on each node `nN`. A node without a behavior is of an earlier release.
async fn start(behaviors: [Option<Behavior>; 3]) -> (Bed, Vec<String>, Log) {
    let (bed, log) = (Bed::start().await, Log::default());
    for (node, behavior) in (1..).zip(behaviors) {
        bed.put(volume(&node.to_string(), &format!("n{node}")).object);
        let Some(behavior) = behavior else { continue };
        let (captures, mut calls) = mpsc::channel(1);
        bed.disk(node).captures = Some(captures);
        let log = Arc::clone(&log);
        tokio::spawn(async move { serve(node, behavior, calls.recv().await.unwrap(), log).await });
    }
    (bed, ["pv-3", "pv-1", "pv-2"].map(String::from).into(), log)
}

/// Each volume in the order of sending, with its error.
async fn read_all(capture: &mut capture::Capture) -> Vec<String> {
    capture.precopy().await;
    capture.prepare().await;
    capture.freeze().await;
    let mut sent = Vec::new();
    while let Some(name) = capture.next_volume().await {
        sent.push(match capture.next_chunk().await {
            Ok(_) => name,
            Err(cause) => format!("{name}: {cause}"),
        });
    }
    sent
}

#[tokio::test]
async fn no_node_thaws_before_all_have_frozen_and_frozen_pods_go_first() {
    let behaviors = [Behavior::Copies, Behavior::Copies, Behavior::FreezesSlowlyWithoutRoom];
    let (bed, names, log) = start(behaviors.map(Some)).await;
    let mut capture = bed.volumes.hold_for_backup(&names, Form::Archives).await.unwrap();
    assert_eq!(read_all(&mut capture).await, ["pv-3", "pv-1", "pv-2"]);
    assert!(capture.take_failures().is_empty());

    let log = log.lock().unwrap();
    assert_eq!(log[..3], ["hold n1", "hold n2", "hold n3"]);
    let last_freeze = log.iter().rposition(|entry| entry.starts_with("freeze")).unwrap();
    let first_copy = log.iter().position(|entry| entry.starts_with("copy")).unwrap();
    assert!(last_freeze < first_copy, "{log:?}");
}

#[tokio::test]
async fn a_failure_costs_only_the_volumes_that_it_concerns() {
    let behaviors = [Behavior::DiesWhileFreezing, Behavior::FailsToSend, Behavior::Copies];
    let (bed, mut names, _) = start(behaviors.map(Some)).await;
    names.push("pv-deleted".to_owned());
    let mut capture = bed.volumes.hold_for_backup(&names, Form::Archives).await.unwrap();
    assert!(capture.take_failures().into_keys().eq(["pv-deleted"]));
    assert_eq!(read_all(&mut capture).await, ["pv-2: bad disk", "pv-3"]);
    assert!(capture.take_failures().into_keys().eq(["pv-1"]));
}

#[tokio::test]
async fn an_old_agent_releases_the_nodes_that_were_held() {
    let (bed, names, log) = start([Some(Behavior::Copies), None, Some(Behavior::Copies)]).await;
    assert!(bed.volumes.hold_for_backup(&names, Form::Archives).await.is_err());
    let released = async {
        while *log.lock().unwrap() != ["hold n1", "end n1"] {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), released).await.expect("n1 is still held");
}

#[tokio::test]
async fn passes_precede_the_freeze_and_a_failed_one_costs_only_its_volume() {
    let (bed, names, log) = start([Behavior::SendsPasses, Behavior::FailsInAPass, Behavior::Copies].map(Some)).await;
    let mut capture = bed.volumes.hold_for_backup(&names, Form::Passes).await.unwrap();
    capture.precopy().await;
    assert_eq!(capture.next_pass().await.unwrap(), "pv-1");
    assert_eq!(capture.next_chunk().await, Ok(Received::Continued));
    assert_eq!(capture.next_pass().await.unwrap(), "pv-2");
    assert_eq!(capture.next_chunk().await.unwrap_err().to_string(), "bad disk");
    assert_eq!(capture.next_pass().await, None);
    assert!(!log.lock().unwrap().iter().any(|entry| entry.starts_with("freeze")));

    capture.prepare().await;
    capture.freeze().await;
    let mut received = Vec::new();
    while let Some(name) = capture.next_volume().await {
        if name == "pv-1" {
            assert_eq!(capture.next_chunk().await, Ok(Received::Continued));
        }
        let Ok(Received::Complete(size)) = capture.next_chunk().await else { panic!("{name} did not end") };
        received.push((name, size.is_some()));
    }
    received.sort();
    assert_eq!(received, [("pv-1".to_owned(), true), ("pv-3".to_owned(), false)]);
    assert!(capture.take_failures().is_empty());
}
