//! What members say to each other: the types of [`format`](super::format) in postcard, behind a format byte.

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint};
use serde::{Serialize, de::DeserializeOwned};
use tonic::Status;
use trellis_proto::peer::{RaftMessage, ReportNetworkRequest, UnroutedPeer};

use super::config::{Entry, TypeConfig};
use super::format::messages::{CONFLICT_HINT, Complaint};
use super::format::{Encoded, LogId};
use super::types::{MemberError, NetworkReport};

const FORMAT: u8 = 1;
/// Largest message accepted from a member: a transaction at its limit, and room.
pub(super) const MAX_MESSAGE: usize = 32 * 1024 * 1024;

/// Encodes a message. Refuses only what postcard cannot express, which none of ours is.
pub(super) fn encode(message: &impl Serialize) -> Result<Bytes, Status> {
    encode_into(message, Vec::with_capacity(64))
}

fn encode_into(message: &impl Serialize, mut out: Vec<u8>) -> Result<Bytes, Status> {
    out.push(FORMAT);
    let out = postcard::to_io(message, out)
        .map_err(|e| Status::internal(format!("a message to a member cannot be encoded: {e}")))?;
    Ok(Bytes::from(out))
}

/// Decodes a message.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Status> {
    decode_front(bytes).map(|(message, _)| message)
}

pub(super) fn decode_as<T: Encoded>(bytes: &[u8]) -> Result<T, Status> {
    decode(bytes).map(T::from_format)
}

/// Also returns the bytes after the message, which a release that does not expect them ignores.
pub(super) fn decode_front<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), Status> {
    match bytes.split_first() {
        Some((&FORMAT, rest)) => postcard::take_from_bytes(rest)
            .map_err(|e| Status::invalid_argument(format!("a member's message does not decode: {e}"))),
        Some((other, _)) => Err(Status::unimplemented(format!(
            "a member's message has format {other}, this member reads {FORMAT}: update it"
        ))),
        None => Err(Status::invalid_argument("a member's message is empty")),
    }
}

pub(super) fn network_report(node: &str, report: &NetworkReport) -> ReportNetworkRequest {
    let peers = report.unrouted.iter().cloned();
    ReportNetworkRequest {
        node: node.to_owned(),
        applied_revision: report.applied_revision,
        network: report.network.clone(),
        unrouted_peers: peers.map(|(node, address)| UnroutedPeer { node, address }).collect(),
    }
}

impl From<ReportNetworkRequest> for NetworkReport {
    fn from(r: ReportNetworkRequest) -> Self {
        let unrouted = r.unrouted_peers.into_iter().map(|p| (p.node, p.address)).collect();
        Self { applied_revision: r.applied_revision, network: r.network, unrouted }
    }
}

pub(super) fn message(payload: &impl Serialize) -> Result<RaftMessage, Status> {
    Ok(RaftMessage { payload: encode(payload)? })
}

/// Entries for a follower, in memory that is large enough from the beginning.
pub(super) fn append(request: &AppendEntriesRequest<TypeConfig>) -> Result<RaftMessage, Status> {
    // A membership is larger than this; there are few, and the memory grows.
    const REST: usize = 64;
    let entry = |e: &Entry| match &e.payload {
        EntryPayload::Normal(command) => command.0.len() + REST,
        _ => REST,
    };
    let size = REST + request.entries.iter().map(entry).sum::<usize>();
    Ok(RaftMessage { payload: encode_into(&request.to_format(), Vec::with_capacity(size))? })
}

pub(super) fn append_reply(
    reply: &AppendResult<TypeConfig>,
    complaint: Option<Complaint>,
) -> Result<RaftMessage, Status> {
    if let Err(AppendError::Conflict { hint: Some(hint), .. }) = reply {
        let log_ids: Vec<LogId> = hint.log_ids.iter().map(Encoded::to_format).collect();
        return message(&(reply.to_format(), CONFLICT_HINT, log_ids));
    }
    match complaint {
        Some(complaint) => message(&(reply.to_format(), complaint)),
        None => message(&reply.to_format()),
    }
}

pub(super) fn decode_append_reply(bytes: &[u8]) -> Result<(AppendResult<TypeConfig>, Option<Complaint>), Status> {
    let (reply, rest) = decode_front(bytes)?;
    let mut reply: AppendResult<TypeConfig> = Encoded::from_format(reply);
    if let Err(AppendError::Conflict { hint, .. }) = &mut reply
        && let Ok((CONFLICT_HINT, log_ids)) = postcard::from_bytes::<(u8, Vec<LogId>)>(rest)
    {
        *hint = Some(ConflictHint::new(log_ids.into_iter().map(Encoded::from_format).collect()));
    }
    Ok((reply, postcard::from_bytes(rest).ok()))
}

/// Marks "I am not the leader, nothing was done": the one refusal after which any call may be
/// repeated elsewhere.
pub(super) fn not_leader(why: impl std::fmt::Display) -> Status {
    Status::failed_precondition(format!("not the leader: {why}"))
}

pub(super) fn is_not_leader(status: &Status) -> bool {
    status.code() == tonic::Code::FailedPrecondition && status.details().is_empty()
}

/// Puts a refused membership change into a status, whole.
pub(super) fn member_status(error: &MemberError) -> Status {
    let details = encode(error).unwrap_or_default();
    Status::with_details(tonic::Code::FailedPrecondition, error.to_string(), details)
}

pub(super) fn member_error(status: &Status) -> Option<MemberError> {
    if status.details().is_empty() {
        return None;
    }
    decode(status.details()).ok()
}
