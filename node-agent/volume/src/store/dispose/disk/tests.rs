#![allow(clippy::unwrap_used)]

use std::os::unix::fs::symlink;

use super::*;

struct Fixture {
    disk: Disk,
    root: tempfile::TempDir,
}

impl Fixture {
    /// Has the files `a` and `b`, and has staged `b` and `c` for the restore `r`.
    fn staged() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join(LOST_AND_FOUND)).unwrap();
        let disk = Disk::open(root.path(), &random_name()).unwrap();
        assert!(!disk.has_data().unwrap());
        let staging = disk.stage().unwrap();
        for (old, new) in [("a", "b"), ("b", "c")] {
            fs::write(root.path().join(old), "old").unwrap();
            fs::write(staging.path().join(new), "new").unwrap();
        }
        staging.keep_for("r").unwrap();
        drop(staging);
        Self { disk, root }
    }

    fn files(&self) -> Vec<String> {
        let describe = |entry: io::Result<fs::DirEntry>| {
            let entry = entry.unwrap();
            format!("{}={}", entry.file_name().display(), fs::read_to_string(entry.path()).unwrap_or_default())
        };
        let mut files: Vec<String> = fs::read_dir(self.root.path()).unwrap().map(describe).collect();
        files.sort();
        files
    }
}

const OLD_FILES: [&str; 3] = ["a=old", "b=old", "lost+found="];
const NEW_FILES: [&str; 3] = ["b=new", "c=new", "lost+found="];

#[test]
fn a_restore_can_repeat_each_step_and_leaves_only_the_new_files() {
    let fixture = Fixture::staged();
    let disk = &fixture.disk;
    assert!(!disk.hold("other").unwrap() && !disk.is_closed());
    for _ in 0..2 {
        assert!(disk.hold("r").unwrap());
        disk.swap("r").unwrap();
        disk.settle(Some("r")).unwrap();
        assert!(disk.is_closed());
    }
    disk.release("r").unwrap();
    assert!(!disk.is_closed());
    assert_eq!(fixture.files(), NEW_FILES);
}

#[test]
fn after_a_power_cut_at_any_step_a_disk_has_all_old_or_all_new_files() {
    let renames = [
        ("a", "JOB/leaving/a"),
        ("b", "JOB/leaving/b"),
        ("JOB/leaving", "JOB/old"),
        ("JOB/new/b", "b"),
        ("JOB/new/c", "c"),
        ("JOB/new", "JOB/installed"),
        ("JOB", ".trellis-restore/garbage"),
    ];
    for done in 0..=renames.len() {
        let fixture = Fixture::staged();
        let path = |name: &str| fixture.root.path().join(name.replace("JOB", ".trellis-restore/job"));
        fixture.disk.hold("r").unwrap();
        fs::create_dir(path("JOB/leaving")).unwrap();
        renames[..done].iter().for_each(|(from, to)| fs::rename(path(from), path(to)).unwrap());
        fixture.disk.settle(None).unwrap();
        assert_eq!(fixture.files(), NEW_FILES, "after {done} renames");
    }
    let cancelled = Fixture::staged();
    cancelled.disk.hold("r").unwrap();
    cancelled.disk.settle(None).unwrap();
    assert_eq!(cancelled.files(), OLD_FILES);
}

#[test]
fn a_pods_entries_with_reserved_names_are_removed_and_not_followed() {
    let outside = tempfile::tempdir().unwrap();
    fs::create_dir(outside.path().join("kept")).unwrap();
    for name in [".trellis-restore", ".trellis-restore/job", ".trellis-restore/other"] {
        for is_link in [true, false] {
            let root = tempfile::tempdir().unwrap();
            let entry = root.path().join(name);
            fs::create_dir_all(entry.parent().unwrap()).unwrap();
            if is_link {
                symlink(outside.path(), &entry).unwrap();
            } else {
                fs::write(&entry, "old").unwrap();
            }
            let disk = Disk::open(root.path(), &random_name()).unwrap();
            disk.settle(Some("r")).unwrap();
            let staging = disk.stage().unwrap();
            fs::write(staging.path().join("a"), "new").unwrap();
            staging.keep_for("r").unwrap();
            drop(staging);
            assert!(disk.hold("r").unwrap());
            disk.swap("r").unwrap();
            disk.release("r").unwrap();
            assert_eq!(Fixture { disk, root }.files(), ["a=new"], "{name}, link: {is_link}");
            assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
            assert!(outside.path().join("kept").is_dir());
        }
    }
}
