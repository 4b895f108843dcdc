//! Decides what is wrong with the cluster itself.

use jiff::Timestamp;
use tonic::{Code, Status};
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api::{BackupStatus, Member, StatusReply, UpgradeStatus};

use super::sources::Sources;
use crate::judge::node;
use crate::report::{Finding, Reason, Report};
use crate::text::some_of;

/// How long after its time a backup may start, and may still be running.
const START_GRACE_SECONDS: i64 = 5 * 60;
const RUN_GRACE_SECONDS: i64 = 6 * 60 * 60;

const REPAIR_MEMBER: &str = "start the member or repair its network; `trellis cluster members` lists the members";

/// The reports that have a finding.
pub(super) fn all(status: &StatusReply, sources: &Sources, now: Timestamp) -> Vec<Report> {
    let nodes = match &sources.nodes {
        Ok(nodes) => nodes.iter().map(|node| of_node(node, now)).collect(),
        Err(error) => vec![report("nodes", not_checked("the nodes", error))],
    };
    let mut control_plane = of_control_plane(status, sources, now);
    // A member's certificate is also in its Node.
    let of_nodes = || nodes.iter().flat_map(|report| &report.findings);
    control_plane.retain(|finding| of_nodes().all(|other| other.cause != finding.cause));
    let backups = match &sources.backups {
        Ok(backups) => of_backups(backups, now),
        Err(error) => not_checked("the backups", error),
    };
    let mut reports = vec![report("control plane", control_plane)];
    reports.extend(nodes);
    reports.push(report("backups", backups));
    reports.push(Report::named("upgrade", "not finalized", sources.upgrade.as_ref().and_then(of_upgrade)));
    reports.retain(|report| !report.findings.is_empty());
    reports
}

fn report(object: &str, findings: Vec<Finding>) -> Report {
    let symptom = if findings.iter().all(|finding| finding.reason == Reason::NotChecked) {
        "not fully checked"
    } else if findings.iter().all(Finding::is_warning) {
        "at risk"
    } else {
        "degraded"
    };
    Report::named(object, symptom, findings)
}

fn warning(reason: Reason, cause: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding::new(reason, cause, fix).latent_if(true)
}

fn not_checked(what: &str, error: &Status) -> Vec<Finding> {
    let (why, fix) = match error.code() {
        // A release that lacks the call lacks the feature.
        Code::Unimplemented => return Vec::new(),
        Code::PermissionDenied => ("you lack the right to read that", "ask as an administrator"),
        _ => (error.message(), "repair the control plane if it has a problem, and ask again"),
    };
    vec![warning(Reason::NotChecked, format!("cannot check {what}: {why}"), fix)]
}

fn of_control_plane(status: &StatusReply, sources: &Sources, now: Timestamp) -> Vec<Finding> {
    let mut findings = Vec::new();
    if status.leader_id == 0 {
        let cause = "the control plane has no leader: a majority of its members is down or cut off";
        findings.push(Finding::new(Reason::MemberUnhealthy, cause, REPAIR_MEMBER));
    } else {
        findings.extend(status.members.iter().filter_map(of_member));
    }
    findings.extend(status.members.iter().filter(|member| member.disk_full).map(full_disk));
    match &sources.test_write {
        Ok(causes) => {
            let fix = "repair the member, link or disk that is named";
            findings.extend(causes.iter().map(|cause| Finding::new(Reason::MemberUnhealthy, cause, fix)));
        }
        Err(error) => findings.extend(not_checked("whether writes commit", error)),
    }
    match &sources.certificates {
        Ok(certificates) => findings.extend(certificates.of_authorities(now).chain(certificates.of_members(now))),
        Err(error) => findings.extend(not_checked("the control plane's certificates", error)),
    }
    findings
}

fn of_member(member: &Member) -> Option<Finding> {
    let name = &member.name;
    if !member.reachable() {
        return Some(Finding::new(Reason::MemberUnhealthy, format!("member {name} is unreachable"), REPAIR_MEMBER));
    }
    if member.role == "learner" {
        let cause = format!("member {name} is still catching up and does not vote");
        let fix = "wait; if it lasts, check the member's disk and network";
        return Some(Finding::new(Reason::MemberUnhealthy, cause, fix));
    }
    None
}

fn full_disk(member: &Member) -> Finding {
    let name = &member.name;
    let fix = format!(
        "free space on {name}: delete data or claims that are no longer needed, or enlarge the disk. Until then the \
         member refuses some writes"
    );
    Finding::new(Reason::MemberDiskFull, format!("the disk of member {name} is full"), fix)
}

/// A node is cordoned on purpose, so that leaves the cluster healthy.
fn of_node(node: &Node, now: Timestamp) -> Report {
    let mut report = node::examine(node, now);
    for finding in &mut report.findings {
        finding.latent |= finding.reason == Reason::Cordoned;
    }
    report
}

fn time(unix_seconds: i64) -> Timestamp {
    Timestamp::from_second(unix_seconds).unwrap_or_default()
}

fn of_backups(status: &BackupStatus, now: Timestamp) -> Vec<Finding> {
    let last_success = match &status.last_success {
        Some(run) => format!("the last complete one is from {}", time(run.started_unix_seconds)),
        None => "none has succeeded yet".to_owned(),
    };
    let mut findings = Vec::new();
    if let Some(run) = &status.failure {
        let cause =
            format!("the backup of {} failed, and {last_success}: {}", time(run.started_unix_seconds), run.error);
        let fix =
            "remove the cause and run `trellis cluster backup --now`; `trellis cluster backup-status` has the details";
        // Without a schedule, nobody counts on a next run.
        findings.push(Finding::new(Reason::BackupFailed, cause, fix).latent_if(status.schedule.is_empty()));
    }
    let grace_seconds = if status.running.is_some() { RUN_GRACE_SECONDS } else { START_GRACE_SECONDS };
    let late_seconds = now.as_second().saturating_sub(status.next_unix_seconds);
    if status.next_unix_seconds != 0 && late_seconds > grace_seconds {
        let state = if status.running.is_some() { "has not finished" } else { "has not started" };
        let cause =
            format!("the backup that was due at {} {state}, and {last_success}", time(status.next_unix_seconds));
        let fix = "see `trellis cluster backup-status`, and check the leader's clock and `journalctl -u trellis-control-plane`";
        findings.push(Finding::new(Reason::BackupOverdue, cause, fix));
    }
    if status.only_on_data_disk {
        let cause = "the backups are on the same disk as the data, and would be lost with it";
        let fix = "set `backup-directory` to another disk or server, or set `backup-s3-copy`";
        findings.push(warning(Reason::BackupOnDataDisk, cause, fix));
    }
    findings
}

fn of_upgrade(status: &Result<UpgradeStatus, Status>) -> Option<Finding> {
    let Ok(status) = status else {
        let cause = "an upgrade is in progress, or waits to be finalized";
        return Some(warning(Reason::UpgradeHeld, cause, "an administrator can run `trellis cluster upgrade status`"));
    };
    if !status.held || status.feature_level >= status.target_level {
        return None;
    }
    let held = format!("the upgrade is held at feature level {}", status.feature_level);
    if status.finalize_obstacles.is_empty() {
        let fix = "once the new release has proved itself, run `trellis cluster upgrade finalize`. That enables its new \
                   features, and rules out a rollback";
        return Some(warning(Reason::UpgradeReadyToFinalize, format!("{held}, and can be finalized now"), fix));
    }
    let obstacles = some_of(status.finalize_obstacles.iter().map(String::as_str));
    let fix = "upgrade or start the remaining daemons, which `trellis cluster upgrade status` lists";
    Some(warning(Reason::UpgradeHeld, format!("{held}, and is not complete: {obstacles}"), fix))
}
