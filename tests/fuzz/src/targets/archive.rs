//! Tar archives: the header reader, and unpacking a layer or a volume.

use std::ffi::OsString;
use std::fs;
use std::io::{Cursor, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Once;

use trellis_image::members::Members;
use trellis_image::unpack::Limits;

const EXTENSION_BYTES: u64 = 1024;

/// Fills in every checksum field that is blank. Otherwise almost all mutations would fail at the checksum.
fn with_checksums(data: &[u8]) -> Vec<u8> {
    let mut archive = data.to_vec();
    for block in archive.chunks_mut(512) {
        if block.get(148..156).is_some_and(|field| field == b"        ") {
            let sum: u32 = block.iter().map(|b| u32::from(*b)).sum();
            block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        }
    }
    archive
}

/// The streaming reader (layers) and the seeking reader (image archives) see the same entries, and an entry's content
/// is at its reported offset.
pub fn headers(data: &[u8]) {
    let archive = with_checksums(data);
    let mut streaming = Members::new(archive.as_slice(), EXTENSION_BYTES);
    let mut seeking = Members::seeking(Cursor::new(&archive), EXTENSION_BYTES);
    loop {
        let (streamed, sought) = (streaming.next(), seeking.next());
        let Ok(Some(member)) = streamed else {
            assert!(!matches!(sought, Ok(Some(_))), "only the seeking reader found an entry");
            return;
        };
        let other = sought.ok().flatten().expect("only the streaming reader found an entry");
        assert_eq!((member.offset, member.size), (other.offset, other.size));
        assert_eq!((&member.path, &member.link_target), (&other.path, &other.link_target));
        // Leave some contents unread, so that both ways to reach the next header are covered.
        let mut content = Vec::new();
        if member.size % 2 == 0 && streaming.read_to_end(&mut content).is_ok() {
            assert_eq!(content, archive[member.offset as usize..][..member.size as usize]);
        }
    }
}

const LAYER: &str = "/parent/layer";
/// What a layer could reach through `..` or an absolute path. The seeds refer to these names.
const OUTSIDE: [&str; 4] = ["/", "/victim", "/parent", "/parent/victim"];

static JAIL: Once = Once::new();

/// Unpacking creates, changes and links nothing outside the layer's directory.
pub fn unpack(data: &[u8]) {
    JAIL.call_once(enter_jail);
    let limits =
        Limits { layer_bytes: 2048, entries: 8, path_bytes: 512, xattr_bytes: 128, extension_bytes: EXTENSION_BYTES };
    fs::create_dir(LAYER).unwrap();
    let root = fs::File::open(LAYER).unwrap().into();
    let before = OUTSIDE.map(snapshot);
    let _ = trellis_image::unpack::unpack(with_checksums(data).as_slice(), &root, &limits);
    assert_eq!(OUTSIDE.map(snapshot), before, "one of {OUTSIDE:?} changed");
    fs::remove_dir_all(LAYER).unwrap();
}

/// An import changes nothing outside the volume, and a volume that was imported survives an export and another import.
pub fn volume(data: &[u8]) {
    use trellis_volume::transfer::archive::{pack, peek_layout, unpack};

    JAIL.call_once(enter_jail);
    let root = Path::new(LAYER);
    fs::create_dir(root).unwrap();
    let before = OUTSIDE.map(snapshot);
    let archive = with_checksums(data);
    let imported = peek_layout(archive.as_slice())
        .and_then(|(layout, mut input)| unpack(&mut input, root).map(|summary| (layout, summary)));
    assert_eq!(OUTSIDE.map(snapshot), before, "one of {OUTSIDE:?} changed");
    if let Ok((layout, first)) = imported {
        let mut exported = Vec::new();
        pack(root, layout, &mut exported).unwrap();
        fs::remove_dir_all(root).unwrap();
        fs::create_dir(root).unwrap();
        let second = unpack(&mut exported.as_slice(), root).unwrap();
        assert_eq!((first.entries, first.tree_digest), (second.entries, second.tree_digest));
    }
    fs::remove_dir_all(root).unwrap();
}

/// Makes the working directory the root directory, so that an escape from the layer cannot damage the machine.
fn enter_jail() {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    let is_jail = rustix::fs::statfs(".").unwrap().f_type == TMPFS_MAGIC && fs::exists(".fuzz-jail").unwrap();
    assert!(is_jail, "this target needs a private tmpfs; run it with scripts/fuzz");
    std::os::unix::fs::chroot(".").unwrap();
    fs::create_dir("/parent").unwrap();
    fs::write("/victim", "unchanged").unwrap();
    fs::write("/parent/victim", "unchanged").unwrap();
}

/// Metadata, directory entries and content.
fn snapshot(path: &str) -> ([i128; 9], Vec<OsString>, Vec<u8>) {
    let m = fs::symlink_metadata(path).unwrap();
    let metadata = [
        m.ino().into(),
        m.mode().into(),
        m.uid().into(),
        m.gid().into(),
        m.nlink().into(),
        m.mtime().into(),
        m.mtime_nsec().into(),
        m.ctime().into(),
        m.ctime_nsec().into(),
    ];
    if m.is_dir() {
        (metadata, fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name()).collect(), Vec::new())
    } else {
        (metadata, Vec::new(), fs::read(path).unwrap())
    }
}
