//! One volume of a capture. Volumes share their Pods and locks, so a Pod thaws when its last volume is dropped.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use tokio::sync::mpsc::Sender;
use trellis_model::storage;
use trellis_proto::api::VolumeChunk;
use trellis_proto::export::ExportReport;

use super::streamed::{Kept, Streamed};
use crate::departure;
use crate::layout::Layout;
use crate::store::{Contents, Store};
use crate::transfer::archive::{self, ArchiveError, Pass};
use crate::transfer::chunks::ChunkWriter;
use crate::transfer::context::Context;
use crate::transfer::error::TransferError;
use crate::transfer::freeze::{self, Frozen};
use crate::transfer::gate::Lock;
use crate::transfer::local_copy::{self, LocalCopy, Plan};
use crate::transfer::volume::{User, Volume};

/// The report of a capture, to which each Pod adds itself when it thaws.
#[derive(Clone, Default)]
pub(super) struct SharedReport(Arc<Mutex<ExportReport>>);

impl SharedReport {
    pub fn add(&self, report: ExportReport) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).merge(report);
    }

    pub fn get(&self) -> ExportReport {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

struct Freeze {
    frozen: Frozen,
    since: Instant,
    report: SharedReport,
}

/// A Pod that no other transfer can freeze or thaw.
pub(super) struct HeldPod {
    pub user: User,
    freeze: OnceLock<Result<Freeze, Arc<TransferError>>>,
    _lock: Arc<Lock>,
}

impl HeldPod {
    pub fn new(user: User, lock: Arc<Lock>) -> Self {
        Self { user, freeze: OnceLock::new(), _lock: lock }
    }

    /// Tries only once, however many volumes the Pod has.
    fn freeze(&self, ctx: &Arc<Context>, report: &SharedReport) -> Result<(), TransferError> {
        let outcome = self.freeze.get_or_init(|| {
            let since = Instant::now();
            Ok(Freeze { frozen: Frozen::new(ctx, self.user.clone())?, since, report: report.clone() })
        });
        match outcome {
            Ok(_) => Ok(()),
            Err(cause) => Err(TransferError::Freeze { pod: self.user.name.clone(), cause: Arc::clone(cause) }),
        }
    }

    /// `None` unless it has containers that are frozen.
    fn active_freeze(&self) -> Option<&Freeze> {
        self.freeze.get()?.as_ref().ok().filter(|freeze| freeze.frozen.has_containers())
    }
}

impl Drop for HeldPod {
    fn drop(&mut self) {
        let Some(freeze) = self.active_freeze() else { return };
        let millis = u64::try_from(freeze.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(pod = self.user.name, millis, "thawing a Pod after an export");
        let mut report = ExportReport::default();
        report.frozen_pods = 1;
        report.longest_frozen_pod.clone_from(&self.user.name);
        report.longest_freeze_millis = millis;
        freeze.report.add(report);
    }
}

/// A volume that no other transfer can use. After [`Held::hold_pods`], no container can start on it either.
pub(super) struct Held {
    pub volume: Volume,
    /// `None` before [`Held::open`], and if no Pod has used the volume yet.
    pub contents: Option<Contents>,
    pub size: archive::Size,
    needs_copy: bool,
    pub may_stream: bool,
    // Dropped in this order: the Pods thaw first, and deleting a copy takes long.
    pods: Vec<Arc<HeldPod>>,
    locks: Vec<Arc<Lock>>,
    /// Not complete yet.
    pub copy: Option<LocalCopy>,
    /// Takes the place of `copy`.
    pub streamed: Option<Streamed>,
}

/// A volume's contents at the time of the freeze.
pub(super) enum Copied {
    Tree { name: String, layout: Option<Layout>, copy: Box<LocalCopy> },
    LastPass { name: String, kept: Kept },
}

pub(super) enum CopyOutcome {
    Copied(Box<Copied>),
    NoRoom(Box<Held>),
}

impl Held {
    pub fn new(volume: Volume, lock: Arc<Lock>) -> Self {
        let size = archive::Size::default();
        Self {
            volume,
            contents: None,
            size,
            needs_copy: false,
            may_stream: false,
            pods: Vec::new(),
            locks: vec![lock],
            copy: None,
            streamed: None,
        }
    }

    pub fn hold_pods(&mut self, claim: Option<Arc<Lock>>, pods: Vec<Arc<HeldPod>>) {
        self.locks.extend(claim);
        self.pods = pods;
    }

    pub fn users(&self) -> BTreeSet<User> {
        self.pods.iter().map(|pod| pod.user.clone()).collect()
    }

    pub(crate) fn has_frozen_pods(&self) -> bool {
        self.pods.iter().any(|pod| pod.active_freeze().is_some())
    }

    pub fn open(&mut self, ctx: &Context) -> Result<(), TransferError> {
        let Volume { object, location, .. } = &self.volume;
        let has_left = departure::destination(&Store::new(&ctx.data_dir), object)?.is_some();
        let is_new = !location.exists() && storage::directory_state(object).is_empty();
        if is_new && !has_left && self.contents.is_none() {
            return Ok(());
        }
        let contents = self.contents.insert(location.contents()?);
        if self.copy.is_some() || self.streamed.is_some() {
            self.needs_copy = false;
            return Ok(());
        }
        self.needs_copy = !self.volume.users(ctx)?.is_empty();
        if self.may_stream
            && !(self.needs_copy && local_copy::is_nearly_free(ctx, &contents.root, location.file_system()))
        {
            self.streamed = Some(Streamed::new()?);
            self.needs_copy = false;
        }
        if self.needs_copy {
            // The Pods are still running and can make this fail. The copy checks its space as it grows, too.
            self.size = archive::measure(&contents.root).unwrap_or_default();
        }
        Ok(())
    }

    /// A volume without Pods needs no copy.
    pub(crate) fn plan_copy(&mut self, ctx: &Context, plan: &mut Plan) {
        if let Some(contents) = self.contents.as_ref().filter(|_| self.needs_copy) {
            self.copy = plan.place(ctx, &contents.root, self.size, self.volume.location.file_system());
        }
    }

    /// Returns how much of the volume it has read.
    pub fn precopy(&mut self, ctx: &Context, is_cancelled: &dyn Fn() -> bool) -> Result<u64, TransferError> {
        let (Some(copy), Some(contents)) = (&mut self.copy, &self.contents) else { return Ok(0) };
        let pass = Pass::begin(&contents.root, &freeze::processes(ctx, &self.volume)?);
        match copy.precopy(ctx, &pass, is_cancelled) {
            Err(ArchiveError::Spool(error)) if !is_cancelled() => {
                tracing::warn!(%error, "cannot make a local copy while the volume's Pods run");
                self.copy = None;
                Ok(0)
            }
            read => Ok(read?),
        }
    }

    /// Returns the chunk that ends the pass.
    pub fn send_pass(&mut self, ctx: &Context, chunks: &Sender<VolumeChunk>) -> Result<VolumeChunk, TransferError> {
        let (Some(streamed), Some(contents)) = (&mut self.streamed, &self.contents) else {
            return Err(TransferError::BadRequest("the volume is not sent in passes"));
        };
        streamed.send_pass(ctx, &self.volume, &contents.root, chunks)
    }

    pub fn freeze(&self, ctx: &Arc<Context>, report: &SharedReport) -> Result<(), TransferError> {
        self.pods.iter().try_for_each(|pod| pod.freeze(ctx, report))
    }

    fn check_still_frozen(&self) -> Result<(), TransferError> {
        self.pods.iter().filter_map(|pod| pod.active_freeze()).try_for_each(|freeze| freeze.frozen.check())
    }

    pub(crate) fn copy_locally(
        mut self: Box<Self>,
        ctx: &Context,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<CopyOutcome, TransferError> {
        let name = self.volume.name().to_owned();
        if let (Some(streamed), Some(contents)) = (&self.streamed, &self.contents) {
            let Some(kept) = streamed.keep_last_pass(ctx, &self.volume, &contents.root, is_cancelled)? else {
                return Ok(CopyOutcome::NoRoom(self));
            };
            self.check_still_frozen()?;
            return Ok(CopyOutcome::Copied(Box::new(Copied::LastPass { name, kept })));
        }
        let (Some(copy), Some(contents)) = (&mut self.copy, &self.contents) else {
            return Ok(CopyOutcome::NoRoom(self));
        };
        match copy.fill(ctx, &contents.root, is_cancelled) {
            Err(ArchiveError::Spool(error)) if !is_cancelled() => {
                tracing::warn!(%error, "cannot finish a local copy; sending the volume while its Pods are frozen");
                self.copy = None;
                return Ok(CopyOutcome::NoRoom(self));
            }
            filled => filled?,
        }
        self.check_still_frozen()?;
        let Some(copy) = self.copy.take() else { return Ok(CopyOutcome::NoRoom(self)) };
        let layout = self.volume.location.layout();
        Ok(CopyOutcome::Copied(Box::new(Copied::Tree { name, layout, copy: Box::new(copy) })))
    }

    /// Returns the chunk that ends the archive.
    pub fn send(&self, chunks: &Sender<VolumeChunk>) -> Result<VolumeChunk, TransferError> {
        if let (Some(streamed), Some(contents)) = (&self.streamed, &self.contents) {
            let end = streamed.send_last_pass(&self.volume, &contents.root, chunks)?;
            self.check_still_frozen()?;
            return Ok(end);
        }
        let mut writer = ChunkWriter::new(self.volume.name(), chunks);
        let summary = match &self.contents {
            Some(contents) => archive::pack(&contents.root, self.volume.location.layout(), &mut writer)?,
            None => archive::pack_empty(&mut writer)?,
        };
        self.check_still_frozen()?;
        Ok(writer.finish(summary)?)
    }
}

impl Copied {
    /// On the disk that it takes room of.
    pub fn directory(&self) -> Option<&PathBuf> {
        match self {
            Self::Tree { copy, .. } => Some(&copy.directory),
            Self::LastPass { kept, .. } => kept.backlog.directory(),
        }
    }

    /// Returns the chunk that ends the archive.
    pub fn send(self, chunks: &Sender<VolumeChunk>) -> Result<VolumeChunk, TransferError> {
        match self {
            Self::Tree { name, layout, copy } => {
                let mut writer = ChunkWriter::new(&name, chunks);
                let summary = copy.spool.pack(layout, &mut writer)?;
                Ok(writer.finish(summary)?)
            }
            Self::LastPass { name, kept } => kept.send(&name, chunks),
        }
    }
}
