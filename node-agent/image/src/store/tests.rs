#![allow(clippy::unwrap_used)]
use std::fs::File;

use super::*;

fn id(letter: &str) -> String {
    format!("sha256:{}", letter.repeat(64))
}

/// An image without layers, called `web`.
fn web(letter: &str, manifest: &str) -> NewImage {
    let config = serde_json::json!({"architecture": "amd64", "os": "linux",
        "rootfs": {"type": "layers", "diff_ids": []}});
    let names = vec![crate::normalize("web").unwrap()];
    let manifest_digest = manifest.to_owned();
    let (served, diff_ids) = (BTreeMap::new(), Vec::new());
    NewImage {
        id: id(letter),
        manifest_digest,
        index_digest: None,
        names,
        served,
        diff_ids,
        config,
        imported: false,
        origin: access::Origin::default(),
        packed: Vec::new(),
    }
}

#[test]
fn an_image_is_known_by_all_manifests_it_came_with() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path(), Options::default()).unwrap();
    let mut last = store.shared.commit(web("a", "sha256:m1")).unwrap();
    assert!(last.earlier_manifests.is_empty());
    for manifest in ["sha256:m2", "sha256:m2", "sha256:m3", "sha256:m2"] {
        last = store.shared.commit(web("a", manifest)).unwrap();
    }
    let known = |image: &Image| (image.manifest_digest.clone(), image.earlier_manifests.join(" "));
    assert_eq!(known(&last), ("sha256:m2".to_owned(), "sha256:m1 sha256:m3".to_owned()));
    let again = || ImageStore::open(dir.path(), Options::default()).unwrap().get("web").unwrap().unwrap();
    assert_eq!(known(&again()), known(&last));
    // As a release before wrote it.
    let path = store.shared.record(&id("a")).unwrap();
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record.as_object_mut().unwrap().remove("earlier_manifests").unwrap();
    fs::write(&path, record.to_string()).unwrap();
    assert_eq!(known(&again()), ("sha256:m2".to_owned(), String::new()));
}

#[test]
fn a_name_stays_with_the_old_image_until_the_new_one_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let open = || ImageStore::open(dir.path(), Options::default()).unwrap();
    let store = open();
    store.shared.commit(web("a", "sha256:m1")).unwrap();
    // In the way of the new record.
    let blocked = store.shared.record(&id("b")).unwrap().with_extension("tmp");
    fs::create_dir(&blocked).unwrap();
    store.shared.commit(web("b", "sha256:m2")).unwrap_err();
    assert_eq!(store.get("web").unwrap().unwrap().id, id("a"));
    fs::remove_dir(&blocked).unwrap();
    assert_eq!(open().get("web").unwrap().unwrap().id, id("a"));
}

#[test]
fn of_two_records_with_one_name_the_newest_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let open = || ImageStore::open(dir.path(), Options::default()).unwrap();
    let store = open();
    let [a, b] = ["a", "b"].map(|letter| store.shared.record(&id(letter)).unwrap());
    store.shared.commit(web("a", "sha256:m1")).unwrap();
    let first = fs::read(&a).unwrap();
    store.shared.commit(web("b", "sha256:m2")).unwrap();
    let (second, now) = (fs::read(&b).unwrap(), std::time::SystemTime::now());
    for (newer, older, winner) in [(&a, &b, "a"), (&b, &a, "b")] {
        // As a crash between the two writes leaves them.
        fs::write(&a, &first).unwrap();
        fs::write(&b, &second).unwrap();
        let dated = |path: &Path, at| File::options().write(true).open(path).unwrap().set_modified(at).unwrap();
        dated(newer, now);
        dated(older, now - std::time::Duration::from_secs(1));
        // The second time the disk says the same without the dates.
        for _ in 0..2 {
            let store = open();
            assert_eq!(store.get("web").unwrap().unwrap().id, id(winner));
            let named = store.list().unwrap().into_iter().filter(|i| !i.names.is_empty());
            assert_eq!(named.map(|i| i.id).collect::<Vec<_>>(), [id(winner)]);
            dated(newer, now);
            dated(older, now);
        }
    }
}

#[test]
fn a_layer_is_held_only_once_it_is_in_place_and_as_long_as_somebody_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = ImageStore::open(dir.path(), Options::default()).unwrap();
    let shared = &store.shared;
    let diff_id = format!("sha256:{}", "a".repeat(64));
    let held = || shared.index().held.get(&diff_id).copied();
    // Nothing was unpacked: it cannot be put in place, and nothing remembers the attempt.
    let layer = Unpacked { diff_id: diff_id.clone(), blob_digest: String::new(), bytes: 1, implied: Vec::new() };
    assert!(shared.install(&dir.path().join("nothing"), &diff_id, &layer).is_err());
    assert_eq!((held(), shared.hold(&diff_id).is_some()), (None, false));
    let unpacked = shared.ingest();
    fs::create_dir(&unpacked).unwrap();
    let first = shared.install(&unpacked, &diff_id, &layer).unwrap();
    let second = shared.hold(&diff_id).unwrap();
    assert_eq!(held(), Some(2));
    drop((first, second));
    assert_eq!(held(), None);
}
