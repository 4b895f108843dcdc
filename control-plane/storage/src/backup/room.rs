//! The space that a backup in a directory may take, and the older backups that expire to make room for it.

use std::cell::Cell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};

use trellis_backup::directory::Directory;
use trellis_backup::retention::{Names, Retention, Stored};

/// A backup leaves 11% or 11 GiB free, whichever is less. By default, agents evict Pods at 10% or 10 GiB.
const RESERVED_PERCENT: u64 = 11;
const MAX_RESERVED_BYTES: u64 = 11 << 30;
/// Raft's own reserve is far below this.
const MIN_RESERVED_BYTES: u64 = 128 << 20;
/// Space is taken, and the file synced, in steps of this size. Raft's fsync may have to wait for all unwritten data of
/// the filesystem.
const STEP_BYTES: u64 = 8 << 20;
/// The objects and the volumes each round up to a step.
const ROUNDING_BYTES: u64 = 2 * STEP_BYTES;

/// What is being written, which decides how much must stay free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    Objects,
    VolumeData,
}

#[derive(Debug, Clone, Copy)]
struct Disk {
    size: u64,
    available: u64,
    /// The blocks that only root may use.
    privileged: u64,
}

impl Disk {
    fn of(file: &File) -> io::Result<Self> {
        let filesystem = rustix::fs::fstatvfs(file)?;
        let bytes = |blocks: u64| blocks.saturating_mul(filesystem.f_frsize);
        let privileged = bytes(filesystem.f_bfree.saturating_sub(filesystem.f_bavail));
        Ok(Self { size: bytes(filesystem.f_blocks), available: bytes(filesystem.f_bavail), privileged })
    }

    fn reserve(self) -> u64 {
        (self.size / 100 * RESERVED_PERCENT).clamp(MIN_RESERVED_BYTES, MAX_RESERVED_BYTES)
    }

    /// With this much available, `df` shows the disk as 75% used.
    fn quarter(self) -> u64 {
        self.size.saturating_sub(self.privileged) / 4
    }
}

/// Fails if the file's filesystem is down to its reserve.
pub(super) fn check_space(file: &File) -> io::Result<()> {
    let disk = Disk::of(file)?;
    if disk.available >= disk.reserve() {
        return Ok(());
    }
    let reserved = disk.reserve().div_ceil(1 << 20);
    let message = format!("not enough space: the disk is down to the {reserved} MiB that must stay free");
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

/// The room for one new file in a directory.
pub(super) struct Room {
    directory: Directory,
    /// What was available at first, plus the expired backups, less the new file. Unlike a new measurement, this leaves
    /// out the temporary copies that an agent on this machine makes for the backup.
    available: u64,
    /// What volume data must leave of `available`.
    volume_reserve: u64,
    /// Oldest first.
    expirable: VecDeque<Stored>,
}

impl Room {
    /// `file` is the new file. Backups expire only in the default directory, and only under a `retention`.
    pub fn measure(
        directory: &Directory,
        file: &File,
        names: &Names,
        retention: Option<Retention>,
    ) -> io::Result<Self> {
        let mut expirable = Vec::new();
        if directory.is_default
            && let Some(retention) = retention
        {
            let files = directory.list()?.into_iter();
            expirable = retention.expirable(files.filter_map(|file| names.stored(file.name, file.bytes)).collect());
        }
        Ok(Self::on(Disk::of(file)?, directory, expirable))
    }

    fn on(disk: Disk, directory: &Directory, expirable: Vec<Stored>) -> Self {
        let volume_reserve = if directory.is_default { disk.quarter().max(disk.reserve()) } else { disk.reserve() };
        Self { directory: directory.clone(), available: disk.available, volume_reserve, expirable: expirable.into() }
    }

    /// The size of the largest backup with volumes that fits.
    pub fn capacity(&self) -> u64 {
        (self.available + self.expirable_bytes()).saturating_sub(self.volume_reserve + ROUNDING_BYTES)
    }

    /// Makes room for a file whose size is known.
    pub(crate) fn make_for_file(&mut self, file: &File, bytes: u64, content: Content) -> io::Result<()> {
        self.make(|| Disk::of(file), bytes.saturating_add(STEP_BYTES), content)
    }

    fn expirable_bytes(&self) -> u64 {
        self.expirable.iter().map(|backup| backup.bytes).sum()
    }

    /// Deletes older backups until `bytes` more fit. If deleting all of them would not be enough, it deletes none.
    fn make(&mut self, measure: impl Fn() -> io::Result<Disk>, bytes: u64, content: Content) -> io::Result<()> {
        loop {
            let disk = measure()?;
            let mut shortage = Shortage { needed: bytes, available: disk.available, reserved: disk.reserve() };
            let of_volumes = Shortage { needed: bytes, available: self.available, reserved: self.volume_reserve };
            if content == Content::VolumeData && of_volumes.missing() > shortage.missing() {
                shortage = of_volumes;
            }
            if shortage.missing() == 0 {
                return Ok(());
            }
            if shortage.missing() > self.expirable_bytes() {
                return Err(io::Error::new(io::ErrorKind::StorageFull, shortage));
            }
            self.expire_oldest()?;
        }
    }

    fn expire_oldest(&mut self) -> io::Result<()> {
        let Some(oldest) = self.expirable.pop_front() else { return Ok(()) };
        tracing::warn!(name = oldest.name, "deleting an old backup to make room for a new one");
        self.directory.remove(&oldest.name)?;
        self.available += oldest.bytes;
        // Some file systems report the space as free only after a commit.
        File::open(&self.directory.path)?.sync_all()
    }
}

#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error(
    "not enough space: {} MiB needed, {} MiB free, {} MiB must stay free",
    .needed.div_ceil(1 << 20), .available.div_ceil(1 << 20), .reserved.div_ceil(1 << 20)
)]
struct Shortage {
    needed: u64,
    available: u64,
    reserved: u64,
}

impl Shortage {
    fn missing(self) -> u64 {
        self.reserved.saturating_add(self.needed).saturating_sub(self.available)
    }
}

/// A file that stays within its [`Room`], and is synced as it grows.
pub(super) struct GuardedFile<'a> {
    file: &'a File,
    room: Room,
    /// Set by whoever knows what the next bytes are.
    content: &'a Cell<Content>,
    /// How much may be written before the next sync and check, and of what.
    allowance: usize,
    allowed: Content,
}

impl<'a> GuardedFile<'a> {
    pub fn new(file: &'a File, room: Room, content: &'a Cell<Content>) -> Self {
        Self { file, room, content, allowance: 0, allowed: content.get() }
    }
}

impl Write for GuardedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let content = self.content.get();
        if self.allowance == 0 || self.allowed != content {
            self.file.sync_data()?;
            self.room.make(|| Disk::of(self.file), STEP_BYTES, content)?;
            self.allowance = STEP_BYTES as usize;
            self.allowed = content;
        }
        let written = self.file.write(&bytes[..bytes.len().min(self.allowance)])?;
        self.allowance -= written;
        self.room.available = self.room.available.saturating_sub(written as u64);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use jiff::Timestamp;
    use tempfile::TempDir;
    use trellis_backup::retention::Kind;

    use super::*;

    const GIB: u64 = 1 << 30;

    /// A disk of 100 GiB whose directory has three backups of 10 GiB.
    struct Bed {
        directory: Directory,
        free_at_first: u64,
        _temporary: TempDir,
    }

    impl Bed {
        fn new(free_gib: u64, is_default: bool) -> (Self, Room) {
            let temporary = tempfile::tempdir().unwrap();
            let directory = Directory { path: temporary.path().to_owned(), is_default };
            let names = Names::of_cluster("our CA");
            let mut stored = Vec::new();
            for second in 1..=3 {
                let name = names.name(Timestamp::from_second(second).unwrap(), Kind::Complete);
                File::create(directory.path.join(&name)).unwrap();
                stored.extend(names.stored(name, 10 * GIB));
            }
            let bed = Self { directory, free_at_first: free_gib * GIB, _temporary: temporary };
            let expirable = Retention { keep: 7, exempt_until: None }.expirable(stored);
            let room = Room::on(bed.disk(), &bed.directory, expirable);
            (bed, room)
        }

        fn backups(&self) -> u64 {
            self.directory.list().unwrap().len() as u64
        }

        fn disk(&self) -> Disk {
            Disk { size: 100 * GIB, available: self.free_at_first + (3 - self.backups()) * 10 * GIB, privileged: 0 }
        }
    }

    #[test]
    fn older_backups_expire_only_as_far_as_that_makes_room() {
        for (free_gib, gib, content, fits, backups_left) in [
            (40, 15, Content::VolumeData, true, 3),
            (40, 16, Content::VolumeData, true, 2),
            (40, 35, Content::VolumeData, true, 1),
            (40, 36, Content::VolumeData, false, 3),
            (20, 9, Content::Objects, true, 3),
            (20, 10, Content::Objects, true, 2),
            (20, 30, Content::Objects, false, 3),
        ] {
            let (bed, mut room) = Bed::new(free_gib, true);
            let made = room.make(|| Ok(bed.disk()), gib * GIB, content);
            assert_eq!((made.is_ok(), bed.backups()), (fits, backups_left), "{gib} GiB of {content:?}");
        }
    }

    #[test]
    fn only_the_default_directory_keeps_a_quarter_free() {
        assert_eq!(Bed::new(40, true).1.capacity(), (40 + 20 - 25) * GIB - ROUNDING_BYTES);
        assert_eq!(Bed::new(40, false).1.capacity(), (40 + 20 - 11) * GIB - ROUNDING_BYTES);
    }

    #[test]
    fn an_agents_temporary_copy_counts_only_against_the_lower_limit() {
        for (copy_gib, backups_left) in [(20, 3), (30, 2)] {
            let (bed, mut room) = Bed::new(40, true);
            let with_copy = || Ok(Disk { available: bed.disk().available - copy_gib * GIB, ..bed.disk() });
            room.make(with_copy, 5 * GIB, Content::VolumeData).unwrap();
            assert_eq!(bed.backups(), backups_left);
        }
    }

    #[test]
    fn a_file_refuses_volume_data_beyond_its_room_and_gives_the_figures() {
        let (bed, _) = Bed::new(25, true);
        let file = tempfile::tempfile().unwrap();
        let content = Cell::new(Content::Objects);
        let mut out = GuardedFile::new(&file, Room::on(bed.disk(), &bed.directory, Vec::new()), &content);
        out.write_all(b"objects").unwrap();
        content.set(Content::VolumeData);
        let refused = out.write_all(b"data").unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        assert!(refused.to_string().contains("25600 MiB must stay free"), "{refused}");
    }
}
