//! Reports where a restored control plane has found the volumes.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trellis_backup::format::Volume;
use trellis_model::backup::{AWAITED_NODE, UNLOCATED, awaits_restore, unlocated_since};
use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolume};
use trellis_model::{conditions, storage};

use super::{Args, await_scheduling};
use crate::error::CliError;
use crate::output;
use crate::session::{Query, Session};
use crate::verbs::cluster::left_out::{self, bullets, label};
use crate::verbs::cluster::restore_status;

/// A little longer than the control plane waits for nodes to say which volumes they hold.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(20);

/// The cluster's volumes, once a restored control plane has had time to find those that have moved.
pub(super) async fn located_volumes(session: &Session) -> Result<Vec<PersistentVolume>, CliError> {
    let started = Instant::now();
    loop {
        let volumes = left_out::list(session).await?;
        if volumes.iter().all(|volume| unlocated_since(volume).is_none()) || started.elapsed() >= LOCATE_TIMEOUT {
            return Ok(volumes);
        }
        sleep(restore_status::POLL_PERIOD).await;
    }
}

/// Names the volumes that are not where the backup had them. Fails if the restore keeps Pods off a volume.
pub(crate) async fn report_moves(session: &Session, saved: &[Volume], args: &Args) -> Result<(), CliError> {
    let volumes = located_volumes(session).await?;
    if volumes.iter().any(|volume| storage::provisioned_on(volume).is_some()) {
        warn_of_silent_nodes(session).await?;
    }
    let (mut closed, mut moved) = (Vec::new(), Vec::new());
    for volume in &volumes {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        let Some(node) = storage::provisioned_on(volume) else { continue };
        if let Some(why) = why_closed(name, volume) {
            closed.push(format!("{name}: {why}"));
        } else if unlocated_since(volume).is_some() {
            eprintln!("{}", output::escaped(&format!("Warning: the Pods of volume {name} wait for node {node}.")));
        }
        let Some(saved) = saved.iter().find(|saved| saved.id.name == name) else { continue };
        if !saved.id.node.is_empty() && saved.id.node != node {
            let text = format!("{} has moved to node {node} since the backup, and stays there.", label(&saved.id));
            eprintln!("{}", output::escaped(&text));
            moved.push(saved.id.claim.as_str());
        }
    }
    if !closed.is_empty() {
        return Err(CliError::Local(format!("these volumes are closed to Pods:\n{}", bullets(closed).trim_end())));
    }
    await_scheduling(session, &moved, args).await
}

fn why_closed(name: &str, volume: &PersistentVolume) -> Option<String> {
    if awaits_restore(volume) {
        return Some(format!(
            "it lacks its claim's data; see `trellis describe pv {name}`, then restore it with --volumes-only, or open it \
             as it is with `trellis cluster restore-cancel`"
        ));
    }
    unlocated_since(volume)?;
    let node = volume.metadata.annotations.as_ref()?.get(AWAITED_NODE)?;
    Some(format!(
        "node {node} may have a newer copy, and does not answer; start that node, or use the older copy with `trellis \
         annotate pv {name} {UNLOCATED}-`"
    ))
}

async fn warn_of_silent_nodes(session: &Session) -> Result<(), CliError> {
    for node in session.list_typed::<Node>(&Query::default()).await? {
        if !conditions::is_true(node.status.as_ref().and_then(|status| status.conditions.as_ref()), "Ready") {
            let name = output::escaped(node.metadata.name.as_deref().unwrap_or_default());
            eprintln!(
                "Warning: node {name} is not Ready. If it took over a volume from a lost node after the backup, and \
                 every node that was up then is down now, Pods may use the lost node's older copy."
            );
        }
    }
    Ok(())
}
