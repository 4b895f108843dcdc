//! Reads several volumes as of one instant: all their Pods are frozen before any of them thaws.
//!
//! ```text
//! hold -> precopy -> send passes -> hold_pods -> prepare -> freeze -> copy -> send each volume
//! ```
//!
//! A Pod thaws once each of its volumes has a local copy, has been sent, or has failed.

mod backlog;
mod held;
mod precopy;
mod streamed;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc::Sender;
use trellis_model::note::Note;
use trellis_proto::api::captured_volume::State;
use trellis_proto::api::{CaptureStatus, CapturedVolume, VolumeChunk};
use trellis_proto::export::ExportReport;

use self::held::{Copied, CopyOutcome, Held, HeldPod, SharedReport};
use super::chunks::{self, Message, relay};
use super::error::{TransferError, blocking};
use super::gate::{Key, Lock};
use super::local_copy::{Plan, until_space_is_needed};
use super::volume::{User, Volume};
use crate::store::Contents;
use crate::transfer::context::Context;

/// Frozen Pods wait no longer than this for a reader that has stopped reading.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a local copy, which only takes space.
const COPY_STALL_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
enum Entry {
    Held(Box<Held>),
    Copied(Box<Copied>),
    Failed(TransferError),
    /// It is being worked on, or was sent.
    #[default]
    Taken,
}

impl Entry {
    fn held(&self) -> Option<&Held> {
        if let Self::Held(held) = self { Some(held) } else { None }
    }

    fn is_in_passes(&self) -> bool {
        match self {
            Self::Held(held) => held.streamed.is_some(),
            Self::Copied(copied) => matches!(**copied, Copied::LastPass { .. }),
            Self::Failed(_) | Self::Taken => false,
        }
    }

    fn copy_directory(&self) -> Option<&PathBuf> {
        match self {
            Self::Held(held) => Some(&held.copy.as_ref()?.directory),
            Self::Copied(copied) => copied.directory(),
            Self::Failed(_) | Self::Taken => None,
        }
    }
}

/// Dropping it thaws the Pods and deletes the copies.
pub(super) struct Capture {
    ctx: Arc<Context>,
    /// In the order of the request.
    entries: Vec<Entry>,
    report: SharedReport,
}

impl Capture {
    /// Locks the volumes against other transfers.
    pub async fn hold(ctx: Arc<Context>, volumes: Vec<Volume>) -> Self {
        let locks = ctx.gate.lock_each(volumes.iter().map(|volume| Key::volume(&volume.object)).collect()).await;
        let hold = |volume: Volume| match lock_of(&Key::volume(&volume.object), &locks) {
            Ok(lock) => Entry::Held(Box::new(Held::new(volume, lock))),
            Err(error) => Entry::Failed(error),
        };
        Self { ctx, entries: volumes.into_iter().map(hold).collect(), report: SharedReport::default() }
    }

    /// Locks the claims and their Pods, and gives stopping containers time to exit.
    pub async fn hold_pods(&mut self) -> Result<(), TransferError> {
        let (ctx, gate) = (Arc::clone(&self.ctx), Arc::clone(&self.ctx.gate));
        let mut volumes: Vec<Volume> =
            self.entries.iter().filter_map(Entry::held).map(|held| held.volume.clone()).collect();
        let claims = volumes.iter().filter_map(|volume| Key::claim(&volume.object)).collect();
        let claim_locks = self.supervise(gate.lock_each(claims)).await;
        volumes.retain(|volume| Key::claim(&volume.object).is_none_or(|claim| claim_locks.contains_key(&claim)));
        // A volume whose users cannot be listed fails below.
        let list_users = move || Ok(volumes.iter().flat_map(|volume| volume.users(&ctx).unwrap_or_default()).collect());
        let users: BTreeSet<User> = blocking(list_users).await?;
        let key_of = |user: &User| Key::Pod(user.uid.clone());
        let pod_locks = self.supervise(gate.lock_each(users.iter().map(key_of).collect())).await;
        self.supervise(gate.until_none_stops(&users)).await;

        let mut pods = BTreeMap::new();
        for user in users {
            if let Ok(lock) = lock_of(&key_of(&user), &pod_locks) {
                pods.insert(user.uid.clone(), Arc::new(HeldPod::new(user, lock)));
            }
        }
        let ctx = Arc::clone(&self.ctx);
        self.for_each_held(move |held| {
            let claim = Key::claim(&held.volume.object).map(|key| lock_of(&key, &claim_locks)).transpose()?;
            let users = held.volume.users(&ctx)?;
            let own_pods: Option<Vec<_>> = users.iter().map(|user| pods.get(&user.uid).cloned()).collect();
            held.hold_pods(claim, own_pods.ok_or(TransferError::Busy)?);
            Ok(())
        })
        .await
    }

    /// Catches up with the Pods and mounts that have appeared since [`Self::precopy`].
    pub async fn prepare(&mut self) -> Result<(), TransferError> {
        self.plan_copies().await?;
        let contents = self.entries.iter().filter_map(|entry| entry.held()?.contents.as_ref());
        self.report.add(report_mounts(&self.ctx, contents));
        Ok(())
    }

    /// Opens the volumes, and finds room for as many local copies as possible.
    async fn plan_copies(&mut self) -> Result<(), TransferError> {
        let ctx = Arc::clone(&self.ctx);
        self.for_each_held(move |held| held.open(&ctx)).await?;
        let (ctx, mut plan) = (Arc::clone(&self.ctx), Plan::default());
        self.for_each_held(move |held| {
            held.plan_copy(&ctx, &mut plan);
            Ok(())
        })
        .await
    }

    pub async fn freeze(&mut self) -> Result<(), TransferError> {
        let (ctx, report) = (Arc::clone(&self.ctx), self.report.clone());
        self.for_each_held(move |held| held.freeze(&ctx, &report)).await
    }

    /// Completes the planned copies. Nothing is sent on `out`, but closing it ends the work.
    pub async fn copy(&mut self, out: &Sender<impl Message>) -> Result<(), TransferError> {
        for index in self.smallest_first() {
            let Some(held) = self.take_if(index, |held| held.copy.is_some() || held.streamed.is_some()) else {
                continue;
            };
            let (ctx, stopping) = (Arc::clone(&self.ctx), until_one_stops(Arc::clone(&self.ctx), held.users()));
            let work = move |chunks: &Sender<VolumeChunk>| held.copy_locally(&ctx, &|| chunks.is_closed());
            self.entries[index] = match self.supervise(relay(work, out, STALL_TIMEOUT, stopping)).await {
                Ok(CopyOutcome::Copied(copied)) => Entry::Copied(copied),
                Ok(CopyOutcome::NoRoom(held)) => Entry::Held(held),
                Err(error) if error.ends_call() => return Err(error),
                Err(error) => Entry::Failed(error),
            };
        }
        self.report_lack_of_room();
        Ok(())
    }

    fn take_if(&mut self, index: usize, is_wanted: fn(&Held) -> bool) -> Option<Box<Held>> {
        match std::mem::take(&mut self.entries[index]) {
            Entry::Held(held) if is_wanted(&held) => Some(held),
            other => {
                self.entries[index] = other;
                None
            }
        }
    }

    fn report_lack_of_room(&self) {
        let frozen = self.entries.iter().filter_map(Entry::held).filter(|held| held.has_frozen_pods());
        let users: BTreeSet<User> = frozen.flat_map(Held::users).collect();
        if users.is_empty() {
            return;
        }
        let mut report = ExportReport::default();
        report.nodes_without_room.insert(self.ctx.node_name.clone());
        self.report.add(report);
        for view in users.iter().filter_map(|user| self.ctx.agent.pod(&user.uid)) {
            let message = "Frozen until a backup or export has sent its volumes: the node has no room for a local copy";
            let note = Note { warning: true, reason: "Frozen", message: message.to_owned(), container: None };
            self.ctx.agent.record_event(&view.pod, note);
        }
    }

    /// Sends one volume's archive. Its end is sent only if nothing has failed.
    pub async fn send(&mut self, index: usize, out: &Sender<impl Message>) -> Result<(), TransferError> {
        if !self.holds_any() {
            return self.send_within(index, out, COPY_STALL_TIMEOUT).await;
        }
        let has_frozen_pods = self.entries.iter().filter_map(Entry::held).any(Held::has_frozen_pods);
        match self.send_within(index, out, STALL_TIMEOUT).await {
            Err(TransferError::Stalled(seconds)) if has_frozen_pods => Err(TransferError::StalledWhileFrozen(seconds)),
            sent => sent,
        }
    }

    async fn send_within(
        &mut self,
        index: usize,
        out: &Sender<impl Message>,
        stall_timeout: Duration,
    ) -> Result<(), TransferError> {
        let ctx = Arc::clone(&self.ctx);
        let end = match self.entries.get_mut(index).map(std::mem::take).unwrap_or_default() {
            Entry::Held(held) => {
                let stopping = until_one_stops(ctx, held.users());
                self.supervise(relay(move |chunks| held.send(chunks), out, stall_timeout, stopping)).await?
            }
            Entry::Copied(copied) => {
                let directories: BTreeSet<PathBuf> = copied.directory().cloned().into_iter().collect();
                let crowded = async { TransferError::CopyEvicted(until_space_is_needed(&ctx, directories).await) };
                self.supervise(relay(move |chunks| copied.send(chunks), out, stall_timeout, crowded)).await?
            }
            Entry::Failed(error) => return Err(error),
            Entry::Taken => return Err(TransferError::BadRequest("the capture has no such volume left to send")),
        };
        self.supervise(chunks::send(out, Message::from_chunk(end), stall_timeout)).await
    }

    /// Runs `work`. Meanwhile, a waiting volume fails if one of its Pods must stop, or if its copy's space is needed.
    pub async fn supervise<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (ctx, mut work) = (Arc::clone(&self.ctx), std::pin::pin!(work));
        loop {
            let users = self.users();
            let directories: BTreeSet<_> = self.entries.iter().filter_map(Entry::copy_directory).cloned().collect();
            let has_copies = !directories.is_empty();
            tokio::select! {
                done = &mut work => return done,
                _ = ctx.gate.until_one_stops(&users) => self.release_stopping_pods(),
                directory = until_space_is_needed(&ctx, directories), if has_copies => self.evict(&directory),
            }
        }
    }

    /// Deletes the copies on a disk. A volume whose Pods have not thawed yet can still be sent without one.
    fn evict(&mut self, directory: &Path) {
        for entry in &mut self.entries {
            if let Entry::Held(held) = entry
                && let Some(copy) = held.copy.take_if(|copy| copy.directory == directory)
            {
                tokio::task::spawn_blocking(move || drop(copy));
            }
        }
        self.fail(|entry| {
            entry.copy_directory().filter(|own| *own == directory).cloned().map(TransferError::CopyEvicted)
        });
    }

    /// Whether a volume still keeps Pods frozen or from starting.
    pub(crate) fn holds_any(&self) -> bool {
        self.entries.iter().any(|entry| entry.held().is_some())
    }

    /// Takes the error of the first volume that has failed.
    pub fn check(&mut self) -> Result<(), TransferError> {
        match self.entries.iter_mut().find(|entry| matches!(entry, Entry::Failed(_))).map(std::mem::take) {
            Some(Entry::Failed(error)) => Err(error),
            _ => Ok(()),
        }
    }

    pub fn status(&self) -> CaptureStatus {
        let describe = |entry: &Entry| {
            let (state, error) = match entry {
                Entry::Held(held) if held.has_frozen_pods() => (State::Frozen, String::new()),
                Entry::Held(_) => (State::Held, String::new()),
                Entry::Copied(_) => (State::Copied, String::new()),
                Entry::Failed(error) => (State::Failed, error.to_string()),
                Entry::Taken => (State::Failed, "it was already sent".to_owned()),
            };
            CapturedVolume { state: state.into(), error, in_passes: entry.is_in_passes() }
        };
        CaptureStatus { volumes: self.entries.iter().map(describe).collect() }
    }

    /// Counts the Pods that have thawed.
    pub fn report(&self) -> ExportReport {
        self.report.get()
    }

    fn users(&self) -> BTreeSet<User> {
        self.entries.iter().filter_map(Entry::held).flat_map(Held::users).collect()
    }

    /// The indexes of the held volumes. In this order the most copies fit, and Pods wait least.
    fn smallest_first(&self) -> Vec<usize> {
        let size_of = |(index, entry): (usize, &Entry)| Some((entry.held()?.size.allocated_bytes, index));
        let sizes: BTreeSet<_> = self.entries.iter().enumerate().filter_map(size_of).collect();
        sizes.into_iter().map(|(_, index)| index).collect()
    }

    /// Runs `step` on a blocking thread. A volume fails with its error.
    async fn for_each_held(
        &mut self,
        mut step: impl FnMut(&mut Held) -> Result<(), TransferError> + Send + 'static,
    ) -> Result<(), TransferError> {
        let (order, mut entries) = (self.smallest_first(), std::mem::take(&mut self.entries));
        let work = move || {
            for index in order {
                if let Entry::Held(held) = &mut entries[index]
                    && let Err(error) = step(held)
                {
                    entries[index] = Entry::Failed(error);
                }
            }
            Ok(entries)
        };
        self.entries = blocking(work).await?;
        self.release_stopping_pods();
        Ok(())
    }

    fn release_stopping_pods(&mut self) {
        let ctx = Arc::clone(&self.ctx);
        self.fail(|entry| ctx.gate.check_none_stops(&entry.held()?.users()).err());
    }

    fn fail(&mut self, cause_of: impl Fn(&Entry) -> Option<TransferError>) {
        let replace = |entry: &mut Entry| cause_of(entry).map(|cause| std::mem::replace(entry, Entry::Failed(cause)));
        release(self.entries.iter_mut().filter_map(replace).collect());
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        release(std::mem::take(&mut self.entries));
    }
}

/// Deleting a large copy takes long, so it comes after the thaw and runs on a blocking thread.
fn release(mut entries: Vec<Entry>) {
    entries.retain(|entry| matches!(entry, Entry::Held(_) | Entry::Copied(_)));
    if entries.is_empty() {
        return;
    }
    entries.sort_by_key(|entry| entry.held().is_none());
    let unfinished_copy = |entry: &mut Entry| if let Entry::Held(held) = entry { held.copy.take() } else { None };
    let copies: Vec<_> = entries.iter_mut().filter_map(unfinished_copy).collect();
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn_blocking(move || drop((entries, copies)));
    }
}

async fn until_one_stops(ctx: Arc<Context>, users: BTreeSet<User>) -> TransferError {
    ctx.gate.until_one_stops(&users).await
}

fn lock_of(key: &Key, taken: &BTreeMap<Key, Arc<Lock>>) -> Result<Arc<Lock>, TransferError> {
    taken.get(key).cloned().ok_or(TransferError::Busy)
}

pub(super) fn report_mounts<'a>(ctx: &Context, volumes: impl Iterator<Item = &'a Contents>) -> ExportReport {
    let mut report = ExportReport::default();
    for mount_point in volumes.flat_map(|contents| &contents.skipped_mounts) {
        report.skip_mount(&format!("{}:{}", ctx.node_name, mount_point.display()));
    }
    report
}
