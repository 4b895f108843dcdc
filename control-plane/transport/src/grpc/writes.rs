//! Writes, however they come: each as a call of its own, or many in one call. A message in a call
//! that is open costs a fraction of a call, so who has many writes under way sends them so.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use prost::Message;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use trellis_apiserver::audit;
use trellis_apiserver::auth::{Caller, access_to};
use trellis_apiserver::ops::admit::subresource;
use trellis_apiserver::ops::delete::DeleteArgs;
use trellis_apiserver::ops::{Action, Answer, ApiError, Call, Effect, Ops, PatchType, WriteOptions, WriteRequest};
use trellis_model::Resource;
use trellis_proto::api::{self, write_reply::Result as Outcome, write_request::Write};
use trellis_proto::server::PeerInfo;
use trellis_store::raft::Leadership;

use super::audited;
use super::login::{authorized, authorized_write, completed};
use super::oversize::named;
use super::resources::{object, reply, target};
use super::status::status;
use crate::limits::{Access, Calls, Client, Limits, Permit, Scheduler, refuse_replaced};
use crate::observer::grpc_outcome;

/// Writes of one stream at once: an eighth of what a client may have under way; more wait in the
/// connection, whose flow control holds the client up.
const AT_ONCE: usize = 128;

/// Decodes a write, does it, and encodes the answer. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Writes {
    ops: Ops,
}

#[derive(Clone, Copy, PartialEq)]
enum Method {
    Create,
    Apply,
    Update,
    Patch,
}

/// What the requests of Create, Apply, Update and Patch have in common.
pub(super) struct ObjectWrite {
    method: Method,
    key: Option<api::ObjectKey>,
    subresource: String,
    body: Bytes,
    request_id: String,
    dry_run: bool,
}

impl From<api::CreateRequest> for ObjectWrite {
    fn from(request: api::CreateRequest) -> Self {
        let api::CreateRequest { key, json, request_id, dry_run } = request;
        Self { method: Method::Create, key, subresource: String::new(), body: json, request_id, dry_run }
    }
}

impl From<api::ApplyRequest> for ObjectWrite {
    fn from(request: api::ApplyRequest) -> Self {
        let api::ApplyRequest { key, json, request_id, dry_run } = request;
        Self { method: Method::Apply, key, subresource: String::new(), body: json, request_id, dry_run }
    }
}

impl From<api::UpdateRequest> for ObjectWrite {
    fn from(request: api::UpdateRequest) -> Self {
        let api::UpdateRequest { key, subresource, json, request_id, dry_run } = request;
        Self { method: Method::Update, key, subresource, body: json, request_id, dry_run }
    }
}

impl From<api::PatchRequest> for ObjectWrite {
    fn from(request: api::PatchRequest) -> Self {
        let api::PatchRequest { key, subresource, merge_patch, request_id, dry_run } = request;
        Self { method: Method::Patch, key, subresource, body: merge_patch, request_id, dry_run }
    }
}

pub(super) fn options(request_id: String, dry_run: bool) -> WriteOptions {
    audited::dry_run(dry_run);
    WriteOptions { request_id, dry_run, ..WriteOptions::default() }
}

pub(super) fn reply_with_outcome(answer: Answer) -> api::ObjectReply {
    let outcome = match answer.effect {
        Effect::Created => api::ApplyOutcome::Created,
        Effect::Configured => api::ApplyOutcome::Configured,
        Effect::Unchanged => api::ApplyOutcome::Unchanged,
    };
    api::ObjectReply { outcome: outcome.into(), ..reply(answer) }
}

impl Writes {
    pub(super) fn new(ops: Ops) -> Self {
        Self { ops }
    }

    pub(super) async fn write(&self, caller: &Caller, write: ObjectWrite) -> Result<api::ObjectReply, Status> {
        let target = target(&self.ops, write.key).await?;
        let mut options = options(write.request_id, write.dry_run);
        let part = subresource(target.kind, &write.subresource).map_err(status)?;
        let (action, verb, scope) = match write.method {
            Method::Create => (Action::Create, "create", "create"),
            Method::Apply => (Action::ClientSideApply, "patch", "apply"),
            Method::Update => (Action::Replace(part), "update", "update"),
            Method::Patch => (Action::Patch(PatchType::Merge, part), "patch", "patch"),
        };
        // A patch does not name its object.
        let from_body = (write.method != Method::Patch).then(|| completed(&target, &write.body));
        let named = from_body.as_ref().unwrap_or(&target);
        let caller = authorized_write(&self.ops, caller, verb, (named, part.name()), &write.body).await?;
        self.ops.scope_request_id(&caller, [scope, part.name()], named, &mut options);
        let call = Call::new(&caller, &target, &options);
        let answer = self.ops.write(call, WriteRequest::new(action, &write.body)).await.map_err(status)?;
        Ok(if write.method == Method::Apply { reply_with_outcome(answer) } else { reply(answer) })
    }

    pub(super) async fn delete(&self, caller: &Caller, r: api::DeleteRequest) -> Result<api::DeleteReply, Status> {
        let (target, mut options) = (target(&self.ops, r.key).await?, options(r.request_id, r.dry_run));
        let args = DeleteArgs {
            grace_seconds: r.grace_period_seconds,
            uid: r.uid,
            revision: r.revision,
            orphan: r.orphan,
            foreground: r.foreground,
            ..DeleteArgs::default()
        };
        let caller = &authorized(&self.ops, caller, "delete", &target, "").await?;
        audit::deletion(&args);
        self.ops.scope_request_id(caller, ["delete", ""], &target, &mut options);
        let mut done = self.ops.delete(caller, &target, &args, &options).await.map_err(status)?;
        // Otherwise the right to delete a Secret, with a dry run, would be the right to read it.
        if target.kind == Resource::Secret
            && self.ops.auth().decide(caller, &access_to("get", &target, "")).await.is_none()
        {
            done.answer = Answer::of_gone(&target);
        }
        audit::response_body(&done.answer.json);
        Ok(api::DeleteReply { object: Some(object(done.answer)), removed: done.removed })
    }

    async fn any(&self, caller: &Caller, write: Option<Write>) -> Result<Outcome, Status> {
        let write: ObjectWrite = match write {
            Some(Write::Create(r)) => r.into(),
            Some(Write::Apply(r)) => r.into(),
            Some(Write::Update(r)) => r.into(),
            Some(Write::Patch(r)) => r.into(),
            // Boxed, or each write under way would take the memory of a delete.
            Some(Write::Delete(r)) => return Box::pin(self.delete(caller, r)).await.map(Outcome::Deleted),
            None => return Err(status(ApiError::BadRequest("this member does not support this type of write".into()))),
        };
        self.write(caller, write).await.map(Outcome::Done)
    }
}

/// Who sends a stream of writes, and its place among that client's streams.
struct Sender {
    writes: Writes,
    calls: Calls,
    scheduler: Scheduler,
    client: Client,
    caller: Caller,
    peer: Option<PeerInfo>,
    /// The stream's own entry.
    audit: Option<audit::Entry>,
    _place: Permit,
}

impl Sender {
    async fn write(&self, write: Option<Write>, places: Result<[Permit; 2], Status>) -> Result<Outcome, Status> {
        let _places = places?;
        refuse_replaced(&self.writes.ops, self.peer.as_ref()).await?;
        self.writes.any(&self.caller, write).await
    }

    async fn answer(&self, request: api::WriteRequest, places: Result<[Permit; 2], Status>) -> api::WriteReply {
        let mut ticket = self.scheduler.ticket(&self.client);
        let entry = self.audit.as_ref().map(audit::Entry::child);
        let writing = pin!(self.write(request.write, places));
        let done = audit::scope(entry.clone(), ticket.run(Access::Write, writing)).await.flatten();
        if let Some(entry) = entry {
            entry.complete(grpc_outcome(done.as_ref().err()));
        }
        let result = Some(done.unwrap_or_else(|s| Outcome::Refused(refusal(&s))));
        api::WriteReply { id: request.id, result, leads: None }
    }
}

fn refusal(status: &Status) -> api::Refusal {
    let details = Bytes::copy_from_slice(status.details());
    api::Refusal { code: status.code().into(), message: status.message().to_owned(), details }
}

/// Whether this member leads: at once, and whenever it changes. Ends with the member.
fn news(leadership: watch::Receiver<Leadership>) -> impl Stream<Item = api::WriteReply> + Send {
    let mut last = None;
    WatchStream::new(leadership).filter_map(move |now| {
        let changed = last != Some(now.is_leader);
        last = Some(now.is_leader);
        let said = changed.then(|| api::WriteReply { id: 0, result: None, leads: last });
        std::future::ready(said)
    })
}

/// The answers to a stream of writes, each when it is done, and news of the leadership. Ends with the stream, with
/// its error, or, with what is under way then, when this member is to stop.
pub(super) fn answers(
    writes: Writes,
    limits: Limits,
    (caller, peer, place): (Caller, Option<PeerInfo>, Permit),
    requests: Streaming<api::WriteRequest>,
    leadership: watch::Receiver<Leadership>,
    stop: CancellationToken,
) -> impl Stream<Item = Result<api::WriteReply, Status>> + Send {
    let (scheduler, client) = (limits.scheduler().clone(), Client::of(&caller));
    let sender = Arc::new(Sender {
        writes,
        calls: limits.of(caller.clone()),
        scheduler,
        client,
        caller,
        peer,
        audit: audit::current(),
        _place: place,
    });
    let answer = move |request: Result<api::WriteRequest, Status>| {
        // Each counts as the call that it would have been, from now on: it is there.
        let places = sender.calls.another(request.as_ref().map_or(0, Message::encoded_len));
        let sender = Arc::clone(&sender);
        async move { Ok(sender.answer(request.map_err(named)?, places).await) }
    };
    let mut answers = Box::pin(requests.take_until(stop.cancelled_owned()).map(answer).buffer_unordered(AT_ONCE));
    let mut news = Box::pin(news(leadership));
    stream::poll_fn(move |cx| {
        // The answers' end is the stream's.
        if let ready @ Poll::Ready(_) = answers.poll_next_unpin(cx) {
            return ready;
        }
        match news.poll_next_unpin(cx) {
            Poll::Ready(Some(reply)) => Poll::Ready(Some(Ok(reply))),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    })
}
