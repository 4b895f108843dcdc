//! One caller's watches: decides what happens to each call, and counts.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    pin::pin,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::watch, time::timeout};
pub use trellis_lab_model::counts::Counts;

use super::{DnsAnswer, HttpFault, Rule, Watch, sockets::Socket, waits::Waits};
use crate::{base::concurrency::lock, faults::state::WHOLE};

/// An identical request within this time is taken for a retry.
const REPEAT_WINDOW: Duration = Duration::from_secs(2);
const MAX_REMEMBERED_WRITES: usize = 1024;

struct Entry {
    watch: Watch,
    counts: Counts,
    held: usize,
    /// The local ports of the connections on which the caller sent last.
    unanswered: BTreeSet<u16>,
    active: Option<Active>,
}

struct Active {
    random: StdRng,
    /// Dropping it releases the delayed requests.
    ended: watch::Sender<()>,
    /// The fingerprints of the non-idempotent requests whose replies were disturbed.
    writes: VecDeque<(u64, Instant)>,
    waits: Waits,
}

impl Active {
    fn new(seed: u64) -> Self {
        let (writes, waits) = Default::default();
        Self { random: StdRng::seed_from_u64(seed), ended: watch::Sender::new(()), writes, waits }
    }
}

#[derive(Clone)]
pub(super) struct Ledger {
    namespace: Arc<str>,
    entries: Arc<Mutex<BTreeMap<usize, Entry>>>,
}

impl Ledger {
    pub fn new(namespace: &str) -> Self {
        Self { namespace: namespace.into(), entries: Arc::default() }
    }

    pub fn set(&self, watches: BTreeMap<usize, Watch>) {
        let mut entries = lock(&self.entries);
        entries.retain(|id, _| watches.contains_key(id));
        for (id, watch) in watches {
            let new = || Entry {
                watch: watch.clone(),
                counts: Counts::default(),
                held: 0,
                unanswered: BTreeSet::new(),
                active: None,
            };
            let entry = entries.entry(id).or_insert_with(new);
            match watch.seed {
                Some(seed) if entry.active.is_none() => {
                    entry.active = Some(Active::new(seed));
                    entry.counts = Counts::default();
                }
                Some(_) => {}
                None => entry.active = None,
            }
            entry.watch = watch;
        }
    }

    pub(crate) fn take_counts(&self) -> BTreeMap<usize, Counts> {
        lock(&self.entries).iter_mut().map(|(id, entry)| (*id, std::mem::take(&mut entry.counts))).collect()
    }

    /// Whether no fault that has ended still holds a request.
    pub(crate) fn is_drained(&self) -> bool {
        lock(&self.entries).values().all(|entry| entry.active.is_some() || entry.held == 0)
    }

    /// Counts a request. The first fault that selects it applies.
    pub fn request(&self, destination: SocketAddr, method: &str, path: &str) -> Option<Decision> {
        let mut decision = None;
        for (id, entry) in lock(&self.entries).iter_mut() {
            let Rule::Http(fault) = &entry.watch.rule else { continue };
            if !entry.watch.destinations.contains(&destination) {
                continue;
            }
            if !fault.matches(method, path) {
                entry.counts.unmatched += 1;
                continue;
            }
            entry.counts.sent += 1;
            if let (None, Some(active)) = (&decision, &mut entry.active)
                && active.random.random_range(0..WHOLE) < fault.share
            {
                entry.counts.affected += 1;
                let ended = active.ended.subscribe();
                decision = Some(Decision { fault: fault.clone(), id: *id, ledger: self.clone(), ended });
            }
        }
        decision
    }

    /// Records that a non-idempotent request has reached the server.
    pub(crate) fn delivered_write(&self, fingerprint: u64, decision: Option<&Decision>) {
        for (id, entry) in lock(&self.entries).iter_mut() {
            let Some(Active { writes, .. }) = &mut entry.active else { continue };
            let now = Instant::now();
            writes.retain(|(_, expiry)| *expiry > now);
            if let Some(earlier) = writes.iter().position(|(known, _)| *known == fingerprint) {
                writes.remove(earlier);
                entry.counts.repeated += 1;
            }
            if let Some(Decision { fault, .. }) = decision.filter(|decision| decision.id == *id)
                && writes.len() < MAX_REMEMBERED_WRITES
            {
                writes.push_back((fingerprint, now + fault.delay.unwrap_or_default() + REPEAT_WINDOW));
            }
        }
    }

    /// Counts a query for the fault that is in effect, and returns its answer.
    pub fn query(&self, name: &str) -> Option<DnsAnswer> {
        for entry in lock(&self.entries).values_mut().filter(|entry| entry.active.is_some()) {
            if let Rule::Dns(fault) = &entry.watch.rule
                && fault.matches(name, &self.namespace)
            {
                entry.counts.sent += 1;
                entry.counts.affected += 1;
                return Some(fault.answer);
            }
        }
        None
    }

    /// Counts a query that has left the Pod.
    pub(crate) fn count_query(&self, name: &str) {
        let selects = |watch: &Watch| matches!(&watch.rule, Rule::Dns(fault) if fault.matches(name, &self.namespace));
        self.add(selects, Counts { sent: 1, ..Counts::default() });
    }

    /// Counts one segment, which starts `sent` requests.
    pub(crate) fn count_attempts(&self, destination: SocketAddr, sent: u64) {
        let selects = |watch: &Watch| watch.rule == Rule::Count && watch.destinations.contains(&destination);
        self.add(selects, Counts { sent, opaque: u64::from(sent == 0), ..Counts::default() });
    }

    pub(crate) fn count_reply(&self, source: SocketAddr, reply: Counts) {
        self.add(|watch| watch.rule == Rule::Count && watch.destinations.contains(&source), reply);
    }

    pub(crate) fn set_unanswered(&self, port: u16, server: SocketAddr, is_unanswered: bool) {
        for entry in lock(&self.entries).values_mut().filter(|entry| entry.watch.destinations.contains(&server)) {
            if is_unanswered {
                entry.unanswered.insert(port)
            } else {
                entry.unanswered.remove(&port)
            };
        }
    }

    /// Call it several times a second during a port fault.
    pub(crate) fn time_waits(&self, open: &[Socket]) {
        for Entry { watch, counts, unanswered, active, .. } in lock(&self.entries).values_mut() {
            let (Rule::Count, Some(active)) = (&watch.rule, active) else { continue };
            let own = open.iter().filter(|socket| watch.destinations.contains(&socket.peer));
            let waiting = own.filter(|one| one.unacknowledged_bytes > 0 || unanswered.contains(&one.local.port()));
            let waiting = waiting.map(|socket| (socket.local, socket.unacknowledged_bytes));
            *counts += active.waits.update(waiting.collect(), Instant::now());
        }
    }

    pub(crate) fn count_received(&self, received: u64) {
        self.add(|_| true, Counts { received, ..Counts::default() });
    }

    pub(crate) fn count_opaque(&self, destination: SocketAddr) {
        self.add(|watch| watch.destinations.contains(&destination), Counts { opaque: 1, ..Counts::default() });
    }

    fn add(&self, selects: impl Fn(&Watch) -> bool, counts: Counts) {
        for entry in lock(&self.entries).values_mut().filter(|entry| selects(&entry.watch)) {
            entry.counts += counts;
        }
    }
}

/// A fault that applies to one request.
pub(super) struct Decision {
    pub fault: HttpFault,
    id: usize,
    ledger: Ledger,
    ended: watch::Receiver<()>,
}

impl Decision {
    /// Waits for the fault's delay or its end. The caller has given up if `closed` completes or this is cancelled.
    pub async fn hold(&self, closed: impl Future<Output = ()>) {
        let Some(delay) = self.fault.delay else { return };
        let mut ended = self.ended.clone();
        let mut over = pin!(timeout(delay, ended.changed()));
        let held = Held::new(self);
        tokio::select! {
            _ = &mut over => held.release(),
            () = closed => {
                drop(held);
                // A slow server also handles the requests of clients that have left.
                let _ = over.await;
            }
        }
    }
}

struct Held<'a> {
    decision: &'a Decision,
    since: Instant,
    gave_up: bool,
}

impl<'a> Held<'a> {
    fn new(decision: &'a Decision) -> Self {
        if let Some(entry) = lock(&decision.ledger.entries).get_mut(&decision.id) {
            entry.held += 1;
        }
        Self { decision, since: Instant::now(), gave_up: true }
    }

    fn release(mut self) {
        self.gave_up = false;
        drop(self);
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if let Some(entry) = lock(&self.decision.ledger.entries).get_mut(&self.decision.id) {
            entry.held = entry.held.saturating_sub(1);
            entry.counts +=
                Counts { gave_up: self.gave_up.into(), longest_wait: self.since.elapsed(), ..Counts::default() };
        }
    }
}
