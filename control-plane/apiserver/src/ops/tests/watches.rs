use std::time::Duration;

use super::*;

async fn next(watch: &mut WatchStream) -> WatchItem {
    tokio::time::timeout(Duration::from_secs(10), watch.next()).await.unwrap().unwrap()
}

/// The next change, bookmarks left out.
async fn change(watch: &mut WatchStream) -> (WatchKind, String) {
    loop {
        if let WatchItem::Change(kind, answer) = next(watch).await {
            return (kind, answer.key.name);
        }
    }
}

fn all_pods() -> Target {
    Target::new(Resource::Pod, "", "")
}

#[tokio::test]
async fn a_watch_from_nothing_tells_what_there_is_then_what_changes() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("a")).await.unwrap();
    bed.create(Resource::Pod, &pod("b")).await.unwrap();
    let mut watch = bed.ops.watch(&admin(), &all_pods(), &WatchArgs::default()).await.unwrap();
    assert_eq!(change(&mut watch).await, (WatchKind::Added, "a".into()));
    assert_eq!(change(&mut watch).await, (WatchKind::Added, "b".into()));
    let at = bed.ops.store().revision();
    assert!(matches!(next(&mut watch).await, WatchItem::Bookmark(r) if r == at));
    let labels = json!({"metadata": {"labels": {"x": "y"}}});
    bed.patch(&admin(), &target(Resource::Pod, "a"), Part::Main, labels).await.unwrap();
    bed.delete(&admin(), &target(Resource::Pod, "b"), None).await.unwrap();
    assert_eq!(change(&mut watch).await, (WatchKind::Modified, "a".into()));
    assert_eq!(change(&mut watch).await, (WatchKind::Deleted, "b".into()));
}

#[tokio::test]
async fn a_watch_from_a_revision_misses_and_repeats_nothing() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("a")).await.unwrap();
    let from_revision = bed.ops.store().revision();
    bed.create(Resource::Pod, &pod("b")).await.unwrap();
    let args = WatchArgs { from_revision, ..WatchArgs::default() };
    let mut watch = bed.ops.watch(&admin(), &all_pods(), &args).await.unwrap();
    assert_eq!(change(&mut watch).await, (WatchKind::Added, "b".into()));
    bed.create(Resource::Pod, &pod("c")).await.unwrap();
    assert_eq!(change(&mut watch).await, (WatchKind::Added, "c".into()));
}

#[tokio::test]
async fn entering_and_leaving_a_selector_is_coming_and_going() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("a")).await.unwrap();
    let args = WatchArgs { label_selector: "tier=front".into(), ..WatchArgs::default() };
    let mut by_label = bed.ops.watch(&admin(), &all_pods(), &args).await.unwrap();
    let args = WatchArgs { field_selector: "spec.nodeName=n1".into(), ..WatchArgs::default() };
    let mut by_field = bed.ops.watch(&admin(), &all_pods(), &args).await.unwrap();
    let set = |value: Value| json!({"metadata": {"labels": {"tier": value}}});
    let place = target(Resource::Pod, "a");
    bed.patch(&admin(), &place, Part::Main, set("front".into())).await.unwrap();
    bed.patch(&admin(), &place, Part::Main, set("back".into())).await.unwrap();
    assert_eq!(change(&mut by_label).await.0, WatchKind::Added);
    assert_eq!(change(&mut by_label).await.0, WatchKind::Deleted);
    bed.bind("a", "n1").await;
    assert_eq!(change(&mut by_field).await.0, WatchKind::Added);
    bed.patch(&admin(), &place, Part::Main, set(Value::Null)).await.unwrap();
    assert_eq!(change(&mut by_field).await.0, WatchKind::Modified);
}

#[tokio::test]
async fn a_netd_hears_only_of_what_it_can_see() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("a")).await.unwrap();
    let args = WatchArgs { network: true, ..WatchArgs::default() };
    let mut watch = bed.ops.watch(&netd("n1"), &all_pods(), &args).await.unwrap();
    // A Pod comes into sight when a node gets it.
    let WatchItem::Bookmark(_) = next(&mut watch).await else { panic!("there is nothing to see yet") };
    bed.bind("a", "n1").await;
    assert_eq!(change(&mut watch).await.0, WatchKind::Added);
    let place = target(Resource::Pod, "a");
    let hidden = json!({"metadata": {"annotations": {"x": "y"}}});
    bed.patch(&admin(), &place, Part::Main, hidden).await.unwrap();
    // The change is not told, but how far the watch is.
    let at = bed.ops.store().revision();
    loop {
        match next(&mut watch).await {
            WatchItem::Bookmark(r) if r == at => break,
            WatchItem::Bookmark(_) => {}
            other => panic!("{other:?}"),
        }
    }
    let seen = json!({"metadata": {"labels": {"tier": "front"}}});
    bed.patch(&admin(), &place, Part::Main, seen).await.unwrap();
    assert_eq!(change(&mut watch).await.0, WatchKind::Modified);
}

#[tokio::test]
async fn hidden_changes_without_a_pause_do_not_silence_a_watch() {
    let bed = Bed::new().await;
    let args = WatchArgs { label_selector: "tier=front".into(), ..WatchArgs::default() };
    let mut watch = bed.ops.watch(&admin(), &all_pods(), &args).await.unwrap();
    let WatchItem::Bookmark(at) = next(&mut watch).await else { panic!("there is nothing to see") };
    let churn = async {
        // Several within the time after which it tells how far it is.
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        for i in 0.. {
            ticks.tick().await;
            bed.create(Resource::Pod, &pod(&format!("hidden{i}"))).await.unwrap();
        }
    };
    tokio::select! {
        item = next(&mut watch) => assert!(matches!(item, WatchItem::Bookmark(r) if r > at), "{item:?}"),
        () = churn => {}
    }
}

/// So many equal watches. The first has received one change, and twenty more are due.
async fn watches_in_a_burst(count: usize) -> Vec<WatchStream> {
    let bed = Bed::new().await;
    let args = WatchArgs { from_revision: bed.ops.store().revision(), ..WatchArgs::default() };
    let mut watches = Vec::new();
    for _ in 0..count {
        watches.push(bed.ops.watch(&admin(), &all_pods(), &args).await.unwrap());
    }
    bed.create(Resource::Pod, &pod("first")).await.unwrap();
    assert_eq!(change(&mut watches[0]).await.1, "first");
    for number in 0..20 {
        bed.create(Resource::Pod, &pod(&format!("p{number}"))).await.unwrap();
    }
    watches
}

#[tokio::test]
async fn many_watches_of_one_topic_get_a_burst_in_batches_and_few_get_it_at_once() {
    let ready = |watch: &mut WatchStream| futures::FutureExt::now_or_never(change(watch)).map(|(_, name)| name);
    let mut few = watches_in_a_burst(5).await;
    assert_eq!(ready(&mut few[0]).as_deref(), Some("p0"));

    let begin = tokio::time::Instant::now();
    let mut many = watches_in_a_burst(500).await;
    assert_eq!(change(&mut many[0]).await.1, "p0");
    assert!(begin.elapsed() >= Duration::from_millis(500));
    for number in 1..20 {
        assert_eq!(ready(&mut many[0]), Some(format!("p{number}")));
    }
}

#[tokio::test]
async fn a_revision_ahead_of_the_cluster_is_expired_and_one_ahead_of_the_member_is_not() {
    let log = Log::default();
    let bed = Bed::on(Arc::new(Late::new(&log))).await;
    let late = Ops::new(Arc::new(Late::new(&log)), Sealer::new(pki::Key::generate()));
    let at = bed.ops.store().revision();
    assert!(late.store().revision() < at);
    let from = |from_revision| WatchArgs { from_revision, ..WatchArgs::default() };
    late.watch(&admin(), &all_pods(), &from(at)).await.unwrap();
    // As after all members were restored from an older snapshot.
    let error = late.watch(&admin(), &all_pods(), &from(at + 1)).await.err().unwrap();
    assert!(matches!(error, ApiError::Expired(_)), "{error}");
}

fn all(kind: Resource) -> Target {
    Target::new(kind, "", "")
}

fn several() -> WatchArgs {
    WatchArgs {
        network: true,
        also: vec![all(Resource::Namespace), all(Resource::NetworkPolicy)],
        ..WatchArgs::default()
    }
}

fn policy(name: &str) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": name, "namespace": "default"}, "spec": {"podSelector": {}},
    })
}

#[tokio::test]
async fn several_kinds_in_one_watch_come_in_the_order_of_their_revisions() {
    let bed = Bed::new().await;
    bed.create(Resource::NetworkPolicy, &policy("p0")).await.unwrap();
    bed.create(Resource::Pod, &pod("a")).await.unwrap();
    bed.bind("a", "n1").await;
    // From nothing: all that there is of each kind, and one bookmark for all of them.
    let mut watch = bed.ops.watch(&netd("n1"), &all_pods(), &several()).await.unwrap();
    let mut there = Vec::new();
    let at = loop {
        match next(&mut watch).await {
            WatchItem::Change(WatchKind::Added, answer) => there.push(answer.key.name),
            WatchItem::Bookmark(revision) => break revision,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(at, bed.ops.store().revision());
    for name in ["a", "p0", "default"] {
        assert!(there.iter().any(|n| n == name), "{name} is missing in {there:?}");
    }
    // Then changes, between which no other is missing.
    let mut expected = Vec::new();
    for i in 1..20 {
        let (kind, object) = if i % 2 == 0 {
            (Resource::NetworkPolicy, policy(&format!("p{i}")))
        } else {
            (Resource::Pod, pod(&format!("b{i}")))
        };
        bed.create(kind, &object).await.unwrap();
        if kind == Resource::Pod {
            bed.bind(&format!("b{i}"), "n1").await;
        }
        expected.push(object["metadata"]["name"].as_str().unwrap().to_owned());
    }
    for name in expected {
        assert_eq!(change(&mut watch).await, (WatchKind::Added, name));
    }
    // The same from the bookmark's revision, elsewhere.
    let args = WatchArgs { from_revision: at, ..several() };
    let mut again = bed.ops.watch(&netd("n1"), &all_pods(), &args).await.unwrap();
    assert_eq!(change(&mut again).await, (WatchKind::Added, "b1".into()));
}

#[tokio::test]
async fn the_pod_selector_of_several_kinds_hides_only_other_pods() {
    let bed = Bed::new().await;
    let from_revision = bed.ops.store().revision();
    let args = WatchArgs { pod_field_selector: "spec.nodeName=n1".into(), from_revision, ..several() };
    let mut watch = bed.ops.watch(&netd("n1"), &all_pods(), &args).await.unwrap();
    for (name, node) in [("remote", "n2"), ("local", "n1")] {
        bed.create(Resource::Pod, &pod(name)).await.unwrap();
        bed.bind(name, node).await;
    }
    bed.create(Resource::NetworkPolicy, &policy("p")).await.unwrap();
    for name in ["local", "p"] {
        assert_eq!(change(&mut watch).await, (WatchKind::Added, name.into()));
    }
    // Addresses are reused only once every netd has reported their Pods' revisions.
    bed.create(Resource::Pod, &pod("hidden")).await.unwrap();
    loop {
        let WatchItem::Bookmark(at) = next(&mut watch).await else { panic!("a hidden Pod was sent") };
        if at == bed.ops.store().revision() {
            break;
        }
    }
    let alone = WatchArgs { also: Vec::new(), ..args };
    assert!(matches!(bed.ops.watch(&netd("n1"), &all_pods(), &alone).await, Err(ApiError::BadRequest(_))));
}

#[tokio::test]
async fn several_kinds_are_refused_where_one_may_not_be_seen_or_is_narrowed() {
    let bed = Bed::new().await;
    let refused = |target: Target, args: WatchArgs| {
        let ops = bed.ops.clone();
        async move { ops.watch(&netd("n1"), &target, &args).await.err().map(|e| e.to_string()).unwrap_or_default() }
    };
    let secrets = WatchArgs { also: vec![all(Resource::Secret)], ..several() };
    assert!(refused(all_pods(), secrets).await.contains("secrets"), "a netd reads no Secrets");
    let whole = WatchArgs { network: false, ..several() };
    assert!(refused(all_pods(), whole).await.contains("network projection"), "a netd reads no whole Pods");
    let twice = WatchArgs { also: vec![all(Resource::Pod)], ..several() };
    assert!(refused(all_pods(), twice).await.contains("names Pod twice"));
    let narrow = WatchArgs { label_selector: "a=b".into(), ..several() };
    assert!(refused(all_pods(), narrow).await.contains("no selectors"));
    assert_eq!(refused(all_pods(), several()).await, "", "the control: the same, as it may be");
}

#[tokio::test]
async fn a_revision_before_the_history_is_expired() {
    use trellis_store::{HistoryLimits, Store};
    struct Small(Store);
    impl Backend for Small {
        fn store(&self) -> &Store {
            &self.0
        }
        fn propose(&self, command: Command) -> futures::future::BoxFuture<'_, Result<Outcome, ApiError>> {
            let bytes = command.encode().unwrap();
            let outcome = self.0.apply([(1, &bytes[..])]).pop().unwrap();
            Box::pin(std::future::ready(Ok(outcome)))
        }
        fn read_barrier(&self) -> futures::future::BoxFuture<'_, Result<(), ApiError>> {
            Box::pin(std::future::ready(Ok(())))
        }
    }
    let limits = HistoryLimits { events: 4, ..HistoryLimits::default() };
    let sealer = Sealer::new(pki::Key::generate());
    let bed = Bed { ops: Ops::new(Arc::new(Small(Store::new(limits))), sealer) };
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}});
    bed.create(Resource::Namespace, &namespace).await.unwrap();
    for i in 0..20 {
        bed.create(Resource::ConfigMap, &config_map(&format!("c{i}"), "x")).await.unwrap();
    }
    let args = WatchArgs { from_revision: 2, ..WatchArgs::default() };
    let place = Target::new(Resource::ConfigMap, "", "");
    let error = bed.ops.watch(&admin(), &place, &args).await.err().unwrap();
    assert!(matches!(error, ApiError::Expired(_)), "{error}");
}
