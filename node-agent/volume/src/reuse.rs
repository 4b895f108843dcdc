//! Remembers the Namespace that has taken over a retained directory. A restored PersistentVolume can still name the
//! earlier claim, whose Pods must not see that data. Every call blocks.

use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use trellis_proto::file::{self, FileError};

use super::store::{Store, remove_record};

const DIRECTORY: &str = "volume-reuses";
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    namespace: String,
}

/// Notes a mount of `directory`, whose name has the UID of the claim for which it was created.
pub(super) fn record(store: &Store, directory: &Path, namespace: &str, claim_uid: &str) -> Result<(), FileError> {
    let path = path(store, directory);
    if directory.file_name().is_some_and(|name| name.to_string_lossy().contains(claim_uid)) {
        // A leftover record only makes a later restore ask.
        let _ = remove_record(&path);
        return Ok(());
    }
    if self::namespace(store, directory)?.as_deref() == Some(namespace) {
        return Ok(());
    }
    fs::create_dir_all(store.sibling(DIRECTORY)).map_err(FileError::io(&path))?;
    file::write(&path, &Record { version: VERSION, namespace: namespace.to_owned() })
}

pub(crate) fn namespace(store: &Store, directory: &Path) -> Result<Option<String>, FileError> {
    Ok(file::read::<Record>(&path(store, directory), VERSION)?.map(|record| record.namespace))
}

fn path(store: &Store, directory: &Path) -> PathBuf {
    store.sibling(DIRECTORY).join(directory.file_name().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_another_claim_is_recorded() {
        let data = tempfile::tempdir().unwrap();
        let (store, directory) = (Store::new(data.path()), Path::new("volumes/pvc-first"));
        for (user, uid, expected) in [("a", "first", None), ("b", "second", Some("b")), ("a", "first", None)] {
            record(&store, directory, user, uid).unwrap();
            assert_eq!(namespace(&store, directory).unwrap().as_deref(), expected);
        }
    }
}
