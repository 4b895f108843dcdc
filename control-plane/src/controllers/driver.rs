//! The task that runs the engine while this member leads.
//!
//! It moves messages: the store's watch, leases and gossip into the engine; its jobs to the
//! writer; results back. It ends at once when leadership does: jobs on their way are dropped,
//! and what of them still reaches the log is refused there, since it is fenced by the term.

use std::sync::Arc;
use std::time::Duration;

use rand::Rng as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trellis_model::Resource;

use super::engine::{Config, Engine, Job};
use super::load::{Rest, complain, load};
use super::node::cidr::NEXT;
use super::object::Now;
use super::writer::{ClusterWriter, WriteError, Written, count_of};
use crate::nodes::verdict::Signals;
use crate::nodes::{NodeRegistry, SharedGossip};
use crate::raft::Leadership;
use crate::store::{Compacted, Store, WatchBatch, WatchFilter, Watcher};

/// Leases are looked at this often at least, so that strangers' are forgotten.
const LOOK_AT_LEASES_EVERY: Duration = Duration::from_secs(5);
/// Changes looked at in one turn, a fraction of a millisecond: transactions under way share the thread,
/// and so does the news that leadership is over.
const CHANGES_A_TURN: usize = 256;
/// A member that could not start leading tries again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// What the controllers stand on.
#[derive(Clone)]
pub struct Controllers {
    /// This member's store.
    pub store: Store,
    /// Commits transactions.
    pub writer: Arc<dyn ClusterWriter>,
    /// Who leads.
    pub leadership: watch::Receiver<Leadership>,
    /// Agents' leases.
    pub registry: NodeRegistry,
    /// The local netd's membership view.
    pub gossip: SharedGossip,
}

/// Runs until `stop`: the controllers while this member leads, nothing while it does not.
/// `config` is asked again and again, since it is kept in the store: at first it is not seeded.
pub async fn run(controllers: Controllers, config: impl Fn(&Store) -> Config + Send + Sync, stop: CancellationToken) {
    let mut leadership = controllers.leadership.clone();
    loop {
        let now = leadership.borrow_and_update().clone();
        if now.is_leader {
            controllers.registry.begin(now.term);
            tracing::info!(term = now.term, "leading: controllers start");
            let ended = {
                let leading = controllers.lead(now.term, &config);
                tokio::select! {
                    () = stop.cancelled() => true,
                    () = until_over(&mut leadership, now.term) => false,
                    () = leading => false,
                }
            };
            controllers.registry.end();
            tracing::info!(term = now.term, "controllers stopped");
            if ended {
                return;
            }
            // Fenced although raft has not told yet: do not spin until it does.
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = leadership.changed() => if changed.is_err() { return },
        }
    }
}

async fn until_over(leadership: &mut watch::Receiver<Leadership>, term: u64) {
    // An error means that raft has stopped: so has leadership.
    let _ = leadership.wait_for(|l| !l.is_leader || l.term != term).await;
}

/// One leader's term.
struct Session<'a> {
    base: &'a Controllers,
    config: &'a (dyn Fn(&Store) -> Config + Send + Sync),
    term: u64,
    engine: Engine,
    jobs: JoinSet<(u64, Written)>,
}

impl Controllers {
    /// Leads until the term is over; a watch that fell behind starts over from a list.
    async fn lead(&self, term: u64, config: &(dyn Fn(&Store) -> Config + Send + Sync)) {
        loop {
            let new = || Engine::without_bulk(config(&self.store), term, rand::rng().next_u64(), &Now::read());
            let (engine, watcher) = load(&self.store, new).await;
            let session = Session { base: self, config, term, engine, jobs: JoinSet::new() };
            match session.run(watcher).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(%error, "controllers list everything again"),
            }
        }
    }
}

impl Session<'_> {
    async fn run(mut self, mut watcher: Watcher) -> Result<(), Compacted> {
        let given = self.base.store.sys_get(NEXT).map_or(0, |v| count_of(&v.value));
        self.engine.resume_cidrs(given, &Now::read());
        // Nodes and Pods are looked after meanwhile.
        let mut rest = std::pin::pin!(load(&self.base.store, Rest::default));
        let mut whole = false;
        let mut gossip = self.base.gossip.subscribe();
        let mut look = Instant::now();
        loop {
            // A Node that comes or goes has all judged again: not by leases as they were a while ago.
            if Instant::now() >= look || self.engine.assess_due {
                self.look_at_nodes();
                look = Instant::now() + LOOK_AT_LEASES_EVERY;
            }
            let now = Now::read();
            for job in self.engine.poll(&now) {
                self.commit(job);
            }
            if self.engine.fenced() {
                return Ok(());
            }
            if let Some(at) = self.engine.next_assessment() {
                look = look.min(at.into());
            }
            if self.engine.is_behind() {
                tokio::task::yield_now().await;
            }
            let wake = self.engine.next_deadline(&now).map_or(look, |at| look.min(at.into()));
            tokio::select! {
                batch = watcher.next() => self.take(&batch?),
                (rest, others) = &mut rest, if !whole => {
                    watcher = self.complete(rest, watcher, others).await?;
                    whole = true;
                }
                Some(done) = self.jobs.join_next() => self.finished(done),
                () = self.base.registry.news() => look = Instant::now(),
                _ = gossip.changed() => look = Instant::now(),
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Takes in all other objects; from then on one watch, which is answered, tells of everything.
    async fn complete(&mut self, rest: Rest, mut own: Watcher, mut others: Watcher) -> Result<Watcher, Compacted> {
        let Rest { mut bulk, mut unsettled } = rest;
        // Both at one revision: only then is an object gone that neither has.
        loop {
            // One right after the other: writes go on meanwhile, and each between the two costs another turn.
            let (of_others, of_own) = (others.poll()?, own.poll()?);
            for event in &of_others.events {
                complain(bulk.apply(event).map(|change| unsettled.extend(change)));
            }
            self.take(&of_own);
            if own.cursor() == others.cursor() {
                break;
            }
            tokio::task::yield_now().await;
        }
        let all = WatchFilter::kinds(Resource::ALL.iter().map(|k| k.name()));
        let watcher = self.base.store.watch(all, own.cursor())?;
        self.engine.complete(bulk);
        for some in unsettled.chunks(CHANGES_A_TURN) {
            let now = Now::read();
            some.iter().for_each(|change| self.engine.look_at(change, &now));
            tokio::task::yield_now().await;
        }
        tracing::info!(term = self.term, revision = watcher.cursor(), "controllers hold the whole state");
        Ok(watcher)
    }

    fn take(&mut self, batch: &WatchBatch) {
        let now = Now::read();
        for event in &batch.events {
            complain(self.engine.on_event(event, &now));
        }
        self.engine.on_revision(batch.revision);
        if self.engine.lacks_ranges() {
            self.engine.set_config((self.config)(&self.base.store));
        }
    }

    fn look_at_nodes(&mut self) {
        self.engine.set_config((self.config)(&self.base.store));
        let names: Vec<Arc<str>> = self.engine.cache().nodes.iter().map(|n| Arc::from(n.name())).collect();
        self.base.registry.adopt(names.iter());
        let gossip = self.base.gossip.current().view;
        self.engine.on_reach(self.base.registry.reach());
        self.engine.on_signals(Signals { renewed: self.base.registry.renewals(), gossip });
    }

    fn commit(&mut self, job: Job) {
        let (writer, term) = (self.base.writer.clone(), self.term);
        self.jobs.spawn(async move { (job.id, writer.commit(job.writes, term).await) });
    }

    fn finished(&mut self, done: Result<(u64, Written), tokio::task::JoinError>) {
        match done {
            Ok((id, written)) => {
                if let Written::Failed(WriteError::NotCommitted { source, .. }) = &written {
                    tracing::debug!(error = %source, "a transaction was not committed");
                }
                self.engine.on_done(id, written, &Now::read());
            }
            // A panic in the writer would leave its key in flight for ever.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
#[path = "driver_tests.rs"]
mod tests;
