//! `cluster backups` and `cluster backup --now`: the backups that the leader writes.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;
use trellis_proto::api::backups_client::BackupsClient;
use trellis_proto::api::scheduled_backups_client::ScheduledBackupsClient;
use trellis_proto::api::{
    BackupResult, GetBackupStatusRequest, ListBackupsReply, ListBackupsRequest, StoredBackup, TriggerBackupRequest,
};
use trellis_proto::patience::stretched;
use trellis_restic::{Catalog, Repository};

use super::backup_status::time;
use super::left_out::{self, bullets, count};
use super::location::{InvalidUrl, Location, LocationExt as _};
use super::prompt;

use crate::error::CliError;
use crate::output::{self, escaped, table};
use crate::session::Session;
use crate::verbs::volume::progress::size;

/// Longer than a member waits for S3.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// For each poll, so that a change of leader does not end the wait.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PERIOD: Duration = Duration::from_millis(300);

/// Arguments of `cluster backups`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// List the backups in this repository instead, which needs no cluster
    #[arg(value_name = "restic:REPOSITORY")]
    repository: Option<Location>,
    /// Output format
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

pub(crate) async fn list(session: Session, args: &Args) -> Result<(), CliError> {
    let reply = match &args.repository {
        Some(location) => list_repository(location)?,
        None => list_scheduled(&session).await?,
    };
    if args.output.is_some() {
        output::print(&output::json_text(&to_json(&reply)))?;
    } else if !reply.backups.is_empty() {
        output::print(&to_table(&reply.backups))?;
    } else if reply.errors.is_empty() {
        eprintln!("No {}backups found.", if args.repository.is_some() { "" } else { "scheduled " });
    }
    for error in &reply.errors {
        eprintln!("Warning: cannot list {}", escaped(error));
    }
    if !reply.retention_paused.is_empty() {
        eprintln!("Retention is paused: {}.", escaped(&reply.retention_paused));
    }
    if reply.backups.iter().any(|backup| backup.exempt_from_retention) {
        eprintln!("Backups that predate the restore are kept until you set backup-retention again.");
    }
    if reply.backups.is_empty() && !reply.errors.is_empty() { Err(CliError::Exit(1)) } else { Ok(()) }
}

pub(super) async fn list_scheduled(session: &Session) -> Result<ListBackupsReply, CliError> {
    let call = |chan| async move { ScheduledBackupsClient::new(chan).list(ListBackupsRequest::default()).await };
    Ok(session.conn()?.call_within(stretched(LIST_TIMEOUT), call).await?.into_inner())
}

fn list_repository(location: &Location) -> Result<ListBackupsReply, CliError> {
    let repository = match location {
        Location::Restic(repository, None) => repository,
        Location::Invalid(error) => return Err(error.into()),
        _ => return Err((&InvalidUrl::Repository).into()),
    };
    let mut repository = Repository::new(repository, &prompt::passphrase()?);
    repository.disable_cache();
    let catalog = Catalog::read(&repository).map_err(location.about())?;
    let unreadable = catalog.describe_unreadable().map_err(location.about())?;
    let errors = unreadable.iter().map(|why| format!("all of {location}: {why}")).collect();
    let backups = catalog.backups().map(|one| StoredBackup { location: format!("{location}#{}", one.location), ..one });
    Ok(ListBackupsReply { backups: backups.collect(), errors, ..ListBackupsReply::default() })
}

/// For a cluster that has just been restored.
pub(crate) async fn note_exemption(session: &Session) {
    let Ok(connection) = session.conn() else { return };
    let get = |chan| async move { BackupsClient::new(chan).get_status(GetBackupStatusRequest {}).await };
    if connection.call(get).await.is_ok_and(|status| !status.get_ref().schedule.is_empty()) {
        eprintln!(
            "The backup settings are those of the backup again. Existing scheduled backups are kept until you run \
             `trellis cluster settings set backup-retention=NUMBER`."
        );
    }
}

fn to_table(backups: &[StoredBackup]) -> String {
    let row = |backup: &StoredBackup| {
        let mut status = if backup.incomplete { "Incomplete" } else { "Complete" }.to_owned();
        if backup.exempt_from_retention {
            status.push_str(",Kept");
        }
        let member = if backup.member.is_empty() { "<none>" } else { &backup.member };
        vec![time(backup.started_unix_seconds), size(backup.bytes), status, escaped(member), escaped(&backup.location)]
    };
    table::render(["TIME", "SIZE", "STATUS", "MEMBER", "LOCATION"], &backups.iter().map(row).collect::<Vec<_>>())
}

fn to_json(reply: &ListBackupsReply) -> Value {
    let item = |backup: &StoredBackup| {
        json!({"started": time(backup.started_unix_seconds), "bytes": backup.bytes, "member": backup.member,
            "path": backup.location, "complete": !backup.incomplete,
            "exemptFromRetention": backup.exempt_from_retention})
    };
    json!({"items": reply.backups.iter().map(item).collect::<Vec<_>>(), "errors": reply.errors,
        "retentionPaused": !reply.retention_paused.is_empty()})
}

/// Succeeds only once the backup is complete and in all of its destinations.
pub(crate) async fn run_now(session: Session) -> Result<(), CliError> {
    let connection = session.conn()?;
    let trigger = |chan| async move { ScheduledBackupsClient::new(chan).trigger(TriggerBackupRequest {}).await };
    let ticket = connection.call(trigger).await?.into_inner();
    eprintln!("Waiting for the leader to write the backup. It continues if you interrupt this command.");
    let (run, copy) = loop {
        let poll = |chan| async move { ScheduledBackupsClient::new(chan).get_result(ticket).await };
        let reply = connection.call_within(stretched(CONTROL_PLANE_TIMEOUT), poll).await;
        let reply = reply.inspect_err(|_| eprintln!("The outcome is unknown; see `trellis cluster backup-status`."))?;
        if let BackupResult { run: Some(run), copy } = reply.into_inner() {
            break (run, copy);
        }
        sleep(POLL_PERIOD).await;
    };
    if !run.path.is_empty() {
        let contents = format!("{}, {}", size(run.bytes), count(run.volumes as usize));
        output::print(&escaped(&format!("member {} wrote {} ({contents})\n", run.member, run.path)))?;
    }
    if !run.copy_member.is_empty() {
        output::print(&escaped(&format!("member {} has a copy at {}\n", run.copy_member, run.copy_path)))?;
    }
    if !copy.is_empty() {
        output::print(&escaped(&format!("uploaded a copy to {copy}\n")))?;
    }
    let omitted = left_out::omitted(&run);
    if !omitted.is_empty() {
        eprint!(
            "Warning: the backup leaves out the data of {}:\n{}",
            count(run.omitted_count as usize),
            bullets(omitted)
        );
    }
    if !run.path.is_empty() {
        left_out::warn_inline(&session).await;
    }
    if run.error.is_empty() {
        Ok(())
    } else {
        Err(CliError::Local(format!("the backup failed: {}", escaped(&run.error))))
    }
}
