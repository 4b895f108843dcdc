//! A digest of a tree that detects accidental differences. It depends neither on the order of directory entries nor on
//! where a file system keeps holes, and is part of the archive format.

use super::entry::{Entry, Kind};

/// Contents are hashed in aligned pages, and pages of zeros are left out.
pub(super) const PAGE_BYTES: usize = 4096;

pub(super) fn is_zero(page: &[u8]) -> bool {
    static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    page == &ZEROS[..page.len()]
}

/// The digest of `data` at a page-aligned offset. A file's digest is the wrapping sum over its parts.
pub(super) fn of_contents(offset: u64, data: &[u8]) -> u64 {
    let mut sum = 0_u64;
    let mut position = offset;
    for page in data.chunks(PAGE_BYTES) {
        if !is_zero(page) {
            sum = sum.wrapping_add(of_page(position, crc32fast::hash(page)));
        }
        position += PAGE_BYTES as u64;
    }
    sum
}

/// Like [`of_contents`], and also appends `data` to an archive's checksum. Each page is hashed once for both.
pub(super) fn of_archived_contents(checksum: &mut crc32fast::Hasher, offset: u64, data: &[u8]) -> u64 {
    let mut sum = 0_u64;
    let mut position = offset;
    for page in data.chunks(PAGE_BYTES) {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(page);
        checksum.combine(&hasher);
        if !is_zero(page) {
            sum = sum.wrapping_add(of_page(position, hasher.finalize()));
        }
        position = position.wrapping_add(PAGE_BYTES as u64);
    }
    sum
}

fn of_page(position: u64, crc: u32) -> u64 {
    mix(mix(position) ^ u64::from(crc))
}

/// A tree's digest is the wrapping sum over its entries.
pub(super) fn of_entry(metadata: u32, contents: u64) -> u64 {
    mix(mix(contents) ^ u64::from(metadata))
}

/// Covers all of an entry but its contents. Times count in seconds, which every file system stores.
pub(super) fn of_metadata(entry: &Entry) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    let mut field = |bytes: &[u8]| {
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    field(&entry.path);
    match &entry.kind {
        Kind::Directory => field(b"d"),
        Kind::File { size } => field(format!("f{size}").as_bytes()),
        Kind::HardLink(target) | Kind::Symlink(target) => field(&[b"l", &target[..]].concat()),
        Kind::Fifo => field(b"p"),
        Kind::Device { block, major, minor } => field(format!("n{block},{major},{minor}").as_bytes()),
    }
    let metadata = &entry.metadata;
    field(format!("{},{},{},{}", metadata.mode, metadata.uid, metadata.gid, metadata.modified.tv_sec).as_bytes());
    for (name, value) in &metadata.xattrs {
        field(name);
        field(value);
    }
    hasher.finalize()
}

/// The finalizer of SplitMix64. CRCs are linear, so their plain sum would miss swapped pages.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
