//! The task that runs the engine while this member is the leader.
//!
//! It stops as soon as leadership ends. Transactions in flight are dropped; the store refuses those that still reach
//! the log, because they are fenced by the term.

use std::any::TypeId;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use rand::Rng as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trellis_model::Resource;
use trellis_store::raft::Leadership;
use trellis_store::{Compacted, Store, WatchBatch, WatchFilter, Watcher};

use super::load::{MetadataReader, Reader as _, load, log_skipped};
use super::{Author, ClusterWriter, Controller, Engine, InputSource, Now, Transaction, Written};

/// The longest time between two reads of an input source.
const INPUT_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before a leader whose term was fenced checks its leadership again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// How long a round may apply changes, and how long it may reconcile. Commits and inputs wait for the same thread.
const TIME_SLICE: Duration = Duration::from_millis(20);

/// Builds a fresh set of controllers.
pub type ControllerFactory = Box<dyn Fn() -> Vec<Box<dyn Controller>> + Send + Sync>;

/// Connects the engine to the store, the writer and the input sources.
pub struct Driver {
    /// This member's store.
    pub store: Store,
    /// Commits transactions.
    pub writer: Arc<dyn ClusterWriter>,
    /// Who the leader is.
    pub leadership: watch::Receiver<Leadership>,
    /// Called for each term.
    pub controllers: ControllerFactory,
    /// Inputs that are not objects.
    pub inputs: Vec<Box<dyn InputSource>>,
}

impl Driver {
    /// Runs the controllers whenever this member is the leader, until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut leadership = self.leadership.clone();
        loop {
            let current = leadership.borrow_and_update().clone();
            if current.is_leader {
                self.inputs.iter().for_each(|source| source.begin(current.term));
                tracing::info!(term = current.term, "elected leader; starting controllers");
                let stopped = tokio::select! {
                    () = stop.cancelled() => true,
                    () = term_ended(&mut leadership, current.term) => false,
                    () = self.lead(current.term) => false,
                };
                self.inputs.iter().for_each(|source| source.end());
                tracing::info!(term = current.term, "controllers stopped");
                if stopped {
                    return;
                }
                tokio::time::sleep(RETRY_AFTER).await;
                continue;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = leadership.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns when the term is fenced. A watch that falls behind starts over from a list.
    async fn lead(&self, term: u64) {
        loop {
            let new = || Engine::new((self.controllers)(), term, rand::rng().next_u64());
            let (engine, watcher) = load(&self.store, new).await;
            let inputs = self.inputs.iter().map(|_| None).collect();
            let session = Session {
                driver: self,
                term,
                engine,
                inputs,
                commits: JoinSet::new(),
                waiting: mpsc::unbounded_channel(),
            };
            match session.run(watcher).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(%error, "reloading the controller cache"),
            }
        }
    }
}

async fn term_ended(leadership: &mut watch::Receiver<Leadership>, term: u64) {
    // An error means that Raft has stopped, which also ends the term.
    let _ = leadership.wait_for(|l| !l.is_leader || l.term != term).await;
}

/// One engine's lifetime.
struct Session<'a> {
    driver: &'a Driver,
    term: u64,
    engine: Engine,
    /// For each source, the type and time of its last value; `None`: it is due.
    inputs: Vec<Option<(TypeId, Instant)>>,
    commits: JoinSet<(u64, Written)>,
    /// The transactions that have begun to wait for a webhook; each is sent once.
    waiting: (mpsc::UnboundedSender<u64>, mpsc::UnboundedReceiver<u64>),
}

impl Session<'_> {
    async fn run(mut self, mut watcher: Watcher) -> Result<(), Compacted> {
        let store = &self.driver.store;
        let kinds: Vec<Resource> =
            Resource::ALL.iter().copied().filter(|r| !self.engine.cache().is_typed(*r)).collect();
        // Nodes and Pods are reconciled while this loads.
        let mut metadata = std::pin::pin!(load(store, || MetadataReader::new(kinds.clone())));
        let mut complete = false;
        let mut changes = futures::stream::SelectAll::new();
        for (index, source) in self.driver.inputs.iter().enumerate() {
            changes.push(source.changes().zip(futures::stream::repeat(index)));
        }
        let mut feature_level = store.watch_feature_level();
        loop {
            let level = *feature_level.borrow_and_update();
            if self.engine.start(level, &Now::read()) {
                self.inputs.fill(None);
            }
            self.drain(&mut watcher)?;
            self.read_inputs();
            let now = Now::read();
            let transactions = self.engine.poll_while(&now, &|| now.mono.elapsed() < TIME_SLICE);
            let has_commits = !transactions.is_empty();
            for transaction in transactions {
                self.commit(transaction);
            }
            if self.engine.fenced() {
                return Ok(());
            }
            if has_commits || self.engine.is_behind() {
                tokio::task::yield_now().await;
            }
            let wake = self.next_wake(&now);
            tokio::select! {
                batch = watcher.next() => self.apply(&batch?),
                (reader, metadata_watcher) = &mut metadata, if !complete => {
                    watcher = self.complete(reader, watcher, metadata_watcher).await?;
                    complete = true;
                }
                Some(done) = self.commits.join_next() => self.finished(done),
                Some(id) = self.waiting.1.recv() => self.engine.on_waiting(id),
                Some(((), index)) = changes.next() => self.inputs[index] = None,
                Ok(()) = feature_level.changed() => {}
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Takes the results and changes that are ready, so that one plan covers them all.
    fn drain(&mut self, watcher: &mut Watcher) -> Result<(), Compacted> {
        while let Some(done) = self.commits.try_join_next() {
            self.finished(done);
        }
        let started = std::time::Instant::now();
        while watcher.has_more() && started.elapsed() < TIME_SLICE {
            self.apply(&watcher.poll()?);
        }
        Ok(())
    }

    /// When a source must be read next; `None`: now.
    fn input_due(&self, index: usize) -> Option<Instant> {
        let (input, read_at) = self.inputs[index]?;
        let periodic = read_at + INPUT_INTERVAL;
        Some(self.engine.input_deadline(input).map_or(periodic, |at| periodic.min(at.into())))
    }

    fn read_inputs(&mut self) {
        for (index, source) in self.driver.inputs.iter().enumerate() {
            if self.input_due(index).is_none_or(|at| at <= Instant::now()) {
                let input = source.read(self.engine.cache());
                self.inputs[index] = Some(((*input).type_id(), Instant::now()));
                self.engine.on_input(&*input, &Now::read());
            }
        }
    }

    fn next_wake(&self, now: &Now) -> Instant {
        let inputs = (0..self.inputs.len()).filter_map(|index| self.input_due(index));
        let deadlines = inputs.chain(self.engine.next_deadline(now).map(Instant::from));
        deadlines.fold(Instant::from(now.mono + INPUT_INTERVAL), Instant::min)
    }

    /// Joins the metadata cache to the engine, and returns one watch for all kinds.
    async fn complete(
        &mut self,
        mut reader: MetadataReader,
        mut typed: Watcher,
        mut metadata: Watcher,
    ) -> Result<Watcher, Compacted> {
        // Both halves must be at one revision; only then does an object that neither has not exist.
        loop {
            // Back to back: a write between the two polls costs another round.
            let (of_metadata, of_typed) = (metadata.poll()?, typed.poll()?);
            of_metadata.events.iter().for_each(|event| log_skipped(reader.change(event)));
            self.apply(&of_typed);
            if typed.cursor() == metadata.cursor() {
                break;
            }
            tokio::task::yield_now().await;
        }
        let watcher = self.driver.store.watch(WatchFilter::default(), typed.cursor())?;
        self.engine.complete(reader.cache, &Now::read());
        self.inputs.fill(None);
        tracing::info!(term = self.term, revision = watcher.cursor(), "the controller cache is synced");
        Ok(watcher)
    }

    fn apply(&mut self, batch: &WatchBatch) {
        let now = Now::read();
        for event in &batch.events {
            log_skipped(self.engine.on_event(event, &now));
        }
        self.engine.on_revision(batch.revision);
    }

    fn commit(&mut self, transaction: Transaction) {
        let (writer, term) = (self.driver.writer.clone(), self.term);
        let (Transaction { id, controller, writes }, waiting) = (transaction, self.waiting.0.clone());
        self.commits.spawn(async move {
            let on_waiting = move || waiting.send(id).unwrap_or_default();
            (id, writer.commit_for(Author { controller, on_waiting: &on_waiting }, writes, term).await)
        });
    }

    fn finished(&mut self, done: Result<(u64, Written), tokio::task::JoinError>) {
        // A result must not overtake the notice that its transaction waited.
        while let Ok(id) = self.waiting.1.try_recv() {
            self.engine.on_waiting(id);
        }
        match done {
            Ok((id, result)) => self.engine.on_done(id, result, &Now::read()),
            // Otherwise the key would stay in flight forever.
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => {}
        }
    }
}
