//! `cluster backup-status`: the schedule and the last results of scheduled backups.

use std::path::Path;

use jiff::Timestamp;
use serde_json::{Value, json};
use trellis_proto::api::backups_client::BackupsClient;
use trellis_proto::api::{BackupRun, BackupStatus, GetBackupStatusRequest, StoredBackup};
use trellis_proto::export::ExportReport;

use super::backups::list_scheduled;
use super::left_out::{self, count};
use crate::error::CliError;
use crate::output;
use crate::session::Session;
use crate::verbs::volume::report;

const ON_DATA_DISK: &str = "the backups are on the same disk as the data, and are lost with it; set \
                            backup-s3-copy, or backup-directory to another disk";

/// Arguments of `cluster backup-status`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Output format
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

pub(crate) async fn run(session: Session, args: &Args) -> Result<(), CliError> {
    let get = |chan| async move { BackupsClient::new(chan).get_status(GetBackupStatusRequest {}).await };
    let reply = session.conn()?.call(get).await?;
    let last = ExportReport::from_metadata(reply.metadata());
    let status = reply.into_inner();
    // A run says where its file was written. Those members may have been lost since.
    let was_copied = status.failure.iter().chain(&status.last_success).any(|run| !run.copy_member.is_empty());
    let stored = if was_copied { list_scheduled(&session).await?.backups } else { Vec::new() };
    let text = if args.output.is_some() {
        output::json_text(&to_json(&status, last.as_ref(), &stored))
    } else {
        describe(&status, &last.unwrap_or_default(), &stored)
    };
    output::print(&text)
}

pub(super) fn time(unix_seconds: i64) -> String {
    Timestamp::from_second(unix_seconds).unwrap_or_default().to_string()
}

fn next_run(status: &BackupStatus) -> Option<String> {
    (status.next_unix_seconds != 0 && status.running.is_none()).then(|| time(status.next_unix_seconds))
}

/// The members that answer and have the run's file. `None` if it was not copied to a member.
fn holders<'a>(run: &BackupRun, stored: &'a [StoredBackup]) -> Option<Vec<&'a str>> {
    if run.copy_member.is_empty() {
        return None;
    }
    let name = Path::new(&run.path).file_name()?;
    let files = stored.iter().filter(|file| !file.member.is_empty() && Path::new(&file.location).ends_with(name));
    Some(files.map(|file| file.member.as_str()).collect())
}

fn describe(status: &BackupStatus, last: &ExportReport, stored: &[StoredBackup]) -> String {
    let schedule = if status.schedule.is_empty() { "off" } else { &status.schedule };
    let mut lines = vec![("Schedule:", schedule.to_owned())];
    lines.extend(next_run(status).map(|next| ("Next run:", next)));
    let runs = [("Running:", &status.running), ("Failed:", &status.failure), ("Last success:", &status.last_success)];
    for (title, run) in runs {
        let Some(run) = run else { continue };
        lines.push((title, format!("{} on member {}", time(run.started_unix_seconds), run.member)));
        if !run.path.is_empty() {
            lines.push(("  File:", format!("{} ({} bytes, {})", run.path, run.bytes, count(run.volumes as usize))));
        }
        if let Some(holders) = holders(run, stored) {
            let members = if holders.is_empty() { "no member that answers".to_owned() } else { holders.join(", ") };
            lines.push(("  Now on:", members));
        }
        lines.extend(left_out::omitted(run).into_iter().map(|text| ("  Left out:", text)));
        if !run.error.is_empty() {
            lines.push(("  Error:", run.error.clone()));
        }
    }
    if status.last_success.is_none() {
        lines.push(("Last success:", "never".to_owned()));
    }
    lines.extend(report::freeze(last).map(|text| ("Last freeze:", text)));
    lines.extend(report::warnings(last).into_iter().map(|text| ("Warning:", text)));
    if status.only_on_data_disk {
        lines.push(("Warning:", ON_DATA_DISK.to_owned()));
    }
    lines.iter().map(|(title, text)| format!("{title:<15}{}\n", output::escaped(text))).collect()
}

fn to_json(status: &BackupStatus, last: Option<&ExportReport>, stored: &[StoredBackup]) -> Value {
    let run = |run: &BackupRun| {
        json!({"member": run.member, "started": time(run.started_unix_seconds), "path": run.path, "bytes": run.bytes,
            "volumes": run.volumes, "error": run.error, "copyMember": run.copy_member, "copyPath": run.copy_path,
            "nowOn": holders(run, stored), "leftOut": left_out::omitted(run)})
    };
    json!({"schedule": status.schedule, "nextRun": next_run(status), "running": status.running.as_ref().map(run),
        "failure": status.failure.as_ref().map(run), "lastSuccess": status.last_success.as_ref().map(run),
        "lastReport": last, "onlyOnDataDisk": status.only_on_data_disk})
}
