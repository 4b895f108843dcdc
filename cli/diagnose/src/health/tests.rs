#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use serde_json::json;
use tonic::Status;
use trellis_model::Typed as _;
use trellis_proto::api::{BackupRun, BackupStatus, Member, UpgradeStatus};

use super::Severity::{Failure, NotChecked, Warning};
use super::*;
use crate::Survey;

const NOW: i64 = 1_000_000;

fn member(name: &str, role: &str) -> Member {
    Member { name: name.into(), role: role.into(), reachable: Some(true), ..Member::default() }
}

fn status() -> StatusReply {
    StatusReply { leader_id: 1, members: vec![member("a", "leader")], ..StatusReply::default() }
}

fn health(status: &StatusReply, sources: Sources) -> Health {
    Health::judge(status, sources, Timestamp::from_second(NOW).unwrap())
}

fn outline(sources: Sources) -> Vec<(Severity, Reason)> {
    health(&status(), sources).problems().iter().map(|problem| (problem.severity, problem.reason)).collect()
}

fn cordoned_node(ready: &str, pressure: &str) -> Node {
    let conditions = json!([{"type": "Ready", "status": ready}, {"type": "DiskPressure", "status": pressure}]);
    let node =
        json!({"metadata": {"name": "n"}, "spec": {"unschedulable": true}, "status": {"conditions": conditions}});
    Node::from_json(node.to_string().as_bytes()).unwrap()
}

#[test]
fn a_missing_leader_a_full_disk_and_members_that_cannot_vote_are_problems() {
    let causes = |status: &StatusReply| -> Vec<String> {
        health(status, Sources::nothing_wrong()).problems().into_iter().map(|problem| problem.cause).collect()
    };
    assert!(causes(&status()).is_empty());
    let members = vec![
        Member { disk_full: true, ..member("a", "leader") },
        Member { reachable: Some(false), ..member("b", "follower") },
        member("c", "learner"),
    ];
    let status = StatusReply { members, ..status() };
    let expected =
        ["member b is unreachable", "member c is still catching up and does not vote", "the disk of member a is full"];
    assert_eq!(causes(&status), expected);
    assert!(causes(&StatusReply { leader_id: 0, ..status })[0].contains("no leader"));
}

#[test]
fn a_node_must_be_ready_and_without_pressure_but_may_be_cordoned() {
    let of = |ready, pressure| {
        outline(Sources { nodes: Ok(vec![cordoned_node(ready, pressure)]), ..Sources::nothing_wrong() })
    };
    let cordoned = (Warning, Reason::Cordoned);
    assert_eq!(of("True", "False"), [cordoned]);
    assert_eq!(of("Unknown", "False"), [(Failure, Reason::NodeLost), cordoned]);
    assert_eq!(of("True", "True"), [(Failure, Reason::NodeUnhealthy), cordoned]);
}

#[test]
fn failing_and_overdue_backups_are_failures_and_their_place_is_a_warning() {
    let run = || Some(BackupRun::default());
    let due = |seconds_ago: i64| BackupStatus {
        schedule: "@daily".into(),
        next_unix_seconds: NOW - seconds_ago,
        ..BackupStatus::default()
    };
    for (backups, expected) in [
        (BackupStatus::default(), None),
        (due(60), None),
        (due(3_600), Some((Failure, Reason::BackupOverdue))),
        (BackupStatus { running: run(), ..due(3_600) }, None),
        (BackupStatus { running: run(), ..due(86_400) }, Some((Failure, Reason::BackupOverdue))),
        (BackupStatus { failure: run(), last_success: run(), ..due(-60) }, Some((Failure, Reason::BackupFailed))),
        (BackupStatus { failure: run(), ..BackupStatus::default() }, Some((Warning, Reason::BackupFailed))),
        (BackupStatus { only_on_data_disk: true, ..due(-60) }, Some((Warning, Reason::BackupOnDataDisk))),
    ] {
        let found = outline(Sources { backups: Ok(backups.clone()), ..Sources::nothing_wrong() });
        assert_eq!(found, Vec::from_iter(expected), "{backups:?}");
    }
}

#[test]
fn a_held_upgrade_is_a_warning_that_says_when_to_finalize() {
    let held = || UpgradeStatus { held: true, feature_level: 9, target_level: 10, ..UpgradeStatus::default() };
    let of = |upgrade| outline(Sources { upgrade: Some(upgrade), ..Sources::nothing_wrong() });
    assert_eq!(of(Ok(held())), [(Warning, Reason::UpgradeReadyToFinalize)]);
    let behind = UpgradeStatus { finalize_obstacles: vec!["the agent of n2 is older".into()], ..held() };
    assert_eq!(of(Ok(behind)), [(Warning, Reason::UpgradeHeld)]);
    assert_eq!(of(Err(Status::permission_denied("no"))), [(Warning, Reason::UpgradeHeld)]);
    assert_eq!(of(Ok(UpgradeStatus { held: false, ..held() })), []);
}

#[test]
fn no_unreadable_source_passes_for_healthy() {
    for error in [Status::permission_denied("no"), Status::deadline_exceeded("late")] {
        for sources in [
            Sources { test_write: Err(error.clone()), ..Sources::nothing_wrong() },
            Sources { certificates: Err(error.clone()), ..Sources::nothing_wrong() },
            Sources { nodes: Err(error.clone()), ..Sources::nothing_wrong() },
            Sources { backups: Err(error.clone()), ..Sources::nothing_wrong() },
        ] {
            assert_eq!(outline(sources), [(NotChecked, Reason::NotChecked)]);
        }
    }
}

#[test]
fn only_a_forbidden_source_can_be_skipped() {
    let mut sources = Sources {
        nodes: Err(Status::deadline_exceeded("late")),
        backups: Err(Status::permission_denied("no")),
        ..Sources::nothing_wrong()
    };
    assert_eq!(sources.skip_forbidden(), ["backups"]);
    assert_eq!(outline(sources), [(NotChecked, Reason::NotChecked)]);
}

#[test]
fn a_survey_shows_the_same_list_and_does_not_deny_its_warnings() {
    let sources = Sources {
        nodes: Ok(vec![cordoned_node("True", "False")]),
        backups: Err(Status::permission_denied("no")),
        ..Sources::nothing_wrong()
    };
    let health = health(&status(), sources);
    let listed: BTreeSet<String> = health.problems().into_iter().map(|problem| problem.cause).collect();
    let mut survey = Survey::default();
    survey.finish(health.reports, BTreeSet::new());
    assert_eq!(listed.len(), 2);
    assert_eq!(listed, survey.problems.iter().map(|problem| problem.finding.cause.clone()).collect());
    assert!(survey.to_string().ends_with("No current failure found in the cluster.\n"), "{survey}");
}
