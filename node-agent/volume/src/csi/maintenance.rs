//! What a mounted volume needs while its Pod runs: the node's part of an expansion, and periodic republishing.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimCondition, Pod, Volume};
use k8s_openapi::api::storage::v1::CSIDriver;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tokio::sync::mpsc;
use tonic::Code;
use trellis_client::node::{self, objects, one_object};
use trellis_client::{Event as Item, PostParams, object::Named};
use trellis_model::note::Note;
use trellis_model::storage;
use trellis_proto::csi::node::node_expand_volume_request::CapacityRange;
use trellis_proto::csi::node::{NodeExpandVolumeRequest, NodeFeature};

use super::plugin::TRANSIENT_CODES;
use super::source::{Source, secrets};
use super::{Csi, CsiError};

const REPUBLISH_PERIOD: Duration = Duration::from_secs(60);
const RETRY_PERIOD: Duration = Duration::from_secs(20);
const STORAGE: &str = "storage";
const RESIZE_PENDING: &str = "FileSystemResizePending";
const RESIZE_ERROR: &str = "NodeResizeError";
/// A resizer's annotation of a claim whose volume needs nothing from the nodes.
const NODE_EXPANSION_NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

type Recorder<'a> = &'a (dyn Fn(Note) + Sync);

impl Csi {
    /// Maintains the Pod's CSI volumes for as long as it is polled. Returns at once if there are none.
    pub async fn maintain(&self, pod: &Pod, record: Recorder<'_>) {
        let names = self.volumes_of(uid(pod));
        let mut tasks = Vec::new();
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            if names.contains(&volume.name) {
                tasks.push(futures::future::join(
                    self.republish(pod, volume, record),
                    self.watch_size(pod, volume, record),
                ));
            }
        }
        futures::future::join_all(tasks).await;
    }

    /// For drivers with `requiresRepublish`, which use it to rotate what they have written.
    async fn republish(&self, pod: &Pod, volume: &Volume, record: Recorder<'_>) {
        let Some((known, _)) = self.mounter.records.find(uid(pod), &volume.name) else { return };
        let drivers = objects::<CSIDriver>(&self.conn, "");
        loop {
            tokio::time::sleep(REPUBLISH_PERIOD).await;
            let Ok(driver) = drivers.get(&known.id.driver).await else { continue };
            if driver.spec.requires_republish == Some(true)
                && let Err(error) = self.publish(pod, volume).await
            {
                record(note(true, "FailedMount", format!("cannot republish volume {:?}: {error}", volume.name)));
            }
        }
    }

    async fn watch_size(&self, pod: &Pod, volume: &Volume, record: Recorder<'_>) {
        let Some(claim) = storage::claim_name(pod, volume) else { return };
        let watched = one_object::<PersistentVolumeClaim>(&self.conn, pod.namespace(), &claim);
        let (sender, changes) = mpsc::channel(4);
        let follow = async {
            while let Err(error) = node::follow(watched.clone(), sender.clone()).await {
                tracing::debug!(%error, "cannot watch a claim; will retry");
                tokio::time::sleep(RETRY_PERIOD).await;
            }
        };
        tokio::join!(follow, self.expand_on_change(pod, volume, changes, record));
    }

    async fn expand_on_change(
        &self,
        pod: &Pod,
        volume: &Volume,
        mut changes: mpsc::Receiver<Item<PersistentVolumeClaim>>,
        record: Recorder<'_>,
    ) {
        let mut known_size = None;
        while let Some(change) = changes.recv().await {
            let Item::Present(claim) = change else { continue };
            let size = claim.status.as_ref().and_then(|status| status.capacity.clone());
            let has_grown = known_size.replace(size.clone()).is_some_and(|known| known != size);
            if !(is_pending(&claim) || has_grown && needs_every_node(&claim)) {
                continue;
            }
            loop {
                match self.expand(pod, volume, has_grown).await {
                    Ok(false) => break,
                    Ok(true) => {
                        record(note(false, "FileSystemResizeSuccessful", format!("expanded volume {:?}", volume.name)));
                        break;
                    }
                    Err(error) => {
                        let message = format!("cannot expand volume {:?}: {error}", volume.name);
                        record(note(true, "VolumeResizeFailed", message));
                        tokio::time::sleep(RETRY_PERIOD).await;
                    }
                }
            }
        }
    }

    /// Returns whether the driver was asked.
    async fn expand(&self, pod: &Pod, volume: &Volume, has_grown: bool) -> Result<bool, CsiError> {
        let source = Source::read(&self.conn, pod, volume).await?;
        if self.expand_if_pending(pod, &volume.name, &source).await? {
            return Ok(true);
        }
        let is_shared = source.persistent.as_ref().is_some_and(|(claim, _)| needs_every_node(claim));
        if !(has_grown && is_shared && self.plugins.get(&source.id.driver)?.supports(NodeFeature::ExpandVolume)) {
            return Ok(false);
        }
        self.call_expand(pod, &volume.name, &source).await.map(|()| true)
    }

    /// Finishes an expansion that a resizer has left to the node, and writes the outcome to the claim's status.
    pub(super) async fn expand_if_pending(&self, pod: &Pod, name: &str, source: &Source) -> Result<bool, CsiError> {
        let Some((claim, volume)) = source.persistent.as_ref().filter(|(claim, _)| is_pending(claim)) else {
            return Ok(false);
        };
        let outcome = self.call_expand(pod, name, source).await;
        let mut new = claim.clone();
        match &outcome {
            Ok(()) => finish(&mut new, Quantity(storage::capacity(volume).to_string())),
            Err(error) => fail(&mut new, error, storage::requested(claim) != storage::capacity(volume)),
        }
        if new != *claim {
            let claims = objects::<PersistentVolumeClaim>(&self.conn, claim.namespace());
            claims.replace_status(claim.name(), &PostParams::default(), &new).await?;
        }
        outcome.map(|()| true)
    }

    async fn call_expand(&self, pod: &Pod, name: &str, source: &Source) -> Result<(), CsiError> {
        let plugin = self.plugins.get(&source.id.driver)?;
        let size = source.persistent.as_ref().map(|(_, volume)| storage::capacity(volume).bytes());
        let request = NodeExpandVolumeRequest {
            capacity_range: size.map(|required_bytes| CapacityRange { required_bytes }),
            volume_capability: Some(source.capability(&plugin, None)),
            secrets: secrets(&self.conn, source.spec.node_expand_secret_ref.as_ref()).await?,
            ..NodeExpandVolumeRequest::default()
        };
        self.mounter.expand(uid(pod), name, &plugin, request).await
    }
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn note(warning: bool, reason: &'static str, message: String) -> Note {
    Note { warning, reason, message, container: None }
}

/// Older resizers set only the condition.
fn is_pending(claim: &PersistentVolumeClaim) -> bool {
    let Some(status) = &claim.status else { return false };
    match status.allocated_resource_statuses.as_ref().and_then(|all| all.get(STORAGE)) {
        Some(state) => state == "NodeResizePending" || state == "NodeResizeInProgress",
        None => status.conditions.iter().flatten().any(|condition| condition.type_ == RESIZE_PENDING),
    }
}

/// Whether each node must expand the volume, although only the first one updates the claim.
fn needs_every_node(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let is_exempt =
        claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(NODE_EXPANSION_NOT_REQUIRED));
    modes.any(|mode| mode == "ReadWriteMany") && !is_exempt
}

fn finish(claim: &mut PersistentVolumeClaim, size: Quantity) {
    let status = claim.status.get_or_insert_default();
    status.capacity.get_or_insert_default().insert(STORAGE.to_owned(), size);
    status.allocated_resource_statuses.iter_mut().for_each(|all| drop(all.remove(STORAGE)));
    status.allocated_resource_statuses.take_if(|all| all.is_empty());
    let resolved = [RESIZE_PENDING, RESIZE_ERROR, "Resizing", "ControllerResizeError"];
    status.conditions.iter_mut().for_each(|all| all.retain(|condition| !resolved.contains(&condition.type_.as_str())));
    status.conditions.take_if(|all| all.is_empty());
}

/// A resizer acts on a changed request only after the node has declared the previous size infeasible.
fn fail(claim: &mut PersistentVolumeClaim, error: &CsiError, wants_other_size: bool) {
    let CsiError::Call { code, .. } = error else { return };
    let status = claim.status.get_or_insert_default();
    let has_failed = status.conditions.iter().flatten().any(|condition| condition.type_ == RESIZE_ERROR);
    // FailedPrecondition means that the volume can grow once it is idle.
    let may_succeed = TRANSIENT_CODES.contains(code) || *code == Code::FailedPrecondition;
    let gives_up = wants_other_size && has_failed && !may_succeed;
    if gives_up || [Code::InvalidArgument, Code::OutOfRange, Code::NotFound].contains(code) {
        let states = status.allocated_resource_statuses.get_or_insert_default();
        states.insert(STORAGE.to_owned(), "NodeResizeInfeasible".to_owned());
    } else if let Some(state) = status.allocated_resource_statuses.as_mut().and_then(|all| all.get_mut(STORAGE)) {
        "NodeResizeInProgress".clone_into(state);
    }
    let (conditions, message) = (status.conditions.get_or_insert_default(), Some(error.to_string()));
    match conditions.iter_mut().find(|condition| condition.type_ == RESIZE_ERROR) {
        Some(condition) => condition.message = message,
        None => conditions.push(PersistentVolumeClaimCondition {
            type_: RESIZE_ERROR.to_owned(),
            status: "True".to_owned(),
            message,
            last_transition_time: Some(trellis_model::conditions::time(jiff::Timestamp::now())),
            ..PersistentVolumeClaimCondition::default()
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failing_expansion_gives_way_to_a_changed_request() {
        let (retried, infeasible) = ("NodeResizeInProgress", "NodeResizeInfeasible");
        for (code, wants_other_size, states) in [
            (Code::PermissionDenied, false, [retried, retried]),
            (Code::PermissionDenied, true, [retried, infeasible]),
            (Code::DeadlineExceeded, true, [retried, retried]),
            (Code::FailedPrecondition, true, [retried, retried]),
            (Code::OutOfRange, false, [infeasible, infeasible]),
        ] {
            let claim =
                json!({"metadata": {}, "status": {"allocatedResourceStatuses": {STORAGE: "NodeResizePending"}}});
            let mut claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            let error = CsiError::Call { driver: "d".into(), method: "NodeExpandVolume", code, message: "no".into() };
            for state in states {
                fail(&mut claim, &error, wants_other_size);
                let found = claim.status.clone().unwrap().allocated_resource_statuses.unwrap();
                assert_eq!(found[STORAGE], state, "{code:?} {wants_other_size}");
            }
        }
    }
}
