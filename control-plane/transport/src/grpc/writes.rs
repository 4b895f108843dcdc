//! Writes, however they come: each as a call of its own, or many in one call. A message in a call
//! that is open costs a fraction of a call, so who has many writes under way sends them so.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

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
use trellis_apiserver::ops::{Answer, ApiError, Effect, Ops, WriteOptions};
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

    pub(super) async fn create(&self, caller: &Caller, r: api::CreateRequest) -> Result<api::ObjectReply, Status> {
        let (target, mut options) = (target(&self.ops, r.key).await?, options(r.request_id, r.dry_run));
        let caller = &authorized_write(&self.ops, caller, "create", (&target, ""), &r.json).await?;
        self.ops.scope_request_id(caller, ["create", ""], &completed(&target, &r.json), &mut options);
        self.ops.create(caller, &target, &r.json, &options).await.map(reply).map_err(status)
    }

    pub(super) async fn apply(&self, caller: &Caller, r: api::ApplyRequest) -> Result<api::ObjectReply, Status> {
        let (target, mut options) = (target(&self.ops, r.key).await?, options(r.request_id, r.dry_run));
        let caller = &authorized_write(&self.ops, caller, "patch", (&target, ""), &r.json).await?;
        self.ops.scope_request_id(caller, ["apply", ""], &completed(&target, &r.json), &mut options);
        self.ops.apply(caller, &target, &r.json, &options).await.map(reply_with_outcome).map_err(status)
    }

    pub(super) async fn update(&self, caller: &Caller, r: api::UpdateRequest) -> Result<api::ObjectReply, Status> {
        let (target, mut options) = (target(&self.ops, r.key).await?, options(r.request_id, r.dry_run));
        let part = subresource(target.kind, &r.subresource).map_err(status)?;
        let caller = &authorized_write(&self.ops, caller, "update", (&target, part.name()), &r.json).await?;
        self.ops.scope_request_id(caller, ["update", part.name()], &completed(&target, &r.json), &mut options);
        self.ops.update(caller, &target, part, &r.json, &options).await.map(reply).map_err(status)
    }

    pub(super) async fn patch(&self, caller: &Caller, r: api::PatchRequest) -> Result<api::ObjectReply, Status> {
        let (target, mut options) = (target(&self.ops, r.key).await?, options(r.request_id, r.dry_run));
        let part = subresource(target.kind, &r.subresource).map_err(status)?;
        let caller = &authorized(&self.ops, caller, "patch", &target, part.name()).await?;
        audit::request_body(&r.merge_patch);
        self.ops.scope_request_id(caller, ["patch", part.name()], &target, &mut options);
        self.ops.patch(caller, &target, part, &r.merge_patch, &options).await.map(reply).map_err(status)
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
        if target.kind == Resource::Secret && self.ops.decide(caller, &access_to("get", &target, "")).await.is_none() {
            done.answer = Answer::of_gone(&target);
        }
        audit::response_body(&done.answer.json);
        Ok(api::DeleteReply { object: Some(object(done.answer)), removed: done.removed })
    }

    /// Each write under way takes as much memory as the largest of these: what is larger than a create is put aside.
    async fn any(&self, caller: &Caller, write: Option<Write>) -> Result<Outcome, Status> {
        match write {
            Some(Write::Create(r)) => self.create(caller, r).await.map(Outcome::Done),
            Some(Write::Apply(r)) => Box::pin(self.apply(caller, r)).await.map(Outcome::Done),
            Some(Write::Update(r)) => Box::pin(self.update(caller, r)).await.map(Outcome::Done),
            Some(Write::Patch(r)) => Box::pin(self.patch(caller, r)).await.map(Outcome::Done),
            Some(Write::Delete(r)) => Box::pin(self.delete(caller, r)).await.map(Outcome::Deleted),
            None => Err(status(ApiError::BadRequest("this member does not support this type of write".into()))),
        }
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
    let details = bytes::Bytes::copy_from_slice(status.details());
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
