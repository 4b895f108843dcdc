//! Decodes the system calls that write or sync, and finds the files that they mean.

use std::{collections::BTreeMap, fs, ops::Range, path::PathBuf};

use nix::libc;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use trellis_sandbox::{
    mounts::{self, MountInfo},
    ptrace::{Call, Tracee},
};

use super::{memory, syscall};
use crate::faults::volume::{Device, path_in_file_system};

const RWF_SYNCS: u64 = 0x2 | 0x4;
const RWF_APPEND: u64 = 0x10;
const MAX_IO_VECTORS: u64 = 1024;

pub(super) enum Access {
    Write {
        file: OpenFile,
        range: Range<u64>,
        syncs: bool,
    },
    Resize(OpenFile),
    Sync(OpenFile),
    SyncMapping(OpenFile),
    /// Of the file system with this device, or of all.
    SyncAll(Option<Device>),
    Asynchronous,
}

impl Access {
    pub fn writes(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::Resize(_))
    }

    pub fn syncs(&self) -> bool {
        matches!(self, Self::Write { syncs: true, .. } | Self::Sync(_) | Self::SyncMapping(_) | Self::SyncAll(_))
    }

    pub fn file(&self) -> Option<&OpenFile> {
        match self {
            Self::Write { file, .. } | Self::Resize(file) | Self::Sync(file) | Self::SyncMapping(file) => Some(file),
            Self::SyncAll(_) | Self::Asynchronous => None,
        }
    }
}

/// A regular file or a directory.
pub(super) struct OpenFile {
    /// In `/proc`.
    pub link: PathBuf,
    /// From the root of its file system.
    pub path: PathBuf,
    /// That of its mount's root. On an overlay, a file reports another.
    pub device: Device,
    pub inode: u64,
    pub length: u64,
}

/// The files of one thread.
pub(super) struct Files {
    tracee: Tracee,
    /// By their IDs, each with its device.
    mounts: BTreeMap<u64, Option<(MountInfo, Device)>>,
}

impl Files {
    pub fn new(tracee: Tracee) -> Self {
        Self { tracee, mounts: BTreeMap::new() }
    }

    pub fn decode(&mut self, call: &Call) -> Option<Access> {
        let [first, _, third, ..] = call.arguments;
        match call.number {
            syscall::WRITE | syscall::PWRITE64 | syscall::SENDFILE => self.write(first, call),
            syscall::WRITEV | syscall::PWRITEV | syscall::PWRITEV2 => self.write(first, call),
            syscall::SPLICE | syscall::COPY_FILE_RANGE => self.write(third, call),
            syscall::FTRUNCATE | syscall::FALLOCATE => self.descriptor(first).map(Access::Resize),
            syscall::FSYNC | syscall::FDATASYNC => self.descriptor(first).map(Access::Sync),
            syscall::MSYNC if third as i32 & libc::MS_SYNC != 0 => self.mapping(first).map(Access::SyncMapping),
            syscall::SYNCFS => Some(Access::SyncAll(Some(self.descriptor(first)?.device))),
            syscall::SYNC => Some(Access::SyncAll(None)),
            syscall::IO_SUBMIT | syscall::IO_URING_ENTER => Some(Access::Asynchronous),
            _ => None,
        }
    }

    fn write(&mut self, descriptor: u64, call: &Call) -> Option<Access> {
        let file = self.descriptor(descriptor)?;
        let info = fs::read_to_string(format!("/proc/{}/fdinfo/{}", self.tracee.0, descriptor as i32)).ok()?;
        let open_flags = i32::from_str_radix(proc_field(&info, "flags:")?, 8).ok()?;
        let position: u64 = proc_field(&info, "pos:")?.parse().ok()?;
        let [_, second, third, fourth, fifth, sixth] = call.arguments;
        let call_flags = if call.number == syscall::PWRITEV2 { sixth } else { 0 };
        let (offset, length) = match call.number {
            syscall::WRITE => (position, third),
            syscall::PWRITE64 => (fourth, third),
            syscall::SENDFILE => (position, fourth),
            syscall::SPLICE | syscall::COPY_FILE_RANGE if fourth == 0 => (position, fifth),
            syscall::SPLICE | syscall::COPY_FILE_RANGE => {
                (memory::read(self.tracee, fourth, 1).ok()?[0].cast_unsigned(), fifth)
            }
            syscall::PWRITEV | syscall::PWRITEV2 if fourth != u64::MAX => (fourth, self.total_length(second, third)?),
            _ => (position, self.total_length(second, third)?),
        };
        let appends = open_flags & libc::O_APPEND != 0 || call_flags & RWF_APPEND != 0;
        let start = if appends { file.length } else { offset };
        let syncs = open_flags & libc::O_DSYNC != 0 || call_flags & RWF_SYNCS != 0;
        Some(Access::Write { file, range: start..start.saturating_add(length), syncs })
    }

    fn total_length(&self, vectors: u64, count: u64) -> Option<u64> {
        let words = memory::read(self.tracee, vectors, 2 * count.min(MAX_IO_VECTORS) as usize).ok()?;
        Some(words.chunks(2).map(|vector| vector[1].cast_unsigned()).fold(0, u64::saturating_add))
    }

    fn descriptor(&mut self, descriptor: u64) -> Option<OpenFile> {
        self.resolve(format!("/proc/{}/fd/{}", self.tracee.0, descriptor as i32).into())
    }

    fn mapping(&mut self, address: u64) -> Option<OpenFile> {
        let range = |entry: &fs::DirEntry| {
            let name = entry.file_name();
            let (start, end) = name.to_str()?.split_once('-')?;
            Some(u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?)
        };
        let mut mappings = fs::read_dir(format!("/proc/{}/map_files", self.tracee.0)).ok()?.flatten();
        self.resolve(mappings.find(|entry| range(entry).is_some_and(|range| range.contains(&address)))?.path())
    }

    fn resolve(&mut self, link: PathBuf) -> Option<OpenFile> {
        let wanted = StatxFlags::TYPE | StatxFlags::INO | StatxFlags::SIZE | StatxFlags::MNT_ID;
        let status = statx(CWD, &link, AtFlags::STATX_DONT_SYNC, wanted).ok()?;
        if !matches!(FileType::from_raw_mode(status.stx_mode.into()), FileType::RegularFile | FileType::Directory) {
            return None;
        }
        let Tracee(thread) = self.tracee;
        let look_up = || {
            let mount = mounts::by_id(thread, status.stx_mnt_id)?;
            let root = format!("/proc/{thread}/root{}", mount.mount_point.display());
            let root = statx(CWD, root, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
            Some((mount, (root.stx_dev_major, root.stx_dev_minor)))
        };
        let (mount, device) = self.mounts.entry(status.stx_mnt_id).or_insert_with(look_up).as_ref()?;
        let path = path_in_file_system(mount, &fs::read_link(&link).ok()?)?;
        Some(OpenFile { link, path, device: *device, inode: status.stx_ino, length: status.stx_size })
    }
}

/// The word after `key` in a file of `/proc`.
pub(super) fn proc_field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()
}
