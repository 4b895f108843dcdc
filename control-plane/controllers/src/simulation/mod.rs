//! A whole leader in memory on a simulated clock: the real store, admission, writer and controllers, with fake agents.
//!
//! ```ignore
//! for seed in 0..20 {
//!     let mut sim = Sim::with_nodes(3);
//!     sim.create(deployment("web", 3, "1m"));
//!     sim.chaos(seed, 300, |sim| assert!(sim.pods().len() <= 3));
//!     sim.converge();
//!     assert_eq!(sim.list::<Pod>().len(), 3);
//! }
//! ```

#![allow(clippy::unwrap_used, missing_docs)]

mod agents;
mod chaos;
mod clients;
mod failover;
mod fixtures;

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use fixtures::World;
pub use fixtures::{admission, deployment, node, object, pod};
use futures::FutureExt as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use trellis_apiserver::ops::{Backend, InMemory};
use trellis_model::{AnyObject, Resource, Typed};
use trellis_store::{Command, FIRST_FEATURE_LEVEL, Op, Store, Versioned, WatchFilter, Watcher};

use crate::controllers::{self, Config, PodRange};
use crate::nodes::NodeInput;
use crate::reconcile::cache::MetadataCache;
use crate::reconcile::{AdmittedWriter, ClusterWriter, Engine, Now, ObjectKey, Transaction, Write, Written};

/// All stored objects of a kind.
pub fn stored(store: &Store, kind: Resource) -> Vec<Arc<Versioned>> {
    store.list((kind.group(), kind.name()), None, None, 0, None).unwrap().items
}

/// The feature level of a new cluster.
pub(crate) fn latest_level() -> u32 {
    trellis_store::FEATURE_LEVEL
}

/// How many seeds or rounds a slow test runs: `full` if `TRELLIS_TEST_FULL` is 1.
pub fn rounds<T>(quick: T, full: T) -> T {
    if std::env::var_os("TRELLIS_TEST_FULL").is_some_and(|value| value == "1") { full } else { quick }
}

fn watch_all(store: &Store) -> Watcher {
    store.watch(WatchFilter::default(), store.revision()).unwrap()
}

/// See the module.
pub struct Sim {
    pub backend: Arc<InMemory>,
    pub writer: AdmittedWriter,
    pub engine: Engine,
    pub watcher: Watcher,
    pub now: Now,
    /// Takes effect at the next [`Sim::restart_leader`].
    pub config: Config,
    /// Planned but not committed.
    pub pending: Vec<Transaction>,
    pub commits: usize,
    pub writes: usize,
    /// Whether admission may refuse a controller's transaction without failing the test.
    pub allow_refusals: bool,
    /// The agents do not start Pods for which this is true.
    pub stuck: fn(&Pod) -> bool,
    /// The nodes that do not renew their leases; `None`: the test calls [`Sim::signal`] itself.
    dead_nodes: Option<BTreeSet<String>>,
    /// Selects the controllers by name.
    runs: fn(&str) -> bool,
    leaders: u64,
    pod_ips: u32,
}

impl Sim {
    /// A cluster with the Namespace `default` and no nodes.
    pub fn new() -> Self {
        Self::at_level(latest_level())
    }

    /// A cluster with the Ready nodes n0, n1, …, which renew their leases until [`Sim::kill_node`].
    pub fn with_nodes(count: usize) -> Self {
        let mut sim = Self::new().with_live_nodes();
        (0..count).for_each(|i| sim.create(node(&format!("n{i}"), "4", "8Gi")));
        sim
    }

    /// Lets every Node renew its lease until [`Sim::kill_node`].
    pub(crate) fn with_live_nodes(self) -> Self {
        Self { dead_nodes: Some(BTreeSet::new()), ..self }
    }

    /// Like [`Sim::new`], at an older feature level.
    pub(crate) fn at_level(level: u32) -> Self {
        Self::with_controllers(level, |_| true)
    }

    fn with_controllers(level: u32, runs: fn(&str) -> bool) -> Self {
        let backend = Arc::new(InMemory::new());
        let pod_ranges = vec![PodRange::new("10.244.0.0/16".parse().unwrap(), 24).unwrap()];
        let mut sim = Self {
            writer: AdmittedWriter::new(backend.clone(), admission()),
            engine: Engine::new(Vec::new(), 1, 0),
            watcher: watch_all(backend.store()),
            backend,
            now: Now::read(),
            config: Config { pod_ranges, ..Config::default() },
            pending: Vec::new(),
            commits: 0,
            writes: 0,
            allow_refusals: false,
            stuck: |_| false,
            dead_nodes: None,
            runs,
            leaders: 0,
            pod_ips: 0,
        };
        if level > FIRST_FEATURE_LEVEL {
            sim.set_feature_level(level);
        }
        sim.apply(serde_json::json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}}));
        sim.restart_leader();
        sim
    }

    pub(crate) fn set_feature_level(&mut self, level: u32) {
        let raise = Command::new(1, vec![Op::SetFeatureLevel(level)]);
        assert!(self.backend.propose(raise).now_or_never().unwrap().unwrap().done().is_some());
        self.engine.start(level, &self.now);
    }

    /// Changes a cluster setting.
    pub fn set(&mut self, name: &str, value: &str) {
        let command = Command::new(1, trellis_apiserver::settings::update([(name, Some(value))]).unwrap());
        assert!(self.backend.propose(command).now_or_never().unwrap().unwrap().done().is_some());
    }

    /// A new leader takes over. Pending transactions and the controllers' private state are lost.
    pub(crate) fn restart_leader(&mut self) {
        self.pending.clear();
        self.leaders += 1;
        let store = self.backend.store();
        let mut controllers = crate::leader::all_controllers(&self.config);
        controllers.retain(|controller| (self.runs)(controller.name()));
        self.engine = Engine::new(controllers, 1, 6 + self.leaders);
        let mut metadata = MetadataCache::default();
        for kind in Resource::ALL.into_iter().chain(crate::reconcile::load::custom_kinds(store)) {
            for version in stored(store, kind) {
                if self.engine.cache().is_typed(kind) {
                    self.engine.load(&version).unwrap();
                } else {
                    metadata.put(ObjectKey::from_store(&version.key).unwrap(), Some(&version)).unwrap();
                }
            }
        }
        self.engine.on_revision(store.revision());
        self.engine.start(store.feature_level(), &self.now);
        self.engine.complete(metadata, &self.now);
        self.engine.cache().assert_counts_match_a_scan();
        self.watcher = watch_all(store);
        self.read_inputs();
    }

    /// Delivers an input that does not come from the store.
    pub fn input(&mut self, input: &dyn Any) {
        self.engine.on_input(input, &self.now);
    }

    fn read_inputs(&mut self) {
        let config = self.config.clone();
        for source in controllers::inputs(self.backend.store(), Arc::new(move |_| config.clone())) {
            let input = source.read(self.engine.cache());
            self.input(&*input);
        }
        if self.engine.input_deadline(TypeId::of::<NodeInput>()).is_some_and(|at| at <= self.now.mono) {
            self.renew_leases();
        }
    }

    /// Creates an object from its manifest.
    pub fn apply(&mut self, manifest: serde_json::Value) {
        self.create(object(manifest));
    }

    /// All stored objects of a type.
    pub fn list<T: Typed>(&self) -> Vec<T> {
        self.all(T::RESOURCE).iter().filter_map(T::from_any).cloned().collect()
    }

    /// One stored object.
    pub fn find<T: Typed>(&self, namespace: &str, name: &str) -> Option<T> {
        T::from_any(&self.get(&ObjectKey::new(T::RESOURCE, namespace, name))?.0).cloned()
    }

    /// A typed [`Sim::edit`].
    pub fn update<T: Typed>(&mut self, namespace: &str, name: &str, change: impl FnOnce(&mut T)) {
        self.edit(&ObjectKey::new(T::RESOURCE, namespace, name), |object| {
            let mut typed = T::from_any(object).unwrap().clone();
            change(&mut typed);
            *object = typed.into();
        });
    }

    pub fn commit(&mut self, writes: Vec<Write>) -> Written {
        self.writer.commit(writes, 1).now_or_never().expect("memory answers at once")
    }

    pub fn create(&mut self, object: impl Into<AnyObject>) {
        let object = object.into();
        let done = self.commit(vec![Write::Create(object)]);
        assert!(matches!(done, Written::Done(_)), "{done:?}");
    }

    /// Changes an object as somebody outside would.
    pub fn edit(&mut self, key: &ObjectKey, f: impl FnOnce(&mut AnyObject)) {
        let versioned = self.get(key).unwrap_or_else(|| panic!("{key} is not there"));
        let (mut object, revision) = versioned;
        f(&mut object);
        let done = self.commit(vec![Write::Update { object, revision }]);
        assert!(matches!(done, Written::Done(_)), "{done:?}");
    }

    pub fn delete(&mut self, key: &ObjectKey) {
        let done = self.commit(vec![Write::Delete { key: key.clone(), uid: String::new(), revision: None }]);
        assert!(matches!(done, Written::Done(_)), "{done:?}");
    }

    pub fn get(&self, key: &ObjectKey) -> Option<(AnyObject, u64)> {
        let store_key = trellis_apiserver::ops::encode::key_of(key.kind, &key.namespace, &key.name);
        let v = self.backend.store().get(&store_key)?;
        Some((AnyObject::decode(key.kind, &v.object.json).unwrap(), v.revision))
    }

    pub fn all(&self, kind: Resource) -> Vec<AnyObject> {
        stored(self.backend.store(), kind).iter().map(|v| AnyObject::decode(kind, &v.object.json).unwrap()).collect()
    }

    pub fn pods(&self) -> Vec<Pod> {
        self.list()
    }

    pub(crate) fn get_deployment(&self, name: &str) -> Deployment {
        self.find("default", name).unwrap()
    }

    pub(crate) fn get_node(&self, name: &str) -> Node {
        self.find("", name).unwrap()
    }

    /// The cache learns what is new.
    pub fn deliver(&mut self) -> bool {
        let has_news = self.deliver_unchecked();
        if has_news {
            self.engine.cache().assert_counts_match_a_scan();
        }
        has_news
    }

    fn deliver_unchecked(&mut self) -> bool {
        let batch = self.watcher.poll().unwrap();
        for event in &batch.events {
            self.engine.on_event(event, &self.now).unwrap();
        }
        self.engine.on_revision(batch.revision);
        !batch.events.is_empty()
    }

    /// The engine plans.
    pub fn plan(&mut self) -> bool {
        self.read_inputs();
        let planned = self.engine.poll(&self.now);
        let any = !planned.is_empty();
        self.pending.extend(planned);
        any || self.engine.is_behind()
    }

    /// One planned transaction is committed and reported.
    pub(crate) fn commit_pending(&mut self, index: usize) {
        let transaction = self.pending.remove(index);
        self.commits += 1;
        self.writes += transaction.writes.len();
        let written = self.commit(transaction.writes);
        let allowed = self.allow_refusals && written.refusal().is_some();
        assert!(allowed || !matches!(written, Written::Failed(_)), "{written:?}");
        self.engine.on_done(transaction.id, written, &self.now);
    }

    /// Until nothing more happens, without agents. Time passes only for keys that wait for the read budget or to write their counts.
    pub fn settle(&mut self) {
        for _ in 0..100_000 {
            let delivered = self.deliver();
            let planned = self.plan();
            let had = !self.pending.is_empty();
            // Annotating kube-system first would make the creations in it conflict, and wait for a backoff.
            let annotates =
                |write: &Write| matches!(write, Write::Update { object, .. } if object.name() == "kube-system");
            self.pending.sort_by_key(|transaction| transaction.writes.iter().any(annotates));
            while !self.pending.is_empty() {
                self.commit_pending(0);
            }
            if !delivered && !planned && !had {
                let Some(end) = self.engine.delays_end(&self.now) else { return };
                self.pass(end - self.now.mono);
            }
        }
        panic!("never comes to rest");
    }

    /// The same with every agent doing its work at once; back-offs pass.
    pub fn run(&mut self) {
        for _ in 0..10_000 {
            self.settle();
            if self.agents() == 0 {
                self.pass(Duration::from_millis(50));
                self.settle();
                if self.agents() == 0 {
                    return;
                }
            }
        }
        panic!("never comes to rest");
    }

    /// Time goes by, for both clocks.
    pub fn pass(&mut self, by: Duration) {
        self.now.mono += by;
        self.now.wall = self.now.wall.checked_add(k8s_openapi::jiff::SignedDuration::try_from(by).unwrap()).unwrap();
    }

    /// Passes the time that the real clock is ahead. Admission dates objects by that clock, so call this before
    /// waiting for an object to reach some age.
    pub fn catch_up(&mut self) {
        self.pass(Duration::try_from(Now::read().wall.duration_since(self.now.wall)).unwrap_or_default());
    }

    /// Active Pods by node.
    pub(crate) fn per_node(&self) -> BTreeMap<String, usize> {
        let mut out = BTreeMap::new();
        for p in self.pods() {
            if p.metadata.deletion_timestamp.is_none()
                && !trellis_model::node_loss::is_replaced(&p)
                && let Some(n) = p.spec.and_then(|s| s.node_name)
            {
                *out.entry(n).or_default() += 1;
            }
        }
        out
    }
}
