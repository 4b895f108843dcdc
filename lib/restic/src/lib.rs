//! Keeps backups in a restic repository, for the CLI and the control plane. All calls run restic and block.
//!
//! Each volume is a snapshot of one tar archive. The last snapshot has the objects: an ordinary backup file, in which a
//! [`Reference`] takes the place of each volume's data. Without that snapshot, the others are not a backup.
//!
//! `restic forget` applies a policy to each group of snapshots with the same path, or the same tags. No two snapshots of
//! Trellis share either, so such a policy keeps them all.

mod catalog;
mod error;
mod locks;
mod process;
mod repository;
mod retention;
mod system;
mod upload;

pub use catalog::Catalog;
pub use error::Error;
pub use repository::Repository;
pub use retention::Verified;
pub use upload::{Finished, Reference, Upload};

/// The tag of every snapshot that Trellis writes.
const TAG: &str = "trellis";
/// Begins the tag that the snapshots of one backup share.
const GROUP_TAG: &str = "backup=";
/// Begins the tag with the name of a snapshot's PersistentVolume. Release 0.8.0 did not write it.
const VOLUME_TAG: &str = "volume=";
/// These begin the tags of the objects' snapshot: the backup's final name, its size, its number of volumes, and the start
/// of its CA's hash, because clusters can have the same name.
const NAME_TAG: &str = "name=";
const BYTES_TAG: &str = "bytes=";
const VOLUMES_TAG: &str = "volumes=";
const CA_TAG: &str = "ca=";
/// On the objects' snapshot, if all volumes were read back when the backup was made.
const READ_BACK_TAG: &str = "read-back";
