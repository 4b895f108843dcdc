//! `cluster restore-status` and `cluster restore-cancel`.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use trellis_proto::api::restore_status::Phase;
use trellis_proto::api::restore_volume::State;
use trellis_proto::api::restores_client::RestoresClient;
use trellis_proto::api::{CancelRestoreRequest, GetRestoreRequest, RestoreStatus, RestoreVolume};

use super::left_out::{bullets, count};
use super::restore_namespace::unfinished;
use crate::error::CliError;
use crate::output::{self, escaped, table};
use crate::session::Session;
use crate::verbs::volume::progress::size;

pub(super) const POLL_PERIOD: Duration = Duration::from_millis(200);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(120);
const CONTINUE: &str = "trellis cluster restore FILE --volumes-only";
/// Begins the ID of a restore that is part of `--only-namespace`.
pub(crate) const NAMESPACE_ID_PREFIX: &str = "namespace-";

/// Arguments of `cluster restore-status`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Output format
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

pub(crate) async fn show(session: Session, args: &Args) -> Result<(), CliError> {
    let status = get(&session).await?;
    let namespaces = unfinished::list(&session).await?;
    if args.output.is_some() {
        let mut json = to_json(&status);
        json["inProgress"] = (is_in_progress(&status) || namespaces.iter().any(|restore| restore.paused)).into();
        json["namespaces"] = namespaces.iter().map(unfinished::to_json).collect();
        return output::print(&output::json_text(&json));
    }
    let mut text: String = namespaces.iter().map(unfinished::to_text).collect();
    if text.is_empty() || status.phase() != Phase::None || !status.pending_volumes.is_empty() {
        text += &to_text(&status);
    }
    output::print(&text)
}

pub(crate) async fn cancel(session: Session, force: bool) -> Result<(), CliError> {
    let before = get(&session).await?;
    let had_namespaces = unfinished::cancel(&session, force).await?;
    if !is_in_progress(&before) && before.pending_volumes.is_empty() {
        return if had_namespaces { Ok(()) } else { output::print("no restore is in progress\n") };
    }
    let after = cancel_and_wait(&session, CancelRestoreRequest { force, ..Default::default() }).await?;
    if force && is_in_progress(&before) && after.id == before.id && has_given_up(&after) {
        return output::print(&format!("the restore was ended after the swap had begun\n{}", to_text(&after)));
    }
    if is_in_progress(&before) && after.id == before.id && after.phase() == Phase::Completed {
        return Err(tonic::Status::aborted("the restore completed before it could be cancelled").into());
    }
    if is_in_progress(&before) && after.objects_replaced {
        eprintln!("Warning: the objects stay those of the backup. Pods whose volume had been deleted cannot start.");
    }
    output::print("the restore was cancelled; its volumes keep their current data\n")
}

/// Whether a forced cancellation met a restore that was already committed.
fn has_given_up(status: &RestoreStatus) -> bool {
    let has_skipped = status.volumes.iter().any(|volume| volume.state() == State::Skipped);
    status.phase() == Phase::Releasing || (status.phase() == Phase::Completed && has_skipped)
}

pub(super) async fn cancel_and_wait(
    session: &Session,
    request: CancelRestoreRequest,
) -> Result<RestoreStatus, CliError> {
    let request = &request;
    let call = session.conn()?.call(|chan| async move { RestoresClient::new(chan).cancel(request.clone()).await });
    let (mut status, deadline) = (call.await?.into_inner(), Instant::now() + CANCEL_TIMEOUT);
    while status.phase() == Phase::Cancelling {
        if Instant::now() >= deadline {
            return Err(CliError::Timeout("waiting for the nodes; see `trellis cluster restore-status`".to_owned()));
        }
        sleep(POLL_PERIOD).await;
        status = get(session).await?;
    }
    Ok(status)
}

pub(crate) async fn get(session: &Session) -> Result<RestoreStatus, CliError> {
    let call = |chan| async move { RestoresClient::new(chan).get(GetRestoreRequest {}).await };
    Ok(session.conn()?.call(call).await?.into_inner())
}

pub(super) async fn in_progress(session: &Session) -> Result<Option<RestoreStatus>, CliError> {
    Ok(Some(get(session).await?).filter(is_in_progress))
}

pub(super) fn is_in_progress(status: &RestoreStatus) -> bool {
    !matches!(status.phase(), Phase::None | Phase::Completed | Phase::Cancelled)
}

pub(crate) fn is_undelete(status: &RestoreStatus) -> bool {
    status.backup.starts_with("trash ")
}

fn to_json(status: &RestoreStatus) -> Value {
    let volume = |volume: &RestoreVolume| {
        json!({"name": volume.name, "claim": volume.claim, "node": volume.node, "bytes": volume.bytes,
            "state": format!("{:?}", volume.state()), "message": volume.message})
    };
    json!({"id": status.id, "phase": format!("{:?}", status.phase()), "inProgress": is_in_progress(status),
        "backup": status.backup, "requestedBy": status.requested_by, "pendingVolumes": status.pending_volumes,
        "objectsReplaced": status.objects_replaced,
        "volumes": status.volumes.iter().map(volume).collect::<Vec<_>>()})
}

fn to_text(status: &RestoreStatus) -> String {
    let row = |volume: &RestoreVolume| {
        let name = if volume.claim.is_empty() { &volume.name } else { &volume.claim };
        let cells = [name, &volume.node, &size(volume.bytes), &format!("{:?}", volume.state()), &volume.message];
        cells.map(|cell| escaped(cell).replace('\n', " ")).to_vec()
    };
    let rows: Vec<_> = status.volumes.iter().map(row).collect();
    let mut text = match status.phase() {
        Phase::None => "no restore is recorded\n".to_owned(),
        phase => format!(
            "Phase:         {phase:?}\nBackup:        {}\nRequested by:  {}\n\n{}",
            escaped(&status.backup),
            escaped(&status.requested_by),
            table::render(["CLAIM", "NODE", "SIZE", "STATE", "MESSAGE"], &rows)
        ),
    };
    let pending = &status.pending_volumes;
    if !pending.is_empty() {
        text += &format!("\n{} waiting for data from a backup:\n{}", count(pending.len()), bullets(pending.clone()));
    }
    if status.objects_replaced && is_in_progress(status) {
        text += "\nThe Namespace's objects are replaced, and its Pods wait for these volumes.\n";
    }
    if let Some(namespace) = unfinished_namespace(status) {
        text += &format!(
            "\nIf its command has ended, run `trellis cluster restore FILE --only-namespace {namespace}` again.\n"
        );
    } else if is_in_progress(status) && is_undelete(status) {
        text += "\nThis is an undelete. If its command has failed, repeat `trellis volume undelete`.\n";
    } else if is_in_progress(status) || !pending.is_empty() {
        text += &format!("\nIf its command has ended, continue the restore with `{CONTINUE}`.\n");
    }
    text
}

/// The Namespace whose objects must be restored before this restore may swap its volumes.
pub(crate) fn unfinished_namespace(status: &RestoreStatus) -> Option<&str> {
    if !status.id.starts_with(NAMESPACE_ID_PREFIX) || !matches!(status.phase(), Phase::Checking | Phase::Staging) {
        return None;
    }
    Some(status.volumes.first()?.claim.split_once('/')?.0)
}
