#![allow(clippy::unwrap_used)]
use std::{fs, os::unix::fs::MetadataExt, path::Path, time::Instant};

use tar::{EntryType, Header};
use tempfile::TempDir;

use super::*;
use crate::{Auth, Options, PullPolicy, gc};

const NAME: &str = "registry.invalid/app:1";
/// CAP_NET_RAW, permitted and effective.
const CAPABILITY: [u8; 20] = [1, 0, 0, 2, 0, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// `None` without root, which owners and whiteouts need.
fn store() -> Option<(TempDir, ImageStore)> {
    let directory = tempfile::tempdir().unwrap();
    let store = ImageStore::open(directory.path(), Options::default()).unwrap();
    nix::unistd::geteuid().is_root().then_some((directory, store))
}

fn archive() -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    let long = format!("implied/{}", "n".repeat(200));
    let mut add = |kind, path: &str, target: &str, data: &[u8]| {
        if matches!(path, "bin/ping" | "bin/alias") {
            let records = [("SCHILY.xattr.security.capability", &CAPABILITY[..]), ("SCHILY.xattr.user.a", b"x\ny")];
            tar.append_pax_extensions(records.into_iter().chain([("mtime", &b"5.25"[..])])).unwrap();
        }
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o4750);
        header.set_uid(3_000_000);
        header.set_gid(7);
        header.set_size(data.len() as u64);
        header.set_link_name_literal(target).unwrap();
        tar.append_data(&mut header, path, data).unwrap();
    };
    add(EntryType::Directory, "bin", "", b"");
    add(EntryType::Regular, "bin/ping", "", &[7; 300_000]);
    add(EntryType::Link, "bin/alias", "bin/ping", b"");
    add(EntryType::Symlink, "bin/link", ".//ping/", b"");
    add(EntryType::Fifo, "fifo", "", b"");
    add(EntryType::Regular, ".wh.gone", "", b"");
    add(EntryType::Regular, "implied/.wh..wh..opq", "", b"");
    add(EntryType::Regular, &long, "", b"long");
    tar.into_inner().unwrap()
}

/// Stores the image as a pull does.
fn pull(store: &ImageStore, grant: &str) -> Arc<Image> {
    let place = store.shared.ingest();
    let unpacked = layer::unpack_into(&archive()[..], &place, &Limits::default()).unwrap();
    let _held = store.shared.install(&place, &unpacked.diff_id, &unpacked).unwrap();
    let config = serde_json::json!({"architecture": "amd64", "os": "linux", "config": {"Labels": {"a": "1", "b": "2"}},
        "rootfs": {"type": "layers", "diff_ids": [unpacked.diff_id]}});
    let new = NewImage {
        id: format!("sha256:{}", "a".repeat(64)),
        manifest_digest: format!("sha256:{}", "b".repeat(64)),
        index_digest: None,
        names: vec![NAME.to_owned()],
        served: BTreeMap::new(),
        diff_ids: vec![unpacked.diff_id],
        config: super::super::read_config(NAME, config.to_string().as_bytes()).unwrap().1,
        imported: false,
        origin: Origin::verified(grant.to_owned()),
        packed: Vec::new(),
    };
    store.shared.commit(new).unwrap()
}

async fn copy(from: &ImageStore, to: &ImageStore) -> Result<Arc<Image>, ImageError> {
    let summary = from.summary(NAME).unwrap();
    let contents = from.contents(&summary.id).await?;
    let contents = Contents::verified(&contents.to_json(), &contents.digest())?;
    let open = |index| {
        let mut bytes = Vec::new();
        from.write_layer(&summary.id, index, &mut bytes).unwrap();
        stream::iter([Ok(Bytes::from(bytes))]).boxed()
    };
    let received = to.receive(contents, 2, &open).await?;
    to.add_copy(summary, received).await
}

fn xattr(path: &Path, name: &str) -> Vec<u8> {
    let mut value = [0_u8; 64];
    let length = rustix::fs::lgetxattr(path, name, &mut value[..]).unwrap();
    value[..length].to_vec()
}

#[tokio::test]
async fn a_copy_has_the_same_files_and_can_be_copied_again() {
    let (Some(first), Some(second), Some(third), Some(other)) = (store(), store(), store(), store()) else { return };
    let id = pull(&first.1, PUBLIC).id.clone();
    copy(&first.1, &second.1).await.unwrap();
    let reopened = ImageStore::open(second.0.path(), Options::default()).unwrap();
    let layer = copy(&reopened, &third.1).await.unwrap().layers[0].clone();

    let stat = |path: &str| fs::symlink_metadata(layer.join(path)).unwrap();
    let ping = stat("bin/ping");
    assert_eq!((ping.mode() & 0o7777, ping.uid(), ping.gid(), ping.len()), (0o4750, 3_000_000, 7, 300_000));
    assert_eq!((ping.mtime(), ping.mtime_nsec(), ping.ino()), (5, 250_000_000, stat("bin/alias").ino()));
    assert_eq!(xattr(&layer.join("bin/ping"), "security.capability"), CAPABILITY);
    assert_eq!(xattr(&layer.join("bin/ping"), "user.a"), b"x\ny");
    assert_eq!(fs::read_link(layer.join("bin/link")).unwrap().as_os_str(), ".//ping/");
    assert_eq!((stat("gone").mode() & 0o170_000, stat("gone").rdev()), (0o020_000, 0));
    assert_eq!(xattr(&layer.join("implied"), "trusted.overlay.opaque"), b"y");
    assert_eq!(stat(&format!("implied/{}", "n".repeat(200))).len(), 4);

    pull(&other.1, PUBLIC);
    let digest = first.1.contents(&id).await.unwrap().digest();
    assert_eq!(other.1.contents(&id).await.unwrap().digest(), digest, "nodes that pull by themselves agree");
    assert_eq!(reopened.contents(&id).await.unwrap().digest(), digest);
    assert!(other.1.reuse_image(&id, &id).await.is_err(), "the ID is not enough");
    assert!(Contents::verified(b"{}", &digest).is_err());
}

#[tokio::test]
async fn a_changed_file_fails_the_copy_and_leaves_nothing() {
    let (Some((_source, from)), Some((target, to))) = (store(), store()) else { return };
    let image = pull(&from, PUBLIC);
    from.contents(&image.id).await.unwrap();
    for bytes in [300_000, 900_000] {
        fs::write(image.layers[0].join("bin/ping"), vec![8; bytes]).unwrap();
        copy(&from, &to).await.unwrap_err();
        assert_eq!(to.summaries(), []);
        assert_eq!(["layers", "ingest"].map(|name| fs::read_dir(target.path().join(name)).unwrap().count()), [0, 0]);
    }
}

#[tokio::test]
async fn a_pull_trusts_neither_the_layers_nor_the_grants_of_a_copy() {
    let (Some((_source, from)), Some((target, to))) = (store(), store()) else { return };
    pull(&from, PUBLIC);
    let copied = copy(&from, &to).await.unwrap();
    let pulled = pull(&to, "credential:x");
    assert_ne!(pulled.layers, copied.layers);
    assert!(!to.permits(&pulled.id, &[]));
    // A container may still have the copy's layer mounted.
    let to = ImageStore::open(target.path(), Options::default()).unwrap();
    to.remove(&[], Instant::now()).unwrap();
    assert!(copied.layers[0].exists());
    to.remove(std::slice::from_ref(&pulled.id), Instant::now()).unwrap();
    assert!(!copied.layers[0].exists());
}

#[tokio::test]
async fn a_private_image_is_present_only_for_credentials_that_pulled_it() {
    let Some((directory, store)) = store() else { return };
    let login = |password: &str| Auth::Basic { user: "me".to_owned(), password: password.to_owned() };
    let id = pull(&store, &grant(NAME, &login("right")).unwrap()).id.clone();
    let is_present =
        async |store: &ImageStore, name: &str, auth| store.ensure(name, PullPolicy::Never, &auth, drop).await.is_ok();
    assert!(is_present(&store, NAME, login("right")).await);
    assert!(!is_present(&store, NAME, login("wrong")).await);
    for name in [NAME, &id, &format!("registry.invalid/app@sha256:{}", "b".repeat(64))] {
        assert!(store.summary(name).is_some() && !is_present(&store, name, Auth::Anonymous).await, "{name}");
    }
    // As a release before 0.5.0 wrote it.
    let path = store.shared.record(&id).unwrap();
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    record.as_object_mut().unwrap().remove("origin").unwrap();
    fs::write(&path, record.to_string()).unwrap();
    let store = ImageStore::open(directory.path(), Options::default()).unwrap();
    pull(&store, "credential:x");
    assert!(is_present(&store, NAME, Auth::Anonymous).await, "Pods that ran before an upgrade keep their image");
}

#[test]
fn a_spare_copy_outlasts_its_age_but_not_a_full_disk() {
    let Some((_directory, store)) = store() else { return };
    store.set_spares(BTreeSet::from([pull(&store, PUBLIC).id.clone()]));
    let zero = std::time::Duration::ZERO;
    let aged = gc::Limits { high_percent: 101, low_percent: 100, min_age: zero, max_age: Some(zero) };
    assert!(store.collect(&aged, BTreeSet::new).unwrap().removed.is_empty());
    let full = gc::Limits { high_percent: 0, low_percent: 0, ..gc::Limits::default() };
    assert_eq!(store.collect(&full, BTreeSet::new).unwrap().removed, [NAME], "although it is new");
}

#[tokio::test]
async fn only_a_copy_is_spare_and_it_stays_so_after_a_restart() {
    let (Some((_source, from)), Some((target, to))) = (store(), store()) else { return };
    let id = pull(&from, PUBLIC).id.clone();
    copy(&from, &to).await.unwrap();
    for store in [&from, &to] {
        store.set_spare_only(&id, true).await.unwrap();
    }
    let to = ImageStore::open(target.path(), Options::default()).unwrap();
    assert_eq!((from.spare_only(), to.spare_only()), (BTreeSet::new(), BTreeSet::from([id])));
    pull(&to, PUBLIC);
    assert!(to.spare_only().is_empty());
}

#[tokio::test]
async fn only_a_secret_whose_credentials_were_accepted_gets_a_grant() {
    let Some((_directory, store)) = store() else { return };
    let id = pull(&store, "credential:right").id.clone();
    let [own, other] = ["uid-1", "uid-2"].map(|uid| secret_grant(NAME, "shop", uid).unwrap());
    assert!(store.extend_grant(&id, "credential:right", &own).await.unwrap());
    assert!(!store.extend_grant(&id, "credential:wrong", &other).await.unwrap());
    assert!(store.permits(&id, &["credential:rotated".to_owned(), own]));
    assert!(!store.permits(&id, &["credential:rotated".to_owned(), other]));
    assert!(!store.permits(&id, &[secret_grant(NAME, "other", "uid-1").unwrap()]));
}
