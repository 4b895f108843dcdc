//! Fills the volumes that have the annotation [`CLONING_FROM`], on the leader: an export of the source, relayed into an
//! import. One transaction then removes the annotation and binds the claim, so a bound clone has all of its data.
//!
//! An attempt can be dropped at any point. Each begins with a write, whose revision fences off the earlier ones.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use trellis_apiserver::ops::ApiError;
use trellis_apiserver::ops::encode::key_of;
use trellis_base::agents::Agents;
use trellis_base::leader::while_leading;
use trellis_base::reader;
use trellis_base::reader::next_change;
use trellis_controllers::reconcile::Item;
use trellis_controllers::storage::{bound_claim, mark_bound, without_chosen_node};
use trellis_model::storage::data_source::{CLONING_FROM, cloning_from};
use trellis_model::{Resource, backup, storage, volume_move};
use trellis_proto::api::WriteVolumeRequest;
use trellis_store::raft::Leadership;
use trellis_store::{Op, When};

use super::agent::{Detail, Measurement, Users};
use super::{Refusal, Volume, VolumeError, VolumeOps, abandon, claim_name, claim_of, node_of, refuse_if_busy, space};

/// Counts the copies that have begun. Data on the node that none of them wrote is the claim's own: the control plane
/// was restored to a time before the clone was finished.
const ATTEMPTS: &str = "trellis.dev/clone-attempts";
const MAX_COPIES: usize = 4;
/// Bounds how often all volumes are scanned, and how often a claim is checked for its deletion.
const POLL_PERIOD: Duration = Duration::from_millis(200);
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(10);
/// Every copy freezes the source's Pods, so one that keeps failing must become rare.
const LAST_COPY_RETRY: Duration = Duration::from_secs(600);

type Claim = Item<PersistentVolumeClaim>;

#[derive(Debug, thiserror::Error)]
pub(super) enum CloneError {
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error(transparent)]
    Copy(VolumeError),
    #[error(
        "the clone's size limit is {limit_mib} MiB, and the source holds {used_mib} MiB; unless the node is full, \
         recreate the clone with a larger request ({cause})"
    )]
    SizeLimit { limit_mib: u64, used_mib: u64, cause: VolumeError },
    #[error("the source claim does not exist or is not bound")]
    NoSource,
    #[error("the Namespace is being restored")]
    Paused,
    #[error("another file system is mounted inside the source at {0:?}, and would not be copied; unmount it")]
    Submount(String),
}

impl CloneError {
    /// Only the copy shows whether data fits a size limit, because file systems allocate differently.
    pub(crate) fn of_copy(cause: VolumeError, volume: &PersistentVolume, used_bytes: u64) -> Self {
        if !storage::is_size_limited(volume) || !cause.is_disk_full() {
            return Self::Copy(cause);
        }
        let limit_mib = storage::capacity(volume).bytes().unsigned_abs().div_ceil(1 << 20);
        Self::SizeLimit { limit_mib, used_mib: used_bytes.div_ceil(1 << 20), cause }
    }
}

/// For a volume from a backup or a salvaged store, which may have been finished and used since.
pub(crate) fn forget_attempts(volume: &mut PersistentVolume) {
    if let Some(annotations) = &mut volume.metadata.annotations {
        annotations.remove(ATTEMPTS);
    }
}

fn attempts(volume: &PersistentVolume) -> u64 {
    let text = volume.metadata.annotations.as_ref().and_then(|all| all.get(ATTEMPTS));
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// An unfinished volume on one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Target {
    name: String,
    uid: String,
    node: String,
}

impl Target {
    pub fn of(volume: &Volume) -> Option<Self> {
        cloning_from(&volume.object)?;
        let node = storage::provisioned_on(&volume.object)?.to_owned();
        let is_new = !storage::deletion::was_ever_bound(&volume.object);
        is_new.then(|| Self { name: volume.name().to_owned(), uid: volume.uid().to_owned(), node })
    }
}

/// Runs until `stop`, and works while this member leads.
pub async fn run(ops: VolumeOps, leadership: watch::Receiver<Leadership>, stop: CancellationToken) {
    let task = |fenced| supervise(VolumeOps::new(Agents::new(fenced, ops.agents.credentials().clone())));
    stop.run_until_cancelled(while_leading(ops.ops(), leadership, task)).await;
}

/// Keeps one task for each target.
async fn supervise(ops: VolumeOps) {
    let (store, copies) = (ops.ops().store(), Arc::new(Semaphore::new(MAX_COPIES)));
    let mut tasks = JoinSet::new();
    let mut running: HashMap<Target, AbortHandle> = HashMap::new();
    loop {
        let change = next_change(store, Resource::PersistentVolume);
        let volumes = reader::list::<PersistentVolume>(store, None, CLONING_FROM);
        let targets: BTreeSet<Target> = volumes.iter().filter_map(Target::of).collect();
        for (_, task) in running.extract_if(|target, task| !targets.contains(target) || task.is_finished()) {
            task.abort();
        }
        while tasks.try_join_next().is_some() {}
        for target in targets {
            let cloner = Cloner { ops: ops.clone(), target: target.clone(), copies: Arc::clone(&copies) };
            running.entry(target).or_insert_with(|| tasks.spawn(cloner.run()));
        }
        sleep(POLL_PERIOD).await;
        change.await;
    }
}

pub(super) struct Cloner {
    pub ops: VolumeOps,
    pub target: Target,
    pub copies: Arc<Semaphore>,
}

impl Cloner {
    async fn run(self) {
        while let Ok(volume) = self.volume() {
            if self.claim(&volume).is_ok() {
                tokio::select! {
                    () = self.fill() => {}
                    () = self.cancelled(&volume) => {}
                }
            } else if let Err(error) = self.remove(&volume).await {
                tracing::debug!(volume = volume.name(), %error, "cannot remove an unfinished clone yet");
                sleep(FIRST_RETRY).await;
            }
            sleep(POLL_PERIOD).await;
        }
    }

    async fn cancelled(&self, volume: &Volume) {
        while self.claim(volume).is_ok() {
            sleep(POLL_PERIOD).await;
        }
    }

    async fn fill(&self) {
        let (mut delay, mut reported) = (FIRST_RETRY, None);
        while let Err(error) = self.attempt().await {
            let message = error.to_string();
            // Amounts of free space differ at every attempt.
            let cause = Some(message.replace(|c: char| c.is_ascii_digit(), ""));
            if cause != reported && self.report(&message).await.is_ok() {
                reported = cause;
            }
            let has_copied = matches!(error, CloneError::Copy(_) | CloneError::SizeLimit { .. });
            delay = delay.min(if has_copied { LAST_COPY_RETRY } else { LAST_RETRY });
            sleep(delay).await;
            delay *= 2;
        }
    }

    pub async fn attempt(&self) -> Result<(), CloneError> {
        self.ops.sync().await?;
        let volume = self.volume()?;
        refuse_if_unsettled(&volume)?;
        let disk = self.ops.measure_fully(&self.target.node, &volume, Detail::Existence).await?;
        if disk.usage.exists && attempts(&volume.object) == 0 {
            return Ok(self.commit(0).await?);
        }
        let used_bytes = self.check_fit(&self.source(&volume)?, &volume, &disk).await?;
        let _permit = self.copies.acquire().await;
        // The wait may have been long.
        let source = self.source(&volume)?;
        let attempt = attempts(&volume.object).saturating_add(1);
        let volume = self.begin(attempt).await?;
        let copied = self.copy(&source, &volume, disk.usage.exists).await;
        copied.map_err(|cause| CloneError::of_copy(cause, &volume.object, used_bytes))?;
        self.commit(attempt).await.map_err(CloneError::Copy)
    }

    fn changed(&self) -> VolumeError {
        ApiError::modified(Resource::PersistentVolume, &self.target.name).into()
    }

    /// Fails once the volume is finished, gone or on another node.
    fn volume(&self) -> Result<Volume, VolumeError> {
        let volume = reader::get::<PersistentVolume>(self.ops.ops().store(), "", &self.target.name);
        volume.filter(|volume| Target::of(volume).as_ref() == Some(&self.target)).ok_or_else(|| self.changed())
    }

    /// Fails unless the claim still waits for this volume.
    fn claim(&self, volume: &Volume) -> Result<Claim, VolumeError> {
        let (namespace, name) = claim_of(volume).unwrap_or_default();
        let waits = |claim: &Claim| {
            let is_own = storage::claim_uid(&volume.object) == Some(claim.uid());
            let has_no_other = storage::volume_name(&claim.object).is_none_or(|name| name == volume.name());
            is_own && has_no_other && !claim.deleting()
        };
        reader::get(self.ops.ops().store(), &namespace, &name).filter(waits).ok_or_else(|| self.changed())
    }

    fn source(&self, volume: &Volume) -> Result<Volume, CloneError> {
        let (store, (namespace, _)) = (self.ops.ops().store(), claim_of(volume).unwrap_or_default());
        if reader::is_paused(self.ops.ops().store(), &namespace) {
            return Err(CloneError::Paused);
        }
        let name = cloning_from(&volume.object).unwrap_or_default();
        let claim: Claim = reader::get(store, &namespace, name).ok_or(CloneError::NoSource)?;
        let source = self.ops.provisioned(storage::volume_name(&claim.object).ok_or(CloneError::NoSource)?)?;
        // Any user can name another Namespace's volume in a claim.
        if storage::claim_uid(&source.object) != Some(claim.uid()) {
            return Err(CloneError::NoSource);
        }
        refuse_if_unsettled(&source)?;
        Ok(source)
    }

    /// No Pod is frozen for a copy that cannot work. Returns the bytes that the source uses.
    async fn check_fit(&self, source: &Volume, volume: &Volume, disk: &Measurement) -> Result<u64, CloneError> {
        let Measurement { usage, mut submounts, .. } =
            self.ops.measure_fully(node_of(source), source, Detail::Size).await?;
        if let Some(mount_point) = submounts.pop() {
            return Err(CloneError::Submount(mount_point));
        }
        if !usage.exists && !storage::directory_state(&source.object).is_empty() {
            return Err(Refusal::DataMissing { claim: claim_name(source), node: node_of(source).to_owned() }.into());
        }
        self.ops.check_bytes(&self.target.node, volume, usage.used_bytes, disk)?;
        if !storage::is_size_limited(&volume.object) {
            space::check_inodes(&self.target.node, usage.entries, disk)?;
        }
        Ok(usage.used_bytes)
    }

    /// Returns the volume at a revision that is later than every earlier attempt.
    async fn begin(&self, attempt: u64) -> Result<Volume, VolumeError> {
        let record = |object: &mut PersistentVolume| {
            object.metadata.annotations.get_or_insert_default().insert(ATTEMPTS.to_owned(), attempt.to_string());
        };
        self.ops.transact(|transaction| Ok(transaction.update(&self.volume_at(attempt - 1)?, record)?)).await?;
        self.volume_at(attempt)
    }

    fn volume_at(&self, attempt: u64) -> Result<Volume, VolumeError> {
        let volume = self.volume()?;
        if attempts(&volume.object) == attempt && !volume.deleting() { Ok(volume) } else { Err(self.changed()) }
    }

    /// `replace` overwrites what an earlier attempt installed, which may not have been verified.
    async fn copy(&self, source: &Volume, volume: &Volume, replace: bool) -> Result<(), VolumeError> {
        let mut chunks = self.ops.read(node_of(source), std::slice::from_ref(source), Users::Freeze).await?;
        // The source sends nothing until it has its local copy, which can take longer than the target would wait.
        let first = chunks.next().await.transpose()?;
        let mut chunks = futures::stream::iter(first.map(Ok)).chain(chunks);
        let (sender, parts) = mpsc::channel(2);
        let relay = async move {
            let mut summary = None;
            while let Some(chunk) = chunks.next().await.transpose()? {
                summary = chunk.end;
                // A target that has stopped reading reports why. The source has succeeded only once its stream ends.
                let _ = sender.send(chunk.data).await;
            }
            Ok::<_, VolumeError>(summary)
        };
        let header = WriteVolumeRequest { replace, fence: volume.revision, ..WriteVolumeRequest::default() };
        let write = self.ops.write(&self.target.node, volume, None, header, ReceiverStream::new(parts));
        let (sent, written) = tokio::try_join!(relay, write)?;
        if sent != Some(written) {
            return Err(VolumeError::CopyDiffers { node: self.target.node.clone(), volume: source.name().to_owned() });
        }
        Ok(())
    }

    async fn commit(&self, attempt: u64) -> Result<(), VolumeError> {
        self.ops
            .transact(|transaction| {
                let volume = self.volume_at(attempt)?;
                let claim = self.claim(&volume)?;
                if reader::is_paused(self.ops.ops().store(), claim.namespace()) {
                    return Err(Refusal::Restoring(claim.name().to_owned()).into());
                }
                transaction.update(&volume, |object| {
                    finish(object);
                    mark_bound(object);
                })?;
                transaction.update(&claim, |new| *new = bound_claim(&without_chosen_node(new), &volume.object))?;
                let (source, node) = (cloning_from(&volume.object).unwrap_or_default(), &self.target.node);
                let message = match attempt {
                    0 => format!("Node {node} already has the data of this clone of claim {source}"),
                    _ => format!("Cloned claim {source} on node {node}"),
                };
                transaction.claim_event(&volume, "VolumeCloned", message, false);
                Ok(())
            })
            .await
    }

    /// For a volume whose claim is gone. A complete copy goes to the trash, and data that is not a copy is retained.
    pub async fn remove(&self, volume: &Volume) -> Result<(), VolumeError> {
        self.ops.sync().await?;
        let has_node = self.ops.node(&self.target.node).is_some();
        if attempts(&volume.object) > 0 {
            let mut nodes = volume_move::stale_copies(&volume.object);
            nodes.insert(self.target.node.clone());
            for node in nodes.iter().filter(|node| self.ops.node(node).is_some()) {
                // This also waits for a write that the node has yet to finish.
                self.ops.discard(node, volume, None).await?;
            }
        } else if has_node {
            refuse_if_unsettled(volume)?;
            if self.ops.measure(&self.target.node, volume, Detail::Existence).await?.exists {
                return self.ops.transact(|transaction| Ok(transaction.update(volume, finish)?)).await;
            }
        }
        let mut transaction = super::Transaction::new(self.ops.ops());
        let key = key_of(Resource::PersistentVolume, "", volume.name());
        transaction.push(Op::Delete { key, when: When::Revision(volume.revision) });
        if transaction.commit().await? { Ok(()) } else { Err(self.changed()) }
    }

    async fn report(&self, cause: &str) -> Result<(), VolumeError> {
        let volume = self.volume()?;
        let (source, node) = (cloning_from(&volume.object).unwrap_or_default(), &self.target.node);
        let message = format!("cannot clone claim {source} on node {node} yet: {cause}");
        tracing::info!(volume = volume.name(), "{message}");
        let mut transaction = super::Transaction::new(self.ops.ops());
        transaction.claim_event(&volume, "ProvisioningFailed", message, true);
        transaction.commit().await?;
        Ok(())
    }
}

fn finish(volume: &mut PersistentVolume) {
    volume.metadata.annotations.get_or_insert_default().remove(CLONING_FROM);
    forget_attempts(volume);
    abandon::require_directory(volume);
}

/// Fails while the data on the volume's node may not be the volume's current data.
fn refuse_if_unsettled(volume: &Volume) -> Result<(), Refusal> {
    refuse_if_busy(volume)?;
    if backup::awaits_restore(&volume.object) {
        return Err(Refusal::AwaitsRestore(volume.name().to_owned()));
    }
    match backup::unlocated_since(&volume.object) {
        Some(_) => Err(Refusal::Unlocated(volume.name().to_owned())),
        None => Ok(()),
    }
}
