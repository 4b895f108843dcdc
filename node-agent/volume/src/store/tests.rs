#![allow(clippy::unwrap_used)]

use std::io::Write;

use serde_json::json;

use super::*;
use crate::transfer::archive;

const MIB: usize = 1 << 20;

fn volume(name: &str, path: &Path, limit: Option<&str>) -> PersistentVolume {
    let annotations = json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, storage::SELECTED_NODE: "n1",
        storage::ENFORCE_SIZE: limit.is_some().to_string()});
    let spec = json!({"local": {"path": path}, "capacity": {"storage": limit.unwrap_or("1Gi")}});
    serde_json::from_value(json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec})).unwrap()
}

pub(super) struct Node {
    pub store: Store,
    dir: tempfile::TempDir,
}

impl Node {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { store: Store::new(dir.path()), dir }
    }

    /// `None` where images cannot be mounted.
    pub(crate) fn with_loop_devices(test: &str) -> Option<Self> {
        let can_mount = rustix::process::geteuid().is_root() && Path::new("/dev/loop-control").exists();
        if !can_mount {
            eprintln!("SKIPPED: {test}: needs root and loop devices");
        }
        can_mount.then(Self::new)
    }

    pub fn locate(&self, limit: Option<&str>) -> Location {
        self.store.locate(&volume("v", &storage::provisioned_path("v"), limit)).unwrap()
    }

    pub fn restart(&self) {
        self.store.leftovers().into_iter().for_each(|holder| holder.dispose().unwrap());
    }

    fn start_pod(&self, location: &Location) -> PathBuf {
        let link = self.dir.path().join("pods/uid/volumes/data");
        create_parent(&link).unwrap();
        symlink(location.path(), &link).unwrap();
        link
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.store.unmount_all().unwrap();
    }
}

/// Writes until the file system is full or the file has 64 MiB.
fn fill(directory: &Path) -> usize {
    let path = directory.join("fill");
    let mut file = File::create(&path).unwrap();
    let written = (0..64).take_while(|_| file.write_all(&[1; MIB]).is_ok()).count();
    fs::remove_file(path).unwrap();
    written
}

#[test]
fn a_renamed_volume_has_the_directory_in_its_path_unless_an_old_agent_made_it_another() {
    let node = Node::new();
    let mut copy = volume("copy", &storage::provisioned_path("v"), None);
    assert_eq!(node.store.locate(&copy).unwrap().path(), node.locate(None).path());
    copy.status.get_or_insert_default().reason = Some(storage::DIRECTORY_CREATED.to_owned());
    assert_eq!(node.store.locate(&copy).unwrap().path(), node.store.root.join("copy"));
}

#[test]
fn no_path_reaches_beyond_one_provisioned_directory() {
    let node = Node::new();
    let root = &node.store.root;
    let outside = node.dir.path().join("other/persistent-volumes/v");
    let kept = [outside.clone(), root.join("v/sub"), root.join(".images"), root.clone(), root.join("../other")];
    kept.iter().for_each(|path| fs::create_dir_all(path).unwrap());
    for path in &kept {
        let location = node.store.locate(&volume("v", path, None)).unwrap();
        assert!(matches!(location.remove(&Disposal::TRASH_OFF), Err(StoreError::Unmanaged(_))), "{path:?}");
        assert!(matches!(location.stage(), Err(StoreError::Unmanaged(_))), "{path:?}");
    }
    symlink(&outside, root.join("link")).unwrap();
    node.store.at(&root.join("link")).remove(&Disposal::TRASH_OFF).unwrap();
    assert!(kept.iter().all(|path| path.is_dir()));
}

#[test]
fn creating_a_volume_leaves_an_existing_directory_as_it_is() {
    let node = Node::new();
    let location = node.locate(None);
    assert!(matches!(location.open(), Err(StoreError::Missing(_))));
    location.create().unwrap();
    let mode = || fs::metadata(location.path()).unwrap().permissions().mode() & 0o7777;
    assert_eq!(mode(), 0o777);
    fs::set_permissions(location.path(), Permissions::from_mode(0o700)).unwrap();
    location.create().unwrap();
    node.locate(Some("10Mi")).create().unwrap();
    assert_eq!((mode(), location.image_file()), (0o700, None));
}

fn check_replacing_and_removing(node: &Node, limit: Option<&str>) {
    let location = node.locate(limit);
    location.create().unwrap();
    fs::write(location.open().unwrap().join("old"), "").unwrap();
    let staged = || {
        let staging = location.stage().unwrap();
        fs::write(staging.path().join("new"), "").unwrap();
        staging
    };
    let content = || entries(&location.open().unwrap()).unwrap().pop().unwrap().file_name().unwrap().to_owned();
    drop(staged());
    let link = node.start_pod(&location);
    assert!(matches!(staged().install(&Disposal::TRASH_OFF), Err(StoreError::InUse { .. })));
    assert!(matches!(location.remove(&Disposal::TRASH_OFF), Err(StoreError::InUse { .. })));
    assert_eq!(content(), "old");
    fs::remove_file(link).unwrap();
    staged().install(&Disposal::TRASH_OFF).unwrap();
    assert_eq!((content(), entries(&location.open().unwrap()).unwrap().len()), ("new".into(), 1));
    location.remove(&Disposal::TRASH_OFF).unwrap();
    location.remove(&Disposal::TRASH_OFF).unwrap();
    let left = entries(&node.store.root).unwrap();
    assert!(left.iter().all(|hidden| hidden.is_dir() && entries(hidden).unwrap().is_empty()), "{left:?}");
    assert!(!location.exists());
}

#[test]
fn a_directory_is_replaced_or_removed_whole_and_only_while_unused() {
    check_replacing_and_removing(&Node::new(), None);
}

#[test]
fn an_image_is_replaced_or_removed_whole_and_only_while_unused() {
    let Some(node) = Node::with_loop_devices("replacing an image") else { return };
    check_replacing_and_removing(&node, Some("1Ki"));
}

#[test]
fn a_size_limited_volume_holds_its_size_and_grows() {
    let Some(node) = Node::with_loop_devices("growing an image") else { return };
    let location = node.locate(Some("10Mi"));
    location.create().unwrap();
    let data = location.open().unwrap();
    assert!(entries(&data).unwrap().is_empty());
    fs::write(data.join("note"), "kept").unwrap();
    assert!((7..10).contains(&fill(&data)));

    let link = node.start_pod(&location);
    let larger = node.locate(Some("30M"));
    if let Growth::NeedsRestart(_) = larger.grow().unwrap() {
        assert!(fill(&data) < 10);
    }
    // As after a reboot.
    node.store.unmount_all().unwrap();
    assert!(!link.exists() && location.exists());
    fs::remove_file(link).unwrap();
    assert!(matches!(larger.grow().unwrap(), Growth::Done));
    assert_eq!(fs::read_to_string(larger.open().unwrap().join("note")).unwrap(), "kept");
    assert!((22..29).contains(&fill(&data)));
}

#[test]
fn a_file_system_that_has_failed_works_again_for_the_next_pod() {
    let Some(node) = Node::with_loop_devices("repairing an image") else { return };
    let location = node.locate(Some("10Mi"));
    location.create().unwrap();
    let note = location.open().unwrap().join("note");
    fs::write(&note, "kept").unwrap();
    sync(&note).unwrap();
    let image = location.image().unwrap();
    let device = trellis_sandbox::loop_device::LoopDevice::find(&image.file).unwrap().unwrap();
    assert!(trellis_sandbox::faults::shut_down_file_system(&image.mount_point, &device).unwrap());
    drop(device);
    let link = node.start_pod(&location);
    location.repair().unwrap();
    assert!(image.has_failed());
    fs::remove_file(link).unwrap();
    location.repair().unwrap();
    assert!(fill(&location.open().unwrap()) > 0);
    assert_eq!(fs::read_to_string(note).unwrap(), "kept");
}

#[test]
fn a_released_size_limited_volume_mounts() {
    let Some(mut node) = Node::with_loop_devices("a_released_size_limited_volume_mounts") else { return };
    node.dir = crate::fixtures::fixtures(3);
    node.store = Store::new(&node.dir.path().join("node-agent"));
    assert!(
        std::process::Command::new("gzip").arg("-dr").arg(node.store.root.join(".images")).status().unwrap().success()
    );
    let name = crate::fixtures::LEVEL_3_LIMITED_VOLUME;
    let location = node.store.locate(&volume(name, &storage::provisioned_path(name), Some("2Mi"))).unwrap();
    assert_eq!(fs::read_to_string(location.open().unwrap().join("note")).unwrap(), "from the Pod\n");
}

#[test]
fn the_archive_of_an_expanded_volume_fits_on_another_node() {
    // The default journal changes at 32 MiB, the block size at 64 MiB and the inode density at 512 MiB.
    for (first, expanded) in [("2Mi", "3Mi"), ("16Mi", "32Mi"), ("30Mi", "64Mi"), ("64Mi", "130Mi"), ("2Mi", "600Mi")] {
        let Some(node) = Node::with_loop_devices("copying an expanded image") else { return };
        node.locate(Some(first)).create().unwrap();
        let source = node.locate(Some(expanded));
        assert!(matches!(source.grow().unwrap(), Growth::Done));
        let data = source.open().unwrap();
        if expanded == "3Mi" {
            let written = (0..250).take_while(|n| fs::write(data.join(n.to_string()), [1; 10_000]).is_ok());
            assert!((150..250).contains(&written.count()), "the volume is not full");
        }
        let mut packed = Vec::new();
        let sent = archive::pack(&data, source.layout(), &mut packed).unwrap();

        let target = Node::new();
        let (layout, mut input) = archive::peek_layout(&packed[..]).unwrap();
        let staging = target.locate(Some(expanded)).stage_like(layout).unwrap();
        assert_eq!(archive::unpack(&mut input, &staging.path()).unwrap(), sent);
        let [old, new] = [data, staging.path()].map(|path| rustix::fs::statvfs(path).unwrap());
        assert_eq!((new.f_frsize, new.f_files), (old.f_frsize, old.f_files), "{first} to {expanded}");
        assert!(new.f_bavail >= old.f_bavail, "{first} to {expanded}: {} < {}", new.f_bavail, old.f_bavail);
    }
}

fn on_disk(node: &Node, disk: &Path, name: &str, limit: Option<&str>) -> Location {
    let mut object = volume(name, &disk.join(node_path::DIRECTORY).join(name), limit);
    object.metadata.annotations.as_mut().unwrap().insert(node_path::ANNOTATION.into(), disk.display().to_string());
    node.store.locate(&object).unwrap()
}

#[test]
fn nothing_is_created_or_deleted_in_place_of_a_missing_disk() {
    let node = Node::new();
    let (disk, away) = (node.dir.path().join("disk"), node.dir.path().join("away"));
    let (location, other) = (on_disk(&node, &disk, "v", None), on_disk(&node, &disk, "w", None));
    assert!(matches!(location.create(), Err(StoreError::NoNodePath(_))));
    location.remove(&Disposal::TRASH_OFF).unwrap();
    assert!(node.store.containing(location.path()).is_none());
    fs::create_dir(&disk).unwrap();
    location.create().unwrap();
    fs::write(disk.join("trellis-volumes/v/note"), "kept").unwrap();
    assert!(location.stage().unwrap().path().starts_with(&disk));

    fs::rename(&disk, &away).unwrap();
    fs::create_dir(&disk).unwrap();
    let linked = node.store.containing(location.path()).unwrap();
    for result in
        [linked.open().map(drop), location.stage().map(drop), location.remove(&Disposal::TRASH_OFF), other.create()]
    {
        assert!(matches!(result, Err(StoreError::DiskMissing(_))), "{result:?}");
    }
    // This replaces only an empty directory.
    fs::rename(&away, &disk).unwrap();
    assert_eq!(fs::read(linked.open().unwrap().join("note")).unwrap(), b"kept");
    std::mem::forget(location.stage().unwrap());
    assert_eq!(node.store.leftovers().len(), 1);
    location.remove(&Disposal::TRASH_OFF).unwrap();
    assert!(!location.exists());
}

#[test]
fn a_size_limited_volume_grows_on_its_own_disk() {
    let Some(node) = Node::with_loop_devices("size limits with nodePath") else { return };
    let disk = node.dir.path().join("disk");
    fs::create_dir(&disk).unwrap();
    on_disk(&node, &disk, "v", Some("4Mi")).create().unwrap();
    let larger = on_disk(&node, &disk, "v", Some("16Mi"));
    assert!(larger.image_file().unwrap().starts_with(&disk));
    assert!(matches!(larger.grow().unwrap(), Growth::Done));
    assert!((5..16).contains(&fill(&larger.open().unwrap())));
    node.store.unmount_all().unwrap();
    assert!(!larger.path().exists());
}

#[test]
fn a_mount_inside_a_volume_is_neither_read_nor_replaced() {
    let Some(node) = Node::with_loop_devices("mounts inside a volume") else { return };
    let (location, share) = (node.locate(None), node.dir.path().join("share"));
    location.create().unwrap();
    let inner = location.path().join("inner");
    fs::create_dir(&inner).unwrap();
    fs::create_dir_all(share.join("foreign")).unwrap();
    let own = archive::digest_tree(location.path()).unwrap();
    mounts::bind(&share, &inner, false).unwrap();
    let contents = location.contents().unwrap();
    let (read, staged) = (archive::digest_tree(&contents.root), location.stage());
    mounts::detach(&inner).unwrap();
    assert_eq!(read.unwrap(), own);
    assert!(matches!(staged, Err(StoreError::Submount(_))));
    assert_eq!(contents.skipped_mounts, [inner].into());
}

fn note_of(location: &Location) -> String {
    fs::read_to_string(location.open().unwrap().join("note")).unwrap()
}

/// Stages and holds, and returns what a restarted agent finds.
fn held_replacement(node: &Node, location: &Location, note: &str) -> Replacement {
    let staging = location.stage().unwrap();
    fs::write(staging.path().join("note"), note).unwrap();
    staging.keep_for(&Owner::new("r1", "v")).unwrap();
    assert!(!location.is_held());
    location.replacement().unwrap().unwrap().hold().unwrap();
    node.restart();
    assert!(location.is_held());
    node.store.replacements().unwrap().pop().unwrap()
}

fn check_restoring(node: &Node, limit: Option<&str>) {
    let location = node.locate(limit);
    let first = held_replacement(node, &location, "first");
    first.swap(&Disposal::TRASH_OFF).unwrap();
    first.release().unwrap().dispose().unwrap();
    held_replacement(node, &location, "cancelled").release().unwrap().dispose().unwrap();
    assert_eq!(note_of(&location), "first");

    let second = held_replacement(node, &location, "second");
    for _ in 0..2 {
        second.swap(&Disposal::TRASH_OFF).unwrap();
        assert_eq!(note_of(&location), "second");
    }
    second.release().unwrap().dispose().unwrap();

    // The power fails between the two renames, and the restore is forgotten.
    let third = held_replacement(node, &location, "third");
    node.store.unmount_all().unwrap();
    let (from, to) = location.image_file().map_or((location.path().to_owned(), "old"), |file| (file, "old-image"));
    fs::rename(from, node.store.root.join(".restores/v").join(to)).unwrap();
    third.release().unwrap().dispose().unwrap();
    assert_eq!(note_of(&location), "third");
    assert!(!location.is_held() && node.store.replacements().unwrap().is_empty() && node.store.leftovers().is_empty());
}

#[test]
fn restoring_a_directory_can_be_repeated_and_interrupted() {
    check_restoring(&Node::new(), None);
}

#[test]
fn restoring_an_image_can_be_repeated_and_interrupted() {
    let Some(node) = Node::with_loop_devices("restoring an image") else { return };
    check_restoring(&node, Some("2Mi"));
}
