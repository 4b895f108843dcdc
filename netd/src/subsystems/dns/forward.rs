//! Asks the node's resolvers about names outside the cluster.
//!
//! Every question goes to the resolvers in their configured order, because the first may know names that the others
//! deny. An earlier failure only shortens the wait before the next one is asked as well.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, ResponseCode};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use super::Resolvers;
use super::cache::Cache;
use super::respond::Question;
use super::upstream::{self, Answer};
use super::wire;

/// The most distinct questions that wait for a resolver. Each holds a socket for every resolver that it asked.
const MAX_IN_FLIGHT: usize = 512;
/// The most answered questions that still wait for an earlier resolver, to learn whether it is back.
const MAX_LINGERING: usize = 64;
/// How long a resolver may take before the next one is asked too.
const HEAD_START: Duration = Duration::from_secs(2);
/// The same for a resolver that exceeded its head start and has not responded since.
const UNRESPONSIVE_HEAD_START: Duration = Duration::from_millis(250);
/// How long all attempts may take: less than the 5 s after which a Pod's resolver gives up.
const TOTAL_TIMEOUT: Duration = Duration::from_millis(4500);
/// How often resolv.conf is read at most.
const RELOAD_PERIOD: Duration = Duration::from_secs(2);

/// The exchanges of one question, each with its resolver.
type Attempts = JoinSet<(SocketAddr, io::Result<Answer>)>;
/// `None` until the exchange has succeeded. The sender is dropped when it fails.
type Pending = watch::Receiver<Option<Message>>;

#[derive(Default)]
struct State {
    cache: Cache,
    in_flight: HashMap<Question, Pending>,
    resolvers: Vec<SocketAddr>,
    loaded: Option<Instant>,
    unresponsive: BTreeSet<SocketAddr>,
}

/// A caching forwarder. Concurrent identical questions share one exchange, which also ends a forwarding loop.
pub(crate) struct Forwarder {
    source: Resolvers,
    state: Mutex<State>,
    lingering: Semaphore,
}

impl Forwarder {
    /// With an empty cache.
    pub fn new(source: Resolvers) -> Arc<Self> {
        Arc::new(Self { source, state: Mutex::default(), lingering: Semaphore::new(MAX_LINGERING) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer, if it is cached.
    pub(crate) fn cached(&self, question: &Question) -> Option<Message> {
        self.state().cache.get(question, Instant::now())
    }

    /// The answer of the first resolver that has one, or else an error response. `own` is the cluster's DNS address,
    /// which is never asked.
    pub(crate) async fn resolve(self: &Arc<Self>, question: Question, own: Option<Ipv4Addr>) -> Option<Message> {
        let mut pending = self.start(question, own)?;
        pending.wait_for(Option::is_some).await.ok().and_then(|answer| answer.clone())
    }

    fn start(self: &Arc<Self>, question: Question, own: Option<Ipv4Addr>) -> Option<Pending> {
        let mut state = self.state();
        if let Some(pending) = state.in_flight.get(&question) {
            return Some(pending.clone());
        }
        self.reload(&mut state);
        let mut resolvers = state.resolvers.clone();
        resolvers.retain(|resolver| Some(resolver.ip().to_canonical()) != own.map(IpAddr::V4));
        if resolvers.is_empty() || state.in_flight.len() >= MAX_IN_FLIGHT {
            return None;
        }
        let (done, pending) = watch::channel(None);
        state.in_flight.insert(question.clone(), pending.clone());
        tokio::spawn(Arc::clone(self).forward(question, resolvers, done));
        Some(pending)
    }

    async fn forward(
        self: Arc<Self>,
        question: Question,
        resolvers: Vec<SocketAddr>,
        done: watch::Sender<Option<Message>>,
    ) {
        let deadline = tokio::time::Instant::now() + TOTAL_TIMEOUT;
        let (mut attempts, mut error) = (Attempts::new(), None);
        let answer = timeout_at(deadline, self.ask_in_order(&question, &resolvers, &mut attempts, &mut error)).await;
        let response = match answer {
            Ok(Some(Answer { message, bytes })) => {
                // A resolver that has not responded yet may know the name.
                if attempts.is_empty() || message.response_code != ResponseCode::NXDomain {
                    self.state().cache.insert(&question, &message, &bytes, Instant::now());
                }
                Some(message)
            }
            Ok(None) | Err(_) => error,
        };
        self.state().in_flight.remove(&question);
        done.send_replace(response);
        drop(done);
        if let Ok(_permit) = self.lingering.try_acquire() {
            while let Ok(Some(_)) = timeout_at(deadline, self.next_response(&mut attempts)).await {}
        }
    }

    /// Returns the first answer, and leaves the last error response in `error`.
    async fn ask_in_order(
        &self,
        question: &Question,
        resolvers: &[SocketAddr],
        attempts: &mut Attempts,
        error: &mut Option<Message>,
    ) -> Option<Answer> {
        for &resolver in resolvers {
            let question = question.clone();
            attempts.spawn(async move { (resolver, upstream::ask(resolver, &question).await) });
            let is_unresponsive = self.state().unresponsive.contains(&resolver);
            let head_start = if is_unresponsive { UNRESPONSIVE_HEAD_START } else { HEAD_START };
            match tokio::time::timeout(head_start, self.next_response(attempts)).await {
                Ok(Some(Ok(answer))) if wire::is_answer(&answer.message) => return Some(answer),
                Ok(Some(Ok(answer))) => *error = Some(answer.message),
                Ok(_) => {}
                Err(_) => drop(self.state().unresponsive.insert(resolver)),
            }
        }
        loop {
            match self.next_response(attempts).await? {
                Ok(answer) if wire::is_answer(&answer.message) => return Some(answer),
                Ok(answer) => *error = Some(answer.message),
                Err(_) => {}
            }
        }
    }

    /// The result of the attempt that ends next; `None` if none is left.
    async fn next_response(&self, attempts: &mut Attempts) -> Option<io::Result<Answer>> {
        let (resolver, result) = attempts.join_next().await?.ok()?;
        match &result {
            Ok(_) => drop(self.state().unresponsive.remove(&resolver)),
            Err(error) => tracing::debug!(%resolver, %error, "cannot ask a resolver"),
        }
        Some(result)
    }

    fn reload(&self, state: &mut State) {
        if state.loaded.is_some_and(|loaded| loaded.elapsed() < RELOAD_PERIOD) {
            return;
        }
        let resolvers = self.source.read();
        if state.loaded.is_none() || resolvers != state.resolvers {
            if resolvers.is_empty() {
                tracing::warn!(source = ?self.source, "no nameserver; Pods cannot resolve names outside the cluster");
            } else {
                tracing::info!(?resolvers, "forwarding names outside the cluster");
            }
            state.cache = Cache::default();
            state.unresponsive.clear();
            state.resolvers = resolvers;
        }
        state.loaded = Some(Instant::now());
    }
}
