//! Why the data of a bound claim is out of reach.

use std::time::Duration;

use serde_json::Value;
use trellis_model::k8s_openapi::api::core::v1::PersistentVolume;
use trellis_model::volume_move::{Move, Phase};
use trellis_model::{backup, storage};

use super::lookup::{Found, Lookup, text};
use super::node;
use super::report::{Finding, Reason, Role};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::identity;
use crate::verbs::net::policies::typed;
use crate::verbs::volume::{self, progress::size};

/// The node may be slow to answer, or have millions of files to count.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn examine(lookup: Lookup<'_>, claim: &Value) -> Result<Option<Finding>, CliError> {
    let (claim_name, name) = (identity(claim).1, text(&claim["spec"]["volumeName"]));
    let Found::Object(object) = lookup.get(Kind::VOLUME, name).await? else { return Ok(None) };
    let volume: PersistentVolume = typed(&object)?;
    let Some(node_name) = storage::provisioned_on(&volume) else { return Ok(None) };
    if let Some(state) = Move::of(&volume) {
        return Ok(Some(unfinished_move(lookup, claim_name, node_name, state)));
    }
    if backup::awaits_restore(&volume) {
        let cause = "the volume is waiting for its data from a backup";
        return Ok(Some(Finding::new(Reason::VolumeLost, cause, backup::explain_pending(name))));
    }
    let abandon = lookup.command(&format!("volume abandon {claim_name}"));
    let import = |flags: &str| lookup.command(&format!("volume import {claim_name} FILE{flags}"));
    let ways_out = format!("{abandon} starts empty on another node, and {} restores an export", import(" --node NODE"));
    let (cause, fix) = match lookup.get(Kind::NODE, node_name).await? {
        Found::Missing => (
            format!("the volume's data is on node {node_name}, which was deleted"),
            format!("join that machine again under the same name. If it is gone for good, {ways_out}"),
        ),
        Found::Object(object) if !node::is_ready(&object) => {
            let cause = format!("the volume's data is on node {node_name}, which is down or not Ready");
            let fix = format!("start or repair the node. If it is gone for good, {ways_out}");
            let role = Role::OnDownNode(node_name.to_owned());
            return Ok(Some(Finding { role, ..Finding::new(Reason::VolumeLost, cause, fix) }));
        }
        _ if is_missing(lookup, name, &volume).await => (
            format!("the volume's data directory is missing on node {node_name}"),
            format!("put the directory back, restore an export with {}, or start empty with {abandon}", import("")),
        ),
        _ => {
            lookup.checked(format!("the volume is on node {node_name}, and is not being moved or restored"));
            return Ok(None);
        }
    };
    Ok(Some(Finding::new(Reason::VolumeLost, cause, fix)))
}

/// A Pending Pod whose volume is on a cordoned node, as after a plain drain.
pub async fn stranded(lookup: Lookup<'_>, claim: &Value) -> Result<Option<Finding>, CliError> {
    let name = text(&claim["spec"]["volumeName"]);
    let Found::Object(object) = lookup.get(Kind::VOLUME, name).await? else { return Ok(None) };
    let volume: PersistentVolume = typed(&object)?;
    let Some(node_name) = storage::provisioned_on(&volume) else { return Ok(None) };
    if !matches!(lookup.get(Kind::NODE, node_name).await?, Found::Object(node) if node["spec"]["unschedulable"] == true)
    {
        return Ok(None);
    }
    let claim_name = identity(claim).1;
    let cause = format!("the data of claim {claim_name} is on node {node_name}, which is cordoned");
    let fix =
        format!("run `trellis uncordon {node_name}`, or {}", lookup.command(&format!("volume move {claim_name}")));
    Ok(Some(Finding::new(Reason::Cordoned, cause, fix)))
}

fn unfinished_move(lookup: Lookup<'_>, claim: &str, source: &str, state: Move) -> Finding {
    let cause = format!("the volume is being moved from node {source} to node {}, and no Pod can use it", state.to);
    let cancel = lookup.command(&format!("volume move {claim} --cancel"));
    let detail = match state.phase {
        _ if !state.message.is_empty() => state.message,
        Phase::Copying => format!("copied {} of about {}", size(state.copied_bytes), size(state.total_bytes)),
        _ => "stopping its Pods".to_owned(),
    };
    Finding::new(Reason::VolumeMoving, cause, format!("wait, or keep it on node {source} with {cancel}")).with([detail])
}

async fn is_missing(lookup: Lookup<'_>, name: &str, volume: &PersistentVolume) -> bool {
    if storage::directory_state(volume).is_empty() {
        return false;
    }
    let usage = tokio::time::timeout(INSPECT_TIMEOUT, volume::inspect(lookup.0, name)).await;
    matches!(usage, Ok(Ok(usage)) if !usage.exists)
}
