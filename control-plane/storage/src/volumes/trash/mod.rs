//! The trash, in which nodes keep deleted and replaced volume data. The nodes have the only record of it, so every
//! operation asks them.

mod nodes;
mod objects;
pub(super) mod owners;
mod undelete;

use std::cmp::Reverse;
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use tokio::time::{Instant, sleep};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::{ApiError, now_millis};
use trellis_apiserver::settings;
use trellis_base::reader;
use trellis_model::backup::paused_by;
use trellis_model::capabilities::{Capabilities, Capability, is_outdated};
use trellis_model::settings::VOLUME_TRASH_TTL;
use trellis_model::storage::{self, DIRECTORY_DELETED};
use trellis_proto::api::{ListTrashReply, PurgeTrashRequest, TrashEntry, TrashPolicy, UnreachableTrash};
use trellis_proto::patience::stretched;

use self::nodes::Listing;
pub use self::undelete::MAX_UNDELETED_VOLUMES;
use super::admission::{Action, Operation, annotate};
use super::{Refusal, Volume, VolumeError, VolumeOps, claim_of, node_of};

/// Keeps a reply below gRPC's limit of 4 MiB.
const MAX_LISTED: usize = 4000;
const CONCURRENT_LISTS: usize = 64;
/// How long a list waits for the data of claims that have just been deleted.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_PERIOD: Duration = Duration::from_millis(100);

/// Whose entries a caller may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrashAccess {
    /// Those of the Namespace that exists now. An earlier one with the same name had other users.
    CurrentNamespace,
    Administrator,
}

impl VolumeOps {
    pub async fn trash_policy(&self) -> Result<TrashPolicy, VolumeError> {
        self.ops().backend().read_barrier().await?;
        Ok(self.local_trash_policy())
    }

    /// From this member's replica, which may lag.
    pub(super) fn local_trash_policy(&self) -> TrashPolicy {
        let store = self.ops().store();
        let ttl = settings::read(store).get(&VOLUME_TRASH_TTL);
        TrashPolicy { enabled: !ttl.is_zero(), ttl_seconds: ttl.as_secs(), now_millis: now_millis() }
    }

    /// An empty `namespace` stands for all.
    pub async fn list_trash(&self, namespace: &str, access: TrashAccess) -> Result<ListTrashReply, VolumeError> {
        self.sync().await?;
        let pending = self.wait_for_reclaim(namespace).await;
        let mut reply = ListTrashReply::default();
        let mut capable = Vec::new();
        for node in self.agents.nodes() {
            if self.has_trash(&node) {
                capable.push(node);
            } else if self.node(&node).is_some_and(|object| is_outdated(&object)) {
                // It may have a newer entry of a claim than any that is listed.
                let error = Refusal::Outdated(node.clone()).to_string();
                reply.unreachable.push(UnreachableTrash { node: node.clone(), error });
                reply.outdated_nodes.push(node);
            }
        }
        let ask = |node: String| async move { (self.trash_of(&node, namespace).await, node) };
        let answers: Vec<_> = stream::iter(capable).map(ask).buffered(CONCURRENT_LISTS).collect().await;
        for (answer, node) in answers {
            match answer {
                Ok(Listing { entries, gaps }) => {
                    reply.entries.extend(entries);
                    reply.omitted = reply.omitted.saturating_add(gaps.omitted);
                    reply.unreachable.extend(gaps.unseen_disks().map(|error| UnreachableTrash { node, error }));
                }
                Err(error) => reply.unreachable.push(UnreachableTrash { node, error: error.to_string() }),
            }
        }
        for node in pending.iter().map(node_of).filter(|node| self.has_trash(node)) {
            if reply.unreachable.iter().all(|known| known.node != node) {
                let error = "the data of a deleted claim has not reached it yet".to_owned();
                reply.unreachable.push(UnreachableTrash { node: node.to_owned(), error });
            }
        }
        reply.entries.retain(|entry| self.may_use(entry, access));
        reply.entries.sort_by_key(|entry| Reverse(entry.deleted_at_millis));
        reply.omitted = reply.omitted.saturating_add(reply.entries.len().saturating_sub(MAX_LISTED) as u64);
        reply.entries.truncate(MAX_LISTED);
        reply.policy = Some(self.trash_policy().await?);
        Ok(reply)
    }

    pub async fn purge_trash(
        &self,
        caller: &Caller,
        request: &PurgeTrashRequest,
        access: TrashAccess,
    ) -> Result<(), VolumeError> {
        let PurgeTrashRequest { namespace, id, node, claim } = request;
        let operation = Operation::begin(caller, Action::Purge, false);
        annotate("trash-entries", id);
        self.sync().await?;
        let mut listing = self.usable_trash_of(node, namespace, access).await?;
        listing.entries.retain(|entry| entry.claim == *claim);
        let entry = listing.find(id)?;
        let former_volume = objects::for_admission(entry, &entry.volume, claim);
        self.admit(&operation, &[former_volume], node, &|_| ()).await?;
        Ok(self.purge_on_node(entry).await?)
    }

    async fn usable_trash_of(&self, node: &str, namespace: &str, access: TrashAccess) -> Result<Listing, VolumeError> {
        let mut listing = self.trash_of(node, namespace).await?;
        listing.entries.retain(|entry| self.may_use(entry, access));
        Ok(listing)
    }

    fn may_use(&self, entry: &TrashEntry, access: TrashAccess) -> bool {
        if access == TrashAccess::Administrator {
            return true;
        }
        let namespace = reader::get::<Namespace>(self.ops().store(), "", &entry.namespace);
        // A restore writes the Namespace's UID before its RoleBindings.
        let settled = namespace.filter(|namespace| paused_by(&namespace.object).is_none());
        settled.is_some_and(|namespace| namespace.uid() == entry.namespace_uid)
    }

    fn has_trash(&self, node: &str) -> bool {
        self.node(node).is_some_and(|node| Capabilities::of_node(&node).contains(Capability::Baseline))
    }

    /// A claim's data reaches the trash a moment after the claim is gone. Without this, a list right after the deletion
    /// would miss it, and show an older entry of the claim as its newest. Returns the volumes that are still on their way.
    async fn wait_for_reclaim(&self, namespace: &str) -> Vec<Volume> {
        let store = self.ops().store();
        let deadline = Instant::now() + stretched(RECLAIM_TIMEOUT);
        let mut volumes = reader::list::<PersistentVolume>(store, None, namespace);
        volumes.retain(|volume| claim_of(volume).is_some_and(|(own, _)| namespace.is_empty() || own == namespace));
        loop {
            volumes.retain(|volume| self.is_being_reclaimed(volume));
            if volumes.is_empty() || Instant::now() >= deadline {
                return volumes;
            }
            sleep(POLL_PERIOD).await;
            volumes = volumes.iter().filter_map(|volume| reader::get(store, "", volume.name())).collect();
        }
    }

    fn is_being_reclaimed(&self, volume: &Volume) -> bool {
        let object = &volume.object;
        let policy = object.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        policy == Some("Delete")
            && ["Bound", "Released"].contains(&storage::volume_phase(object))
            && storage::directory_state(object) != DIRECTORY_DELETED
            && !self.has_its_claim(volume)
            && self.node(node_of(volume)).is_some_and(|node| reader::is_ready(&node))
    }

    fn has_its_claim(&self, volume: &Volume) -> bool {
        let Some((namespace, name)) = claim_of(volume) else { return false };
        let claim = reader::get::<PersistentVolumeClaim>(self.ops().store(), &namespace, &name);
        claim.is_some_and(|claim| storage::claim_uid(&volume.object) == Some(claim.uid()))
    }
}

fn not_found(id: &str) -> ApiError {
    ApiError::NotFound { plural: "trash entry".to_owned(), name: id.to_owned() }
}
