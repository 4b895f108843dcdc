#![allow(clippy::unwrap_used)]

mod passes;
mod stored;

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::Path;
use std::process::Command;

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use tempfile::{TempDir, tempdir};

use super::entry::{Entry, Kind, Metadata};
use super::*;

const SPARSE_BYTES: u64 = 9 << 30;
const ODD_NAME: &[u8] = b"caf\xe9 \n=name";
const BINARY_VALUE: &[u8] = b"a\n\0=\xff";
const MODIFIED: Timespec = Timespec { tv_sec: 1_234_567_890, tv_nsec: 123_456_789 };

/// Without root, files can only belong to the caller.
fn owner() -> (u32, u32) {
    let (uid, gid) = (rustix::process::geteuid(), rustix::process::getegid());
    if uid.is_root() { (3_000_000, 70) } else { (uid.as_raw(), gid.as_raw()) }
}

/// `user::rwx user:1234:r-x group::r-x mask::r-x other::---` in the kernel's encoding.
fn acl() -> Vec<u8> {
    let rules = [(1_u16, 7_u16, u32::MAX), (2, 5, 1234), (4, 5, u32::MAX), (16, 5, u32::MAX), (32, 0, u32::MAX)];
    let encode =
        |(tag, bits, id): (u16, u16, u32)| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat();
    [2_u32.to_le_bytes().to_vec(), rules.map(encode).concat()].concat()
}

fn xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0_u8; 256];
    let length = rustix::fs::lgetxattr(path, name, &mut value[..]).ok()?;
    Some(value[..length].to_vec())
}

fn long_path() -> String {
    vec!["d".repeat(255); 4].join("/")
}

fn sample() -> TempDir {
    let root = tempdir().unwrap();
    let at = |name: &str| root.path().join(name);
    fs::create_dir_all(at(&long_path())).unwrap();
    fs::write(at(&long_path()).join(OsStr::from_bytes(ODD_NAME)), "odd").unwrap();
    fs::create_dir(at("shared")).unwrap();
    fs::write(at("shared/program"), "#!/bin/sh").unwrap();
    lchown(at("shared/program"), Some(owner().0), Some(owner().1)).unwrap();
    fs::set_permissions(at("shared/program"), Permissions::from_mode(0o6755)).unwrap();
    fs::hard_link(at("shared/program"), at("alias")).unwrap();
    rustix::fs::setxattr(at("alias"), "user.a=b%3D", BINARY_VALUE, XattrFlags::empty()).unwrap();
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        rustix::fs::setxattr(at("shared"), name, &acl(), XattrFlags::empty()).unwrap();
    }
    symlink("/etc", at("outside")).unwrap();
    symlink(long_path(), at("long-link")).unwrap();
    rustix::fs::mknodat(CWD, at("pipe"), FileType::Fifo, Mode::from_raw_mode(0o640), 0).unwrap();
    drop(std::os::unix::net::UnixListener::bind(at("socket")).unwrap());
    fs::write(at("empty"), "").unwrap();
    let sparse = File::create(at("sparse")).unwrap();
    sparse.set_len(SPARSE_BYTES).unwrap();
    sparse.write_all_at(b"middle", 5 << 30).unwrap();
    let ancient = Timespec { tv_sec: -2, tv_nsec: 250_000_000 };
    for (name, time) in [("shared", MODIFIED), ("alias", MODIFIED), ("outside", MODIFIED), ("empty", ancient)] {
        let times = Timestamps { last_access: time, last_modification: time };
        rustix::fs::utimensat(CWD, at(name), &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
    }
    fs::set_permissions(root.path(), Permissions::from_mode(0o1770)).unwrap();
    root
}

fn assert_is_sample(root: &Path) {
    let at = |name: &str| root.join(name);
    let stat = |name: &str| fs::symlink_metadata(at(name)).unwrap();
    assert_eq!(fs::read(at(&long_path()).join(OsStr::from_bytes(ODD_NAME))).unwrap(), b"odd");
    assert_eq!(stat("alias").ino(), stat("shared/program").ino());
    assert_eq!((stat("alias").uid(), stat("alias").gid()), owner());
    assert_eq!([".", "alias", "shared"].map(|name| stat(name).mode() & 0o7777), [0o1770, 0o6755, 0o750]);
    assert_eq!(xattr(&at("alias"), "user.a=b%3D").unwrap(), BINARY_VALUE);
    assert_eq!(xattr(&at("shared"), "system.posix_acl_access"), Some(acl()));
    assert_eq!(xattr(&at("shared"), "system.posix_acl_default"), Some(acl()));
    assert_eq!(fs::read_link(at("outside")).unwrap(), Path::new("/etc"));
    assert_eq!(fs::read_link(at("long-link")).unwrap(), Path::new(&long_path()));
    assert!(stat("pipe").file_type().is_fifo());
    assert!(!at("socket").exists());
    for name in ["shared", "alias", "outside"] {
        assert_eq!((stat(name).mtime(), stat(name).mtime_nsec()), (1_234_567_890, 123_456_789), "{name}");
    }
    assert_eq!((stat("empty").mtime(), stat("empty").mtime_nsec()), (-2, 250_000_000));
    assert_eq!(stat("sparse").len(), SPARSE_BYTES);
    assert!(stat("sparse").blocks() < 1024);
    let mut middle = [0; 6];
    File::open(at("sparse")).unwrap().read_exact_at(&mut middle, 5 << 30).unwrap();
    assert_eq!(&middle, b"middle");
}

fn packed(root: &Path) -> (Vec<u8>, Summary) {
    let mut archive = Vec::new();
    let summary = pack(root, None, &mut archive).unwrap();
    (archive, summary)
}

fn unpacked(mut archive: &[u8]) -> Result<(TempDir, Summary), ArchiveError> {
    let root = tempdir().unwrap();
    let summary = unpack(&mut archive, root.path())?;
    Ok((root, summary))
}

/// An archive without a trailer, as another program would write it.
fn foreign(entries: &[(&str, Kind)]) -> Vec<u8> {
    let (uid, gid) = owner();
    let metadata = Metadata { mode: 0o777, uid, gid, modified: MODIFIED, accessed: MODIFIED, xattrs: [].into() };
    let encode = |(path, kind): &(&str, Kind)| {
        Entry { path: path.as_bytes().to_vec(), kind: kind.clone(), metadata: metadata.clone() }.encode(None)
    };
    entries.iter().flat_map(encode).chain([0; 2 * BLOCK_BYTES]).collect()
}

#[test]
fn a_tree_survives_with_all_its_metadata() {
    let (archive, written) = packed(sample().path());
    assert!(archive.len() < 64 << 10, "holes and the targets of links are not read");
    let (copy, read) = unpacked(&archive).unwrap();
    assert_eq!(read, written);
    assert_is_sample(copy.path());
    assert_eq!(xattr(&copy.path().join("alias"), "system.posix_acl_access"), None, "no ACL is inherited");
}

#[test]
fn gnu_tar_reads_our_archives_and_we_read_its() {
    let (source, work, extracted) = (sample(), tempdir().unwrap(), tempdir().unwrap());
    let file = work.path().join("volume.tar");
    let tar = |arguments: &[&str], directory: &Path| {
        let mut command = Command::new("tar");
        command.args(["--xattrs", "--xattrs-include=*", "--numeric-owner", "-f"]).arg(&file).arg("-C").arg(directory);
        let output = command.args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    fs::write(&file, packed(source.path()).0).unwrap();
    tar(&["-xp"], extracted.path());
    assert_is_sample(extracted.path());
    tar(&["-c", "--format=posix", "--sparse", "."], source.path());
    assert_is_sample(unpacked(&fs::read(&file).unwrap()).unwrap().0.path());
}

#[test]
fn paths_may_exceed_the_kernels_limit() {
    let path = vec!["p".repeat(250); 20].join("/");
    let (root, first) = unpacked(&foreign(&[(&path, Kind::File { size: 0 })])).unwrap();
    let (_, second) = unpacked(&packed(root.path()).0).unwrap();
    assert_eq!((second.entries, second.tree_digest), (21, first.tree_digest));
}

/// Runs only the parser: a failure there precedes any installation and needs no disk.
fn parse(mut input: &[u8]) -> Result<Option<u64>, ArchiveError> {
    let mut parser = parse::Parser::new(&mut input);
    while let Some(parsed) = parser.next_entry()? {
        let bytes: u64 = parsed.extents.iter().map(|extent| extent.bytes).sum();
        parser.read(&mut vec![0; bytes as usize])?;
    }
    parser.finish()
}

fn zeroed_from(archive: &[u8], at: usize) -> Vec<u8> {
    [&archive[..at], &vec![0; archive.len() - at][..]].concat()
}

#[test]
fn zeros_are_not_an_empty_volume() {
    for length in [512, 1024, 10_240, 170_000, 2 << 20] {
        assert!(matches!(parse(&vec![0; length]), Err(ArchiveError::NoEntries)), "{length}");
    }
    assert_eq!(unpacked(&packed(tempdir().unwrap().path()).0).unwrap().1.entries, 1);
    assert_eq!(unpacked(&foreign(&[("", Kind::Directory)])).unwrap().1.entries, 1);
}

#[test]
fn another_programs_archive_is_refused_if_zeros_replace_its_later_entries() {
    let root = tempdir().unwrap();
    for name in ["a", "b", "c"] {
        fs::write(root.path().join(name), [7; 12_000]).unwrap();
    }
    for option in ["--format=gnu", "--format=posix", "-b1", "-b10", "-b16"] {
        let archive = Command::new("tar").args(["-cf-", option, "."]).current_dir(&root).output().unwrap().stdout;
        assert_eq!(parse(&archive).unwrap(), None, "{option}");
        let last_header = archive.iter().rposition(|byte| *byte == 7).unwrap() + 1 - 12_000 - BLOCK_BYTES;
        for at in (0..=last_header).step_by(128) {
            assert!(parse(&zeroed_from(&archive, at)).is_err(), "{option}: zeros from {at}");
            assert!(parse(&archive[..at]).is_err(), "{option}: cut at {at}");
        }
    }
}

#[test]
fn truncation_and_damage_are_detected_anywhere() {
    let root = tempdir().unwrap();
    fs::write(root.path().join("file"), [7; 700]).unwrap();
    let (archive, _) = packed(root.path());
    let digest = parse(&archive).unwrap();
    for at in 0..archive.len() {
        assert!(matches!(parse(&archive[..at]), Err(ArchiveError::Truncated)), "cut at {at}");
        let zeroed = zeroed_from(&archive, at);
        assert!(zeroed == archive || parse(&zeroed).is_err(), "zeros from {at}");
        let mut damaged = archive.clone();
        damaged[at] ^= 1;
        assert!(!parse(&damaged).is_ok_and(|found| found == digest), "flip at {at}");
    }
    assert!(parse(&[&archive[..], &archive[..]].concat()).is_err());
    let mut wrong_digest = archive.clone();
    let digit = &mut wrong_digest[archive.len() - BLOCK_BYTES + "crc32=00000000 tree=".len()];
    *digit = if *digit == b'0' { b'1' } else { b'0' };
    assert!(matches!(unpacked(&wrong_digest), Err(ArchiveError::Mismatch)));
}

#[test]
fn nothing_is_written_outside_the_root() {
    let outside = tempdir().unwrap();
    let secret = outside.path().join("secret");
    fs::write(&secret, "secret").unwrap();
    let before = digest_tree(outside.path()).unwrap();
    let link = |path: &Path| ("link", Kind::Symlink(path.as_os_str().as_bytes().to_vec()));
    let file = Kind::File { size: 0 };
    for entries in [
        vec![("../escaped", file.clone())],
        vec![link(outside.path()), ("link/new", file.clone())],
        vec![link(outside.path()), ("link", Kind::Directory)],
        vec![link(&secret), ("link", file.clone())],
        vec![link(outside.path()), ("stolen", Kind::HardLink(b"link/secret".to_vec()))],
        vec![("stolen", Kind::HardLink(b"../secret".to_vec()))],
        vec![("", link(outside.path()).1)],
    ] {
        let result = unpacked(&foreign(&entries));
        assert!(matches!(result, Err(ArchiveError::Refused { .. })), "{entries:?}: {result:?}");
    }
    unpacked(&foreign(&[link(&secret), ("same", Kind::HardLink(b"link".to_vec()))])).unwrap();
    assert_eq!(digest_tree(outside.path()).unwrap(), before);
    assert_eq!(fs::metadata(&secret).unwrap().nlink(), 1);
}

#[test]
fn limits_are_named() {
    let deep = vec!["d"; MAX_DEPTH + 1].join("/");
    let wide = "n".repeat(MAX_METADATA_BYTES);
    for (path, limit) in [(deep, MAX_DEPTH), (wide, MAX_METADATA_BYTES)] {
        let error = unpacked(&foreign(&[(&path, Kind::Directory)])).unwrap_err();
        assert!(error.to_string().contains(&format!("limit of {limit} ")), "{error}");
    }
}

#[test]
fn the_digest_ignores_holes_and_notices_swapped_pages() {
    let pages = |order: [u8; 3]| order.map(|byte| [byte; digest::PAGE_BYTES]).concat();
    let whole = digest::of_contents(0, &pages([1, 0, 2]));
    let parts = digest::of_contents(0, &[1; 4096]).wrapping_add(digest::of_contents(8192, &[2; 4096]));
    assert_eq!(whole, parts);
    assert_ne!(whole, digest::of_contents(0, &pages([2, 0, 1])));
}

#[test]
fn one_hash_of_each_page_gives_the_checksum_and_the_digest() {
    let data = [&[1; 4096][..], &[0; 4096], b"the rest"].concat();
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(b"header");
    assert_eq!(digest::of_archived_contents(&mut checksum, 8192, &data), digest::of_contents(8192, &data));
    checksum.update(b"padding");
    assert_eq!(checksum.finalize(), crc32fast::hash(&[&b"header"[..], &data, b"padding"].concat()));
}

#[test]
fn the_digest_of_unpacking_is_that_of_the_tree_on_disk() {
    let root = sample();
    fs::write(root.path().join("large"), b"0123456789a".repeat(50_001)).unwrap();
    for name in ["second", "shared/third"] {
        fs::hard_link(root.path().join("large"), root.path().join(name)).unwrap();
    }
    let (archive, sent) = packed(root.path());
    let (copy, written) = unpacked(&archive).unwrap();
    assert_eq!(written, sent);
    assert_eq!(digest_tree(copy.path()).unwrap(), Summary { archive_bytes: 0, ..written });
}

#[test]
fn metadata_that_the_file_system_adds_is_a_mismatch() {
    let root = tempdir().unwrap();
    fs::write(root.path().join("file"), "text").unwrap();
    let target = tempdir().unwrap();
    rustix::fs::setxattr(target.path(), "system.posix_acl_default", &acl(), XattrFlags::empty()).unwrap();
    let result = unpack(&mut &packed(root.path()).0[..], target.path());
    assert!(matches!(result, Err(ArchiveError::Mismatch)), "{result:?}");
}

#[test]
fn a_released_archive_unpacks() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("SKIPPED: a_released_archive_unpacks: its files belong to root");
    }
    let (released, target) = (crate::fixtures::fixtures(3), tempdir().unwrap());
    let summary = unpack(&mut File::open(released.path().join("volume.tar")).unwrap(), target.path()).unwrap();
    assert_eq!(fs::read_to_string(target.path().join("note")).unwrap(), "from the Pod\n");
    assert_eq!(digest_tree(target.path()).unwrap().tree_digest, summary.tree_digest);
}

#[test]
fn a_local_copy_yields_the_archive_of_its_instant() {
    let (root, disk) = (sample(), tempdir().unwrap());
    // Longer than two steps of the copy, and not a whole number of pages.
    fs::write(root.path().join("large"), b"0123456789a".repeat(800_001)).unwrap();
    let (_, expected) = packed(root.path());
    let mut spool = Spool::create(disk.path()).unwrap();
    spool.fill(root.path(), &|| Ok(())).unwrap();
    assert_eq!(fs::read_dir(disk.path()).unwrap().count(), 0, "a crash would leave this behind");
    File::options().write(true).open(root.path().join("large")).unwrap().write_all_at(b"later", 0).unwrap();
    drop(root);
    let mut archive = Vec::new();
    assert_eq!(spool.pack(None, &mut archive).unwrap(), expected);
    assert_is_sample(unpacked(&archive).unwrap().0.path());
}

#[test]
fn a_local_copy_stops_within_a_file_when_space_runs_out() {
    let (root, disk, checks) = (tempdir().unwrap(), tempdir().unwrap(), std::cell::Cell::new(0));
    fs::write(root.path().join("large"), vec![1; 12 << 20]).unwrap();
    let check = || if checks.replace(checks.get() + 1) < 2 { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) };
    let filled = Spool::create(disk.path()).unwrap().fill(root.path(), &check);
    assert!(matches!(filled, Err(ArchiveError::Spool(_))), "{filled:?}");
}
