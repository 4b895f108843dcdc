//! One volume of a capture. Volumes share their Pods and locks, so a Pod thaws when its last volume is dropped.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Instant;

use tokio::sync::mpsc::Sender;
use trellis_model::storage;
use trellis_proto::api::VolumeChunk;
use trellis_proto::export::ExportReport;

use crate::departure;
use crate::layout::Layout;
use crate::store::{Contents, Store};
use crate::transfer::archive::{self, ArchiveError};
use crate::transfer::chunks::ChunkWriter;
use crate::transfer::context::Context;
use crate::transfer::error::TransferError;
use crate::transfer::freeze::Frozen;
use crate::transfer::gate::Lock;
use crate::transfer::local_copy::{LocalCopy, Plan};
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

/// A volume on which no container can start.
pub(super) struct Held {
    pub volume: Volume,
    /// `None` before [`Held::open`], and if no Pod has used the volume yet.
    pub contents: Option<Contents>,
    pub size: archive::Size,
    /// Still empty.
    pub copy: Option<LocalCopy>,
    // Dropped before the locks, so that the Pods thaw first.
    pods: Vec<Arc<HeldPod>>,
    _locks: Vec<Arc<Lock>>,
}

/// A volume's contents at the time of the freeze.
pub(super) struct Copied {
    name: String,
    layout: Option<Layout>,
    pub copy: LocalCopy,
}

pub(super) enum CopyOutcome {
    Copied(Copied),
    NoRoom(Box<Held>),
}

impl Held {
    pub fn new(volume: Volume, pods: Vec<Arc<HeldPod>>, locks: Vec<Arc<Lock>>) -> Self {
        Self { volume, contents: None, size: archive::Size::default(), copy: None, pods, _locks: locks }
    }

    pub fn users(&self) -> BTreeSet<User> {
        self.pods.iter().map(|pod| pod.user.clone()).collect()
    }

    pub fn has_frozen_pods(&self) -> bool {
        self.pods.iter().any(|pod| pod.active_freeze().is_some())
    }

    pub fn open(&mut self, ctx: &Context) -> Result<(), TransferError> {
        let Volume { object, location } = &self.volume;
        let has_left = departure::destination(&Store::new(&ctx.data_dir), object)?.is_some();
        let is_new = !location.exists() && storage::directory_state(object).is_empty();
        if is_new && !has_left {
            return Ok(());
        }
        let contents = self.contents.insert(location.contents()?);
        if !self.pods.is_empty() {
            // The Pods are still running and can make this fail. The copy checks its space as it grows, too.
            self.size = archive::measure(&contents.root).unwrap_or_default();
        }
        Ok(())
    }

    /// A volume without Pods needs no copy.
    pub fn plan_copy(&mut self, ctx: &Context, plan: &mut Plan) {
        if let Some(contents) = self.contents.as_ref().filter(|_| !self.pods.is_empty()) {
            self.copy = plan.place(ctx, &contents.root, self.size, self.volume.location.file_system());
        }
    }

    pub fn freeze(&self, ctx: &Arc<Context>, report: &SharedReport) -> Result<(), TransferError> {
        self.pods.iter().try_for_each(|pod| pod.freeze(ctx, report))
    }

    fn check_still_frozen(&self) -> Result<(), TransferError> {
        self.pods.iter().filter_map(|pod| pod.active_freeze()).try_for_each(|freeze| freeze.frozen.check())
    }

    pub fn copy_locally(
        mut self: Box<Self>,
        ctx: &Context,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<CopyOutcome, TransferError> {
        let (Some(mut copy), Some(contents)) = (self.copy.take(), &self.contents) else {
            return Ok(CopyOutcome::NoRoom(self));
        };
        match copy.fill(ctx, &contents.root, is_cancelled) {
            Err(ArchiveError::Spool(error)) if !is_cancelled() => {
                tracing::warn!(%error, "cannot finish a local copy; sending the volume while its Pods are frozen");
                return Ok(CopyOutcome::NoRoom(self));
            }
            filled => filled?,
        }
        self.check_still_frozen()?;
        let (name, layout) = (self.volume.name().to_owned(), self.volume.location.layout());
        Ok(CopyOutcome::Copied(Copied { name, layout, copy }))
    }

    /// Returns the chunk that ends the archive.
    pub fn send(&self, chunks: &Sender<VolumeChunk>) -> Result<VolumeChunk, TransferError> {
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
    /// Returns the chunk that ends the archive.
    pub fn send(self, chunks: &Sender<VolumeChunk>) -> Result<VolumeChunk, TransferError> {
        let mut writer = ChunkWriter::new(&self.name, chunks);
        let summary = self.copy.spool.pack(self.layout, &mut writer)?;
        Ok(writer.finish(summary)?)
    }
}
