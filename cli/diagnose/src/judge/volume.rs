//! Why the data of a bound claim is out of reach.

use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use trellis_model::volume_move::{Move, Phase};
use trellis_model::{backup, storage};

use super::node;
use crate::context::{Context, Found};
use crate::gather::cluster::DirectoryExists;
use crate::object::{Named, Parts, text};
use crate::report::{Finding, Reason, Role};

pub(super) fn examine(cx: Context<'_>, claim: &PersistentVolumeClaim) -> Option<Finding> {
    let (claim_name, name) = (claim.name(), text(&claim.spec().volume_name));
    let volume = cx.get::<PersistentVolume>(name).object()?;
    let node_name = storage::provisioned_on(volume)?;
    if let Some(state) = Move::of(volume) {
        return Some(unfinished_move(cx, claim_name, node_name, state));
    }
    if backup::awaits_restore(volume) {
        let cause = "the volume is waiting for its data from a backup";
        return Some(Finding::new(Reason::VolumeLost, cause, backup::explain_pending(name)));
    }
    let abandon = cx.command(&format!("volume abandon {claim_name}"));
    let import = |flags: &str| cx.command(&format!("volume import {claim_name} FILE{flags}"));
    let restore = |flags: &str| {
        format!(
            "restore one of the backups that `trellis cluster backups` lists, with `trellis cluster restore LOCATION \
             --volumes-only{flags}`"
        )
    };
    let ways_out = format!(
        "{}, or an export with {}. Without either, {abandon} gives up the data and starts empty on another node",
        restore(&format!(" --map-node {node_name}=NODE")),
        import(" --node NODE --replace")
    );
    let (cause, fix) = match cx.get::<Node>(node_name) {
        Found::Missing => (
            format!("the volume's data is on node {node_name}, which was deleted"),
            format!("join that machine again under the same name. If it is gone for good, {ways_out}"),
        ),
        Found::Object(object) if !node::is_ready(object) => {
            let cause = format!("the volume's data is on node {node_name}, which is down or not Ready");
            let fix = format!("start or repair the node. If it is gone for good, {ways_out}");
            let role = Role::OnDownNode(node_name.to_owned());
            return Some(Finding { role, ..Finding::new(Reason::VolumeLost, cause, fix) });
        }
        _ if is_missing(cx, volume) => (
            format!("the volume's data directory is missing on node {node_name}"),
            format!(
                "mount its disk, or put the directory back. If the data is gone for good, {}, or an export with {}. \
                 Without either, start empty with {abandon}",
                restore(""),
                import("")
            ),
        ),
        _ => {
            cx.checked(format!("the volume is on node {node_name}, and is not being moved or restored"));
            return None;
        }
    };
    Some(Finding::new(Reason::VolumeLost, cause, fix))
}

/// A Pending Pod whose volume is on a cordoned node, as after a plain drain.
pub(super) fn stranded(cx: Context<'_>, claim: &PersistentVolumeClaim) -> Option<Finding> {
    let name = text(&claim.spec().volume_name);
    let volume = cx.get::<PersistentVolume>(name).object()?;
    let node_name = storage::provisioned_on(volume)?;
    if cx.get::<Node>(node_name).object()?.spec().unschedulable != Some(true) {
        return None;
    }
    let claim_name = claim.name();
    let cause = format!("the data of claim {claim_name} is on node {node_name}, which is cordoned");
    let fix = format!("run `trellis uncordon {node_name}`, or {}", cx.command(&format!("volume move {claim_name}")));
    Some(Finding::new(Reason::Cordoned, cause, fix))
}

fn unfinished_move(cx: Context<'_>, claim: &str, source: &str, state: Move) -> Finding {
    let cause = format!("the volume is being moved from node {source} to node {}, and no new Pod can use it", state.to);
    let cancel = cx.command(&format!("volume move {claim} --cancel"));
    let detail = match state.phase {
        _ if !state.message.is_empty() => state.message,
        Phase::Copying => {
            format!("copied {} of about {} MiB", state.copied_bytes >> 20, state.total_bytes.div_ceil(1 << 20))
        }
        _ => "stopping its Pods".to_owned(),
    };
    Finding::new(Reason::VolumeMoving, cause, format!("wait, or keep it on node {source} with {cancel}")).with([detail])
}

fn is_missing(cx: Context<'_>, volume: &PersistentVolume) -> bool {
    !storage::directory_state(volume).is_empty()
        && cx.ask(DirectoryExists { volume: volume.name().to_owned() }) == Some(&false)
}
