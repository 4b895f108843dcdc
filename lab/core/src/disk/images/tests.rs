#![allow(clippy::unwrap_used)]

use std::{io::Read, net::TcpStream, os::unix::fs::FileExt};

use super::*;

/// A lab's directory with the nodes `a` and `b`, and the disk `one`.
fn lab() -> (tempfile::TempDir, Images) {
    let directory = tempfile::tempdir().unwrap();
    let layout = Layout { root: directory.path().to_owned(), name: "l".to_owned() };
    for node in ["a", "b"] {
        layout.node(node).create().unwrap();
    }
    let images = Images::of(&layout);
    images.enable().unwrap();
    images.create("one", MIN_BYTES).unwrap();
    (directory, images)
}

#[test]
fn a_disk_has_one_node_and_is_deleted_only_when_detached() {
    let (_directory, images) = lab();
    let refusal = |handle, node| images.attach(handle, node).unwrap_err().to_string();
    assert!(refusal("two", "a").contains("no such disk"));
    assert!(refusal("../nodes/a/data", "a").contains("volume handle"));
    assert!(refusal("one", "..").contains("not a node of the lab"));
    images.attach("one", "a").unwrap();
    images.attach("one", "a").unwrap();
    assert!(refusal("one", "b").contains("attached to node a"));
    images.detach("one", "b").unwrap();
    assert!(!images.delete("one").unwrap());
    assert_eq!(images.create("one", 2 * MIN_BYTES).unwrap(), MIN_BYTES, "an existing disk is not replaced");
    let expected = Disk { name: "one".to_owned(), size_bytes: MIN_BYTES, node: Some("a".to_owned()) };
    assert_eq!(images.list().unwrap(), [expected]);

    images.detach("one", "a").unwrap();
    assert!(images.delete("one").unwrap());
    assert_eq!(images.list().unwrap(), []);
}

#[test]
fn only_the_device_of_the_current_node_can_write() {
    if !nix::unistd::geteuid().is_root() || !Path::new("/dev/loop-control").exists() {
        return eprintln!("SKIPPED: only_the_device_of_the_current_node_can_write: needs root and loop devices");
    }
    let (_directory, images) = lab();
    let (_other_directory, other_lab) = lab();
    let link = |images: &Images, node| images.links_of(node).join("one.ext4");
    let can_write = |device: &LoopDevice| {
        let file = File::options().write(true).open(device.path()).unwrap();
        file.write_all_at(&[1; 4096], MIN_BYTES - 4096).and_then(|()| file.sync_all()).is_ok()
    };
    other_lab.attach("one", "a").unwrap();
    let unrelated = LoopDevice::open(&link(&other_lab, "a")).unwrap();

    images.attach("one", "a").unwrap();
    let before_cut = LoopDevice::open(&link(&images, "a")).unwrap();
    images.cut_power("b").unwrap();
    assert!(can_write(&before_cut));
    images.cut_power("a").unwrap();
    let after_boot = LoopDevice::open(&link(&images, "a")).unwrap();
    assert!(!can_write(&before_cut) && can_write(&after_boot));

    images.detach("one", "a").unwrap();
    assert!(!can_write(&after_boot));

    // A detach that was interrupted after it had removed the link.
    images.attach("one", "b").unwrap();
    let late = LoopDevice::open(&link(&images, "b")).unwrap();
    fs::remove_file(link(&images, "b")).unwrap();
    images.attach("one", "a").unwrap();
    assert!(!can_write(&late));
    assert!(can_write(&unrelated), "another lab's disk of the same name");

    assert_eq!(LoopDevice::all(&images.path("one").unwrap()).unwrap().len(), 3);
    drop((before_cut, after_boot, late));
    images.wait_until_released().unwrap();
}

#[test]
fn replacing_the_network_disks_can_be_repeated() {
    for (before, saved) in [(Some("old"), Some("new")), (None, Some("new")), (Some("old"), None)] {
        let dir = tempfile::tempdir().unwrap();
        let staged = dir.path().join("restoring");
        fs::create_dir(&staged).unwrap();
        for (parent, text) in [(dir.path(), before), (&staged, saved)] {
            let Some(text) = text else { continue };
            fs::create_dir(parent.join(DIRECTORY)).unwrap();
            fs::write(parent.join("disks/a.ext4"), text).unwrap();
        }
        for _ in 0..2 {
            replace(dir.path(), &staged).unwrap();
            assert_eq!(fs::read_to_string(dir.path().join("disks/a.ext4")).ok().as_deref(), saved);
        }
    }
}

#[test]
fn an_export_ends_with_its_attachment_and_returns_after_a_reboot() {
    if server::probe().is_err() {
        return eprintln!("SKIPPED: an_export_ends_with_its_attachment_and_returns_after_a_reboot: needs qemu-nbd");
    }
    let (directory, images) = lab();
    let images = images.exported_on(Some(SharedNetwork("127.0.0.0/8".parse().unwrap())));
    let attach = |node| images.attach("one", node).unwrap().unwrap().to_context();
    let is_in_use = || images.is_in_use("one").unwrap();
    let first = attach("a");
    assert!(images.is_reachable_by("one", Some(&first)) && !images.is_reachable_by("one", None));
    wait::until_true("no client", RELEASE_TIMEOUT, || !is_in_use()).unwrap();
    let mut client = TcpStream::connect(&first["address"]).unwrap();
    client.set_read_timeout(Some(RELEASE_TIMEOUT)).unwrap();
    client.read_exact(&mut [0; 18]).unwrap();
    assert!(is_in_use());
    assert_eq!(attach("a"), first);

    images.detach("one", "a").unwrap();
    assert_eq!(client.read(&mut [0]).unwrap(), 0, "the connection has ended");
    let second = attach("b");
    assert_ne!(second["export"], first["export"]);
    assert!(!images.is_reachable_by("one", Some(&first)));

    Process::load(&directory.path().join("exports/one.pid")).unwrap().kill_and_wait().unwrap();
    assert!(!images.is_reachable_by("one", Some(&second)));
    assert_eq!(attach("b")["export"], second["export"]);
    images.detach_all().unwrap();
    assert_eq!(entries(&directory.path().join("exports")).unwrap(), Vec::<String>::new());
}
