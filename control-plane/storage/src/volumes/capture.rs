//! Reads volumes on several nodes as of one instant, through the agents' NodeCaptures service.
//!
//! No node thaws a Pod until every node has frozen its own. No copy can then hold the effect of a message that another
//! copy has not yet sent, so the volumes are as after a power cut of all nodes.

mod rounds;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{join_all, select_all};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};
use trellis_base::agents::AgentError;
use trellis_proto::api::capture_reply::Reply;
use trellis_proto::api::capture_step::{self, Step};
use trellis_proto::api::captured_volume::State;
use trellis_proto::api::node_captures_client::NodeCapturesClient;
use trellis_proto::api::{CaptureReply, CaptureStep, UnpackedSize};
use trellis_proto::export::{ExportReport, MAX_VOLUMES_PER_CAPTURE, PRECOPY_METADATA};
use trellis_proto::patience::stretched;

use self::rounds::Rounds;
use super::{Volume, VolumeError, VolumeOps, agent, node_of, placement};

/// Longer than an agent tries to freeze a container, and shorter than the others wait for the next step.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(25);
/// Other nodes' Pods may be frozen while a node sends its report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pods wait no longer than this for a transfer that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for local copies, which only take space.
const COPY_STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Why one volume of a capture cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unreadable(String);

impl<E: Into<VolumeError>> From<E> for Unreadable {
    fn from(error: E) -> Self {
        Self(error.into().to_string())
    }
}

/// An agent is too old for a capture, or a node has too many of the volumes.
#[derive(Debug)]
pub(crate) struct Unsupported;

/// How the volumes may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
    Archives,
    /// A node may still choose an archive for a volume.
    Passes,
}

/// What comes next of the volume that was asked for.
#[derive(Debug, PartialEq)]
pub(crate) enum Received {
    Data(Bytes),
    /// The piece has ended, and the volume has more.
    Continued,
    /// With the size of a volume that came in passes.
    Complete(Option<UnpackedSize>),
}

/// The piece that a node is sending.
enum Piece {
    Archive,
    /// The volume is pending again after it.
    Pass {
        index: u32,
        volume: Pending,
    },
    LastPass,
    Preface,
}

/// One open call to an agent. Dropping it thaws that node's Pods.
struct Call {
    ops: VolumeOps,
    node: String,
    steps: mpsc::Sender<CaptureStep>,
    replies: Streaming<CaptureReply>,
    /// The volumes that are still to be sent, by their position in the call.
    pending: BTreeMap<u32, Pending>,
    /// The node has not answered `copy` yet.
    is_copying: bool,
    is_broken: bool,
}

struct Pending {
    name: String,
    state: State,
    in_passes: bool,
}

/// The volumes that a capture has lost, by name.
type Failures = BTreeMap<String, Unreadable>;

impl Call {
    async fn request(&mut self, step: Step) {
        // If the call has ended, reading its reply gives the reason.
        let _ = self.steps.send(CaptureStep { step: Some(step) }).await;
    }

    async fn reply(&mut self) -> Result<Reply, Unreadable> {
        let received = self.ops.unless_lost(&self.node, self.replies.message()).await?;
        let message = received.map_err(|status| AgentError::of_transfer(&self.node, status))?;
        Ok(message.and_then(|message| message.reply).ok_or(VolumeError::Truncated)?)
    }

    /// Takes the answer to a step other than `send`.
    fn record(&mut self, reply: Result<Reply, Unreadable>, failures: &mut Failures) {
        self.is_copying = false;
        let status = match reply {
            Ok(Reply::Status(status)) => status,
            Ok(_) => return self.fail(&VolumeError::Truncated.into(), failures),
            Err(cause) => return self.fail(&cause, failures),
        };
        self.pending.retain(|index, pending| {
            let reported = status.volumes.get(*index as usize).cloned().unwrap_or_default();
            pending.state = reported.state();
            pending.in_passes = reported.in_passes;
            if pending.state == State::Failed {
                failures.insert(pending.name.clone(), Unreadable(reported.error));
            }
            pending.state != State::Failed
        });
    }

    fn fail(&mut self, cause: &Unreadable, failures: &mut Failures) {
        self.is_broken = true;
        failures.extend(std::mem::take(&mut self.pending).into_values().map(|pending| (pending.name, cause.clone())));
    }

    fn find(&self, state: State) -> Option<u32> {
        self.pending.iter().find(|(_, pending)| pending.state == state).map(|(index, _)| *index)
    }
}

/// See the module. Call [`Self::precopy`], read each [`Self::next_pass`], call [`Self::prepare`] and [`Self::freeze`],
/// and then read each [`Self::next_volume`].
#[derive(Default)]
pub(crate) struct Capture {
    /// Each has volumes left to send.
    waiting: Vec<Call>,
    sending: Option<(Call, Piece)>,
    rounds: Rounds,
    /// Until then, no Pod waits for the capture.
    is_prepared: bool,
    /// The volume that was asked for last has no local copy.
    is_sending_directly: bool,
    failures: Failures,
    report: ExportReport,
}

impl VolumeOps {
    /// Keeps other transfers from volumes that have passed [`Self::admit_backup`].
    pub(crate) async fn hold_for_backup(&self, names: &[String], form: Form) -> Result<Capture, Unsupported> {
        let mut capture = Capture::default();
        let mut by_node: BTreeMap<String, Vec<Volume>> = BTreeMap::new();
        let synced = self.sync().await.map_err(Unreadable::from);
        let mut openings = Vec::new();
        for name in names {
            let volume = synced.clone().and_then(|()| Ok(self.readable(name)?));
            openings.push(async move { Ok::<_, Unreadable>(self.open(volume?, None).await?) });
        }
        // Keeps the disks on their nodes until the agents hold them.
        let opened = join_all(openings).await;
        for (name, outcome) in names.iter().zip(&opened) {
            match outcome.as_ref().map(|one| one.volume.clone()).map_err(Clone::clone) {
                Ok(volume) => by_node.entry(node_of(&volume).to_owned()).or_default().push(volume),
                Err(cause) => drop(capture.failures.insert(name.clone(), cause)),
            }
        }
        if by_node.values().any(|volumes| volumes.len() > MAX_VOLUMES_PER_CAPTURE) {
            return Err(Unsupported);
        }
        // One node after another, so that two backups never wait for each other.
        for (node, volumes) in by_node {
            match self.begin_capture(&node, &volumes, form).await {
                Ok(mut call) => {
                    let reply = call.reply().await;
                    call.record(reply, &mut capture.failures);
                    capture.waiting.push(call);
                }
                Err(VolumeError::Agent(AgentError::Unsupported { .. })) => return Err(Unsupported),
                Err(cause) => {
                    let cause = Unreadable::from(cause);
                    capture.failures.extend(volumes.iter().map(|volume| (volume.name().to_owned(), cause.clone())));
                }
            }
        }
        capture.end_failed_calls().await;
        Ok(capture)
    }

    async fn begin_capture(&self, node: &str, volumes: &[Volume], form: Form) -> Result<Call, VolumeError> {
        placement::check_capable(node, self.node(node).as_ref())?;
        let hold = capture_step::Hold {
            volumes: volumes.iter().map(agent::json).collect::<Result<_, _>>()?,
            passes: form == Form::Passes,
        };
        let (steps, sent) = mpsc::channel(1);
        let _ = steps.send(CaptureStep { step: Some(Step::Hold(hold)) }).await;
        let mut client = NodeCapturesClient::new(self.agents.of_node_for_bulk(node).await?);
        let describe = |status: Status| match status.code() {
            Code::Unimplemented => AgentError::of_newer_call(node, status),
            _ => AgentError::of_transfer(node, status),
        };
        let mut request = Request::new(ReceiverStream::new(sent));
        // Without it, an agent of release 0.9 expects only one `prepare`.
        request.metadata_mut().insert(PRECOPY_METADATA, 1_u32.into());
        let response = self.unless_lost(node, client.capture(request)).await?.map_err(describe)?;
        let pending = volumes.iter().map(|volume| Pending {
            name: volume.name().to_owned(),
            state: State::Held,
            in_passes: false,
        });
        Ok(Call {
            ops: self.clone(),
            node: node.to_owned(),
            steps,
            replies: response.into_inner(),
            pending: (0..).zip(pending).collect(),
            is_copying: false,
            is_broken: false,
        })
    }
}

impl Capture {
    /// The volumes that have failed since the last call, other than the one being sent.
    pub(crate) fn take_failures(&mut self) -> Failures {
        std::mem::take(&mut self.failures)
    }

    /// Lets the nodes make their local copies while the Pods run.
    pub async fn precopy(&mut self) {
        self.step_all(Step::Prepare(capture_step::Prepare {}), Duration::MAX).await;
    }

    /// Asks for the next pass over a volume whose Pods still run, and returns its name.
    pub(crate) async fn next_pass(&mut self) -> Option<String> {
        loop {
            let all = self.waiting.iter().flat_map(|call| call.pending.values());
            let in_passes = all.filter(|volume| volume.in_passes).map(|volume| volume.name.clone());
            let name = self.rounds.next_volume(|| in_passes.collect())?;
            // It may have failed since its round began.
            let Some((position, index)) = self.locate(&name) else { continue };
            let volume = self.waiting[position].pending.remove(&index)?;
            let mut call = self.waiting.remove(position);
            call.request(Step::Pass(capture_step::Pass { index })).await;
            self.sending = Some((call, Piece::Pass { index, volume }));
            return Some(name);
        }
    }

    /// The position of a pending volume's call, and its index there.
    fn locate(&self, name: &str) -> Option<(usize, u32)> {
        self.waiting.iter().enumerate().find_map(|(position, call)| {
            let (index, _) = call.pending.iter().find(|(_, volume)| volume.name == name)?;
            Some((position, *index))
        })
    }

    /// Keeps containers from starting on the volumes.
    pub async fn prepare(&mut self) {
        self.is_prepared = true;
        self.step_all(Step::Prepare(capture_step::Prepare {}), Duration::MAX).await;
    }

    /// Freezes the Pods on all nodes, and only then lets the nodes copy and thaw.
    pub async fn freeze(&mut self) {
        self.step_all(Step::Freeze(capture_step::Freeze {}), stretched(FREEZE_TIMEOUT)).await;
        for call in &mut self.waiting {
            call.request(Step::Copy(capture_step::Copy {})).await;
            call.is_copying = true;
        }
    }

    async fn step_all(&mut self, step: Step, limit: Duration) {
        let step = &step;
        let asked = self.waiting.iter_mut().map(|call| async move {
            call.request(step.clone()).await;
            let late = Unreadable(format!("node {} did not freeze its Pods within {} s", call.node, limit.as_secs()));
            timeout(limit, call.reply()).await.unwrap_or(Err(late))
        });
        let replies = join_all(asked).await;
        for (call, reply) in self.waiting.iter_mut().zip(replies) {
            call.record(reply, &mut self.failures);
        }
        self.end_failed_calls().await;
    }

    async fn end_failed_calls(&mut self) {
        let failed: Vec<Call> = self.waiting.extract_if(.., |call| call.pending.is_empty()).collect();
        for call in failed.into_iter().filter(|call| !call.is_broken) {
            self.finish(call).await;
        }
    }

    /// Asks for the next volume, and returns its name. Those that keep Pods frozen come first, and local copies last.
    pub(crate) async fn next_volume(&mut self) -> Option<String> {
        let (position, index) = loop {
            let first = |state| {
                let mut ready = self.waiting.iter().enumerate().filter(|(_, call)| !call.is_copying);
                ready.find_map(|(position, call)| Some((position, call.find(state)?)))
            };
            if let Some(frozen) = first(State::Frozen) {
                break frozen;
            }
            if !self.waiting.iter().any(|call| call.is_copying) {
                break first(State::Held).or_else(|| first(State::Copied))?;
            }
            self.until_one_has_copied().await;
        };
        let Pending { name, state, in_passes } = self.waiting[position].pending.remove(&index)?;
        let mut call = self.waiting.remove(position);
        call.request(Step::Send(capture_step::Send { index })).await;
        self.sending = Some((call, if in_passes { Piece::LastPass } else { Piece::Archive }));
        self.is_sending_directly = state != State::Copied;
        Some(name)
    }

    async fn until_one_has_copied(&mut self) {
        let copying = self.waiting.iter_mut().enumerate().filter(|(_, call)| call.is_copying);
        let replies = copying.map(|(position, call)| call.reply().map(move |reply| (position, reply)).boxed());
        let (position, reply) = select_all(replies).await.0;
        self.waiting[position].record(reply, &mut self.failures);
        self.end_failed_calls().await;
    }

    /// The next part of what [`Self::next_pass`] or [`Self::next_volume`] asked for.
    pub(crate) async fn next_chunk(&mut self) -> Result<Received, Unreadable> {
        let others_are_frozen = self.waiting.iter().any(|call| call.find(State::Frozen).is_some());
        let limit = if others_are_frozen { stretched(STALL_TIMEOUT) } else { Duration::MAX };
        let (mut call, piece) = self.sending.take().ok_or(VolumeError::Truncated)?;
        let reply = timeout(limit, call.reply()).await;
        let silent = || Unreadable(format!("node {} made no progress for {} s", call.node, limit.as_secs()));
        let outcome = match reply.unwrap_or_else(|_| Err(silent())) {
            Ok(Reply::Chunk(chunk)) => match (chunk.end, piece) {
                (None, piece) => {
                    self.sending = Some((call, piece));
                    return Ok(Received::Data(chunk.data));
                }
                (Some(_), Piece::LastPass) => {
                    self.sending = Some((call, Piece::Preface));
                    return Ok(Received::Continued);
                }
                (Some(end), Piece::Pass { index, volume }) => {
                    self.rounds.count(end.archive_bytes);
                    call.pending.insert(index, volume);
                    Ok(Received::Continued)
                }
                (Some(end), Piece::Preface) => {
                    Ok(Received::Complete(Some(UnpackedSize { bytes: end.archive_bytes, inodes: end.entries })))
                }
                (Some(_), Piece::Archive) => Ok(Received::Complete(None)),
            },
            Ok(Reply::Error(error)) => Err(Unreadable(error)),
            broken => {
                let cause = broken.err().unwrap_or_else(|| VolumeError::Truncated.into());
                call.fail(&cause, &mut self.failures);
                return Err(cause);
            }
        };
        if call.pending.is_empty() {
            self.finish(call).await;
        } else {
            self.waiting.push(call);
        }
        outcome
    }

    async fn finish(&mut self, Call { steps, mut replies, .. }: Call) {
        drop(steps);
        let report = timeout(stretched(REPORT_TIMEOUT), ExportReport::from_trailers(&mut replies)).await;
        self.report.merge(report.unwrap_or_default());
    }

    /// How long the capture may wait for whoever takes the archives.
    pub(crate) fn stall_timeout(&self) -> Duration {
        let is_held = |call: &Call| call.is_copying || call.find(State::Frozen).or(call.find(State::Held)).is_some();
        let sending = self.sending.as_ref().map(|(call, _)| call);
        let holds_pods = self.is_sending_directly || self.waiting.iter().chain(sending).any(is_held);
        if self.is_prepared && holds_pods { STALL_TIMEOUT } else { COPY_STALL_TIMEOUT }
    }

    pub(crate) fn into_report(self) -> ExportReport {
        self.report
    }
}
