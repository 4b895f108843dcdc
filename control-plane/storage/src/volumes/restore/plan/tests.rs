#![allow(clippy::unwrap_used)]

use serde_json::json;
use trellis_proto::api::restore_status::Phase;

use super::super::record::Delay;
use super::*;

const UNFINISHED: [State; 6] =
    [State::Unchecked, State::AwaitingData, State::Staged, State::Stopped, State::Swapped, State::Releasing];
const CANCEL: Decision = Decision::Cancel { keep_pending: false };

/// Volume `a` is on n1, and `b` on n2.
fn record(decision: Decision, [a, b]: [State; 2]) -> Record {
    let entry = |node: &str, state| Entry { node: node.into(), state, ..Entry::default() };
    let volumes = [("a".into(), entry("n1", a)), ("b".into(), entry("n2", b))].into();
    Record { id: "first".into(), backup: "monday".into(), decision, volumes, ..Record::default() }
}

fn request(backup: &str) -> Record {
    Record { id: "second".into(), backup: backup.into(), ..record(Decision::Prepare, [State::Unchecked; 2]) }
}

fn volume(node: &str) -> PersistentVolume {
    let annotations = json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: node});
    let volume = json!({"metadata": {"name": "a", "annotations": annotations},
        "spec": {"persistentVolumeReclaimPolicy": "Delete"}, "status": {"phase": "Bound"}});
    serde_json::from_value(volume).unwrap()
}

#[test]
fn no_step_is_taken_while_another_volume_is_behind() {
    for decision in [Decision::StageOnly, Decision::Prepare, Decision::Stop, Decision::Commit, CANCEL] {
        for states in UNFINISHED.into_iter().flat_map(|a| UNFINISHED.map(|b| [a, b])) {
            let all_are = |least| states.iter().all(|state| *state >= least);
            let step = next_step(&record(decision, states));
            let is_safe = match step {
                Step::Done => false,
                Step::AwaitClient | Step::Call(Call::Check) => decision != CANCEL,
                Step::Decide(Decision::Commit) => all_are(State::Stopped) && decision == Decision::Stop,
                Step::Decide(_) => all_are(State::Staged) && decision == Decision::Prepare,
                Step::Call(Call::Hold) => {
                    all_are(State::Staged) && matches!(decision, Decision::Stop | Decision::Commit)
                }
                Step::Call(Call::Swap) => all_are(State::Stopped) && decision == Decision::Commit,
                Step::Open | Step::Call(Call::Release) => all_are(State::Swapped) && decision == Decision::Commit,
                Step::Call(Call::Discard) => decision == CANCEL,
            };
            assert!(is_safe, "{step:?} after {decision:?} with {states:?}");
        }
    }
    assert_eq!(next_step(&record(Decision::Commit, [State::Skipped, State::Stopped])), Step::Call(Call::Swap));
}

#[test]
fn only_an_uncommitted_restore_can_be_cancelled() {
    let mut stopped = record(Decision::Stop, [State::Stopped; 2]);
    cancel(&mut stopped, false).unwrap();
    assert_eq!(stopped.phase(), Phase::Cancelling);
    let mut restaging = record(Decision::Commit, [State::Swapped, State::AwaitingData]);
    assert_eq!(cancel(&mut restaging, false), Err(Refusal::RestoreCommitted));
    let mut completed = record(Decision::Commit, [State::Restored; 2]);
    cancel(&mut completed, false).unwrap();
    assert_eq!(completed.phase(), Phase::Completed);
}

#[test]
fn the_same_backup_resumes_and_another_one_waits() {
    let mut current = record(Decision::Commit, [State::Swapped, State::Stopped]);
    assert_eq!(begin(&mut current, request("tuesday")), Err(Refusal::OtherRestore));
    begin(&mut current, Record { node_map: [("n2".into(), "n7".into())].into(), ..request("monday") }).unwrap();
    assert_eq!((&*current.id, current.decision), ("first", Decision::Commit));
    assert_eq!(["a", "b"].map(|name| current.volumes[name].state), [State::Swapped, State::Unchecked]);

    let mut paused = record(Decision::StageOnly, [State::Staged; 2]);
    begin(&mut paused, request("monday")).unwrap();
    assert_eq!(next_step(&paused), Step::Decide(Decision::Stop));

    let mut releasing = record(Decision::Commit, [State::Restored, State::Releasing]);
    assert_eq!(begin(&mut releasing, request("tuesday")), Err(Refusal::OtherRestore));
    releasing.volumes.get_mut("b").unwrap().delay = Some(Delay::Failing);
    begin(&mut releasing, request("tuesday")).unwrap();
    assert_eq!((&*releasing.id, releasing.commits()), ("second", 1));
}

#[test]
fn a_repeated_request_does_not_restore_twice() {
    let mut completed = record(Decision::Commit, [State::Restored; 2]);
    begin(&mut completed, Record { id: "first".into(), ..request("monday") }).unwrap();
    assert_eq!(completed.phase(), Phase::Completed);
}

#[test]
fn a_volume_is_closed_from_the_stop_to_the_release_and_changes_its_node_after_the_swap() {
    let mut volume = volume("lost");
    for (decision, state, expected) in [
        (Decision::Prepare, State::Staged, (true, false, "lost")),
        (Decision::Stop, State::Staged, (true, true, "lost")),
        (Decision::Commit, State::Stopped, (true, true, "lost")),
        (Decision::Commit, State::Swapped, (true, true, "n1")),
        (Decision::Commit, State::Releasing, (false, false, "n1")),
    ] {
        apply_to(&record(decision, [state; 2]), &mut volume);
        let node = storage::provisioned_on(&volume).unwrap();
        assert_eq!((restore_of(&volume).is_some(), awaits_restore(&volume), node), expected, "{state:?}");
    }
}

#[test]
fn a_cancelled_restore_leaves_a_volume_as_it_was() {
    let mut marked = volume("lost");
    apply_to(&record(Decision::Stop, [State::Stopped; 2]), &mut marked);
    apply_to(&record(CANCEL, [State::Stopped; 2]), &mut marked);
    assert_eq!(marked, volume("lost"));
}

#[test]
fn deleted_and_given_up_volumes_are_skipped() {
    let (entry, mut volume) = (Entry::default(), volume("n1"));
    let pending = Entry { was_pending: true, ..Entry::default() };
    assert_eq!(reason_to_skip(Decision::Stop, &entry, Some(&volume)), None);
    assert!(reason_to_skip(Decision::Stop, &pending, Some(&volume)).is_some());
    assert_eq!(reason_to_skip(Decision::Commit, &pending, Some(&volume)), None);
    volume.status.as_mut().unwrap().phase = Some("Released".into());
    assert_eq!(reason_to_skip(Decision::Commit, &entry, Some(&volume)), Some("its claim was deleted"));
    volume.metadata.uid = Some("recreated".into());
    assert_eq!(reason_to_skip(Decision::Commit, &entry, Some(&volume)), Some("its PersistentVolume was deleted"));
}

#[test]
fn replaced_objects_make_cancelling_harmful() {
    for decision in [Decision::StageOnly, Decision::Prepare, Decision::Stop] {
        let staged = record(decision, [State::Staged; 2]);
        assert_eq!(check_harmless_to_cancel(&staged), Ok(()));
        let mut replaced = Record { objects_replaced: true, ..staged };
        begin(&mut replaced, request("monday")).unwrap();
        assert_eq!(check_harmless_to_cancel(&replaced), Err(Refusal::ObjectsReplaced));
    }
}

#[test]
fn an_aborted_restore_ends_and_opens_only_swapped_volumes() {
    for state in UNFINISHED {
        let mut volume = volume("n1");
        apply_to(&record(Decision::Commit, [State::Stopped; 2]), &mut volume);
        let mut stuck = record(Decision::Commit, [state, State::Restored]);
        stuck.volumes.get_mut("a").unwrap().delay = Some(Delay::Failing);
        abort(&mut stuck);
        let next = if state == State::Swapped { Step::Call(Call::Release) } else { Step::Done };
        assert_eq!(next_step(&stuck), next, "{state:?}");
        apply_to(&stuck, &mut volume);
        assert_eq!((restore_of(&volume), awaits_restore(&volume)), (None, state < State::Swapped), "{state:?}");
    }
}

#[test]
fn replaced_objects_meet_newer_data_until_the_pods_stop_or_the_restore_ends() {
    for (objects_replaced, decision, state, expected) in [
        (true, Decision::StageOnly, State::Staged, Some("shop")),
        (true, Decision::Prepare, State::Staged, Some("shop")),
        (false, Decision::StageOnly, State::Staged, None),
        (true, CANCEL, State::Staged, None),
        (true, Decision::Commit, State::Restored, None),
        (true, Decision::StageOnly, State::Skipped, None),
    ] {
        let mut record = Record { objects_replaced, ..record(decision, [state; 2]) };
        record.volumes.values_mut().for_each(|entry| entry.claim = "shop/db".into());
        assert_eq!(record.namespace_awaiting_swap(), expected, "{decision:?} {state:?}");
    }
}
