//! Headers that Go's `archive/tar` reads differently from other libraries.

use super::*;

/// Appends an entry after overwriting its header at the given offsets.
fn patched(tar: &mut Tar, path: &str, kind: EntryType, patches: &[(usize, &[u8])], content: &[u8]) {
    let mut h = header(kind, content.len() as u64);
    for (offset, bytes) in [(0, path.as_bytes())].iter().chain(patches) {
        h.as_mut_bytes()[*offset..][..bytes.len()].copy_from_slice(bytes);
    }
    h.set_cksum();
    tar.append(&h, content).unwrap();
}

fn read(dir: &tempfile::TempDir, path: &str) -> Vec<u8> {
    fs::read(dir.path().join("root").join(path)).unwrap()
}

const SIZE: usize = 124;
const GNU_MAGIC: (usize, &[u8]) = (257, b"ustar  \0");

#[test]
fn blank_numbers_are_zero() {
    let dir = good(|t| {
        patched(t, "app", EntryType::Directory, &[(100, &[0; 48])], b"");
        patched(t, "app/empty", EntryType::Regular, &[(100, &[b' '; 48])], b"");
        file(t, "app/greeting", "hello");
    });
    assert_eq!((read(&dir, "app/empty"), read(&dir, "app/greeting")), (vec![], b"hello".to_vec()));
}

#[test]
fn only_files_have_content_whatever_the_size_says() {
    use EntryType::{Block, Char, Directory, Fifo, Link, Symlink};
    for kind in [Link, Symlink, Directory, Fifo, Char, Block] {
        for in_pax in [false, true] {
            let dir = good(|t| {
                file(t, "first", "x");
                pax(t, &[(if in_pax { "size" } else { "comment" }, b"1000")]);
                patched(t, "second", kind, &[(SIZE, b"00000001750"), (157, b"first")], b"");
                file(t, "greeting", "hello");
            });
            assert_eq!(read(&dir, "greeting"), b"hello", "{kind:?}");
        }
    }
}

#[test]
fn the_last_pax_header_and_record_win_unless_empty() {
    let dir = good(|t| {
        pax(t, &[("path", b"replaced")]);
        pax(t, &[("size", b"1"), ("size", b"+5"), ("path", b"other"), ("path", b""), ("uid", b"")]);
        patched(t, "f", EntryType::Regular, &[(SIZE, b"00000007000")], b"three");
        pax(t, &[("path", b"dropped by the global header")]);
        raw(t, "global", EntryType::XGlobalHeader, None, b"");
        file(t, "after", "x");
        pax(t, &[("path", b"no entry follows")]);
    });
    assert_eq!((read(&dir, "f"), read(&dir, "after")), (b"three".to_vec(), b"x".to_vec()));
}

#[test]
fn names_are_read_in_every_format() {
    let v7 = (257, &[0_u8; 8][..]);
    let dir = good(|t| {
        patched(t, "old/", EntryType::Regular, &[v7, (156, &[0])], b"");
        patched(t, "long", EntryType::GNULongName, &[v7], b"old/long\0ignored");
        file(t, "short", "1");
        patched(t, "f", EntryType::Regular, &[(263, b"\0\0"), (345, b"ustar")], b"2");
        patched(t, "f", EntryType::Regular, &[GNU_MAGIC, (345, b"go1.7")], b"3");
        patched(t, "gnu", EntryType::Regular, &[GNU_MAGIC, (345, b"00000000001")], b"4");
    });
    assert_eq!(["old/long", "ustar/f", "go1.7/f", "gnu"].map(|path| read(&dir, path)).concat(), b"1234");
}

#[test]
fn a_checksum_may_be_signed() {
    let dir = good(|t| {
        file(t, "é", "x");
        let block = &mut t.get_mut()[..512];
        block[148..156].fill(b' ');
        let sum: i32 = block.iter().map(|byte| i32::from(*byte as i8)).sum();
        block[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    });
    assert_eq!(read(&dir, "é"), b"x");
}

#[test]
fn one_empty_block_does_not_hide_the_entries_after_it() {
    let error = bad(|t| {
        t.get_mut().extend([0; 512]);
        file(t, "f", "x");
    });
    assert!(error.to_string().contains("data follows an empty header"), "{error}");
}

#[test]
fn times_and_owners_out_of_range_are_zero() {
    let dir = good(|t| {
        pax(t, &[("mtime", b"-0.5"), ("uid", b"4294967295"), ("gid", b"-1")]);
        file(t, "f", "x");
    });
    let metadata = fs::metadata(dir.path().join("root/f")).unwrap();
    assert_eq!((metadata.mtime(), metadata.mtime_nsec(), metadata.uid(), metadata.gid()), (0, 0, 0, 0));
}

fn sparse(tar: &mut Tar, records: &str, content: &[u8]) {
    let records: Vec<_> = records.split(' ').map(|record| record.split_once('=').unwrap()).collect();
    let keys: Vec<_> = records.iter().map(|(key, _)| format!("GNU.sparse.{key}")).collect();
    pax(tar, &keys.iter().zip(records).map(|(key, (_, value))| (key.as_str(), value.as_bytes())).collect::<Vec<_>>());
    raw(tar, "f", EntryType::Regular, None, content);
}

#[test]
fn sparse_files_are_unpacked_in_all_four_formats() {
    let mut leading_map = b"2\n1\n2\n5\n1\n".to_vec();
    leading_map.resize(512, 0);
    leading_map.extend(b"abc");
    let gnu = |t: &mut Tar| {
        let map = [GNU_MAGIC, (SIZE, b"00000000003"), (386, b"1"), (398, b"2"), (482, &[1]), (483, b"10")];
        let mut continuation = [0; 512];
        (continuation[0], continuation[12]) = (b'5', b'1');
        patched(t, "sparse", EntryType::GNUSparse, &map, &[&continuation[..], b"abc"].concat());
    };
    let formats: [&dyn Fn(&mut Tar); 4] = [
        &gnu,
        &|t| sparse(t, "name=sparse size=8 numblocks=2 offset=1 numbytes=2 offset=5 numbytes=1", b"abc"),
        &|t| sparse(t, "name=sparse size=8 numblocks=2 map=1,2,5,1", b"abc"),
        &|t| sparse(t, "name=sparse realsize=8 major=1 minor=0", &leading_map),
    ];
    for (number, format) in formats.into_iter().enumerate() {
        let dir = good(|t| {
            format(t);
            file(t, "after", "x");
        });
        assert_eq!((read(&dir, "sparse"), read(&dir, "after")), (b"\0ab\0\0c\0\0".to_vec(), vec![b'x']), "{number}");
    }
}

#[test]
fn a_sparse_map_must_fit_its_data_and_the_layer_limit() {
    for map in ["1,2", "1,2,2,1", "5,1,1,2", "1,2,8,1", "1,2,5", "-1,3"] {
        let error = bad(|t| sparse(t, &format!("size=8 map={map}"), b"abc"));
        assert!(error.to_string().contains("invalid sparse map"), "{map}: {error}");
    }
    let error = bad(|t| sparse(t, "size=9000000000000000000 map=0,3", b"abc"));
    assert!(matches!(error, UnpackError::TooLarge { .. }), "{error}");
}

#[test]
fn a_zstd_layer_may_begin_with_a_skippable_frame_and_arrive_in_pieces() {
    let mut tar = Builder::new(Vec::new());
    file(&mut tar, "f", "x");
    let compressed = zstd::encode_all(&tar.into_inner().unwrap()[..], 1).unwrap();
    let blob = b"\x50".chain(&b"\x2a\x4d\x18\x01\0\0\0s"[..]).chain(&compressed[..]);
    let dir = tempfile::tempdir().unwrap();
    crate::layer::unpack_into(blob, &dir.path().join("root"), &Limits::default()).unwrap();
    assert_eq!(read(&dir, "f"), b"x");
}
