//! The entries of stored passes. One takes about 60 bytes, where a tar header takes 1,536.

use prost::Message as _;
use rustix::fs::Timespec;
use trellis_proto::api::PassEntry;
use trellis_proto::api::pass_entry::{self, Attribute, Device, File, Plain, Time};

use crate::transfer::archive::ArchiveError;
use crate::transfer::archive::entry::{Entry, Kind, Metadata, SELINUX_LABEL};
use crate::transfer::archive::parse::normalize;

const BAD_ENTRY: ArchiveError = ArchiveError::Damaged("a pass has an invalid entry");

/// `id` is the number of a regular file.
pub(super) fn encode(Entry { path, kind, metadata }: Entry, id: u64) -> Vec<u8> {
    let kind = match kind {
        Kind::Directory => pass_entry::Kind::Directory(Plain {}),
        Kind::File { size } => pass_entry::Kind::File(File { id, size }),
        Kind::HardLink(target) => pass_entry::Kind::HardLink(target.into()),
        Kind::Symlink(target) => pass_entry::Kind::Symlink(target.into()),
        Kind::Fifo => pass_entry::Kind::Fifo(Plain {}),
        Kind::Device { block, major, minor } => pass_entry::Kind::Device(Device { block, major, minor }),
    };
    let time = |time: Timespec| Some(Time { seconds: time.tv_sec, nanos: time.tv_nsec as u32 });
    let attribute = |(name, value): (Vec<u8>, Vec<u8>)| Attribute { name: name.into(), value: value.into() };
    let message = PassEntry {
        path: path.into(),
        kind: Some(kind),
        mode: metadata.mode,
        uid: metadata.uid,
        gid: metadata.gid,
        modified: time(metadata.modified),
        accessed: time(metadata.accessed),
        xattrs: metadata.xattrs.into_iter().map(attribute).collect(),
    };
    message.encode_to_vec()
}

/// Returns the number of a regular file too. The input is not trusted.
pub(super) fn decode(encoded: &[u8]) -> Result<(Entry, u64), ArchiveError> {
    let message = PassEntry::decode(encoded).map_err(|_| BAD_ENTRY)?;
    let (kind, id) = match message.kind.ok_or(BAD_ENTRY)? {
        pass_entry::Kind::Directory(_) => (Kind::Directory, 0),
        pass_entry::Kind::File(File { id, size }) => (Kind::File { size }, id),
        pass_entry::Kind::HardLink(target) => (Kind::HardLink(normalize(&target)?), 0),
        pass_entry::Kind::Symlink(target) => (Kind::Symlink(target.to_vec()), 0),
        pass_entry::Kind::Fifo(_) => (Kind::Fifo, 0),
        pass_entry::Kind::Device(Device { block, major, minor }) => (Kind::Device { block, major, minor }, 0),
    };
    // chown takes the highest value to mean "no change".
    if message.uid == u32::MAX || message.gid == u32::MAX {
        return Err(BAD_ENTRY);
    }
    let xattrs = message.xattrs.iter().filter(|attribute| attribute.name[..] != *SELINUX_LABEL);
    let metadata = Metadata {
        mode: message.mode & 0o7777,
        uid: message.uid,
        gid: message.gid,
        modified: decode_time(message.modified)?,
        accessed: decode_time(message.accessed)?,
        xattrs: xattrs.map(|attribute| (attribute.name.to_vec(), attribute.value.to_vec())).collect(),
    };
    Ok((Entry { path: normalize(&message.path)?, kind, metadata }, id))
}

fn decode_time(time: Option<Time>) -> Result<Timespec, ArchiveError> {
    let time = time.filter(|time| time.nanos < 1_000_000_000).ok_or(BAD_ENTRY)?;
    Ok(Timespec { tv_sec: time.seconds, tv_nsec: time.nanos as _ })
}
