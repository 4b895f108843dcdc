#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::time::{Duration, SystemTime};

use rustix::fs::{CWD, FileType, Mode, XattrFlags};

use super::*;

struct Bed(tempfile::TempDir);

impl Bed {
    fn new(directories: &[&str]) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            eprintln!("SKIPPED: an image's volumes: not root");
            return None;
        }
        let bed = Self(tempfile::tempdir().unwrap());
        for name in ["top", "base"].iter().chain(directories) {
            fs::create_dir_all(bed.at(name)).unwrap();
        }
        Some(bed)
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn create(&self, paths: &[&str], mounted: &[&str]) -> Declared {
        let paths: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
        let mounted: Vec<PathBuf> = mounted.iter().map(PathBuf::from).collect();
        let layers = [self.at("top"), self.at("base")];
        create(Request { paths: &paths, layers: &layers, mounted: &mounted, dir: &self.at("container") })
    }
}

fn destinations(declared: &Declared) -> Vec<&str> {
    declared.mounts.iter().map(|mount| mount.destination().to_str().unwrap()).collect()
}

#[test]
fn a_copy_has_everything_that_the_merged_layers_have() {
    let Some(bed) = Bed::new(&["base/data/sub", "top/data"]) else { return };
    for name in ["base/data/sub/program", "base/data/deleted", "base/data/replaced", "top/data/replaced"] {
        fs::write(bed.at(name), name).unwrap();
    }
    rustix::fs::mknodat(CWD, bed.at("top/data/deleted"), FileType::CharacterDevice, Mode::empty(), 0).unwrap();
    rustix::fs::mknodat(CWD, bed.at("top/data/pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    fs::hard_link(bed.at("base/data/sub/program"), bed.at("base/data/alias")).unwrap();
    symlink("/etc/passwd", bed.at("top/data/link")).unwrap();
    let sparse = fs::File::create(bed.at("top/data/sparse")).unwrap();
    sparse.write_all_at(b"middle", 8 << 20).and_then(|()| sparse.set_len(16 << 20)).unwrap();
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    for (name, mode) in [("top/data", 0o2750), ("base/data/sub", 0o500), ("base/data/sub/program", 0o4711)] {
        chown(bed.at(name), Some(7), Some(8)).unwrap();
        fs::set_permissions(bed.at(name), fs::Permissions::from_mode(mode)).unwrap();
        fs::File::open(bed.at(name)).unwrap().set_modified(time).unwrap();
    }
    rustix::fs::setxattr(bed.at("base/data/alias"), "trusted.note", b"kept", XattrFlags::empty()).unwrap();

    let declared = bed.create(&["/data"], &[]);
    assert_eq!((destinations(&declared), &declared.warnings), (vec!["/data"], &Vec::new()));
    let copy = |name: &str| declared.mounts[0].source().as_ref().unwrap().join(name);
    let stat = |name: &str| copy(name).symlink_metadata().unwrap();
    for (name, mode) in [(".", 0o2750), ("sub", 0o500), ("sub/program", 0o4711)] {
        let found = stat(name);
        assert_eq!((found.mode() & 0o7777, found.uid(), found.gid(), found.mtime()), (mode, 7, 8, 1_000_000), "{name}");
    }
    assert_eq!(fs::read_to_string(copy("replaced")).unwrap(), "top/data/replaced");
    assert!(copy("deleted").symlink_metadata().is_err() && stat("pipe").file_type().is_fifo());
    assert_eq!(stat("alias").ino(), stat("sub/program").ino());
    assert_ne!(stat("alias").ino(), bed.at("base/data/alias").metadata().unwrap().ino());
    assert_eq!(fs::read_link(copy("link")).unwrap(), Path::new("/etc/passwd"));
    assert!(fs::read(copy("sparse")).unwrap() == fs::read(bed.at("top/data/sparse")).unwrap());
    assert!(stat("sparse").blocks() < 2048);
    let mut value = [0; 4];
    rustix::fs::getxattr(copy("alias"), "trusted.note", &mut value[..]).unwrap();
    assert_eq!(&value, b"kept");
    assert!(mounts::all().unwrap().iter().all(|mount| !mount.mount_point.starts_with(bed.0.path())));
}

#[test]
fn links_are_followed_inside_the_image() {
    let Some(bed) = Bed::new(&["base/run", "base/var", "outside"]) else { return };
    fs::write(bed.at("outside/secret"), "").unwrap();
    symlink("../run", bed.at("base/var/run")).unwrap();
    symlink(bed.at("outside"), bed.at("base/absolute")).unwrap();
    symlink("../../../outside", bed.at("base/climbing")).unwrap();
    let declared = bed.create(&["var/run/app/", "/run/app", "/run", "/absolute", "/climbing", "/../../outside"], &[]);
    let outside = bed.at("outside");
    let mut expected = vec!["/outside", "/run", "/run/app", outside.to_str().unwrap()];
    expected.sort_unstable();
    assert_eq!((destinations(&declared), &declared.warnings), (expected, &Vec::new()));
    for source in declared.mounts.iter().filter_map(|mount| mount.source().as_ref()) {
        assert_eq!((fs::read_dir(source).unwrap().count(), source.metadata().unwrap().mode() & 0o7777), (0, 0o755));
    }
}

#[test]
fn a_volume_never_covers_another_mount_or_the_root() {
    let Some(bed) = Bed::new(&["base/srv"]) else { return };
    fs::write(bed.at("base/file"), "").unwrap();
    for (link, target) in [("base/root", "/"), ("base/loop", "loop"), ("base/alias", "srv")] {
        symlink(target, bed.at(link)).unwrap();
    }
    for (path, mounted, warning, stays_in_root) in [
        ("/data/", "/data", None, false),
        ("/alias", "/srv", None, false),
        ("/srv", "/alias", None, false),
        ("/data/db", "/data", Some("stays part of the volume at /data"), false),
        ("/srv/db", "/alias", Some("stays part of the volume at /srv"), false),
        ("/", "/data", Some("is ignored"), false),
        ("/root", "/data", Some("is ignored"), false),
        ("/sys/fs/cgroup", "/data", Some("is ignored"), false),
        ("/file", "/data", Some("not a directory"), true),
        ("/loop", "/data", Some("symbolic links"), true),
    ] {
        let Declared { mounts, in_root, warnings } = bed.create(&[path], &[mounted]);
        assert_eq!((mounts.len(), in_root.len()), (0, usize::from(stays_in_root)), "{path}");
        assert_eq!(warnings.len(), usize::from(warning.is_some()), "{path}: {warnings:?}");
        assert!(warnings.concat().contains(warning.unwrap_or_default()), "{path}: {warnings:?}");
    }
    assert_eq!(destinations(&bed.create(&["/data"], &["/data/inner"])), ["/data"]);
}
