#![allow(clippy::unwrap_used)]

use std::io::{Cursor, Read as _};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::{BackupEnd, BackupHead};
use trellis_proto::pki;

use super::*;

const PASSPHRASE: &[u8] = b"correct horse";

fn head() -> Part {
    let manifest = serde_json::json!({"version": 1, "release": "0.1.0", "cluster_name": "home", "unix_seconds": 1,
        "revision": 7, "objects": 3, "pod_cidrs": [], "service_cidr": "", "certificate_lifetime_seconds": 1,
        "ca_certificate": "", "ca_key_sealed": "", "key_encryption_key": "the-cluster-key", "gossip_key": ""});
    Part::Head(BackupHead { manifest: manifest.to_string().into(), expected_bytes: 0, passes: false })
}

fn snapshot(data: &[u8]) -> Part {
    Part::Snapshot(Bytes::copy_from_slice(data))
}

fn volume(name: &str, data: &[u8], state: State) -> [Part; 3] {
    [
        Part::Volume(BackupVolume { name: name.into(), claim: format!("shop/{name}"), node: "n1".into() }),
        Part::VolumeData(Bytes::copy_from_slice(data)),
        Part::VolumeEnd(BackupVolumeEnd { state: state.into(), detail: String::new(), size: None }),
    ]
}

fn write(with_volumes: bool, parts: &[Part]) -> Result<(Vec<u8>, Contents), Error> {
    let mut file = Vec::new();
    let mut writer = Writer::new(&mut file, PASSPHRASE, Cost::MIN, with_volumes)?;
    parts.iter().try_for_each(|part| writer.append(part.clone()))?;
    let contents = writer.finish()?;
    Ok((file, contents))
}

/// Three snapshot bytes, twice, and a volume.
fn small_stream() -> Vec<Part> {
    let start = [head(), snapshot(b"one"), snapshot(b"two")];
    [&start[..], &volume("db", b"row", State::Included), &[Part::End(BackupEnd {})]].concat()
}

fn read(file: &[u8], passphrase: &[u8]) -> Result<Vec<u8>, Error> {
    let mut snapshot = Vec::new();
    Unverified::open(Cursor::new(file))?.unlock(passphrase)?.1.copy_snapshot(&mut snapshot)?;
    Ok(snapshot)
}

fn split_records(file: &[u8]) -> Vec<&[u8]> {
    let mut rest = &file[HEADER_BYTES..file.len() - CHECKSUM_BYTES];
    let mut records = Vec::new();
    while let Some(length) = rest.first_chunk() {
        let (record, after) = rest.split_at(4 + u32::from_le_bytes(*length) as usize);
        records.push(record);
        rest = after;
    }
    records
}

fn assemble(header: &[u8], records: &[&[u8]]) -> Vec<u8> {
    let body = [header, &records.concat()].concat();
    [&body[..], &Sha256::digest(&body)].concat()
}

#[test]
fn the_snapshot_and_the_volumes_are_encrypted_and_read_back_in_any_order() {
    let large = vec![b'x'; PLAINTEXT_BYTES + 5];
    let parts = [
        &[head(), snapshot(b"hunter2"), snapshot(b"")][..],
        &volume("large", &large, State::Included),
        &volume("broken", b"half", State::Unavailable),
        &volume("small", b"a private row", State::Included),
        &[Part::End(BackupEnd {})],
    ];
    let (file, written) = write(true, &parts.concat()).unwrap();
    for secret in [&b"hunter2"[..], b"the-cluster-key", b"a private row", b"shop/small"] {
        assert!(!file.windows(secret.len()).any(|window| window == secret));
    }
    assert!(matches!(read(&file, b"wrong horse"), Err(Error::WrongPassphrase)));
    assert_eq!(read(&file, PASSPHRASE).unwrap(), b"hunter2");

    let (contents, reader) = Intact::check(Cursor::new(&file)).unwrap().unlock(PASSPHRASE).unwrap();
    assert_eq!(contents.volumes, written.volumes);
    let volumes = contents.volumes.unwrap();
    assert_eq!(volumes.iter().map(Volume::is_included).collect::<Vec<_>>(), [true, false, true]);
    for (index, expected) in [(2, &b"a private row"[..]), (0, &large), (2, b"a private row")] {
        let mut data = Vec::new();
        reader.volume_data(Cursor::new(&file), &volumes[index]).unwrap().read_to_end(&mut data).unwrap();
        assert!(data == expected);
        assert_eq!(volumes[index].bytes, expected.len() as u64);
    }
}

#[test]
fn the_index_and_the_data_together_notice_every_change_to_a_record() {
    let (file, written) = write(true, &small_stream()).unwrap();
    let index = |file: &[u8], passphrase: &[u8]| Unverified::open(Cursor::new(file.to_vec()))?.unlock_index(passphrase);
    assert_eq!(index(&file, PASSPHRASE).unwrap().0.volumes, written.volumes);
    assert!(matches!(index(&file, b"wrong horse"), Err(Error::WrongPassphrase)));
    let mut found_in_data = 0;
    for at in 0..file.len() - CHECKSUM_BYTES {
        assert!(index(&file[..at + CHECKSUM_BYTES], PASSPHRASE).is_err(), "cut at {at}");
        let mut changed = file.clone();
        changed[at] ^= 0x80;
        match index(&changed, PASSPHRASE) {
            Ok((contents, reader)) => {
                let mut data = reader.volume_data(Cursor::new(&changed), &contents.volumes.unwrap()[0]).unwrap();
                assert!(data.read(&mut [0; 1]).is_err(), "byte {at}");
                found_in_data += 1;
            }
            Err(error) => assert!(matches!(error, Error::Damaged(_) | Error::NotABackup), "byte {at}: {error}"),
        }
    }
    assert_eq!(found_in_data, pki::ENVELOPE_BYTES + b"row".len(), "the index reads all but the volume's data");
}

#[test]
fn a_backup_without_volumes_keeps_version_1_and_its_record_order() {
    let parts = [&[head(), snapshot(b"one")][..], &volume("db", b"", State::NotRequested), &[Part::End(BackupEnd {})]];
    let (file, _) = write(false, &parts.concat()).unwrap();
    assert_eq!(file[7], 1);
    // Released programs read and write only these.
    let released = assemble(&file[..HEADER_BYTES], &split_records(&file)[..3]);
    assert_eq!(read(&released, PASSPHRASE).unwrap(), b"one");
    let listed = |file: &[u8]| Intact::check(Cursor::new(file)).unwrap().unlock(PASSPHRASE).unwrap().0.volumes;
    assert_eq!(listed(&released), None);
    assert_eq!(listed(&file).unwrap()[0].end.state(), State::NotRequested);
}

#[test]
fn a_stream_that_ends_early_or_is_out_of_order_gives_no_backup() {
    let parts = small_stream();
    for length in 0..parts.len() {
        assert!(matches!(write(true, &parts[..length]), Err(Error::Incomplete)), "{length} parts");
    }
    for missing in [0, 3, 5] {
        let mut parts = parts.clone();
        parts.remove(missing);
        assert!(matches!(write(true, &parts), Err(Error::Incomplete)), "without part {missing}");
    }
}

#[test]
fn every_changed_byte_and_every_truncation_is_refused_without_the_passphrase() {
    let (file, _) = write(true, &small_stream()).unwrap();
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 1;
        for bad in [&changed[..], &file[..at]] {
            let refused = Intact::check(Cursor::new(bad)).err();
            assert!(matches!(refused, Some(Error::Damaged(_) | Error::NotABackup)), "byte {at}: {refused:?}");
        }
    }
}

#[test]
fn one_pass_refuses_every_changed_added_or_missing_byte_as_damage() {
    let (file, _) = write(true, &small_stream()).unwrap();
    for at in 0..file.len() {
        let (mut changed, mut longer) = (file.clone(), file.clone());
        changed[at] ^= 0x80;
        longer.insert(at + 1, 0xff);
        for bad in [&changed[..], &longer, &file[..at]] {
            let refused = read(bad, PASSPHRASE).err();
            assert!(matches!(refused, Some(Error::Damaged(_) | Error::NotABackup)), "byte {at}: {refused:?}");
        }
    }
    let mut no_passes = file;
    no_passes[12] = 0;
    assert!(matches!(read(&no_passes, PASSPHRASE), Err(Error::Damaged(_))));
}

#[test]
fn verifying_reads_each_byte_once() {
    struct Counted(Cursor<Vec<u8>>, usize);
    impl io::Read for Counted {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            self.0.read(out).inspect(|length| self.1 += length)
        }
    }
    impl io::Seek for Counted {
        fn seek(&mut self, to: io::SeekFrom) -> io::Result<u64> {
            self.0.seek(to)
        }
    }
    let mut file = Counted(Cursor::new(write(true, &small_stream()).unwrap().0), 0);
    Unverified::open(&mut file).unwrap().unlock(PASSPHRASE).unwrap();
    assert_eq!(file.1, file.0.get_ref().len());
}

#[test]
fn tampering_is_refused_although_the_checksum_was_recomputed() {
    let (file, _) = write(true, &small_stream()).unwrap();
    let (header, records) = (&file[..HEADER_BYTES], split_records(&file));
    assert_eq!(read(&assemble(header, &records), PASSPHRASE).unwrap(), b"onetwo");
    assert_eq!(records.last().unwrap().len(), 4 + pki::seal(&Key::generate(), b"", b"").len());
    for at in 1..records.len() {
        let (mut removed, mut swapped) = (records.clone(), records.clone());
        removed.remove(at);
        swapped.swap(at - 1, at);
        for bad in [&removed[..], &swapped, &records[..at]] {
            assert!(matches!(read(&assemble(header, bad), PASSPHRASE), Err(Error::Damaged(_))), "record {at}");
        }
    }
    let with_header = |parts: &[&[u8]]| read(&assemble(&parts.concat(), &records), PASSPHRASE);
    assert!(matches!(with_header(&[&header[..8], &u32::MAX.to_le_bytes(), &header[12..]]), Err(Error::Damaged(_))));
    assert!(matches!(with_header(&[&header[..7], &[1], &header[8..]]), Err(Error::Damaged(_))));
    assert!(matches!(with_header(&[&header[..7], &[3], &header[8..]]), Err(Error::Format(3))));
}

#[test]
fn several_volumes_of_a_namespace_that_lack_the_mark_may_show_different_instants() {
    let unsynchronized = |volumes: &[(&str, State, &str)]| {
        let mut parts = vec![head(), snapshot(b"objects")];
        for &(claim, state, detail) in volumes {
            parts.push(Part::Volume(BackupVolume { name: "pv".into(), claim: claim.into(), node: "n1".into() }));
            parts.push(Part::VolumeEnd(BackupVolumeEnd { state: state.into(), detail: detail.into(), size: None }));
        }
        parts.push(Part::End(BackupEnd {}));
        let mut report = trellis_proto::export::ExportReport::default();
        report
            .check_instants(write(true, &parts).unwrap().1.volumes.iter().flatten().filter_map(Volume::separate_claim));
        Vec::from_iter(report.unsynchronized_namespaces)
    };
    let unmarked = |claim| (claim, State::Included, "");
    let marked = |claim| (claim, State::Included, COPIED_WITH_GROUP);
    assert_eq!(unsynchronized(&[unmarked("a/db-0"), unmarked("b/db-0"), unmarked("a/db-1")]), ["a"]);
    assert!(
        unsynchronized(&[marked("a/db-0"), marked("a/db-1"), unmarked("a/x"), ("a/y", State::Static, "")]).is_empty()
    );
}

/// Two volumes in passes, of which one fails after its first.
fn stream_with_passes() -> Vec<Part> {
    let Part::Head(old) = head() else { unreachable!() };
    let parts = [
        &[Part::Head(BackupHead { passes: true, ..old }), snapshot(b"objects")][..],
        &volume("db", b" first", State::Continued),
        &volume("lost", b"half", State::Continued),
        &volume("db", b"", State::Continued),
        &volume("db", b" last", State::Continued),
        &volume("db", b"preface", State::Included),
        &volume("lost", b"", State::Unavailable),
        &[Part::End(BackupEnd {})],
    ];
    parts.concat()
}

#[test]
fn the_pieces_of_a_volume_are_read_as_one_stream_with_the_last_first() {
    let (file, written) = write(true, &stream_with_passes()).unwrap();
    assert_eq!(&file[..8], b"TRLSAVE\x03");
    let (contents, reader) = Intact::check(Cursor::new(&file)).unwrap().unlock(PASSPHRASE).unwrap();
    assert_eq!(contents.volumes, written.volumes);
    let [db, lost] = &contents.volumes.unwrap()[..] else { panic!("expected two volumes") };
    assert!(db.is_included() && !lost.is_included());
    let mut data = String::new();
    reader.volume_data(Cursor::new(&file), db).unwrap().read_to_string(&mut data).unwrap();
    assert_eq!(data, "preface first last");
    assert_eq!(db.bytes, data.len() as u64);
    assert!(matches!(read(&file, b"wrong horse"), Err(Error::WrongPassphrase)));
}

#[test]
fn pieces_need_version_3_and_a_last_one() {
    let mut unannounced = stream_with_passes();
    unannounced[0] = head();
    let mut unfinished = stream_with_passes();
    let end = unfinished.len() - 1;
    unfinished.drain(end - 3..end);
    for parts in [unannounced, unfinished] {
        assert!(matches!(write(true, &parts), Err(Error::Incomplete)));
    }
}

#[test]
fn damage_to_version_3_is_found_without_the_passphrase() {
    let (file, _) = write(true, &stream_with_passes()).unwrap();
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 1;
        for bad in [&changed[..], &file[..at]] {
            let refused = Intact::check(Cursor::new(bad)).err();
            assert!(matches!(refused, Some(Error::Damaged(_) | Error::NotABackup)), "byte {at}: {refused:?}");
        }
    }
}
