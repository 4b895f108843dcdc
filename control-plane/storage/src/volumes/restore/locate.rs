//! Points each restored PersistentVolume at the node that has its data now. No copy is deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::time::{Instant, sleep};
use trellis_base::reader;
use trellis_base::reader::next_change;
use trellis_model::backup::{AWAITED_NODE, RESTORE_PENDING, UNLOCATED, awaits_restore, unlocated_since};
use trellis_model::{Resource, volume_move};
use trellis_proto::api::{SurveyRequest, VolumeCopy};
use trellis_proto::patience::stretched;

use super::plan::unmark;
use crate::volumes::{Volume, VolumeError, VolumeOps, abandon, agent, claim_of, node_of};

const RETRY_PERIOD: Duration = Duration::from_millis(500);
/// Once only volumes of nodes that are down can be left.
const SLOW_RETRY_PERIOD: Duration = Duration::from_secs(3);
/// How long to wait for nodes that neither answer nor are dead. An agent reports a new address within 10 s.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const VOLUMES_PER_SURVEY: usize = 256;

/// What each Node holds of one volume; `None` if it did not answer.
type Copies<'a> = BTreeMap<&'a str, Option<VolumeCopy>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place<'a> {
    Certain(&'a str),
    /// The last known node, which has yet to answer.
    Presumed(&'a str),
}

/// `home` is where the backup, taken at `backup_revision`, had the volume.
fn find<'a>(home: &'a str, backup_revision: u64, copies: &'a Copies<'a>) -> Place<'a> {
    let copy_on = |node: &str| copies.get(node).and_then(Option::as_ref);
    let mut last_known = home;
    for _ in 0..copies.len() {
        match copy_on(last_known) {
            Some(copy) if !copy.exists && copies.contains_key(copy.moved_to.as_str()) => last_known = &copy.moved_to,
            _ => break,
        }
    }
    let mut candidates = Vec::new();
    for (&node, copy) in copies {
        let Some(copy) = copy.as_ref().filter(|copy| copy.exists) else { continue };
        let arrived_since = copy.revision > backup_revision && !copy.unconfirmed;
        if arrived_since || node == last_known {
            candidates.push((!copy.unconfirmed, copy.revision, node));
        }
    }
    match candidates.into_iter().max() {
        Some((.., node)) => Place::Certain(node),
        None if copy_on(last_known).is_some() => Place::Certain(last_known),
        None => Place::Presumed(last_known),
    }
}

/// The node that may have a newer copy than the one on `node`, and has not answered.
fn awaited_node<'a>(node: &str, backup_revision: u64, copies: &'a Copies<'a>) -> Option<&'a str> {
    let copy = copies.get(node)?.as_ref()?;
    let takeovers = copies.values().flatten().filter_map(|witness| witness.takeover.as_ref());
    let newer = takeovers.filter(|takeover| takeover.revision >= backup_revision.max(copy.revision));
    let taken_by = newer.max_by_key(|takeover| takeover.revision).map(|takeover| takeover.node.as_str());
    let sent_to = copy.exists.then_some(copy.moved_to.as_str());
    sent_to.into_iter().chain(taken_by).find_map(|next| first_silent(next, copies))
}

/// Follows the volume's moves from `node`.
fn first_silent<'a>(mut node: &'a str, copies: &'a Copies<'a>) -> Option<&'a str> {
    for _ in 0..copies.len() {
        match copies.get(node).and_then(Option::as_ref) {
            Some(copy) => node = &copy.moved_to,
            None => return Some(node).filter(|node| !node.is_empty()),
        }
    }
    None
}

/// The Namespace, other than the claim's, whose data the chosen copy holds.
fn other_user<'a>(place: Place<'_>, namespace: &str, copies: &'a Copies<'a>) -> Option<&'a str> {
    let (Place::Certain(node) | Place::Presumed(node)) = place;
    let copy = copies.iter().find(|(name, _)| **name == node)?.1.as_ref()?;
    Some(copy.reused_in.as_str()).filter(|user| copy.exists && !user.is_empty() && *user != namespace)
}

pub(super) async fn run(ops: &VolumeOps) {
    let (store, deadline) = (ops.ops().store(), Instant::now() + stretched(ANSWER_TIMEOUT));
    loop {
        let change = next_change(store, Resource::PersistentVolume);
        let mut volumes = reader::list::<PersistentVolume>(store, None, UNLOCATED);
        volumes.retain(|volume| unlocated_since(&volume.object).is_some());
        for batch in volumes.chunks(VOLUMES_PER_SURVEY) {
            if let Err(error) = locate(ops, batch, deadline).await {
                tracing::warn!(%error, "cannot locate the restored volumes; retrying");
            }
        }
        sleep(if Instant::now() < deadline { RETRY_PERIOD } else { SLOW_RETRY_PERIOD }).await;
        if volumes.is_empty() {
            change.await;
        }
    }
}

async fn locate(ops: &VolumeOps, volumes: &[Volume], deadline: Instant) -> Result<(), VolumeError> {
    let request = SurveyRequest { volumes: volumes.iter().map(agent::json).collect::<Result<_, _>>()? };
    let replies = ops.survey_all(&request).await;
    if Instant::now() < deadline && replies.iter().any(|(node, reply)| reply.is_none() && ops.may_be_running(node)) {
        return Ok(());
    }
    let mut unmoved = Vec::new();
    for (index, volume) in volumes.iter().enumerate() {
        let mut copies = Copies::new();
        for (node, reply) in &replies {
            copies.insert(node, reply.as_ref().map(|reply| reply.copies.get(index).cloned().unwrap_or_default()));
        }
        let home = node_of(volume);
        let backup_revision = unlocated_since(&volume.object).unwrap_or_default();
        let place = find(home, backup_revision, &copies);
        if let Some(other) = claim_of(volume).and_then(|(namespace, _)| other_user(place, &namespace, &copies)) {
            close(ops, volume, other).await?;
        }
        let (Place::Certain(chosen) | Place::Presumed(chosen)) = place;
        // The age of data that is about to be replaced does not matter.
        let awaited = awaited_node(chosen, backup_revision, &copies).filter(|_| !awaits_restore(&volume.object));
        match place {
            _ if awaited.is_some() => assign(ops, volume, Place::Presumed(chosen), awaited).await?,
            Place::Certain(node) if node == home => unmoved.push(volume),
            place => assign(ops, volume, place, None).await?,
        }
    }
    // These come last, because a restore puts an ephemeral volume where its Pod has gone.
    for volume in unmoved {
        assign(ops, volume, Place::Certain(node_of(volume)), None).await?;
    }
    Ok(())
}

/// Keeps Pods off another Namespace's data, and that data from deletion, until an administrator decides.
async fn close(ops: &VolumeOps, surveyed: &Volume, namespace: &str) -> Result<(), VolumeError> {
    ops.transact(|transaction| {
        let current = reader::get::<PersistentVolume>(ops.ops().store(), "", surveyed.name());
        let is_undecided =
            |volume: &Volume| unlocated_since(&volume.object).is_some() && !awaits_restore(&volume.object);
        let Some(volume) = current.filter(is_undecided) else { return Ok(()) };
        transaction.update(&volume, |object| {
            object.metadata.annotations.get_or_insert_default().insert(RESTORE_PENDING.to_owned(), "true".to_owned());
            object.spec.get_or_insert_default().persistent_volume_reclaim_policy = Some("Retain".to_owned());
        })?;
        let message = format!("Namespace {namespace} has used the volume since the backup, so it stays closed to Pods");
        transaction.event(&volume, "VolumeReused", message, true);
        Ok(())
    })
    .await
}

async fn assign(
    ops: &VolumeOps,
    surveyed: &Volume,
    place: Place<'_>,
    awaited: Option<&str>,
) -> Result<(), VolumeError> {
    let (Place::Certain(node) | Place::Presumed(node)) = place;
    ops.transact(|transaction| {
        // An import may have settled the question meanwhile.
        let current = reader::get::<PersistentVolume>(ops.ops().store(), "", surveyed.name());
        let Some(volume) = current.filter(|volume| unlocated_since(&volume.object).is_some()) else { return Ok(()) };
        let home = node_of(&volume);
        transaction.update(&volume, |object| {
            if node != home {
                volume_move::relocate(object, node);
                abandon::require_directory(object);
            }
            if place == Place::Certain(node) {
                unmark(object, UNLOCATED);
            }
            unmark(object, AWAITED_NODE);
            if let Some(awaited) = awaited {
                object.metadata.annotations.get_or_insert_default().insert(AWAITED_NODE.to_owned(), awaited.to_owned());
            }
        })?;
        if node != home {
            let message = format!("The volume has moved from node {home} to node {node} since the backup");
            transaction.event(&volume, "VolumeLocated", message, false);
            ops.relocate_pods(transaction, &volume, node)?;
        }
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::Place::{Certain, Presumed};
    use super::*;

    #[test]
    fn only_another_namespace_closes_a_volume() {
        for (reused_in, expected) in [("", None), ("shop", None), ("bank", Some("bank"))] {
            let copy = VolumeCopy { exists: true, reused_in: reused_in.into(), ..VolumeCopy::default() };
            assert_eq!(other_user(Certain("n1"), "shop", &[("n1", Some(copy))].into()), expected);
        }
    }

    #[test]
    fn a_copy_that_was_sent_away_is_in_doubt_until_its_target_answers() {
        let copy = |exists, target: &str| Some(VolumeCopy { exists, moved_to: target.into(), ..VolumeCopy::default() });
        for (case, answers, expected) in [
            ("never sent", [copy(true, ""), None, None], None),
            ("the target is down", [copy(true, "n2"), None, None], Some("n2")),
            ("the target joined later", [copy(true, "n9"), None, None], Some("n9")),
            ("the target passed it on", [copy(true, "n2"), copy(false, "n3"), None], Some("n3")),
            ("it never arrived", [copy(true, "n2"), copy(false, ""), None], None),
            ("the move was cancelled", [copy(true, "n2"), copy(false, "n1"), None], None),
        ] {
            let copies: Copies<'_> = ["n1", "n2", "n3"].into_iter().zip(answers).collect();
            assert_eq!(
                (find("n1", 100, &copies), awaited_node("n1", 100, &copies)),
                (Certain("n1"), expected),
                "{case}"
            );
        }
    }

    #[test]
    fn a_lost_nodes_copy_is_in_doubt_if_a_witness_saw_a_later_takeover() {
        for (case, installed, taken_over, expected) in [
            ("after the backup", 0, 150, Some("n2")),
            ("before the backup", 0, 50, None),
            ("moved back since", 160, 150, None),
        ] {
            let takeover = Some(trellis_proto::api::Takeover { node: "n2".into(), revision: taken_over });
            let old = VolumeCopy { exists: true, revision: installed, ..VolumeCopy::default() };
            let witness = VolumeCopy { takeover, ..VolumeCopy::default() };
            let copies = [("n1", Some(old)), ("n2", None), ("n3", Some(witness))].into();
            assert_eq!(awaited_node("n1", 100, &copies), expected, "{case}");
        }
    }

    #[test]
    fn the_newest_confirmed_copy_wins() {
        let data = |revision| Some(VolumeCopy { exists: true, revision, ..VolumeCopy::default() });
        let unconfirmed = |revision| data(revision).map(|copy| VolumeCopy { unconfirmed: true, ..copy });
        let left_for = |node: &str| Some(VolumeCopy { moved_to: node.into(), ..VolumeCopy::default() });
        let nothing = || left_for("");
        for (case, answers, expected) in [
            ("not moved", [data(0), nothing(), None], Certain("n1")),
            ("never used", [nothing(), nothing(), nothing()], Certain("n1")),
            ("moved", [left_for("n2"), data(150), nothing()], Certain("n2")),
            ("the old copy is still there", [data(0), data(150), nothing()], Certain("n2")),
            ("the old node is gone", [None, data(150), data(160)], Certain("n3")),
            ("the new node is down", [left_for("n2"), left_for("n3"), None], Presumed("n3")),
            ("moved back", [data(160), data(150), nothing()], Certain("n1")),
            ("a cancelled move", [data(0), unconfirmed(150), nothing()], Certain("n1")),
            ("a cancelled move back", [unconfirmed(160), data(150), nothing()], Certain("n2")),
            ("stale before the backup", [None, data(50), nothing()], Presumed("n1")),
            ("moved to a node that joined later", [left_for("n9"), nothing(), nothing()], Certain("n1")),
        ] {
            let copies: Copies<'_> = ["n1", "n2", "n3"].into_iter().zip(answers).collect();
            assert_eq!(find("n1", 100, &copies), expected, "{case}");
        }
    }
}
