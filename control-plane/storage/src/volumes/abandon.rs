//! Gives a volume whose data is lost new contents, on another node if need be.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, WriteOptions};
use trellis_base::reader::is_ready;
use trellis_model::backup::{ABANDONED_AT, RESTORE_PENDING, RESTORE_PLACEHOLDER, UNLOCATED};
use trellis_model::capabilities::is_outdated;
use trellis_model::storage::{self, DIRECTORY_ADOPTED};
use trellis_model::volume_move;
use trellis_proto::api::{AbandonVolumeReply, AbandonVolumeRequest, WriteVolumeRequest};

use super::admission::{Action, Operation};
use super::agent::Detail;
use super::placement::{self, Scope};
use super::snapshot::{full_name, may_run, node_of_pod, running_users};
use super::{Needs, Refusal, Volume, VolumeError, VolumeOps, claim_name, names, node_of, refuse_if_busy};

/// Why a volume's data is out of reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// Its node is down or deleted.
    Node,
    /// Its node answers, and does not have it.
    Directory,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    Imported,
    Empty,
}

impl VolumeOps {
    pub async fn abandon(
        &self,
        caller: &Caller,
        request: &AbandonVolumeRequest,
    ) -> Result<AbandonVolumeReply, VolumeError> {
        let operation = Operation::begin(caller, Action::Abandon, request.dry_run);
        self.sync().await?;
        let fence = self.ops().store().revision();
        let volume = self.provisioned(&request.volume)?;
        refuse_if_busy(&volume)?;
        let loss = self.confirm_loss(&volume).await?;
        let (scope, wanted) = match loss {
            Loss::Directory if request.node.is_empty() => (Scope::Alone, node_of(&volume)),
            Loss::Directory => (Scope::Alone, &*request.node),
            Loss::Node => (Scope::WithSiblings, &*request.node),
        };
        let (snapshot, group) = self.group(&volume, scope).await?;
        group.volumes.iter().try_for_each(refuse_if_busy)?;
        let target = self.choose_target(&snapshot, &group, wanted, &Needs::default()).await?;
        placement::check_location(&snapshot, &group, &target)?;
        self.admit(&operation, &group.volumes, &target, &|object| assign(object, &target, Contents::Empty)).await?;
        if !request.dry_run {
            // Written first: the target may hold a stale copy, which must never be used.
            for volume in &group.volumes {
                let header = WriteVolumeRequest { replace: true, empty: true, fence, ..WriteVolumeRequest::default() };
                self.write(&target, volume, None, header, futures::stream::empty()).await?;
            }
            self.commit_contents(&group.volumes, &target, Some(loss), Contents::Empty).await?;
        }
        let pods = group.pods.iter().filter(|pod| may_run(&pod.object)).map(|pod| full_name(pod)).collect();
        Ok(AbandonVolumeReply { volumes: names(&group.volumes), source: group.source.clone(), target, pods })
    }

    /// Fails unless the data is lost. A node that is Ready but does not answer proves nothing.
    pub(super) async fn confirm_loss(&self, volume: &Volume) -> Result<Loss, VolumeError> {
        let name = node_of(volume);
        let Some(node) = self.node(name) else { return Ok(Loss::Node) };
        if is_outdated(&node) {
            // What such an agent says of a volume is not relied on, but any answer shows that its node is there.
            let is_down = !is_ready(&node) && !self.agent_answers(name, volume).await?;
            return if is_down { Ok(Loss::Node) } else { Err(Refusal::Outdated(name.to_owned()).into()) };
        }
        if !is_ready(&node) && placement::check_capable(name, Some(&node)).is_err() {
            return Ok(Loss::Node);
        }
        match self.measure(name, volume, Detail::Existence).await {
            Ok(usage) if usage.exists => {
                Err(Refusal::NotLost { claim: claim_name(volume), node: name.to_owned() }.into())
            }
            Ok(_) => Ok(Loss::Directory),
            Err(error) if error.is_unreachable() && !is_ready(&node) => Ok(Loss::Node),
            Err(error) => Err(error),
        }
    }

    /// Records that `target` has just installed new contents for the volumes. After a loss their Pods are replaced.
    pub(super) async fn commit_contents(
        &self,
        volumes: &[Volume],
        target: &str,
        loss: Option<Loss>,
        contents: Contents,
    ) -> Result<(), VolumeError> {
        let source = node_of(&volumes[0]);
        if loss == Some(Loss::Node) {
            for volume in volumes {
                self.announce_takeover(volume, target).await?;
            }
        }
        let pods_on_source = || {
            let mut pods = running_users(self.ops().store(), volumes);
            pods.retain(|pod| node_of_pod(&pod.object) == Some(source));
            pods
        };
        self.transact(|transaction| {
            for before in volumes {
                let volume = self.unmoved(before)?;
                transaction.update(&volume, |object| assign(object, target, contents))?;
                let (reason, message) = match contents {
                    Contents::Imported => ("VolumeImported", format!("Imported an archive on node {target}")),
                    Contents::Empty => (
                        "VolumeAbandoned",
                        format!("Gave up the data on node {source}; the volume is empty on {target}"),
                    ),
                };
                transaction.event(&volume, reason, message, false);
            }
            if loss == Some(Loss::Node) {
                pods_on_source().iter().for_each(|pod| transaction.remove(pod));
            }
            Ok(())
        })
        .await
        .map_err(|error| match error {
            // The Pods already see contents that were installed in place, so this must not read as a plain refusal.
            VolumeError::Refused(_) | VolumeError::Api(ApiError::Conflict { .. } | ApiError::Precondition(_))
                if target == source =>
            {
                Refusal::Unconfirmed { claim: claim_name(&volumes[0]), cause: error.to_string() }.into()
            }
            other => other,
        })?;
        if loss == Some(Loss::Directory) {
            for pod in pods_on_source() {
                self.stop_pod(&pod, true, &WriteOptions::default()).await?;
            }
        }
        Ok(())
    }
}

pub(super) fn assign(volume: &mut PersistentVolume, target: &str, contents: Contents) {
    let source = storage::provisioned_on(volume).unwrap_or_default().to_owned();
    if source != target && storage::csi::source(volume).is_none() {
        volume_move::relocate(volume, target);
        let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        match policy {
            Some("Delete") => volume_move::add_stale_copy(volume, &source),
            _ => volume_move::set_stale_copies(volume, [].into()),
        }
    }
    match contents {
        Contents::Imported => volume.metadata.annotations.iter_mut().for_each(|all| drop(all.remove(ABANDONED_AT))),
        Contents::Empty => {
            let annotations = volume.metadata.annotations.get_or_insert_default();
            annotations.remove(RESTORE_PENDING);
            annotations.insert(ABANDONED_AT.to_owned(), Timestamp::now().to_string());
        }
    }
    volume.metadata.annotations.iter_mut().for_each(|all| drop(all.remove(UNLOCATED)));
    volume.metadata.annotations.iter_mut().for_each(|all| drop(all.remove(RESTORE_PLACEHOLDER)));
    require_directory(volume);
}

/// From now on a missing directory means lost data, and is not created again.
pub(super) fn require_directory(volume: &mut PersistentVolume) {
    if storage::directory_state(volume).is_empty() && storage::csi::source(volume).is_none() {
        volume.status.get_or_insert_default().reason = Some(DIRECTORY_ADOPTED.to_owned());
    }
}
