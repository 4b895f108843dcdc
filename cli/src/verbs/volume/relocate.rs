//! `volume move`. The cluster carries the move out; this starts it and follows it.

use std::time::Duration;

use tokio::time::Instant;
use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::storage::provisioned_on;
use trellis_model::volume_move::{Move, Phase};
use trellis_proto::api::{CancelMoveRequest, MoveVolumeReply, MoveVolumeRequest};

use super::progress::{Progress, size};
use super::{bound_volume, call, get_volume, label};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, columns};
use crate::session::{Query, Session};

const POLL_PERIOD: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    pub to: Option<String>,
    pub force: bool,
    pub dry_run: bool,
    pub wait: bool,
    pub deadline: Option<Instant>,
}

/// Starts a move, or only checks it.
pub(crate) async fn request(session: &Session, volume: &str, options: &Options) -> Result<MoveVolumeReply, CliError> {
    let node = options.to.clone().unwrap_or_default();
    let request = MoveVolumeRequest { volume: volume.to_owned(), node, force: options.force, dry_run: options.dry_run };
    call(session, request, |mut client, request| async move { client.r#move(request).await }).await
}

pub(crate) async fn run(session: &Session, volume: &str, options: &Options) -> Result<(), CliError> {
    let reply = request(session, volume, options).await?;
    let MoveVolumeReply { source, target, .. } = &reply;
    if reply.volumes.is_empty() {
        return output::print(&format!("{} is already on node {target}\n", label(&get_volume(session, volume).await?)));
    }
    let labels = labels(session, &reply.volumes).await;
    let suffix = if options.dry_run { " (dry run)" } else { "" };
    let what = format!("{} ({})", labels.join(", "), size(reply.used_bytes));
    output::print(&format!("moving {what} from node {source} to node {target}{suffix}\n"))?;
    reply.pods.iter().try_for_each(|pod| output::print(&format!("stopping pod {pod}{suffix}\n")))?;
    if options.dry_run || !options.wait {
        return Ok(());
    }
    let followed = follow(session, volume, &reply);
    let ended = match options.deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, followed).await.map_err(|_| {
            CliError::Timeout("waiting for the move, which continues; `trellis volume move --cancel` ends it".into())
        })??,
        None => followed.await?,
    };
    if provisioned_on(&ended) != Some(target) {
        return Err(CliError::Local(failure(session, &ended).await));
    }
    labels.iter().try_for_each(|label| output::print(&format!("{label} moved to node {target}\n")))
}

pub(super) async fn cancel(session: &Session, claim: &str) -> Result<(), CliError> {
    let request = CancelMoveRequest { volume: bound_volume(session, claim).await? };
    let reply = call(session, request, |mut client, request| async move { client.cancel_move(request).await }).await?;
    if reply.volumes.is_empty() {
        return output::print(&format!("persistentvolumeclaim/{claim} is not being moved\n"));
    }
    labels(session, &reply.volumes)
        .await
        .iter()
        .try_for_each(|label| output::print(&format!("{label} move cancelled\n")))
}

/// The claims of the volumes, as far as they can be looked up.
pub(super) async fn labels(session: &Session, volumes: &[String]) -> Vec<String> {
    let mut labels = Vec::new();
    for name in volumes {
        let volume = get_volume(session, name).await;
        labels.push(volume.map_or_else(|_| format!("persistentvolume/{name}"), |volume| label(&volume)));
    }
    labels
}

/// Returns the volume once its move has ended. The loss of a member does not end the wait.
async fn follow(session: &Session, name: &str, started: &MoveVolumeReply) -> Result<PersistentVolume, CliError> {
    let progress = Progress::new("copying", started.used_bytes);
    let mut shown = String::new();
    loop {
        let message = match get_volume(session, name).await {
            Ok(volume) => {
                let Some(state) = Move::of(&volume).filter(|state| state.to == started.target) else {
                    return Ok(volume);
                };
                if state.phase == Phase::Copying {
                    progress.set(state.copied_bytes);
                }
                state.message
            }
            Err(error) if error.is_unreachable() => "waiting for the control plane".to_owned(),
            Err(error) => return Err(error),
        };
        if !message.is_empty() && message != shown {
            progress.clear();
            eprintln!("{}", output::escaped(&message));
            shown = message;
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

/// Why a move ended with the volume still on its source, from the claim's latest Event about it.
async fn failure(session: &Session, volume: &PersistentVolume) -> String {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let fields =
        format!("involvedObject.kind=PersistentVolumeClaim,involvedObject.name={}", claim.name.unwrap_or_default());
    let query = Query { namespace: claim.namespace, fields, ..Query::default() };
    let mut events = session.list(Kind::EVENT, &query).await.map(|(events, _)| events).unwrap_or_default();
    events.retain(|event| event["reason"] == "VolumeMoveFailed" || event["reason"] == "VolumeMoveCancelled");
    match events.iter().max_by_key(|event| columns::last_seen(event)).and_then(|event| event["message"].as_str()) {
        Some(message) => output::escaped(message).to_string(),
        None => format!("the move did not complete; the volume stays on node {}", provisioned_on(volume).unwrap_or("")),
    }
}
