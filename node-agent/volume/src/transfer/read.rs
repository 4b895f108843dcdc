//! Sends volumes as archives: those of one node in one go, or step by step together with other nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt as _};
use tokio::sync::mpsc::Sender;
use tonic::Status;
use trellis_proto::api::capture_reply::Reply;
use trellis_proto::api::capture_step::Step;
use trellis_proto::api::{CaptureReply, CaptureStep, VolumeChunk};
use trellis_proto::export::ExportReport;
use trellis_proto::file::FileError;
use trellis_proto::patience::stretched;

use super::capture::{Capture, STALL_TIMEOUT};
use super::chunks;
use super::context::Context;
use super::error::{TransferError, blocking};
use super::volume::Volume;
use crate::departure;
use crate::store::Store;

/// A volume without a local copy waits no longer than this while the caller reads other nodes.
const TURN_TIMEOUT: Duration = Duration::from_secs(3600);

/// For passes over other volumes, and for the Pods of a move to stop. A broken connection ends the wait earlier.
pub(super) const PASS_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// A node that has waited this long for the others copies the changes of that time before it freezes.
const CATCH_UP_AFTER: Duration = Duration::from_secs(1);

/// What to do about the Pods that use a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Users {
    Freeze,
    Refuse,
}

/// How the volumes of a capture may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Archives,
    Passes,
}

/// Fails as soon as one of the volumes does.
pub(super) async fn read(
    ctx: Arc<Context>,
    volumes: Vec<Volume>,
    policy: Users,
    out: Sender<VolumeChunk>,
) -> Result<ExportReport, TransferError> {
    let count = volumes.len();
    let mut capture = Capture::hold(Arc::clone(&ctx), volumes.clone()).await;
    capture.check()?;
    if policy == Users::Freeze {
        capture.precopy(&out).await?;
    }
    capture.hold_pods().await?;
    capture.check()?;
    if policy == Users::Refuse {
        blocking(move || begin_departure(&ctx, &volumes)).await?;
    }
    capture.prepare().await?;
    capture.check()?;
    if out.is_closed() {
        return Err(TransferError::Disconnected);
    }
    capture.freeze().await?;
    capture.check()?;
    capture.copy(&out).await?;
    for index in 0..count {
        capture.check()?;
        capture.send(index, &out).await?;
    }
    Ok(capture.report())
}

pub(super) fn begin_departure(ctx: &Context, volumes: &[Volume]) -> Result<(), TransferError> {
    for volume in volumes {
        if let Some(pod) = volume.users(ctx)?.into_iter().min() {
            return Err(TransferError::InUse(pod.name));
        }
    }
    volumes.iter().try_for_each(|volume| volume.location.check_no_submounts())?;
    let store = Store::new(&ctx.data_dir);
    volumes.iter().try_for_each(|volume| departure::record_target(&store, &volume.object))?;
    // A power cut must not bring back a stopped Pod's files: it would start again, on a copy that is obsolete by then.
    let synced = std::fs::File::open(&ctx.data_dir).and_then(|directory| Ok(rustix::fs::syncfs(directory)?));
    Ok(synced.map_err(FileError::io(&ctx.data_dir))?)
}

/// Serves `NodeCaptures.Capture` from its first step on. A volume that fails does not affect the others.
pub(super) async fn read_in_steps(
    ctx: Arc<Context>,
    volumes: Vec<Volume>,
    form: Form,
    mut steps: impl Stream<Item = Result<CaptureStep, Status>> + Unpin,
    out: Sender<CaptureReply>,
) -> Result<ExportReport, TransferError> {
    const OUT_OF_ORDER: TransferError = TransferError::BadRequest("the steps of the capture are out of order");
    let reply = |reply| chunks::send(&out, CaptureReply { reply: Some(reply) }, STALL_TIMEOUT);
    let mut capture = Capture::hold(ctx, volumes).await;
    if form == Form::Passes {
        capture.allow_passes();
    }

    reply(Reply::Status(capture.status())).await?;
    let Some(Step::Prepare(_)) = next(&mut capture, &mut steps, TURN_TIMEOUT).await? else { return Err(OUT_OF_ORDER) };
    capture.precopy(&out).await?;
    let finished = Instant::now();
    reply(Reply::Status(capture.status())).await?;
    loop {
        let index = match next(&mut capture, &mut steps, PASS_TIMEOUT).await? {
            Some(Step::Pass(pass)) => pass.index as usize,
            Some(Step::Prepare(_)) => break,
            Some(_) => return Err(OUT_OF_ORDER),
            None => return Ok(capture.report()),
        };
        match capture.send_pass(index, &out).await {
            Ok(()) => {}
            Err(error) if error.ends_call() => return Err(error),
            Err(error) => reply(Reply::Error(error.to_string())).await?,
        }
    }
    if finished.elapsed() >= CATCH_UP_AFTER {
        capture.pass(&out).await?;
    }
    capture.hold_pods().await?;
    capture.prepare().await?;

    reply(Reply::Status(capture.status())).await?;
    let Some(Step::Freeze(_)) = next(&mut capture, &mut steps, TURN_TIMEOUT).await? else { return Err(OUT_OF_ORDER) };
    capture.freeze().await?;

    reply(Reply::Status(capture.status())).await?;
    let Some(Step::Copy(_)) = next(&mut capture, &mut steps, stretched(STALL_TIMEOUT)).await? else {
        return Err(OUT_OF_ORDER);
    };
    capture.copy(&out).await?;

    reply(Reply::Status(capture.status())).await?;
    loop {
        let index = match next(&mut capture, &mut steps, TURN_TIMEOUT).await {
            Ok(Some(Step::Send(send))) => send.index as usize,
            Ok(Some(_)) => return Err(OUT_OF_ORDER),
            Ok(None) => return Ok(capture.report()),
            // Copies only take space, and give it up when it is needed.
            Err(TransferError::Stalled(_)) if !capture.holds_any() => continue,
            Err(error) => return Err(error),
        };
        match capture.send(index, &out).await {
            Ok(()) => {}
            Err(error) if error.ends_call() => return Err(error),
            Err(error) => reply(Reply::Error(error.to_string())).await?,
        }
    }
}

/// `None` if the caller is done with the node and it holds nothing more.
async fn next(
    capture: &mut Capture,
    steps: &mut (impl Stream<Item = Result<CaptureStep, Status>> + Unpin),
    timeout: Duration,
) -> Result<Option<Step>, TransferError> {
    match capture.supervise(tokio::time::timeout(timeout, steps.next())).await {
        Ok(Some(Ok(CaptureStep { step: Some(step) }))) => Ok(Some(step)),
        Ok(Some(Ok(_))) => Err(TransferError::BadRequest("unknown step of a capture")),
        Ok(None) if !capture.holds_any() => Ok(None),
        Ok(None | Some(Err(_))) => Err(TransferError::Disconnected),
        Err(_) => Err(TransferError::Stalled(timeout.as_secs())),
    }
}
