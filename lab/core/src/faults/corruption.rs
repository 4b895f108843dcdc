//! Damages one file of a volume. It follows no symbolic link and crosses no mount.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
    time::SystemTime,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde::{Deserialize, Serialize};

use super::volume::{FilePattern, Volume};

/// The most that [`Corruption::bytes`] may be.
pub const MAX_BYTES: u64 = 1 << 20;
/// A file with more data cannot be restored.
const MAX_ORIGINAL_BYTES: u64 = 256 << 20;
const MAX_ENTRIES: usize = 100_000;
const SECTOR_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Damage {
    #[default]
    Flip,
    Truncate,
    /// The file keeps its length, but the end of its data reads as zeros.
    Tear,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Corruption {
    pub damage: Damage,
    pub file: FilePattern,
    pub bytes: Option<u64>,
    /// Whether to keep the [`Original`].
    pub restore: bool,
}

pub struct Damaged {
    /// The change, as it was read back.
    pub description: String,
    pub original: Option<Original>,
}

/// A file as it was before the damage.
pub struct Original {
    file: File,
    /// Without trailing zeros.
    data: Vec<u8>,
    length: u64,
    modified: SystemTime,
}

impl Original {
    fn read(file: &File, end: u64, modified: SystemTime) -> io::Result<Self> {
        let mut data = vec![0; end as usize];
        file.read_exact_at(&mut data, 0)?;
        Ok(Self { file: file.try_clone()?, data, length: file.metadata()?.len(), modified })
    }

    /// Returns false, and changes nothing, if the file has been written to or deleted since the damage.
    pub fn restore(self) -> io::Result<bool> {
        let metadata = self.file.metadata()?;
        if metadata.nlink() == 0 || metadata.modified()? != self.modified {
            return Ok(false);
        }
        self.file.write_all_at(&self.data, 0)?;
        self.file.set_len(self.length)?;
        self.file.set_modified(self.modified)?;
        self.file.sync_all()?;
        Ok(true)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CorruptionError {
    #[error("no file with data matches \"{0}\"")]
    NoFile(FilePattern),
    #[error("a volume has more than {MAX_ENTRIES} files")]
    TooManyFiles,
    #[error("the file does not show the damage")]
    Unchanged,
    #[error(transparent)]
    Io(#[from] io::Error),
}

struct Candidate<'a> {
    volume: &'a Volume,
    path: PathBuf,
    modified: SystemTime,
}

impl Corruption {
    /// Damages the matching file that was written last, and syncs it.
    pub fn apply(&self, volumes: &[Volume], seed: u64) -> Result<Damaged, CorruptionError> {
        let mut candidates = Vec::new();
        for volume in volumes {
            candidates.extend(self.candidates(volume)?);
        }
        candidates.sort_by_cached_key(|candidate| (Reverse(candidate.modified), candidate.path.clone()));
        for Candidate { volume, path, modified } in candidates {
            let Some(file) = open_beneath(volume, &path, OFlags::RDWR)? else { continue };
            let end = end_of_data(&file)?;
            if end > 0 {
                let keeps_original = self.restore && end <= MAX_ORIGINAL_BYTES;
                let original = keeps_original.then(|| Original::read(&file, end, modified)).transpose()?;
                let change = self.damage(&file, end, &mut StdRng::seed_from_u64(seed))?;
                file.set_modified(modified)?;
                file.sync_all()?;
                return Ok(Damaged { description: format!("{path:?} in volume {} {change}", volume.name), original });
            }
        }
        Err(CorruptionError::NoFile(self.file.clone()))
    }

    fn candidates<'a>(&self, volume: &'a Volume) -> Result<Vec<Candidate<'a>>, CorruptionError> {
        let (mut found, mut directories, mut visited) = (Vec::new(), vec![PathBuf::new()], 0);
        while let Some(directory) = directories.pop() {
            let Some(handle) = open_beneath(volume, &directory, OFlags::DIRECTORY)? else { continue };
            for entry in fs::read_dir(format!("/proc/self/fd/{}", handle.as_raw_fd()))?.flatten() {
                visited += 1;
                if visited > MAX_ENTRIES {
                    return Err(CorruptionError::TooManyFiles);
                }
                let (path, Ok(metadata)) = (directory.join(entry.file_name()), entry.metadata()) else { continue };
                if metadata.is_dir() {
                    directories.push(path);
                } else if metadata.is_file() && self.file.matches(&path) {
                    found.push(Candidate { volume, path, modified: metadata.modified()? });
                }
            }
        }
        Ok(found)
    }

    fn damage(&self, file: &File, end: u64, rng: &mut StdRng) -> Result<String, CorruptionError> {
        let bytes = self.bytes.map(|bytes| bytes.min(end));
        let (kept, change) = match self.damage {
            Damage::Flip => return flip(file, end, bytes.unwrap_or(1), rng),
            Damage::Truncate => {
                let kept = bytes.map_or_else(|| rng.random_range(0..end), |bytes| end - bytes);
                let length = file.metadata()?.len();
                file.set_len(kept)?;
                (kept, format!("was truncated from {length} to {kept} bytes"))
            }
            Damage::Tear => {
                let last_sector = (end - 1) / SECTOR_BYTES * SECTOR_BYTES;
                let kept = bytes.map_or(last_sector.max(end / 2), |bytes| end - bytes);
                file.write_all_at(&vec![0; (end - kept) as usize], kept)?;
                (kept, format!("has zeros in place of its last {} bytes of data, from offset {kept}", end - kept))
            }
        };
        if end_of_data(file)? <= kept { Ok(change) } else { Err(CorruptionError::Unchanged) }
    }
}

/// Flips one bit in each of `count` different bytes.
fn flip(file: &File, end: u64, count: u64, rng: &mut StdRng) -> Result<String, CorruptionError> {
    let offsets: BTreeSet<usize> = rand::seq::index::sample(rng, end as usize, count as usize).into_iter().collect();
    for offset in offsets.iter().map(|offset| *offset as u64) {
        let (mut old, mut new) = ([0], [0]);
        file.read_exact_at(&mut old, offset)?;
        file.write_all_at(&[old[0] ^ (1 << rng.random_range(0..8))], offset)?;
        file.read_exact_at(&mut new, offset)?;
        if old == new {
            return Err(CorruptionError::Unchanged);
        }
    }
    let first = offsets.first().unwrap_or(&0);
    Ok(format!("has a flipped bit in {count} of its {end} bytes of data, the first at offset {first}"))
}

/// `None` if the path is gone, or leads through a link or to another mount.
fn open_beneath(volume: &Volume, path: &Path, flags: OFlags) -> io::Result<Option<File>> {
    use rustix::io::Errno;
    let (root, flags) = (File::open(&volume.directory)?, flags | OFlags::CLOEXEC | OFlags::NONBLOCK);
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    match openat2(root, Path::new(".").join(path), flags, Mode::empty(), resolve) {
        Ok(file) => Ok(Some(file.into())),
        Err(Errno::XDEV | Errno::LOOP | Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// The length without trailing zeros, with which databases preallocate their logs.
fn end_of_data(file: &File) -> io::Result<u64> {
    let (mut end, mut buffer, zeros) = (file.metadata()?.len(), vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
    while end > 0 {
        let start = end.saturating_sub(CHUNK_BYTES as u64);
        let chunk = &mut buffer[..(end - start) as usize];
        file.read_exact_at(chunk, start)?;
        if !zeros.starts_with(chunk) {
            return Ok(end - chunk.iter().rev().take_while(|byte| **byte == 0).count() as u64);
        }
        end = start;
    }
    Ok(0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::symlink;

    use super::*;

    fn apply(directory: &Path, damage: Damage, bytes: Option<u64>) -> Result<Damaged, CorruptionError> {
        let corruption = Corruption { damage, file: FilePattern::default(), bytes, restore: true };
        corruption.apply(&[Volume::open("data", directory)?], 7)
    }

    #[test]
    fn a_file_is_restored_unless_it_has_changed() {
        let directory = tempfile::tempdir().unwrap();
        let (path, content) = (directory.path().join("log"), [[7; 900], [0; 900]].concat());
        fs::write(&path, &content).unwrap();
        File::open(&path).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let damage = |damage| apply(directory.path(), damage, None).unwrap().original.unwrap();
        for mode in [Damage::Flip, Damage::Truncate, Damage::Tear] {
            assert!(damage(mode).restore().unwrap());
            assert_eq!(fs::read(&path).unwrap(), content);
        }
        let original = damage(Damage::Flip);
        fs::write(&path, "repaired").unwrap();
        assert!(!original.restore().unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"repaired");
    }

    #[test]
    fn damage_hits_the_data_of_the_newest_file_and_not_its_preallocated_space() {
        let log = |data, length| [vec![0xff_u8; data], vec![0; length - data]].concat();
        let damaged = |damage, bytes| {
            let directory = tempfile::tempdir().unwrap();
            let (old, new) = (directory.path().join("a"), directory.path().join("wal/log"));
            fs::write(&old, "old").unwrap();
            File::open(&old).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
            fs::create_dir(new.parent().unwrap()).unwrap();
            fs::write(&new, log(1100, 100_000)).unwrap();
            fs::write(directory.path().join("empty"), [0; 9]).unwrap();
            assert!(
                apply(directory.path(), damage, bytes).unwrap().description.starts_with("\"wal/log\" in volume data")
            );
            fs::read(new).unwrap()
        };
        assert_eq!(damaged(Damage::Tear, None), log(1024, 100_000));
        assert_eq!(damaged(Damage::Tear, Some(5000)), log(0, 100_000));
        assert_eq!(damaged(Damage::Truncate, Some(100)), log(1000, 1000));
        assert!(damaged(Damage::Truncate, None).len() < 1100);
        let flipped = damaged(Damage::Flip, Some(600));
        assert_eq!(flipped.iter().filter(|byte| byte.count_ones() == 7).count(), 600);
        assert_eq!(flipped, damaged(Damage::Flip, Some(600)));
    }

    #[test]
    fn links_out_of_the_volume_are_not_followed() {
        let (volume, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(outside.path().join("file"), "data").unwrap();
        symlink(outside.path(), volume.path().join("directory")).unwrap();
        symlink(outside.path().join("file"), volume.path().join("file")).unwrap();
        assert!(matches!(apply(volume.path(), Damage::Flip, None), Err(CorruptionError::NoFile(_))));
    }
}
