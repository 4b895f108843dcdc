//! The backup file. Random bytes never pass its authentication, so the input is a script: one line for each part that is
//! written, then one for each change to the finished file.

use std::io::{Cursor, Read};

use sha2::{Digest, Sha256};
use trellis_backup::format::{Cost, Error, Intact, Writer};
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::{BackupEnd, BackupHead, BackupVolume, BackupVolumeEnd};

const PASSPHRASE: &[u8] = b"passphrase";
const MANIFEST: &str = r#"{"version":1,"release":"","cluster_name":"","unix_seconds":0,"revision":0,"objects":0,
    "pod_cidrs":[],"service_cidr":"","certificate_lifetime_seconds":0,"ca_certificate":"","ca_key_sealed":"",
    "key_encryption_key":"","gossip_key":""}"#;
const CHECKSUM_BYTES: usize = 32;
/// The header's bytes that can make the key expensive to derive.
const MEMORY_COST: std::ops::Range<usize> = 9..11;

#[derive(Debug, Default, PartialEq)]
struct Data {
    snapshot: Vec<u8>,
    volumes: Vec<(String, Vec<u8>)>,
}

/// A finished file returns what was written. A changed one, even with a correct checksum, returns that or an error.
pub fn file(script: &[u8]) {
    let _ = Intact::check(Cursor::new(script));
    let mut lines = script.split(|byte| *byte == b'\n');
    let Ok((mut file, written)) = write(&mut lines) else { return };
    assert_eq!(read(&file).unwrap(), written);

    file.truncate(file.len() - CHECKSUM_BYTES);
    lines.take(8).for_each(|line| damage(&mut file, line));
    if let Some(cost) = file.get_mut(MEMORY_COST) {
        cost.fill(0);
    }
    file.extend(Sha256::digest(&file));
    if let Ok(found) = read(&file) {
        assert_eq!(found, written, "a changed file was accepted");
    }
}

fn write<'a>(lines: impl Iterator<Item = &'a [u8]>) -> Result<(Vec<u8>, Data), Error> {
    let (mut file, mut data) = (Vec::new(), Data::default());
    let mut writer = Writer::new(&mut file, PASSPHRASE, Cost::MIN, true)?;
    for (verb, rest) in lines.filter_map(<[u8]>::split_first) {
        let text = String::from_utf8_lossy(rest).into_owned();
        writer.append(match verb {
            b'h' => Part::Head(BackupHead { manifest: MANIFEST.into(), expected_bytes: 0, passes: false }),
            b's' => Part::Snapshot(rest.to_vec().into()),
            b'v' => Part::Volume(BackupVolume { name: text.clone(), ..BackupVolume::default() }),
            b'd' => Part::VolumeData(rest.to_vec().into()),
            b'e' => Part::VolumeEnd(BackupVolumeEnd { state: rest.len() as i32, detail: text.clone(), size: None }),
            b'.' => Part::End(BackupEnd {}),
            _ => continue,
        })?;
        match verb {
            b's' => data.snapshot.extend(rest),
            b'v' => data.volumes.push((text, Vec::new())),
            b'd' => data.volumes.last_mut().expect("data without a volume was accepted").1.extend(rest),
            b'.' => break,
            _ => {}
        }
    }
    writer.finish()?;
    Ok((file, data))
}

/// A line is a verb, an offset of two bytes, and a count or a mask.
fn damage(file: &mut Vec<u8>, line: &[u8]) {
    let [verb, low, high, operand, ..] = *line else { return };
    let Some(at) = usize::from(u16::from_le_bytes([low, high])).checked_rem(file.len()) else { return };
    let range = at..file.len().min(at + usize::from(operand));
    match verb {
        b'x' => file[at] ^= operand,
        b't' => file.truncate(at),
        b'z' => file[range].fill(0),
        b'-' => drop(file.drain(range)),
        b'+' => drop(file.splice(at..at, file[range].to_vec())),
        _ => {}
    }
}

fn read(file: &[u8]) -> Result<Data, Error> {
    let (contents, mut reader) = Intact::check(Cursor::new(file))?.unlock(PASSPHRASE)?;
    // A restore starts once the file is unlocked, so nothing may fail from here on.
    let mut data = Data::default();
    reader.copy_snapshot(&mut data.snapshot).unwrap();
    for volume in contents.volumes.unwrap() {
        let mut archive = Vec::new();
        reader.volume_data(Cursor::new(file), &volume).unwrap().read_to_end(&mut archive).unwrap();
        assert_eq!(volume.bytes, archive.len() as u64);
        data.volumes.push((volume.id.name, archive));
    }
    Ok(data)
}
