//! Tags that move, images with several tags, and pulls beside other work.
use futures::{StreamExt as _, stream};

use super::*;

const LIMIT: Duration = Duration::from_secs(60);

async fn with_two_tags(directory: &Path) -> (Arc<Registry>, ImageStore, [String; 2]) {
    let mut paths = image();
    paths.push(("/v2/web/manifests/2".to_owned(), paths[0].1.clone()));
    let registry = Registry::start(None, paths).await;
    let (store, names) = (registry.store(directory), [1, 2].map(|tag| format!("{}/web:{tag}", registry.name)));
    for name in &names {
        store.ensure(name, PullPolicy::Always, &Auth::Anonymous, drop).await.unwrap();
    }
    (registry, store, names)
}

#[tokio::test]
async fn an_unchanged_tag_is_dated_again_and_the_other_tags_are_not() {
    let directory = tempfile::tempdir().unwrap();
    let (registry, store, names) = with_two_tags(directory.path()).await;
    let times = |store: &ImageStore| names.each_ref().map(|name| store.summary(name).unwrap().unix_millis);
    let before = times(&store);
    // Times are in milliseconds.
    tokio::time::sleep(Duration::from_millis(2)).await;
    registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
    let after = times(&registry.store(directory.path()));
    assert!(after[0] > before[1] && after[1] == before[1], "{before:?}, then {after:?}");
}

#[tokio::test]
async fn removing_a_tag_keeps_the_other() {
    let directory = tempfile::tempdir().unwrap();
    let (registry, store, [first, second]) = with_two_tags(directory.path()).await;
    assert!(store.remove_name(&first).unwrap());
    assert!(!store.remove_name(&second).unwrap(), "the last name goes with the image");
    for store in [store, registry.store(directory.path())] {
        assert!(store.get(&first).unwrap().is_none());
        assert_eq!(store.get(&second).unwrap().unwrap().names, [second.as_str()]);
    }
}

#[tokio::test]
async fn a_moved_tag_is_resolved_while_its_download_hangs() {
    for knows_head in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let (registry, store, [name, _]) = with_two_tags(directory.path()).await;
        if !knows_head {
            registry.paths.lock().unwrap().insert("HEAD".to_owned(), Answer::Bare("405 Method Not Allowed"));
        }
        let is_current = async || {
            let resolved = store.resolve(&name, &Auth::Anonymous).await.unwrap();
            store.confirm(&resolved).await.unwrap().is_some()
        };
        assert!(is_current().await);
        let mut moved = image_with(b"new");
        moved.last_mut().unwrap().1 = Answer::Together(Arc::new(Barrier::new(2)), Vec::new());
        registry.paths.lock().unwrap().extend(moved);
        tokio::select! {
            biased;
            pulled = registry.pull_into(&store, &Auth::Anonymous) => panic!("{pulled:?}"),
            is_current = is_current() => assert!(!is_current),
        }
    }
}

#[tokio::test]
async fn a_stalled_copy_holds_up_no_pull() {
    let registry = Registry::start(None, image_of(&[("a", b"a"), ("b", b"b"), ("c", b"c")])).await;
    let (source, image) = registry.pull(&Auth::Anonymous).await.unwrap();
    let contents = registry.store(source.path()).contents(&image.id).await.unwrap();
    let target = tempfile::tempdir().unwrap();
    let (store, opened) = (registry.store(target.path()), tokio::sync::Semaphore::new(0));
    let open = |_| {
        opened.add_permits(1);
        stream::pending().boxed()
    };
    let pull = async {
        drop(tokio::time::timeout(LIMIT, opened.acquire_many(3)).await.unwrap());
        registry.pull_into(&store, &Auth::Anonymous).await.unwrap()
    };
    tokio::select! {
        _ = store.receive(contents, 3, &open) => panic!("the copy ended"),
        pulled = pull => assert_eq!(pulled.id, image.id),
    }
}

/// 0.9.0 keeps a container's image only if `earlier_manifests` or `manifest_digest` has its `imageID`.
#[tokio::test]
async fn an_image_stays_known_by_its_index_when_the_tag_has_moved() {
    let Answer::Whole(index) = &image()[0].1 else { panic!() };
    let index = digest(index);
    let (registry, directory) = (Registry::start(None, image()).await, tempfile::tempdir().unwrap());
    let first = registry.pull_into(&registry.store(directory.path()), &Auth::Anonymous).await.unwrap();
    assert_eq!((&first.served[&first.names[0]], &first.earlier_manifests[0]), (&index, &index));

    let path = std::fs::read_dir(directory.path().join("s/images")).unwrap().next().unwrap().unwrap().path();
    let read = || serde_json::from_slice::<serde_json::Value>(&std::fs::read(&path).unwrap()).unwrap();
    let mut as_in_0_9 = read();
    as_in_0_9["earlier_manifests"] = serde_json::json!([]);
    std::fs::write(&path, as_in_0_9.to_string()).unwrap();
    let store = registry.store(directory.path());
    assert_eq!(read()["earlier_manifests"][0], index.as_str());
    registry.paths.lock().unwrap().extend(image_with(b"moved"));
    registry.pull_into(&store, &Auth::Anonymous).await.unwrap();
    assert_eq!(read()["earlier_manifests"][0], index.as_str());
}
