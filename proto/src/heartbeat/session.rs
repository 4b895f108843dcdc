//! The heartbeats to one member.

use std::collections::VecDeque;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::pace::{Backoff, Pace, Step};
use super::{Confirmation, Driver, MAX_CONFIRMATIONS, MAX_FENCED_PODS, Question, Renewal, Urgency, better_member};
use crate::api::heartbeats_client::HeartbeatsClient;
use crate::api::{FenceConfirmation, HeartbeatReply, HeartbeatRequest};
use crate::client::Connection;
use crate::patience::stretched;

/// How often a node that has left the member on its own machine tries it again.
const LOCAL_RETRY: Duration = Duration::from_secs(5);
/// Heartbeats that the connection has not taken yet.
const SEND_QUEUE: usize = 32;

pub(super) enum End {
    Failed(Status),
    LocalMemberIsBack(String),
}

/// The questions of one heartbeat.
struct Asked {
    sequence: u64,
    /// Before the heartbeat was sent.
    at: Instant,
    questions: Vec<Question>,
}

impl Asked {
    fn answer(self, confirmation: &FenceConfirmation) {
        if confirmation.sequence != self.sequence || confirmation.states.len() != self.questions.len() {
            return;
        }
        for (question, state) in self.questions.into_iter().zip(&confirmation.states) {
            let state = (*state).try_into().unwrap_or_default();
            let _ = question.answer.send(Ok(Confirmation { state, asked: self.at }));
        }
    }
}

fn open(
    channel: Channel,
    requests: impl Stream<Item = HeartbeatRequest> + Send + 'static,
) -> impl Stream<Item = Result<HeartbeatReply, Status>> + Send + Unpin {
    let call = async move { HeartbeatsClient::new(channel).stream(requests).await.map(Response::into_inner) };
    stream::once(call).try_flatten().boxed()
}

impl Driver {
    /// `failing` is cleared by the first renewal.
    pub(super) async fn session(&mut self, member: &str, backoff: &mut Backoff, failing: &mut bool) -> End {
        let channel = match self.api.heartbeat_channel(member) {
            Ok(channel) => channel,
            Err(status) => return End::Failed(status),
        };
        let local = local_member_returns(self.api.clone(), member, self.instance.clone());
        let mut link = Link { member, failing, followed: false };
        tokio::select! {
            status = self.stream(channel, &mut link, backoff) => End::Failed(status),
            local = local => End::LocalMemberIsBack(local),
        }
    }

    async fn stream(&mut self, channel: Channel, link: &mut Link<'_>, backoff: &mut Backoff) -> Status {
        let (requests, queued) = mpsc::channel(SEND_QUEUE);
        let mut replies = open(channel, ReceiverStream::new(queued));
        let mut pace = Pace::new(backoff, Instant::now());
        let mut unasked: Vec<Question> = Vec::new();
        let mut asked: VecDeque<Asked> = VecDeque::new();
        let mut sequence = 0;
        // Questions stay queued until the member has shown that it can answer them.
        let mut is_open = false;
        loop {
            let has_room = is_open && unasked.len() < MAX_FENCED_PODS && asked.len() < MAX_CONFIRMATIONS;
            tokio::select! {
                biased;
                reply = replies.next() => {
                    let reply = match reply {
                        Some(Ok(reply)) => reply,
                        Some(Err(status)) => return status,
                        None => return Status::unavailable("the member ended the heartbeat stream"),
                    };
                    let now = Instant::now();
                    is_open = true;
                    pace.on_reply();
                    if let Some(grant) = reply.grant {
                        let ttl = Duration::from_millis(grant.ttl_millis);
                        pace.on_grant(ttl, now);
                        self.renewed(link, ttl, grant.min_applied_revision);
                    }
                    if let Some(confirmation) = &reply.confirmation && let Some(oldest) = asked.pop_front() {
                        oldest.answer(confirmation);
                        pace.on_confirmation();
                        pace.awaits_confirmations(asked.len(), now);
                    }
                    if reply.probe {
                        pace.send_now(now);
                    }
                }
                Some(question) = self.questions.recv(), if has_room => {
                    match question.urgency {
                        Urgency::Now => pace.send_now(Instant::now()),
                        Urgency::NextHeartbeat => pace.send_soon(Instant::now()),
                    }
                    unasked.push(question);
                }
                () = tokio::time::sleep_until(pace.deadline().into()) => {
                    let now = Instant::now();
                    match pace.on_timer(now) {
                        Step::Wait => continue,
                        Step::GiveUp(why) => return Status::deadline_exceeded(why),
                        Step::Send => sequence += 1,
                    }
                    let request = HeartbeatRequest {
                        sequence,
                        instance: self.instance.clone(),
                        network: self.report.lock().unwrap_or_else(PoisonError::into_inner).take(),
                        fenced_pods: unasked.iter().map(|question| question.pod.clone()).collect(),
                    };
                    // If the call has ended, the replies say why.
                    if let Err(mpsc::error::TrySendError::Full(_)) = requests.try_send(request) {
                        return Status::unavailable("the member does not read the heartbeats");
                    }
                    if !unasked.is_empty() {
                        asked.push_back(Asked { sequence, at: now, questions: std::mem::take(&mut unasked) });
                        pace.awaits_confirmations(asked.len(), now);
                    }
                }
            }
        }
    }

    fn renewed(&self, link: &mut Link<'_>, ttl: Duration, min_applied_revision: u64) {
        if !std::mem::replace(&mut link.followed, true) {
            self.api.switch_to(link.member);
        }
        if std::mem::take(link.failing) {
            tracing::info!(member = link.member, "lease renewal resumed");
        }
        let renewal = Renewal { at: Instant::now(), ttl, member: link.member.to_owned(), min_applied_revision };
        self.status.send_modify(|status| status.renewal = Some(renewal));
    }
}

struct Link<'a> {
    member: &'a str,
    failing: &'a mut bool,
    /// The API connection has been moved to this member.
    followed: bool,
}

/// Returns the endpoint of the member on this machine once it renews the lease, unless that is `in_use`.
async fn local_member_returns(api: Connection, in_use: &str, instance: String) -> String {
    loop {
        tokio::time::sleep(stretched(LOCAL_RETRY)).await;
        let Some(local) = better_member(api.endpoints(), in_use) else { continue };
        let Ok(channel) = api.heartbeat_channel(&local) else { continue };
        let request = HeartbeatRequest { sequence: 1, instance: instance.clone(), ..HeartbeatRequest::default() };
        let mut replies = open(channel, stream::iter([request]).chain(stream::pending()));
        let first = tokio::time::timeout(Backoff::default().grant_timeout(), replies.next()).await;
        if let Ok(Some(Ok(HeartbeatReply { grant: Some(_), .. }))) = first {
            return local;
        }
    }
}
