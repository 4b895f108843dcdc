//! Operations on the contents and the location of volumes. Callers are authorized by the transport.
//!
//! Any member serves these. A move is only recorded here; the leader's [`mover`] carries it out.

mod abandon;
mod admission;
mod agent;
mod budget;
pub(crate) mod capture;
mod cleanup;
pub mod cloner;
mod disks;
mod error;
mod liveness;
pub mod mover;
mod passes;
mod placement;
pub(crate) mod provision;
pub(crate) mod restore;
pub(crate) mod snapshot;
mod space;
#[cfg(test)]
mod tests;
pub(crate) mod transaction;
mod trash;

use std::collections::BTreeSet;

use futures::Stream;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::delete::DeleteArgs;
use trellis_apiserver::ops::{ApiError, Ops, Target, WriteOptions};
use trellis_base::agents::Agents;
use trellis_base::reader;
use trellis_controllers::reconcile::Item;
use trellis_model::volume_move::{self, Move};
use trellis_model::{Resource, backup, storage};
use trellis_proto::api::{
    ImportVolumeRequest, MoveVolumeReply, MoveVolumeRequest, VolumeSummary, VolumeUsage, WriteVolumeRequest,
};

use self::admission::{Action, Operation};
pub use self::admission::{CONTENT, LOCATION};
pub use self::agent::Archives;
use self::disks::{Opened, is_disk};
pub use self::error::{Refusal, VolumeError};
use self::placement::Group;
pub use self::restore::MAX_VOLUMES_PER_RESTORE;
use self::snapshot::{Snapshot, full_name, moving_volumes};
use self::space::Needs;
use self::transaction::Transaction;
pub use self::trash::{MAX_UNDELETED_VOLUMES, TrashAccess};

pub const MAX_VOLUMES_PER_EXPORT: usize = 64;
const MAX_MOVES: usize = 8;
/// The nodes that are asked for their free space when the server chooses the target.
const MAX_TARGETS_TRIED: usize = 8;
const SYSTEM: Caller = Caller::System("volume-mover");

type Volume = Item<PersistentVolume>;

/// See the module.
#[derive(Debug, Clone)]
pub struct VolumeOps {
    agents: Agents,
}

impl VolumeOps {
    pub fn new(agents: Agents) -> Self {
        Self { agents }
    }

    pub fn ops(&self) -> &Ops {
        self.agents.ops()
    }

    /// The archives of volumes on one node, read under one freeze.
    pub async fn export(&self, caller: &Caller, names: &[String]) -> Result<Archives, VolumeError> {
        let operation = Operation::begin(caller, Action::Export, false);
        let volumes = self.exportable(names).await?;
        self.admit(&operation, &volumes, node_of(&volumes[0]), &|_| ()).await?;
        self.open_and_read(volumes).await
    }

    async fn open_and_read(&self, volumes: Vec<Volume>) -> Result<Archives, VolumeError> {
        let mut opened: Vec<Opened> = Vec::new();
        for volume in volumes {
            let next = self.open(volume, opened.first().map(|first| node_of(&first.volume))).await?;
            opened.push(next);
        }
        let volumes: Vec<Volume> = opened.iter().map(|one| one.volume.clone()).collect();
        let node = node_of(&volumes[0]);
        if volumes.iter().any(|volume| node_of(volume) != node) {
            return Err(ApiError::BadRequest("the volumes of one export must be on one node".to_owned()).into());
        }
        self.read(node, &volumes, agent::Users::Freeze).await
    }

    pub(crate) async fn admit_backup(&self, caller: &Caller, name: &str) -> Result<(), VolumeError> {
        let operation = Operation::begin(caller, Action::Backup, false);
        let volume = self.transferable(name)?;
        Ok(self.admit(&operation, std::slice::from_ref(&volume), node_of(&volume), &|_| ()).await?)
    }

    /// An export of volumes that have passed [`Self::admit_backup`]. A backup asks for all of them first, because it
    /// may freeze a webhook's own Pod.
    pub(crate) async fn export_for_backup(&self, names: &[String]) -> Result<Archives, VolumeError> {
        let volumes = self.exportable(names).await?;
        self.open_and_read(volumes).await
    }

    async fn exportable(&self, names: &[String]) -> Result<Vec<Volume>, VolumeError> {
        if !(1..=MAX_VOLUMES_PER_EXPORT).contains(&names.len()) {
            let message = format!("an export takes 1 to {MAX_VOLUMES_PER_EXPORT} volumes, not {}", names.len());
            return Err(ApiError::BadRequest(message).into());
        }
        self.sync().await?;
        names.iter().map(|name| self.readable(name)).collect()
    }

    fn readable(&self, name: &str) -> Result<Volume, VolumeError> {
        let volume = self.transferable(name)?;
        if is_disk(&volume) && backup::is_placeholder(&volume.object) {
            return Err(Refusal::AwaitsRestore(name.to_owned()).into());
        }
        if backup::awaits_restore(&volume.object) {
            self.refuse_if_swapping(&volume)?;
        }
        Ok(volume)
    }

    pub async fn inspect(&self, name: &str) -> Result<VolumeUsage, VolumeError> {
        self.sync().await?;
        let volume = self.transferable(name)?;
        if is_disk(&volume) && backup::is_placeholder(&volume.object) {
            return Ok(VolumeUsage::default());
        }
        let opened = self.open(volume, None).await?;
        self.measure(node_of(&opened.volume), &opened.volume, agent::Detail::Size).await
    }

    /// `rest` yields the parts of the archive after that in `first`.
    pub async fn import(
        &self,
        caller: &Caller,
        first: ImportVolumeRequest,
        rest: impl Stream<Item = bytes::Bytes> + Send + 'static,
    ) -> Result<VolumeSummary, VolumeError> {
        let operation = Operation::begin(caller, Action::Import { replace: first.replace }, false);
        self.sync().await?;
        let fence = self.ops().store().revision();
        let volume = self.transferable(&first.volume)?;
        refuse_if_busy(&volume)?;
        let mut header = WriteVolumeRequest { replace: first.replace, fence, data: first.data, ..Default::default() };
        if is_disk(&volume) {
            self.admit(&operation, std::slice::from_ref(&volume), node_of(&volume), &|_| ()).await?;
            return self.import_to_disk(volume, &first.node, header, rest).await;
        }
        let node = if first.node.is_empty() { node_of(&volume) } else { &first.node };
        let mut loss = None;
        if node != node_of(&volume) {
            loss = Some(self.confirm_loss(&volume).await?);
            let (snapshot, group) = self.group(&volume, placement::Scope::Alone).await?;
            placement::check_location(&snapshot, &group, node)?;
            header.replace |= volume_move::stale_copies(&volume.object).contains(node);
        }
        let (volumes, contents) = (std::slice::from_ref(&volume), abandon::Contents::Imported);
        self.admit(&operation, volumes, node, &|object| abandon::assign(object, node, contents)).await?;
        let summary = self.write(node, &volume, None, header, rest).await?;
        self.commit_contents(volumes, node, loss, contents).await?;
        Ok(summary)
    }

    async fn import_to_disk(
        &self,
        volume: Volume,
        preferred_node: &str,
        header: WriteVolumeRequest,
        rest: impl Stream<Item = bytes::Bytes> + Send + 'static,
    ) -> Result<VolumeSummary, VolumeError> {
        let opened = self.open(volume, Some(preferred_node)).await?;
        let volume = &opened.volume;
        let node = node_of(volume);
        if let Some(other) = self.other_users(volume, node).pop() {
            return Err(Refusal::MountedElsewhere { claim: claim_name(volume), node: other }.into());
        }
        let written = self.write(node, volume, None, header, rest).await;
        let summary = written.map_err(|error| self.explain_full_disk(volume, error))?;
        self.transact(|transaction| {
            let current = self.transferable(volume.name())?;
            transaction.update(&current, |object| abandon::assign(object, node, abandon::Contents::Imported))?;
            transaction.event(&current, "VolumeImported", format!("Imported an archive on node {node}"), false);
            Ok(())
        })
        .await?;
        Ok(summary)
    }

    /// Records a move, unless it cannot work. Repeating the request reports the move that is in progress.
    pub async fn start_move(
        &self,
        caller: &Caller,
        request: &MoveVolumeRequest,
    ) -> Result<MoveVolumeReply, VolumeError> {
        let operation = Operation::begin(caller, Action::Move { force: request.force }, request.dry_run);
        self.sync().await?;
        let volume = self.provisioned(&request.volume)?;
        let source = node_of(&volume).to_owned();
        if let Some(current) = Move::of(&volume.object) {
            return self.join_move(&operation, &volume, current, request).await;
        }
        if request.node == source {
            return Ok(MoveVolumeReply { target: source.clone(), source, ..MoveVolumeReply::default() });
        }
        let (snapshot, group) = self.group(&volume, placement::Scope::WithSiblings).await?;
        placement::check_movable(&snapshot, &group, request.force)?;
        let needs = Needs { overwrite: request.force && !request.node.is_empty(), ..self.needs_of(&group).await? };
        let target = self.choose_target(&snapshot, &group, &request.node, &needs).await?;
        self.admit(&operation, &group.volumes, &target, &|object| mover::finish(object, &target)).await?;
        let running = snapshot::running_users(self.ops().store(), &group.volumes);
        // A drain uses a forced dry run to check everything but the Pods, which it then evicts.
        if !(request.force && request.dry_run) {
            self.check_stoppable(&running, request.force).await?;
        }
        if !request.dry_run {
            let mut state = Move::new(trellis_proto::client::request_id(), target.clone());
            state.force = request.force;
            state.total_bytes = needs.bytes;
            self.record_move(&group, &state).await?;
        }
        let pods = running.iter().map(full_name).collect();
        Ok(MoveVolumeReply { source, target, volumes: names(&group.volumes), pods, used_bytes: needs.bytes })
    }

    /// Returns the volumes that stay where they are.
    pub async fn cancel_move(&self, caller: &Caller, name: &str) -> Result<Vec<String>, VolumeError> {
        let operation = Operation::begin(caller, Action::CancelMove, false);
        self.sync().await?;
        let volume = self.provisioned(name)?;
        let Some(current) = Move::of(&volume.object) else { return Ok(Vec::new()) };
        let volumes = moving_volumes(self.ops().store(), &current.id);
        self.admit(&operation, &volumes, node_of(&volume), &volume_move::clear).await?;
        self.end_move(&current.id, "VolumeMoveCancelled", "was cancelled").await
    }

    async fn join_move(
        &self,
        operation: &Operation<'_>,
        volume: &Volume,
        current: Move,
        request: &MoveVolumeRequest,
    ) -> Result<MoveVolumeReply, VolumeError> {
        if !request.node.is_empty() && request.node != current.to {
            refuse_if_moving(volume)?;
        }
        let volumes = moving_volumes(self.ops().store(), &current.id);
        if request.force && !current.force && !request.dry_run {
            self.admit(operation, &volumes, &current.to, &|object| mover::finish(object, &current.to)).await?;
            self.edit_move(&current.id, |state| state.force = true).await?;
        }
        Ok(MoveVolumeReply {
            source: node_of(volume).to_owned(),
            volumes: names(&volumes),
            target: current.to,
            pods: Vec::new(),
            used_bytes: current.total_bytes,
        })
    }

    async fn record_move(&self, group: &Group, state: &Move) -> Result<(), VolumeError> {
        self.transact(|transaction| {
            let marked = snapshot::marked_volumes(self.ops().store());
            let moves: BTreeSet<_> = marked.iter().filter_map(|volume| Some(Move::of(&volume.object)?.id)).collect();
            if moves.len() >= MAX_MOVES {
                return Err(Refusal::TooManyMoves(MAX_MOVES).into());
            }
            for planned in &group.volumes {
                let volume = self.unmoved(planned)?;
                transaction.update(&volume, |object| state.store(object))?;
                let message = format!("Moving the volume from node {} to node {}", node_of(&volume), state.to);
                transaction.event(&volume, "VolumeMoveStarted", message, false);
            }
            Ok(())
        })
        .await
    }

    /// Leaves the volumes on their source. The mover deletes what the target has received.
    async fn end_move(&self, id: &str, reason: &'static str, outcome: &str) -> Result<Vec<String>, VolumeError> {
        self.transact(|transaction| {
            let volumes = moving_volumes(self.ops().store(), id);
            for volume in &volumes {
                transaction.update(volume, volume_move::clear)?;
                let message = format!("The volume stays on node {}: its move {outcome}", node_of(volume));
                transaction.event(volume, reason, message, true);
            }
            Ok(names(&volumes))
        })
        .await
    }

    /// Changes the state in every volume of a move.
    async fn edit_move(&self, id: &str, edit: impl Fn(&mut Move)) -> Result<(), VolumeError> {
        self.transact(|transaction| {
            for volume in moving_volumes(self.ops().store(), id) {
                let Some(mut state) = Move::of(&volume.object) else { continue };
                edit(&mut state);
                transaction.update(&volume, |object| state.store(object))?;
            }
            Ok(())
        })
        .await
    }

    /// `wanted`, or the scheduler's choice if that is empty, provided that the Pods and the data fit there.
    async fn choose_target(
        &self,
        snapshot: &Snapshot,
        group: &Group,
        wanted: &str,
        needs: &Needs,
    ) -> Result<String, VolumeError> {
        let mut candidates = placement::candidates(snapshot, group, wanted)?;
        let mut refusal = VolumeError::from(Refusal::NoTarget);
        for _ in 0..MAX_TARGETS_TRIED.min(candidates.len()) {
            let node = placement::choose(snapshot, group, &candidates, wanted)?;
            match self.check_disk(group, &node, needs).await {
                Ok(()) => return Ok(node),
                Err(error) => refusal = error,
            }
            candidates.retain(|candidate| *candidate != node);
        }
        Err(refusal)
    }

    async fn group(&self, volume: &Volume, scope: placement::Scope) -> Result<(Snapshot, Group), VolumeError> {
        let (store, volume) = (self.ops().store().clone(), volume.clone());
        // This decodes every Pod, and the calling thread also runs Raft.
        let work = tokio::task::spawn_blocking(move || {
            let snapshot = Snapshot::read(&store, &claim_of(&volume).unwrap_or_default().0);
            let group = placement::group(&snapshot, volume, scope);
            (snapshot, group)
        });
        work.await.map_err(|error| ApiError::Internal(error.to_string()).into())
    }

    /// Fails unless all of the Pods may be stopped now.
    async fn check_stoppable(&self, pods: &[Item<Pod>], ignore_budgets: bool) -> Result<(), VolumeError> {
        if !ignore_budgets {
            self.check_budgets(pods)?;
        }
        for pod in pods {
            let dry_run = WriteOptions { dry_run: true, ..WriteOptions::default() };
            self.stop_pod(pod, ignore_budgets, &dry_run).await?;
        }
        Ok(())
    }

    /// Begins the graceful termination of a Pod.
    async fn stop_pod(&self, pod: &Item<Pod>, ignore_budget: bool, options: &WriteOptions) -> Result<(), ApiError> {
        let target = Target::new(Resource::Pod, pod.namespace(), pod.name());
        let args = DeleteArgs { uid: pod.uid().to_owned(), ..DeleteArgs::default() };
        let result = match ignore_budget {
            true => self.ops().delete(&SYSTEM, &target, &args, options).await,
            false => self.ops().evict(&SYSTEM, &target, &args, options).await,
        };
        match result {
            Ok(_) | Err(ApiError::NotFound { .. } | ApiError::Conflict { .. }) => Ok(()),
            Err(ApiError::DisruptionBudget(why)) => {
                let advice = budget::ADVICE;
                Err(ApiError::DisruptionBudget(format!("cannot stop Pod {}: {why} ({advice})", full_name(pod))))
            }
            Err(error) => Err(error),
        }
    }

    /// Catches up with the leader.
    async fn sync(&self) -> Result<(), VolumeError> {
        self.ops().backend().read_barrier().await?;
        Ok(())
    }

    /// A provisioned volume, or a CSI volume with a file system.
    fn transferable(&self, name: &str) -> Result<Volume, VolumeError> {
        let store = self.ops().store();
        let Some(volume) = reader::get::<PersistentVolume>(store, "", name).filter(is_disk) else {
            return self.provisioned(name);
        };
        if store.feature_level() < storage::csi::TRANSFER_LEVEL {
            return Err(Refusal::NeedsLevel.into());
        }
        if storage::csi::is_block(&volume.object) {
            return Err(Refusal::Block(name.to_owned()).into());
        }
        if storage::awaits_deletion(&volume.object) {
            return Err(Refusal::Deleting(name.to_owned()).into());
        }
        Ok(volume)
    }

    fn provisioned(&self, name: &str) -> Result<Volume, VolumeError> {
        let volume = reader::get::<PersistentVolume>(self.ops().store(), "", name);
        let volume = volume.ok_or_else(|| ApiError::not_found(Resource::PersistentVolume, name))?;
        if let Some(source) = storage::csi::source(&volume.object) {
            return Err(Refusal::Csi { volume: name.to_owned(), driver: source.driver.clone() }.into());
        }
        if storage::provisioned_on(&volume.object).is_none() {
            return Err(Refusal::Static(name.to_owned()).into());
        }
        if storage::deletion::has_begun(&volume.object) {
            return Err(Refusal::Deleting(name.to_owned()).into());
        }
        if storage::data_source::cloning_from(&volume.object).is_some() {
            return Err(Refusal::Cloning(claim_name(&volume)).into());
        }
        Ok(volume)
    }

    /// The current version of a volume, if it is still where it was and is not being moved.
    fn unmoved(&self, before: &Volume) -> Result<Volume, VolumeError> {
        let volume = self.provisioned(before.name())?;
        refuse_if_busy(&volume)?;
        if volume.uid() != before.uid() || node_of(&volume) != node_of(before) {
            return Err(ApiError::modified(Resource::PersistentVolume, volume.name()).into());
        }
        Ok(volume)
    }

    fn node(&self, name: &str) -> Option<Node> {
        reader::get::<Node>(self.ops().store(), "", name).map(|node| node.object)
    }

    async fn transact<T>(
        &self,
        build: impl Fn(&mut Transaction<'_>) -> Result<T, VolumeError>,
    ) -> Result<T, VolumeError> {
        transaction::transact(self.ops(), build).await
    }
}

/// A disk has a node only once it is [opened](VolumeOps::open).
fn node_of(volume: &Volume) -> &str {
    let object = &volume.object;
    storage::provisioned_on(object).or_else(|| storage::csi::transfer_node(object)).unwrap_or_default()
}

/// The namespace and name in `spec.claimRef`.
fn claim_of(volume: &Volume) -> Option<(String, String)> {
    let claim = volume.object.spec.as_ref()?.claim_ref.as_ref()?;
    claim.namespace.clone().zip(claim.name.clone())
}

/// What a user calls the volume.
fn claim_name(volume: &Volume) -> String {
    claim_of(volume).map_or_else(|| volume.name().to_owned(), |(_, name)| name)
}

fn names(volumes: &[Volume]) -> Vec<String> {
    volumes.iter().map(|volume| volume.name().to_owned()).collect()
}

fn refuse_if_moving(volume: &Volume) -> Result<(), Refusal> {
    Move::of(&volume.object).map_or(Ok(()), |state| Err(Refusal::Moving { claim: claim_name(volume), to: state.to }))
}

fn refuse_if_busy(volume: &Volume) -> Result<(), Refusal> {
    if backup::restore_of(&volume.object).is_some() {
        return Err(Refusal::Restoring(claim_name(volume)));
    }
    refuse_if_moving(volume)
}
