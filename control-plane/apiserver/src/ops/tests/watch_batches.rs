use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

fn encode(item: WatchItem) -> Bytes {
    let event = match item {
        WatchItem::Change(kind, answer) => {
            json!({"type": format!("{kind:?}"), "revision": answer.revision, "object": read(&answer)})
        }
        WatchItem::Bookmark(revision) => json!({"type": "Bookmark", "revision": revision}),
    };
    event.to_string().into()
}

async fn open(bed: &Bed, caller: &Caller, from_revision: u64) -> WatchStream {
    let also = vec![Target::new(Resource::Namespace, "", "")];
    let args = WatchArgs { network: true, also, from_revision, ..WatchArgs::default() };
    bed.ops.watch(caller, &Target::new(Resource::Node, "", ""), &args).await.unwrap()
}

async fn next(batches: &mut WatchBatches) -> Vec<Bytes> {
    tokio::time::timeout(Duration::from_secs(30), batches.next()).await.unwrap().unwrap()
}

/// The events after `from`, up to the store's revision.
async fn events(bed: &Bed, caller: &Caller, from: u64) -> Vec<Value> {
    let mut batches = open(bed, caller, from).await.into_batches(encode);
    let mut events: Vec<Value> = Vec::new();
    while events.last().map_or(from, revision) < bed.ops.store().revision() {
        events.extend(next(&mut batches).await.iter().map(|event| serde_json::from_slice::<Value>(event).unwrap()));
    }
    events
}

fn revision(event: &Value) -> u64 {
    event["revision"].as_u64().unwrap()
}

async fn create(bed: &Bed, kind: Resource, name: &str) {
    bed.create(kind, &json!({"apiVersion": "v1", "kind": kind.name(), "metadata": {"name": name}})).await.unwrap();
}

async fn cordon(bed: &Bed, node: &str, on: bool) {
    let patch = json!({"spec": {"unschedulable": on}});
    bed.patch(&admin(), &Target::new(Resource::Node, "", node), Part::Main, patch).await.unwrap();
}

#[tokio::test]
async fn a_burst_of_joins_is_one_message_for_each_netd_and_is_encoded_once() {
    static ENCODED: AtomicUsize = AtomicUsize::new(0);
    fn counted(item: WatchItem) -> Bytes {
        ENCODED.fetch_add(1, Ordering::Relaxed);
        encode(item)
    }
    for count in [4, 40] {
        let bed = Bed::new().await;
        let from = bed.ops.store().revision();
        let names: Vec<_> = (0..count).map(|number| format!("n{number}")).collect();
        for name in &names {
            create(&bed, Resource::Node, name).await;
            cordon(&bed, name, true).await;
        }
        for name in &names {
            let mut batches = open(&bed, &netd(name), from).await.into_batches(counted);
            assert_eq!(next(&mut batches).await.len(), count);
        }
        assert_eq!(ENCODED.swap(0, Ordering::Relaxed), count);
        let whole = events(&bed, &admin(), from).await;
        assert_eq!(whole.len(), 2 * count, "other clients get every version");
        assert!(whole.iter().all(|event| event["object"]["metadata"]["uid"].is_string()), "and no projection");
    }
}

#[tokio::test]
async fn a_long_list_is_split_and_ends_with_its_bookmark() {
    let bed = Bed::new().await;
    for number in 0..600 {
        create(&bed, Resource::Node, &format!("n{number}")).await;
    }
    let mut single = open(&bed, &netd("n0"), 0).await;
    let mut batches = open(&bed, &netd("n0"), 0).await.into_batches(encode);
    let mut received = 0;
    // With the Namespace and the bookmark.
    while received < 602 {
        let batch = next(&mut batches).await;
        assert!(batch.iter().map(Bytes::len).sum::<usize>() < 17 << 10);
        received += batch.len();
        for event in batch {
            assert_eq!(event, encode(single.next().await.unwrap()));
        }
    }
}

/// Whether each Node is cordoned.
type Nodes = BTreeMap<String, bool>;

/// What a client knows of the Nodes at each event of another kind.
fn replay<'a>(events: impl Iterator<Item = &'a Value>) -> Vec<Nodes> {
    let (mut nodes, mut states) = (Nodes::new(), Vec::new());
    for event in events {
        let object = &event["object"];
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        if object["kind"] != "Node" {
            states.push(nodes.clone());
        } else if event["type"] == "Deleted" {
            nodes.remove(&name);
        } else {
            nodes.insert(name, object["spec"]["unschedulable"] == true);
        }
    }
    states
}

#[tokio::test]
async fn skipped_versions_change_nothing_at_other_events_wherever_a_client_resumes() {
    for seed in 0..4 {
        let (bed, mut rng) = (Bed::new().await, StdRng::seed_from_u64(seed));
        let from = bed.ops.store().revision();
        let (mut nodes, mut expected) = (Nodes::new(), Vec::new());
        for step in 1..=60 {
            let name = format!("n{}", rng.random_range(0..3));
            match nodes.remove(&name) {
                None => {
                    create(&bed, Resource::Node, &name).await;
                    nodes.insert(name, false);
                }
                Some(_) if rng.random_bool(0.2) => {
                    bed.delete(&admin(), &Target::new(Resource::Node, "", name), None).await.unwrap();
                }
                Some(cordoned) => {
                    cordon(&bed, &name, !cordoned).await;
                    nodes.insert(name, !cordoned);
                }
            }
            if step % 10 == 0 {
                create(&bed, Resource::Namespace, &format!("s{step}")).await;
                expected.push(nodes.clone());
            }
        }
        let all = events(&bed, &netd("n0"), from).await;
        assert!(all.len() < 60, "seed {seed}: nothing was skipped");
        for (index, last) in all.iter().enumerate() {
            let rest = events(&bed, &netd("n0"), revision(last)).await;
            assert_eq!(replay(all[..=index].iter().chain(&rest)), expected, "seed {seed}, resumed after {last}");
        }
    }
}
