//! Keeps backups in a restic repository, for the CLI and the control plane. All calls run restic and block.
//!
//! Each volume is a snapshot of one tar archive. The last snapshot has the objects: an ordinary backup file, in which a
//! [`Reference`] takes the place of each volume's data. Without that snapshot, the others are not a backup.

mod catalog;
mod error;
mod process;
mod repository;
mod upload;

pub use catalog::Catalog;
pub use error::Error;
pub use repository::Repository;
pub use upload::{Reference, Upload};

/// The tag of every snapshot that Trellis writes.
const TAG: &str = "trellis";
/// Begins the tag that the snapshots of one backup share.
const GROUP_TAG: &str = "backup=";
/// These begin the tags of the objects' snapshot: the backup's final name, its size, its number of volumes, and the start
/// of its CA's hash, because clusters can have the same name.
const NAME_TAG: &str = "name=";
const BYTES_TAG: &str = "bytes=";
const VOLUMES_TAG: &str = "volumes=";
const CA_TAG: &str = "ca=";
const OBJECTS_FILE: &str = "objects.backup";
