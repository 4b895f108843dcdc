//! Shares the API's threads between clients, and sheds what has waited too long.
//!
//! A request needs a turn from the [`Queue`] each time it is polled, and pays for the time that the poll takes. So an
//! expensive request counts for what it costs, and one that waits for Raft, a webhook, a watch event or its client
//! holds nothing. Between two rounds the runtime polls its sockets and all other tasks.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tonic::{Code, Status};
use trellis_proto::patience::stretched;
use trellis_proto::status::{TOO_MANY_REQUESTS, with_details};

use super::class::{Class, Client};
use super::metrics::{self, Shed};
use super::queue::{Config, FlowId, Position, Queue, Verdict};

const BUDGET_PER_THREAD: Duration = Duration::from_millis(5);
const EXCESS_WAIT: Duration = Duration::from_secs(1);
/// Shorter than the 10 s after which Trellis' clients give up on a member.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// What a request costs outside its own task: HTTP, TLS and authentication.
const REQUEST_COST: Duration = Duration::from_micros(20);
/// What a request with a bad credential is charged, since verifying it came before the queue.
const REFUSAL_COST: Duration = Duration::from_millis(1);
/// Copying and encrypting a response.
const NANOS_PER_BYTE: u64 = 2;

#[derive(Debug)]
struct State {
    queue: Queue<oneshot::Sender<Verdict>>,
    dispatching: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Scheduler(Arc<Mutex<State>>);

impl Default for Scheduler {
    fn default() -> Self {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Self::new(Config {
            budget: BUDGET_PER_THREAD * u32::try_from(threads).unwrap_or(1),
            excess_wait: stretched(EXCESS_WAIT),
            max_wait: stretched(MAX_WAIT),
        })
    }
}

impl Scheduler {
    fn new(config: Config) -> Self {
        Self(Arc::new(Mutex::new(State { queue: Queue::new(config), dispatching: false })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For one request.
    pub fn ticket(&self, client: &Client) -> Ticket {
        let mut state = self.lock();
        let flow = state.queue.join(client);
        state.queue.charge(flow, REQUEST_COST);
        Ticket { scheduler: self.clone(), class: client.class, flow, waiting: None, waited: Duration::ZERO }
    }

    /// Delays the refusal of a bad credential from `address` until its turn.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED, which the client gets instead.
    pub(crate) async fn delay_refusal(&self, address: &str) -> Result<(), Status> {
        let mut ticket = self.ticket(&Client::unauthenticated(address));
        ticket.run(Access::Read, std::pin::pin!(async {})).await?;
        ticket.charge(REFUSAL_COST);
        Ok(())
    }

    /// Runs while steps wait.
    async fn dispatch(self) {
        loop {
            // Resumes after the runtime has polled its sockets and the tasks that are ready.
            tokio::task::yield_now().await;
            let verdicts = {
                let mut state = self.lock();
                let verdicts = state.queue.next_round(Instant::now());
                state.dispatching = !verdicts.is_empty();
                verdicts
            };
            if verdicts.is_empty() {
                return;
            }
            for (waker, verdict) in verdicts {
                // The request may have been cancelled meanwhile.
                let _ = waker.send(verdict);
            }
        }
    }
}

/// Until when a request can be shed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Until its response begins.
    Read,
    /// Until its first step, so that a shed write has had no effect.
    Write,
}

#[derive(Debug)]
struct Waiting {
    position: Position,
    since: Instant,
    verdict: oneshot::Receiver<Verdict>,
}

/// One request's place in its client's queue.
#[derive(Debug)]
pub(crate) struct Ticket {
    scheduler: Scheduler,
    class: Class,
    flow: FlowId,
    waiting: Option<Waiting>,
    /// Summed over its steps. The request that has waited longest goes first.
    waited: Duration,
}

impl Ticket {
    /// # Errors
    /// RESOURCE_EXHAUSTED if the request was shed.
    pub async fn run<F: Future>(&mut self, access: Access, mut work: Pin<&mut F>) -> Result<F::Output, Status> {
        let mut sheddable = true;
        let result = poll_fn(|cx| {
            if !ready!(self.poll_turn(cx, sheddable)) {
                return Poll::Ready(Err(self.shed()));
            }
            sheddable = access == Access::Read;
            let started = Instant::now();
            let polled = work.as_mut().poll(cx);
            self.finish(started.elapsed());
            polled.map(Ok)
        })
        .await;
        metrics::waited(self.class, self.waited);
        result
    }

    /// For a response that is rendered as it is sent, such as a list or a watch. It is never shed.
    pub fn stream<B>(self, body: B) -> Scheduled<B> {
        Scheduled { body, ticket: self }
    }

    /// For a response that is complete.
    pub(crate) fn charge_bytes(&self, bytes: u64) {
        self.charge(Duration::from_nanos(bytes * NANOS_PER_BYTE));
    }

    fn finish(&self, cost: Duration) {
        self.scheduler.lock().queue.finish(self.flow, cost);
        metrics::busy(self.class, cost);
    }

    fn charge(&self, cost: Duration) {
        self.scheduler.lock().queue.charge(self.flow, cost);
        metrics::busy(self.class, cost);
    }

    /// True when the next step may run, and false if it is shed.
    fn poll_turn(&mut self, cx: &mut Context<'_>, sheddable: bool) -> Poll<bool> {
        loop {
            let mut verdict = None;
            if let Some(waiting) = &mut self.waiting {
                verdict = ready!(Pin::new(&mut waiting.verdict).poll(cx)).ok();
                self.waited = waiting.since.elapsed();
                self.waiting = None;
                metrics::depth(self.class).dec();
            }
            if verdict == Some(Verdict::Shed) {
                return Poll::Ready(false);
            }
            let mut state = self.scheduler.lock();
            if state.queue.try_start(self.flow, verdict) {
                return Poll::Ready(true);
            }
            let now = Instant::now();
            let since = now.checked_sub(self.waited).unwrap_or(now);
            let (waker, verdict) = oneshot::channel();
            let Some(position) = state.queue.push(self.flow, since, sheddable, waker) else {
                return Poll::Ready(false);
            };
            let was_dispatching = std::mem::replace(&mut state.dispatching, true);
            drop(state);
            self.waiting = Some(Waiting { position, since, verdict });
            metrics::depth(self.class).inc();
            if !was_dispatching {
                tokio::spawn(self.scheduler.clone().dispatch());
            }
        }
    }

    fn shed(&self) -> Status {
        metrics::shed(self.class, Shed::Overload);
        let client = self.scheduler.lock().queue.client(self.flow).map(Client::to_string).unwrap_or_default();
        let message = format!("this member is overloaded and cannot serve more requests of {client}; retry later");
        with_details(Code::ResourceExhausted, message, TOO_MANY_REQUESTS, Vec::new())
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.scheduler.lock();
        if let Some(waiting) = &self.waiting {
            state.queue.remove(self.flow, waiting.position);
            metrics::depth(self.class).dec();
        }
        state.queue.leave(self.flow, Instant::now());
    }
}

/// A response body that takes a turn for each frame.
pub(crate) struct Scheduled<B> {
    body: B,
    ticket: Ticket,
}

impl<B: Body<Data = Bytes> + Unpin> Body for Scheduled<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        ready!(self.ticket.poll_turn(cx, false));
        self.ticket.waited = Duration::ZERO;
        let started = Instant::now();
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        let bytes = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        self.ticket.finish(started.elapsed() + Duration::from_nanos(bytes as u64 * NANOS_PER_BYTE));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures::future::join_all;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    /// Every step uses up a round.
    fn scheduler(max_wait: Duration) -> Scheduler {
        Scheduler::new(Config { budget: Duration::from_nanos(1), excess_wait: max_wait, max_wait })
    }

    fn user(name: &str) -> Client {
        Client { class: Class::Users, name: name.to_owned() }
    }

    async fn request<F: Future>(
        scheduler: Scheduler,
        name: &str,
        access: Access,
        work: F,
    ) -> Result<F::Output, Status> {
        scheduler.ticket(&user(name)).run(access, pin!(work)).await
    }

    #[tokio::test]
    async fn a_late_client_overtakes_a_backlog_and_other_tasks_keep_running() {
        let (scheduler, done) = (scheduler(LONG), Arc::new(AtomicUsize::new(0)));
        let flood: Vec<_> = (0..200)
            .map(|_| {
                let done = Arc::clone(&done);
                let work = async move {
                    std::thread::sleep(Duration::from_millis(1));
                    done.fetch_add(1, Relaxed)
                };
                tokio::spawn(request(scheduler.clone(), "flood", Access::Write, work))
            })
            .collect();
        while done.load(Relaxed) < 20 {
            tokio::task::yield_now().await;
        }
        let ahead = request(scheduler.clone(), "late", Access::Read, async { done.load(Relaxed) }).await.unwrap();
        assert!(ahead < 30, "{ahead} of the flood ran first");
        assert!(join_all(flood).await.into_iter().all(|result| result.unwrap().is_ok()));
    }

    #[tokio::test]
    async fn waiting_stalled_and_cancelled_requests_hold_nothing() {
        let scheduler = scheduler(LONG);
        let pending = || request(scheduler.clone(), "a", Access::Write, std::future::pending::<()>());
        let blocked: Vec<_> = (0..300).map(|_| tokio::spawn(pending())).collect();
        // Like writes in a stream whose client has stopped reading: queued, and never polled again.
        let mut stalled: Vec<_> = (0..300).map(|_| Box::pin(pending())).collect();
        for request in &mut stalled {
            assert!(futures::poll!(request).is_pending());
        }
        stalled.truncate(200);
        request(scheduler.clone(), "a", Access::Write, async {}).await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while scheduler.lock().dispatching {
            assert!(Instant::now() < deadline, "the dispatcher never becomes idle");
            tokio::task::yield_now().await;
        }
        assert!(scheduler.lock().queue.is_empty() && blocked.iter().all(|task| !task.is_finished()));
    }

    #[tokio::test]
    async fn a_write_is_shed_before_its_first_step_or_not_at_all() {
        let (scheduler, started) = (scheduler(Duration::ZERO), AtomicUsize::new(0));
        let write = || async {
            started.fetch_add(1, Relaxed);
            for _ in 0..3 {
                std::thread::sleep(Duration::from_millis(2));
                tokio::task::yield_now().await;
            }
        };
        let results = join_all((0..100).map(|_| request(scheduler.clone(), "a", Access::Write, write()))).await;
        let shed: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        assert!(!shed.is_empty() && shed.iter().all(|status| trellis_proto::status::throttled(status)), "{shed:?}");
        assert!(shed.len() < 100 && started.load(Relaxed) == 100 - shed.len());
    }

    #[tokio::test]
    async fn a_response_is_never_cut_short() {
        let scheduler = scheduler(Duration::ZERO);
        let respond = |_| {
            let frames = (0..10).map(|_| Ok::<_, Status>(Frame::data(Bytes::from_static(b"x"))));
            scheduler.ticket(&user("a")).stream(StreamBody::new(futures::stream::iter(frames))).collect()
        };
        for body in join_all((0..100).map(respond)).await {
            assert_eq!(body.unwrap().to_bytes(), "xxxxxxxxxx");
        }
    }
}
