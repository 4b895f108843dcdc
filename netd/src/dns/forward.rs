//! Asks the node's resolvers about names outside the cluster.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, MessageType, Query, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;

use super::cache::Cache;
use super::respond::{Question, edns};

/// The most distinct questions that wait for a resolver. Each holds a socket.
const MAX_IN_FLIGHT: usize = 512;
/// How long one resolver may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long all attempts may take: less than the 5 s after which a Pod's resolver gives up.
const TOTAL_TIMEOUT: Duration = Duration::from_millis(4500);
/// How often resolv.conf is read at most.
const RELOAD_PERIOD: Duration = Duration::from_secs(2);
/// As in resolv.conf(5).
const MAX_RESOLVERS: usize = 3;
/// Some resolvers ignore the advertised size.
const RECEIVE_BYTES: usize = 4096;

/// Where the resolvers come from.
#[derive(Clone, Debug)]
pub enum Resolvers {
    /// The `nameserver` lines of this file, which may change.
    File(PathBuf),
    /// These.
    Fixed(Vec<SocketAddr>),
}

/// `None` until the exchange has succeeded. The sender is dropped when it fails.
type Pending = watch::Receiver<Option<Message>>;

#[derive(Default)]
struct State {
    cache: Cache,
    in_flight: HashMap<Question, Pending>,
    resolvers: Vec<SocketAddr>,
    loaded: Option<Instant>,
    /// The resolver that answered last is asked first.
    preferred: Option<SocketAddr>,
}

/// A caching forwarder. Concurrent identical questions share one exchange, which also ends a forwarding loop.
pub struct Forwarder {
    source: Resolvers,
    state: Mutex<State>,
}

impl Forwarder {
    /// With an empty cache.
    pub fn new(source: Resolvers) -> Arc<Self> {
        Arc::new(Self { source, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The answer, if it is cached.
    pub fn cached(&self, question: &Question) -> Option<Message> {
        self.state().cache.get(question, Instant::now())
    }

    /// The answer of the first resolver that has one. `own` is the cluster's DNS address, which is never asked.
    pub async fn resolve(self: &Arc<Self>, question: Question, own: Option<Ipv4Addr>) -> Option<Message> {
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
        resolvers.sort_by_key(|resolver| Some(*resolver) != state.preferred);
        if resolvers.is_empty() || state.in_flight.len() >= MAX_IN_FLIGHT {
            return None;
        }
        let (done, pending) = watch::channel(None);
        state.in_flight.insert(question.clone(), pending.clone());
        let this = Arc::clone(self);
        tokio::spawn(async move {
            let answer = timeout(TOTAL_TIMEOUT, ask_all(&resolvers, &question)).await;
            let mut state = this.state();
            state.in_flight.remove(&question);
            if let Ok(Some((resolver, message, bytes))) = answer {
                state.preferred = Some(resolver);
                state.cache.insert(&question, &message, &bytes, Instant::now());
                done.send_replace(Some(message));
            }
        });
        Some(pending)
    }

    fn reload(&self, state: &mut State) {
        if state.loaded.is_some_and(|loaded| loaded.elapsed() < RELOAD_PERIOD) {
            return;
        }
        let resolvers = match &self.source {
            Resolvers::File(path) => nameservers(&std::fs::read_to_string(path).unwrap_or_default()),
            Resolvers::Fixed(resolvers) => resolvers.clone(),
        };
        if state.loaded.is_none() || resolvers != state.resolvers {
            if resolvers.is_empty() {
                tracing::warn!(source = ?self.source, "no nameserver; Pods cannot resolve names outside the cluster");
            } else {
                tracing::info!(?resolvers, "forwarding names outside the cluster");
            }
            state.cache = Cache::default();
            state.resolvers = resolvers;
        }
        state.loaded = Some(Instant::now());
    }
}

/// The resolvers of a resolv.conf. Those on loopback count: netd runs in the node's network namespace.
pub fn nameservers(text: &str) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_ascii_whitespace();
        let text = words.next().filter(|word| *word == "nameserver").and(words.next())?;
        match text.split_once('%') {
            None => Some(SocketAddr::new(text.parse().ok()?, 53)),
            Some((address, scope)) => {
                let scope = scope.parse().ok().or_else(|| nix::net::if_::if_nametoindex(scope).ok())?;
                Some(std::net::SocketAddrV6::new(address.parse().ok()?, 53, 0, scope).into())
            }
        }
    };
    text.lines().filter_map(address).take(MAX_RESOLVERS).collect()
}

/// Asks each resolver in turn. Those that time out are asked once more, since a datagram may have been lost.
async fn ask_all(resolvers: &[SocketAddr], question: &Question) -> Option<(SocketAddr, Message, Vec<u8>)> {
    let mut queue: std::collections::VecDeque<_> = resolvers.iter().copied().collect();
    while let Some(resolver) = queue.pop_front() {
        match timeout(ATTEMPT_TIMEOUT, ask(resolver, question)).await {
            Ok(Ok((message, bytes))) => match message.response_code {
                ResponseCode::NoError | ResponseCode::NXDomain => return Some((resolver, message, bytes)),
                code => tracing::debug!(%resolver, %code, "a resolver returned an error"),
            },
            Ok(Err(error)) => tracing::debug!(%resolver, %error, "cannot ask a resolver"),
            Err(_) => queue.push_back(resolver),
        }
    }
    None
}

/// One exchange with a random id: over UDP, and again over TCP if the answer is truncated.
async fn ask(resolver: SocketAddr, question: &Question) -> io::Result<(Message, Vec<u8>)> {
    let mut query = Message::query();
    query.metadata.id = rand::random();
    query.metadata.recursion_desired = true;
    query.metadata.checking_disabled = question.checking_disabled;
    query.add_query(Query::query(question.name.clone(), question.record_type));
    query.set_edns(edns(question.dnssec_ok));
    let mut answer = over_udp(resolver, &query).await?;
    if answer.0.response_code == ResponseCode::FormErr {
        // The resolver does not know EDNS.
        query.edns = None;
        answer = over_udp(resolver, &query).await?;
    }
    if answer.0.truncation { over_tcp(resolver, &query).await } else { Ok(answer) }
}

/// The kernel gives each new socket a random port, and a connected socket receives only from its peer.
async fn over_udp(resolver: SocketAddr, query: &Message) -> io::Result<(Message, Vec<u8>)> {
    let any = if resolver.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(resolver).await?;
    socket.send(&query.to_vec().map_err(io::Error::other)?).await?;
    loop {
        // The buffer is allocated only when there is something to read.
        if socket.ready(Interest::READABLE | Interest::ERROR).await?.is_error() {
            return Err(socket.take_error()?.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()));
        }
        let mut bytes = vec![0; RECEIVE_BYTES];
        match socket.try_recv(&mut bytes) {
            Ok(length) => bytes.truncate(length),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(error),
        }
        if let Some(message) = answer_to(query, &bytes) {
            return Ok((message, bytes));
        }
    }
}

async fn over_tcp(resolver: SocketAddr, query: &Message) -> io::Result<(Message, Vec<u8>)> {
    let mut stream = TcpStream::connect(resolver).await?;
    stream.write_all(&framed(&query.to_vec().map_err(io::Error::other)?)?).await?;
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    let message = answer_to(query, &bytes).ok_or_else(|| io::Error::other("the response does not match the query"))?;
    Ok((message, bytes))
}

/// A message with the length prefix of DNS over TCP.
pub fn framed(message: &[u8]) -> io::Result<Vec<u8>> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes(), message].concat())
}

fn answer_to(query: &Message, bytes: &[u8]) -> Option<Message> {
    let message = Message::from_vec(bytes).ok()?;
    // An error may come without the question. It is neither cached nor passed on.
    let is_error = !matches!(message.response_code, ResponseCode::NoError | ResponseCode::NXDomain);
    let same_question = message.queries == query.queries || (is_error && message.queries.is_empty());
    (message.id == query.id && message.message_type == MessageType::Response && same_question).then_some(message)
}
