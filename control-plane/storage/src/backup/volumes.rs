//! Sends the volumes of one backup group.

use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::timeout;
use trellis_backup::format::COPIED_WITH_GROUP;
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupVolume, BackupVolumeEnd};
use trellis_proto::export::ExportReport;

use super::BackupError;
use super::inventory::{self, Group};
use super::stream::{Source, send};
use crate::volumes::capture::{Capture, Form, Received, Unsupported};
use crate::volumes::{VolumeError, VolumeOps};

pub(super) struct GroupSender<'a> {
    pub source: &'a Source,
    pub volume_ops: &'a VolumeOps,
    pub skip_unavailable: bool,
    pub form: Form,
    pub out: &'a mpsc::Sender<Part>,
}

impl GroupSender<'_> {
    pub async fn send(&self, group: &Group) -> Result<ExportReport, BackupError> {
        let names: Vec<String> = group.volumes().map(|id| id.name.clone()).collect();
        match self.volume_ops.hold_for_backup(&names, self.form).await {
            Ok(capture) => self.send_captured(group, capture).await,
            Err(Unsupported) => self.send_separately(group).await,
        }
    }

    async fn send_captured(&self, group: &Group, mut capture: Capture) -> Result<ExportReport, BackupError> {
        // A backup that must fail does so before it freezes anything.
        let mut left_out = self.failures(group, &mut capture)?;
        capture.precopy().await;
        loop {
            left_out.extend(self.failures(group, &mut capture)?);
            let Some(id) = capture.next_pass().await.and_then(|name| group.find(&name)) else { break };
            self.send_piece(id, &mut capture).await?;
        }
        capture.prepare().await;
        left_out.extend(self.failures(group, &mut capture)?);
        capture.freeze().await;
        loop {
            let next = capture.next_volume().await;
            left_out.extend(self.failures(group, &mut capture)?);
            let Some(id) = next.and_then(|name| group.find(&name)) else { break };
            while self.send_piece(id, &mut capture).await? == State::Continued {}
        }
        for (id, end) in left_out {
            send(self.out, Part::Volume(id)).await?;
            send(self.out, Part::VolumeEnd(end)).await?;
        }
        Ok(capture.into_report())
    }

    /// Returns how the piece has ended.
    async fn send_piece(&self, id: &BackupVolume, capture: &mut Capture) -> Result<State, BackupError> {
        self.deliver(Part::Volume(id.clone()), capture.stall_timeout()).await?;
        let end = loop {
            match capture.next_chunk().await {
                Ok(Received::Data(data)) => self.deliver(Part::VolumeData(data), capture.stall_timeout()).await?,
                Ok(Received::Continued) => break inventory::end(State::Continued, ""),
                Ok(Received::Complete(size)) => {
                    break BackupVolumeEnd { size, ..inventory::end(State::Included, COPIED_WITH_GROUP) };
                }
                Err(cause) => break self.leave_out(id, &cause)?,
            }
        };
        let state = end.state();
        self.deliver(Part::VolumeEnd(end), capture.stall_timeout()).await?;
        Ok(state)
    }

    /// A stalled receiver says nothing about a volume, so it fails the backup even if volumes may be skipped.
    async fn deliver(&self, part: Part, limit: Duration) -> Result<(), BackupError> {
        timeout(limit, send(self.out, part)).await.unwrap_or(Err(BackupError::ReceiverStalled(limit)))
    }

    fn failures(
        &self,
        group: &Group,
        capture: &mut Capture,
    ) -> Result<Vec<(BackupVolume, BackupVolumeEnd)>, BackupError> {
        let failures = capture.take_failures();
        let failed = failures.iter().filter_map(|(name, cause)| Some((group.find(name)?, cause)));
        failed.map(|(id, cause)| Ok((id.clone(), self.leave_out(id, cause)?))).collect()
    }

    /// How the backup records a volume that could not be read, unless that fails the backup.
    fn leave_out(&self, id: &BackupVolume, cause: &impl ToString) -> Result<BackupVolumeEnd, BackupError> {
        if self.source.was_deleted(&id.name) {
            return Ok(inventory::end(State::Deleted, ""));
        }
        let end = inventory::end(State::Unavailable, cause.to_string());
        if self.skip_unavailable { Ok(end) } else { Err(BackupError::VolumesUnavailable(vec![(id.clone(), end)])) }
    }

    /// Only volumes that share a Pod show the same instant.
    async fn send_separately(&self, group: &Group) -> Result<ExportReport, BackupError> {
        let exports = group.exports();
        let detail = if exports.len() == 1 { COPIED_WITH_GROUP } else { "" };
        let mut report = ExportReport::default();
        for volumes in exports {
            let (index, mut begun, cause) = match self.export(volumes, detail).await {
                Ok(exported) => {
                    report.merge(exported);
                    continue;
                }
                Err(ExportError::Send(error)) => return Err(error),
                Err(ExportError::Read { index, begun, cause }) => (index, begun, cause),
            };
            // Reading the rest under another freeze would not show the same instant.
            for id in &volumes[index..] {
                let end = self.leave_out(id, &cause)?;
                if !std::mem::take(&mut begun) {
                    send(self.out, Part::Volume(id.clone())).await?;
                }
                send(self.out, Part::VolumeEnd(end)).await?;
            }
        }
        Ok(report)
    }

    async fn export(&self, volumes: &[BackupVolume], detail: &str) -> Result<ExportReport, ExportError> {
        let names: Vec<String> = volumes.iter().map(|id| id.name.clone()).collect();
        let opened = self.volume_ops.export_for_backup(&names).await;
        let mut chunks = opened.map_err(|cause| ExportError::Read { index: 0, begun: false, cause })?;
        for (index, id) in volumes.iter().enumerate() {
            let failed = |cause| ExportError::Read { index, begun: true, cause };
            send(self.out, Part::Volume(id.clone())).await?;
            loop {
                let chunk = chunks.next().await.unwrap_or(Err(VolumeError::Truncated));
                let chunk = chunk.map_err(failed)?;
                if chunk.end.is_some() {
                    break;
                }
                send(self.out, Part::VolumeData(chunk.data)).await?;
            }
            // The node can still report that the freeze did not last.
            if index + 1 == volumes.len() {
                chunks.next().await.transpose().map_err(failed)?;
            }
            send(self.out, Part::VolumeEnd(inventory::end(State::Included, detail))).await?;
        }
        Ok(chunks.report().await)
    }
}

/// Why an export was not sent completely.
enum ExportError {
    /// The volumes before the one at `index` are complete. That one has begun, if `begun`.
    Read {
        index: usize,
        begun: bool,
        cause: VolumeError,
    },
    Send(BackupError),
}

impl From<BackupError> for ExportError {
    fn from(error: BackupError) -> Self {
        Self::Send(error)
    }
}
