//! Lists that are interleaved with writes, cancelled, and begun again.

#![allow(clippy::unwrap_used, missing_docs)]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Instant;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Namespace, Node};
use proptest::prelude::*;
use serde_json::json;
use trellis_store::{Command, HistoryLimits, Index, Op, Stored, When};

use super::*;
use crate::{Context, Controller, Plan, PodSummary, Watch};

/// Generous: the machine may be busy.
const SOON: Duration = Duration::from_secs(30);

fn key(kind: Resource, name: usize) -> Key {
    trellis_apiserver::ops::encode::key_of(kind, if kind.namespaced() { "default" } else { "" }, &format!("o{name}"))
}

/// An object that another one owns, perhaps.
fn put(kind: Resource, name: usize, owner: Option<usize>, version: usize) -> Op {
    let owners: Vec<_> = owner
        .iter()
        .map(|o| json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": format!("u{o}")}))
        .collect();
    let json = json!({
        "apiVersion": kind.api_version(), "kind": kind.name(),
        "metadata": {"uid": format!("{kind}{name}"), "name": format!("o{name}"), "labels": {"v": version.to_string()},
            "ownerReferences": owners},
        "lastTimestamp": format!("2026-01-01T00:00:{:02}Z", version % 60),
        "spec": {"nodeName": format!("n{}", version % 3), "containers": [],
            "selector": {"matchLabels": {"a": "b"}}, "template": {}},
    });
    let index = Index {
        uid: format!("{kind}{name}"),
        owners: owner.iter().map(|o| format!("u{o}")).collect(),
        ..Index::default()
    };
    let stored = Stored { json: json.to_string().into(), splice_at: 0, index, sealed: false };
    Op::Put { key: key(kind, name), when: When::Always, object: stored }
}

fn write(store: &Store, op: Op) {
    let command = Command::new(0, vec![op]).encode().unwrap();
    store.apply([(1, &command[..])]);
}

fn stored(store: &Store, kind: Resource) -> Vec<Arc<Versioned>> {
    store.list((kind.group(), kind.name()), None, None, 0, None).unwrap().items
}

/// Makes the cache hold some kinds decoded, and the others as metadata.
struct Observer;

impl Controller for Observer {
    fn name(&self) -> &'static str {
        "observer"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![
            Watch::observed::<Namespace>(),
            Watch::observed::<Node>(),
            Watch::observed::<PodSummary>(),
            Watch::observed::<Deployment>(),
            Watch::all_metadata(),
        ]
    }

    fn reconcile(&mut self, _: &ObjectKey, _: &mut Context<'_>) -> Plan {
        Plan::default()
    }
}

fn engine() -> Engine {
    Engine::new(vec![Box::new(Observer)], 1, 7)
}

fn metadata_reader() -> MetadataReader {
    let engine = engine();
    MetadataReader::new(Resource::ALL.iter().copied().filter(|kind| !engine.takes(*kind)).collect())
}

/// Everything that is asked of a cache, as text.
fn told(engine: &Engine) -> String {
    let cache = engine.cache();
    let names = 0..NAMES;
    let metas = Resource::ALL.iter().copied().flat_map(|kind| {
        names
            .clone()
            .map(move |n| ObjectKey::new(kind, if kind.namespaced() { "default" } else { "" }, format!("o{n}")))
    });
    let metas: Vec<_> = metas.map(|k| (cache.meta(&k).cloned(), k)).collect();
    let owned: Vec<Vec<_>> = names.map(|n| cache.dependents(&format!("u{n}")).collect()).collect();
    let on: Vec<Vec<_>> = (0..3).map(|n| cache.pods_on(&format!("n{n}")).map(|p| p.revision).collect()).collect();
    let (pods, nodes) = (cache.count::<PodSummary>(), cache.count::<Node>());
    format!("{metas:?} {owned:?} {on:?} {pods} {nodes} {:?} {}", cache.metadata().events, cache.revision())
}

const NAMES: usize = 8;
/// Kinds of both phases that the JSON of [`put`] is valid for.
const KINDS: [Resource; 7] = [
    Resource::Namespace,
    Resource::Node,
    Resource::Pod,
    Resource::Deployment,
    Resource::ConfigMap,
    Resource::Secret,
    Resource::Event,
];

fn list<R: Reader>(store: &Store, reader: R, page: usize) -> List<R> {
    List { page, ..List::begin(store.clone(), reader).unwrap() }
}

proptest! {
    /// Whatever is written between two pages: at the end it is the state of the last revision.
    #[test]
    fn a_list_among_writes_is_the_state_of_one_revision(
        steps in prop::collection::vec((0..KINDS.len(), 0..NAMES, prop::option::of(0..NAMES), 0..4usize), 0..200),
        page in 1..5usize,
    ) {
        let store = Store::default();
        let (before, meanwhile) = steps.split_at(steps.len() / 2);
        let act = |(i, (kind, name, owner, what)): (usize, &(usize, usize, Option<usize>, usize))| {
            let kind = KINDS[*kind];
            let op = if *what == 0 { Op::Delete { key: key(kind, *name), when: When::Always } } else { put(kind, *name, *owner, i) };
            write(&store, op);
        };
        before.iter().enumerate().for_each(act);
        let (mut decoded, mut rest) = (list(&store, engine(), page), list(&store, metadata_reader(), page));
        for step in meanwhile.iter().enumerate() {
            act(step);
            if decoded.kind < decoded.kinds.len() { decoded.next_page().unwrap(); }
            if rest.kind < rest.kinds.len() { rest.next_page().unwrap(); }
        }
        // What came after the last page is the watch's to tell.
        let (mut got, mut own) = decoded.run(|| true).unwrap().unwrap();
        let (mut others, mut watcher) = rest.run(|| true).unwrap().unwrap();
        own.poll().unwrap().events.iter().for_each(|e| got.change(e).unwrap());
        watcher.poll().unwrap().events.iter().for_each(|e| others.change(e).unwrap());
        got.on_revision(own.cursor());
        prop_assert_eq!(own.cursor(), watcher.cursor());
        got.complete(others.cache, &Now::read());
        let mut expected = engine();
        for o in Resource::ALL.iter().flat_map(|kind| stored(&store, *kind)) {
            expected.load(&o).unwrap();
        }
        expected.on_revision(store.revision());
        prop_assert_eq!(told(&got), told(&expected));
    }
}

/// Stops at each object until the test lets it go on.
struct Slow {
    loaded: Arc<AtomicUsize>,
    go: Arc<Mutex<mpsc::Receiver<()>>>,
}

impl Reader for Slow {
    fn takes(&self, _: Resource) -> bool {
        true
    }
    fn load(&mut self, _: &Versioned) -> Result<(), CacheError> {
        assert_eq!(std::thread::current().name(), Some("controllers-load"), "not where calls run");
        self.loaded.fetch_add(1, Ordering::SeqCst);
        // The sender's end lets it run on.
        let _ = self.go.lock().unwrap().recv();
        Ok(())
    }
    fn change(&mut self, _: &Event) -> Result<(), CacheError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_list_that_nobody_waits_for_ends_with_its_page() {
    let store = Store::default();
    (0..3 * PAGE).for_each(|i| write(&store, put(Resource::ConfigMap, i, None, 0)));
    let loaded = Arc::new(AtomicUsize::new(0));
    let (go, going) = mpsc::channel();
    let going = Arc::new(Mutex::new(going));
    let slow = || Slow { loaded: loaded.clone(), go: going.clone() };
    let begun = async {
        while loaded.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = load(&store, slow) => panic!("it cannot have ended"),
        begun = tokio::time::timeout(SOON, begun) => begun.expect("the list begins"),
    }
    drop(go);
    // The thread's reader is gone when nobody but this test has its parts.
    let deadline = Instant::now() + SOON;
    while Arc::strong_count(&loaded) > 1 {
        assert!(Instant::now() < deadline, "the thread goes on");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(loaded.load(Ordering::SeqCst), PAGE);
}

/// Writes more than the history holds while it reads, the first time.
struct Flooded {
    store: Store,
    attempt: usize,
    keys: Vec<Key>,
}

impl Reader for Flooded {
    fn takes(&self, kind: Resource) -> bool {
        kind == Resource::ConfigMap
    }
    fn load(&mut self, object: &Versioned) -> Result<(), CacheError> {
        if self.attempt == 1 && self.keys.is_empty() {
            (0..20).for_each(|i| write(&self.store, put(Resource::ConfigMap, i, None, 1)));
        }
        self.keys.push(object.key.clone());
        Ok(())
    }
    fn change(&mut self, _: &Event) -> Result<(), CacheError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_list_whose_revision_is_compacted_begins_again() {
    let store = Store::new(HistoryLimits { events: 10, bytes: usize::MAX });
    (0..2 * PAGE).for_each(|i| write(&store, put(Resource::ConfigMap, i, None, 0)));
    let attempts = AtomicUsize::new(0);
    let flooded =
        || Flooded { store: store.clone(), attempt: attempts.fetch_add(1, Ordering::SeqCst) + 1, keys: Vec::new() };
    let (read, watcher) = load(&store, flooded).await;
    assert_eq!((read.attempt, read.keys.len()), (2, 2 * PAGE));
    assert_eq!(watcher.cursor(), store.revision());
}

/// `cargo test --release -p trellis-reconcile -- --ignored --nocapture half_a_million`
#[test]
#[ignore = "a measurement"]
fn what_half_a_million_config_maps_cost() {
    let store = Store::default();
    let text = "x".repeat(200);
    for from in (0..500_000).step_by(1_000) {
        let op = |i| {
            let uid = uuid::Uuid::from_u128(i as u128 * 0x9e37_79b9_7f4a_7c15).to_string();
            let json = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {
                "name": format!("o{i}"), "namespace": "default", "uid": uid, "creationTimestamp": "2026-01-01T00:00:00Z",
                "labels": {"app": "web"}, "annotations": {"example.com/a": "b"}}, "data": {"text": text}});
            let index = Index { uid, ..Index::default() };
            let stored = Stored { json: json.to_string().into(), splice_at: 0, index, sealed: false };
            Op::Put { key: key(Resource::ConfigMap, i), when: When::Always, object: stored }
        };
        let command = Command::new(0, (from..from + 1_000).map(op).collect()).encode().unwrap();
        store.apply([(1, &command[..])]);
    }
    let begun = Instant::now();
    let lists = stored(&store, Resource::ConfigMap);
    println!("all pointers under one lock: {:?}", begun.elapsed());
    drop(lists);
    let begun = Instant::now();
    let (rest, _) = list(&store, metadata_reader(), PAGE).run(|| true).unwrap().unwrap();
    println!("read in pages: {:?}", begun.elapsed());
    let begun = Instant::now();
    drop(rest);
    println!("freed: {:?}", begun.elapsed());
}
