//! Watches and lists by topic: they agree with a scan of everything, and their work grows linearly.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use trellis_model::Resource;

use super::{key, put, stored};
use crate::*;

fn pod(namespace: &str, name: &str, node: &str, app: &str, text: &str) -> Op {
    let mut object = stored(name, text);
    object.index.labels.push(("app".into(), app.into()));
    object.index.fields.extend((!node.is_empty()).then(|| ("spec.nodeName".into(), node.into())));
    put(key("Pod", namespace, name), When::Always, object)
}

fn apply(store: &Store, ops: Vec<Op>) {
    store.apply_commands(vec![(1, Command::new(1, ops))]);
}

fn pods(namespace: Option<&str>, scope: Scope) -> Topic {
    Topic { namespace: namespace.map(str::to_owned), scope, ..Topic::kind("Pod") }
}

fn drain(watcher: &mut Watcher) -> Vec<Event> {
    let batches = std::iter::from_fn(|| Some(watcher.poll().unwrap().events).filter(|events| !events.is_empty()));
    batches.flatten().collect()
}

fn copy_of(store: &Store) -> State {
    let mut bytes = Vec::new();
    store.capture().write_to(&mut bytes).unwrap();
    snapshot::read_from(&mut &bytes[..], store.history_limits()).unwrap()
}

#[test]
fn topics_agree_with_a_scan_of_the_history() {
    let scopes = [
        Scope::All,
        Scope::Name("p1".into()),
        Scope::Node("n1".into()),
        Scope::Node(String::new()),
        Scope::Label("app".into(), "a1".into()),
    ];
    let topics: Vec<Topic> =
        scopes.iter().flat_map(|scope| [None, Some("ns1")].map(|namespace| pods(namespace, scope.clone()))).collect();
    // The last one is large enough for several chunks and batches.
    for (seed, names, steps) in [(0, 4, 200), (1, 4, 200), (2, 10, 200), (3, 1_500, 3_000)] {
        let (mut rng, store) = (StdRng::seed_from_u64(seed), Store::default());
        let mut early: Vec<Watcher> =
            topics.iter().step_by(3).map(|topic| store.watch_topics(vec![topic.clone()], 0).unwrap()).collect();
        for step in 0..steps {
            let mut pick = |prefix: &str, count: u32| format!("{prefix}{}", rng.random_range(0..count));
            let (namespace, name, node, app) = (pick("ns", 2), pick("p", names), pick("n", 3), pick("a", 3));
            let op = match step % 5 {
                0 => Op::Delete { key: key("Pod", &namespace, &name), when: When::Always },
                1 => pod(&namespace, &name, "", &app, &step.to_string()),
                _ => pod(&namespace, &name, &node, &app, &step.to_string()),
            };
            apply(&store, vec![op]);
            if seed == 1 && step == 100 {
                store.replace(copy_of(&store));
            }
        }
        let all: Vec<Event> = store.read(|state| state.history().after(0).cloned().collect());
        let expected = |topics: &[Topic], from: u64| -> Vec<Event> {
            let in_topics = |object: &Arc<Versioned>| topics.iter().any(|topic| topic.contains(object));
            let concerned = |event: &&Event| event.revision > from && event.old.iter().chain(&event.new).any(in_topics);
            all.iter().filter(concerned).cloned().collect()
        };
        for (watcher, topic) in early.iter_mut().zip(topics.chunks(1).step_by(3)) {
            assert_eq!(drain(watcher), expected(topic, 0), "{topic:?}");
        }
        for from in [store.revision(), store.revision() * 2 / 3, 0] {
            for several in topics.chunks(1).chain(topics.chunks(3)) {
                let mut watcher = store.watch_topics(several.to_vec(), from).unwrap();
                assert_eq!(drain(&mut watcher), expected(several, from), "{several:?} from {from}");
            }
            for topic in &topics {
                let mut listed = store.list("Pod", None, None, 0, Some(from)).unwrap().items;
                listed.retain(|object| topic.contains(object));
                assert_eq!(store.objects_at(topic, from).unwrap(), listed, "{topic:?} at {from}");
            }
        }
    }
}

#[test]
fn a_quiet_node_outlives_the_history_of_its_kind() {
    let store = Store::new(HistoryLimits { events: 10, ..HistoryLimits::default() });
    let on = |node: &str| vec![pods(None, Scope::Node(node.into()))];
    let [mut quiet, mut busy] = ["quiet", "busy"].map(|node| store.watch_topics(on(node), 0).unwrap());
    for number in 0..30 {
        apply(&store, vec![pod("ns", "p", "busy", "a", &number.to_string())]);
    }
    apply(&store, vec![pod("ns", "q", "quiet", "a", "")]);
    assert_eq!(busy.poll().unwrap_err(), Compacted { requested: 0, oldest: 21 });
    assert_eq!(drain(&mut quiet).len(), 1);
    drop(quiet);
    assert_eq!(drain(&mut store.watch_topics(on("quiet"), 0).unwrap()).len(), 1, "also after reconnecting");
    assert!(store.watch_topics(on("never-watched"), 0).is_err(), "nothing is known about its dropped events");
}

#[derive(Default)]
struct Wakeups(AtomicUsize);

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Every node watches its Pods and its Node, and gets three Pods. Returns wake-ups, events read and objects listed.
fn work_with(nodes: usize) -> [usize; 3] {
    let store = Store::default();
    let topics_of = |node: usize| {
        let own =
            Topic { namespace: Some(String::new()), scope: Scope::Name(format!("n{node}")), ..Topic::kind("Node") };
        vec![pods(None, Scope::Node(format!("n{node}"))), own]
    };
    let watchers: Vec<Watcher> = (0..nodes).map(|node| store.watch_topics(topics_of(node), 0).unwrap()).collect();
    let wakeups = Arc::new(Wakeups::default());
    let waker = Waker::from(Arc::clone(&wakeups));
    let mut waiting: Vec<_> = watchers.iter().map(|watcher| Box::pin(watcher.changed_after(u64::MAX))).collect();
    for step in 0..4 * nodes {
        for future in &mut waiting {
            assert!(future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        }
        let node = format!("n{}", step % nodes);
        let op = if step < nodes {
            put(key("Node", "", &node), When::Always, stored(&node, ""))
        } else {
            pod("ns", &format!("p{step}"), &node, "a", "")
        };
        apply(&store, vec![op]);
    }
    let read = |watcher: &Watcher| store.read(|state| watcher.revisions_after(state, 0)).unwrap().len();
    let listed = |topic: Topic| store.candidates(&topic, Bound::Included(&topic.first_key())).len();
    [
        wakeups.0.load(Ordering::Relaxed),
        watchers.iter().map(read).sum(),
        (0..nodes).flat_map(topics_of).map(listed).sum(),
    ]
}

#[test]
fn the_work_of_watches_is_linear_in_the_nodes() {
    assert_eq!(work_with(10), [40; 3]);
    assert_eq!(work_with(100), [400; 3]);
}

#[test]
fn a_derived_value_is_recomputed_after_a_change() {
    let store = Store::default();
    let derived = Derived::new(store.clone(), &[Resource::Node], |lists| lists[0].len());
    let add = |name: &str| apply(&store, vec![put(key("Node", "", name), When::Always, stored(name, ""))]);
    assert_eq!(*derived.get(), 0);
    (0..600).for_each(|number| add(&format!("n{number}")));
    assert_eq!(*derived.get(), 600);
    (600..1_200).for_each(|number| add(&format!("n{number}")));
    add("input");
    assert_eq!(*derived.get(), 1_201);
}
