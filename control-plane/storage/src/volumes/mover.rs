//! Carries out moves on the leader, relaying each volume from its source to its target.
//!
//! All state is in the volumes (see [`trellis_model::volume_move`]), so an attempt can be dropped at any point and a new
//! leader starts another. Each attempt begins with a write, whose revision fences off the copies of earlier attempts on
//! the target, and it can commit only while it is the latest.
//!
//! An attempt copies while the Pods run, stops them, and copies what has changed. If the nodes cannot do that, the next
//! one stops the Pods first.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::PersistentVolume;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use trellis_apiserver::ops::{ApiError, WriteOptions};
use trellis_base::agents::{AgentError, Agents};
use trellis_base::leader::while_leading;
use trellis_base::reader::next_change;
use trellis_model::volume_move::{self, Move, Phase};
use trellis_model::{Resource, storage};
use trellis_proto::api::WriteVolumeRequest;
use trellis_store::raft::Leadership;

use super::agent::{Detail, Users};
use super::passes::Transfer;
use super::snapshot::{full_name, marked_volumes, moving_volumes, running_users};
use super::{Refusal, Volume, VolumeError, VolumeOps, abandon, cleanup, node_of};

/// Bounds how often all volumes are scanned, and how often terminating Pods are checked.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// After this many errors that a node itself reported, such as a full disk, the Pods go back to the source.
const MAX_FAILURES: u32 = 3;
/// The same once the target has been unreachable for this long.
const TARGET_TIMEOUT: Duration = Duration::from_secs(300);
/// The same for a disruption budget, which may be waiting for the very Pods that this move keeps from starting.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_BYTES: usize = 1024;

/// Runs until `stop`, and works while this member leads.
pub async fn run(ops: VolumeOps, leadership: watch::Receiver<Leadership>, stop: CancellationToken) {
    let task = |fenced| lead(VolumeOps::new(Agents::new(fenced, ops.agents.credentials().clone())));
    stop.run_until_cancelled(while_leading(ops.ops(), leadership, task)).await;
}

async fn lead(ops: VolumeOps) {
    let changed = Notify::new();
    let owners = super::trash::owners::run(&ops);
    let requests = super::disks::expire_requests(&ops);
    tokio::join!(supervise(&ops, &changed), cleanup::run(&ops, &changed), super::restore::lead(&ops), owners, requests);
}

/// Keeps one task for each move, and drops that of a cancelled move.
async fn supervise(ops: &VolumeOps, changed: &Notify) {
    let store = ops.ops().store();
    let mut tasks = JoinSet::new();
    let mut running: HashMap<String, AbortHandle> = HashMap::new();
    loop {
        let change = next_change(store, Resource::PersistentVolume);
        let ids: BTreeSet<_> = marked_volumes(store).iter().filter_map(|v| Some(Move::of(&v.object)?.id)).collect();
        running.extract_if(|id, task| !ids.contains(id) || task.is_finished()).for_each(|(_, task)| task.abort());
        while tasks.try_join_next().is_some() {}
        for id in ids {
            running.entry(id.clone()).or_insert_with(|| tasks.spawn(Mover { ops: ops.clone(), id }.run()));
        }
        changed.notify_one();
        sleep(POLL_PERIOD).await;
        change.await;
    }
}

/// Why an attempt ended without a commit.
#[derive(Debug)]
enum Setback {
    /// Worth another attempt.
    Retry(VolumeError),
    TargetUnreachable(VolumeError),
    Budget(VolumeError),
    GiveUp(String),
}

impl From<VolumeError> for Setback {
    fn from(error: VolumeError) -> Self {
        match error {
            VolumeError::Refused(Refusal::BudgetTooSmall { .. }) => Self::GiveUp(error.to_string()),
            VolumeError::Api(ApiError::DisruptionBudget(_)) => Self::Budget(error),
            _ => Self::Retry(error),
        }
    }
}

/// An attempt that has begun to copy.
struct Attempt {
    /// At the revision that is its fence.
    volumes: Vec<Volume>,
    state: Move,
    copied: AtomicU64,
    transfers: Vec<Transfer>,
}

/// The copying that precedes the stop of the Pods.
enum Precopy {
    Wanted,
    /// It is kept while a disruption budget delays the stop.
    Done(Box<Attempt>),
    Off,
}

struct Mover {
    ops: VolumeOps,
    id: String,
}

impl Mover {
    async fn run(self) {
        let mut failures = 0;
        let mut target_lost_at = None;
        let mut blocked_at = None;
        let mut precopy = Precopy::Wanted;
        loop {
            let Err(setback) = self.attempt(&mut precopy).await else { return };
            let (message, give_up) = match setback {
                Setback::GiveUp(why) => (why, true),
                Setback::TargetUnreachable(error) => {
                    let waited = target_lost_at.get_or_insert_with(Instant::now).elapsed();
                    (error.to_string(), waited >= TARGET_TIMEOUT)
                }
                Setback::Budget(error) => {
                    target_lost_at = None;
                    let waited = blocked_at.get_or_insert_with(Instant::now).elapsed();
                    (error.to_string(), waited >= BUDGET_TIMEOUT)
                }
                Setback::Retry(error) => {
                    target_lost_at = None;
                    failures += u32::from(error.is_persistent());
                    (error.to_string(), failures >= MAX_FAILURES)
                }
            };
            tracing::info!(id = self.id, message, give_up, "a volume move was interrupted");
            let recorded = match give_up {
                true => self.ops.end_move(&self.id, "VolumeMoveFailed", &format!("failed: {message}")).await.map(drop),
                false => self.report(&message).await,
            };
            if let Err(error) = recorded {
                tracing::warn!(id = self.id, %error, "cannot record the state of a volume move");
            }
            sleep(RETRY_PERIOD).await;
        }
    }

    async fn attempt(&self, precopy: &mut Precopy) -> Result<(), Setback> {
        let Some((volumes, state)) = self.current() else { return Ok(()) };
        self.check(&volumes, &state)?;
        // No Pod is stopped for a target that is down.
        let target = match self.ops.measure_fully(&state.to, &volumes[0], Detail::Existence).await {
            Err(error) if error.is_unreachable() => return Err(Setback::TargetUnreachable(error)),
            measured => measured?,
        };
        // Concurrent requests did not see each other. After the first attempt, this move's own copy may take the space.
        if state.attempt == 0 {
            let fits = self.ops.check_bytes(&state.to, &volumes[0], 0, &target);
            fits.map_err(|refusal| Setback::GiveUp(refusal.to_string()))?;
        }
        let mut latest = state.attempt;
        let is_in_use = running_users(self.ops.ops().store(), &volumes).iter().any(|pod| !pod.deleting());
        if is_in_use && matches!(precopy, Precopy::Wanted) {
            self.ops.measure(node_of(&volumes[0]), &volumes[0], Detail::Existence).await?;
            let Some(attempt) = self.begin_copy(latest).await? else { return Ok(()) };
            latest = attempt.state.attempt;
            *precopy = self.precopy(attempt).await?;
            self.enter(Phase::Stopping).await?;
        }
        self.stop_pods(&volumes).await?;
        self.ops.measure(node_of(&volumes[0]), &volumes[0], Detail::Existence).await?;
        let attempt = match std::mem::replace(precopy, Precopy::Off) {
            Precopy::Done(attempt) => {
                self.enter(Phase::Copying).await?;
                Some(*attempt)
            }
            Precopy::Wanted | Precopy::Off => self.begin_copy(latest).await?,
        };
        let Some(Attempt { volumes, state, copied, mut transfers }) = attempt else { return Ok(()) };
        let copy_all = async {
            for volume in &volumes {
                let position = transfers.iter().position(|transfer| transfer.volume == volume.name());
                match position {
                    Some(position) => transfers.swap_remove(position).finish(&copied).await?,
                    None => self.copy(volume, &state.to, &copied).await?,
                }
            }
            Ok::<(), VolumeError>(())
        };
        tokio::select! {
            result = copy_all => result?,
            () = self.publish_progress(state.attempt, &copied) => {}
        }
        // A Pod with nodeName in its manifest may have been created since. Its agent has not let it mount the volume.
        self.stop_pods(&volumes).await?;
        Ok(self.commit(&volumes, &state).await?)
    }

    async fn precopy(&self, mut attempt: Attempt) -> Result<Precopy, VolumeError> {
        let transfers = tokio::select! {
            result = self.ops.precopy(&attempt.volumes, &attempt.state.to, &attempt.copied) => result,
            () = self.publish_progress(attempt.state.attempt, &attempt.copied) => Err(VolumeError::Superseded),
        };
        attempt.transfers = match transfers {
            Err(error) if rules_out_precopy(&error) => {
                tracing::info!(id = self.id, %error, "cannot copy a volume while its Pods run; stopping them first");
                return Ok(Precopy::Off);
            }
            other => other?,
        };
        Ok(Precopy::Done(Box::new(attempt)))
    }

    async fn enter(&self, phase: Phase) -> Result<(), VolumeError> {
        let enter = |state: &mut Move| {
            state.phase = phase;
            state.message.clear();
        };
        self.ops.edit_move(&self.id, enter).await
    }

    fn current(&self) -> Option<(Vec<Volume>, Move)> {
        let volumes = moving_volumes(self.ops.ops().store(), &self.id);
        let state = Move::of(&volumes.first()?.object)?;
        Some((volumes, state))
    }

    fn check(&self, volumes: &[Volume], state: &Move) -> Result<(), Setback> {
        for volume in volumes {
            if volume.deleting() || storage::volume_phase(&volume.object) != "Bound" {
                return Err(Setback::GiveUp("the volume or its claim was deleted".to_owned()));
            }
            if node_of(volume) == state.to {
                return Err(Setback::GiveUp("the volume is on its target already".to_owned()));
            }
            if let Some(node) = [node_of(volume), &state.to].into_iter().find(|node| self.ops.node(node).is_none()) {
                return Err(Setback::GiveUp(format!("node {node} was deleted")));
            }
        }
        Ok(())
    }

    async fn stop_pods(&self, volumes: &[Volume]) -> Result<(), Setback> {
        loop {
            let pods = running_users(self.ops.ops().store(), volumes);
            let (Some(first), Some((volumes, state))) = (pods.first(), self.current()) else { return Ok(()) };
            self.check(&volumes, &state)?;
            let remaining: Vec<_> = pods.iter().filter(|pod| !pod.deleting()).cloned().collect();
            if remaining.len() > 1 {
                self.ops.check_stoppable(&remaining, state.force).await?;
            }
            for pod in &remaining {
                self.ops.stop_pod(pod, state.force, &WriteOptions::default()).await.map_err(VolumeError::from)?;
            }
            self.report(&format!("waiting for Pod {} to terminate", full_name(first))).await?;
            sleep(POLL_PERIOD).await;
        }
    }

    /// Starts the attempt after `previous`. Returns the volumes at a revision that is later than every earlier attempt.
    async fn begin_copy(&self, previous: u64) -> Result<Option<Attempt>, VolumeError> {
        let begin = |state: &mut Move| {
            state.phase = Phase::Copying;
            state.attempt = state.attempt.max(previous) + 1;
            state.copied_bytes = 0;
            state.message.clear();
        };
        self.ops.edit_move(&self.id, begin).await?;
        match self.current() {
            Some((_, state)) if state.attempt != previous + 1 => Err(VolumeError::Superseded),
            Some((volumes, state)) => {
                Ok(Some(Attempt { volumes, state, copied: AtomicU64::new(0), transfers: Vec::new() }))
            }
            None => Ok(None),
        }
    }

    /// The target syncs, verifies and installs the copy before it replies.
    async fn copy(&self, volume: &Volume, target: &str, copied: &AtomicU64) -> Result<(), VolumeError> {
        let live = self.ops.measure_fully(node_of(volume), volume, Detail::Existence).await?.live;
        let mut chunks = self.ops.read(node_of(volume), std::slice::from_ref(volume), Users::Refuse).await?;
        let (sender, parts) = mpsc::channel(2);
        let relay = async move {
            let mut summary = None;
            while let Some(chunk) = chunks.next().await.transpose()? {
                copied.fetch_add(chunk.data.len() as u64, Ordering::Relaxed);
                summary = chunk.end;
                if sender.send(chunk.data).await.is_err() {
                    break;
                }
            }
            Ok::<_, VolumeError>(summary)
        };
        let header = WriteVolumeRequest { replace: true, fence: volume.revision, ..WriteVolumeRequest::default() };
        let write = self.ops.write(target, volume, live, header, ReceiverStream::new(parts));
        let (sent, written) = tokio::try_join!(relay, write)?;
        if sent != Some(written) {
            return Err(VolumeError::CopyDiffers { node: target.to_owned(), volume: volume.name().to_owned() });
        }
        Ok(())
    }

    async fn publish_progress(&self, attempt: u64, copied: &AtomicU64) {
        loop {
            sleep(PROGRESS_PERIOD).await;
            let update = |state: &mut Move| {
                if state.attempt == attempt {
                    state.copied_bytes = copied.load(Ordering::Relaxed);
                }
            };
            // Progress is only for display.
            let _ = self.ops.edit_move(&self.id, update).await;
        }
    }

    async fn commit(&self, copied: &[Volume], state: &Move) -> Result<(), VolumeError> {
        let target = &state.to;
        self.ops
            .transact(|transaction| {
                for volume in moving_volumes(self.ops.ops().store(), &self.id) {
                    let is_latest = Move::of(&volume.object).is_some_and(|now| now.attempt == state.attempt);
                    let is_copied = copied.iter().any(|done| done.uid() == volume.uid());
                    if !is_latest || !is_copied || storage::volume_phase(&volume.object) != "Bound" {
                        return Err(VolumeError::Superseded);
                    }
                    let source = node_of(&volume);
                    transaction.update(&volume, |object| finish(object, target))?;
                    let message = format!("Moved the volume from node {source} to node {target}");
                    transaction.event(&volume, "VolumeMoved", message, false);
                }
                Ok(())
            })
            .await
    }

    async fn report(&self, message: &str) -> Result<(), VolumeError> {
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)];
        self.ops.edit_move(&self.id, |state| message.clone_into(&mut state.message)).await
    }
}

/// An agent at its limit of operations, or a copy that may succeed once the volume is at rest.
fn rules_out_precopy(error: &VolumeError) -> bool {
    let VolumeError::Agent(AgentError::Replied(status)) = error else { return error.is_persistent() };
    error.is_persistent() || status.code() == Code::ResourceExhausted
}

/// What the commit of a move changes.
pub(super) fn finish(volume: &mut PersistentVolume, target: &str) {
    let source = storage::provisioned_on(volume).unwrap_or_default().to_owned();
    volume_move::add_stale_copy(volume, &source);
    volume_move::relocate(volume, target);
    abandon::require_directory(volume);
}
