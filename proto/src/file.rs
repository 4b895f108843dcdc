//! Files with a format version: JSON that an older release refuses politely.

use std::{
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{node_config::write_atomically, text};

/// Far above the largest file, which is netd's copy of the cluster's state.
const MAX_BYTES: u64 = 256 << 20;

/// A file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// Reading or writing failed.
    #[error("{path}: {source}{}", advice(path, source))]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Not the JSON it should be.
    #[error("{path}: {}", shortened(source))]
    Parse {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// Written by a newer release.
    #[error(
        "{path}: format version {found} is newer than {newest}, the newest this release reads: install a newer release"
    )]
    TooNew {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
        /// What can be read.
        newest: u32,
    },
}

impl FileError {
    /// For a file's I/O.
    pub fn io(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { path: path.to_owned(), source }
    }

    /// Is it just not there?
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// serde quotes an unexpected string in full.
fn shortened(error: &serde_json::Error) -> String {
    const MAX_BYTES: usize = 1000;
    let text = error.to_string();
    if text.len() <= MAX_BYTES {
        return text;
    }
    let head = &text[..text.floor_char_boundary(MAX_BYTES)];
    format!("{head}[...] at line {} column {}", error.line(), error.column())
}

/// What to do about it, where that is known.
fn advice(path: &Path, error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::PermissionDenied {
        return String::new();
    }
    let folder = path.parent().unwrap_or(path).display();
    format!(
        " (the user as whom this process runs must be able to use the file and to enter {folder}: \
         see `ls -ld {folder} {}`)",
        path.display()
    )
}

/// All that is read of a file whose version may be anything.
#[derive(Deserialize)]
struct Versioned {
    version: u32,
}

/// On Windows, all files count as one user's.
pub(crate) fn owner(file: &std::fs::Metadata) -> u32 {
    cfg_select! {
        unix => std::os::unix::fs::MetadataExt::uid(file),
        windows => 0,
    }
}

/// Reads a file, whose field `version` must be `newest` at most; `None` when there is none.
///
/// # Errors
/// [`FileError`].
pub fn read<T: DeserializeOwned>(path: &Path, newest: u32) -> Result<Option<T>, FileError> {
    let parse = |source| FileError::Parse { path: path.to_owned(), source };
    let json = match text::read_file(path, MAX_BYTES) {
        Ok(json) => json,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) if e.kind() == io::ErrorKind::InvalidData => return Err(parse(serde::de::Error::custom(e))),
        Err(source) => return Err(FileError::io(path)(source)),
    };
    // The version first: what a newer release wrote may not fit our types at all.
    let found = serde_json::from_str::<Versioned>(&json).map_err(parse)?.version;
    if found > newest {
        return Err(FileError::TooNew { path: path.to_owned(), found, newest });
    }
    serde_json::from_str(&json).map(Some).map_err(parse)
}

/// Writes a file atomically, readable by its owner only; when this returns it is on disk. The
/// value has the field `version`.
///
/// # Errors
/// [`FileError::Io`], and [`FileError::Parse`] for what JSON cannot express.
pub fn write<T: Serialize>(path: &Path, value: &T) -> Result<(), FileError> {
    store(path, serde_json::to_vec_pretty(value), 0o600)
}

/// The same, readable by everybody.
///
/// # Errors
/// Those of [`write()`].
pub fn write_public<T: Serialize>(path: &Path, value: &T) -> Result<(), FileError> {
    store(path, serde_json::to_vec_pretty(value), 0o644)
}

/// The same on one line: for files that are written often and read by nobody but us.
///
/// # Errors
/// Those of [`write()`].
pub fn write_compact<T: Serialize>(path: &Path, value: &T) -> Result<(), FileError> {
    store(path, serde_json::to_vec(value), 0o600)
}

fn store(path: &Path, json: serde_json::Result<Vec<u8>>, mode: u32) -> Result<(), FileError> {
    let json = json.map_err(|source| FileError::Parse { path: path.to_owned(), source })?;
    write_atomically(path, &json, mode).map_err(FileError::io(path))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Ours {
        version: u32,
        name: String,
    }

    #[test]
    fn an_error_quotes_only_the_start_of_a_long_value() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{{\n\"version\": \"{}\"}}", "€".repeat(9000))).unwrap();
        let error = read::<Ours>(file.path(), 1).unwrap_err().to_string();
        assert!(error.len() < 2000 && error.contains("€[...] at line 2 "), "{error}");
    }

    #[test]
    fn a_file_that_windows_saved_is_read_and_a_damaged_one_is_a_parse_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let json = "\u{feff}{\"version\": 1,\r\n\"name\": \"é\"}\r\n";
        for bytes in [Vec::from(json), json.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(read(file.path(), 1).unwrap(), Some(Ours { version: 1, name: "é".into() }));
        }
        std::fs::write(&file, b"{\xff").unwrap();
        assert!(matches!(read::<Ours>(file.path(), 1), Err(FileError::Parse { .. })));
    }

    #[test]
    fn a_huge_or_endless_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(MAX_BYTES + 1).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            let error = read::<Ours>(path, 1).unwrap_err().to_string();
            assert!(error.ends_with("limit of 256 MiB"), "{error}");
        }
    }

    #[test]
    fn who_must_be_able_to_read_is_said() {
        let path = Path::new("/etc/trellis/node.json");
        let denied = FileError::io(path)(io::ErrorKind::PermissionDenied.into()).to_string();
        assert!(denied.contains("enter /etc/trellis: see `ls -ld /etc/trellis /etc/trellis/node.json`"), "{denied}");
        let missing = FileError::io(path)(io::ErrorKind::NotFound.into()).to_string();
        assert_eq!(missing, "/etc/trellis/node.json: entity not found");
    }

    #[test]
    fn what_a_newer_release_wrote_is_refused_by_its_version_whatever_else_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.json");
        assert_eq!(read::<Ours>(&path, 1).unwrap(), None);
        let ours = Ours { version: 1, name: "n".into() };
        write(&path, &ours).unwrap();
        assert_eq!(read::<Ours>(&path, 1).unwrap(), Some(ours));
        std::fs::write(&path, r#"{"version": 2, "title": ["no name any more"]}"#).unwrap();
        let refused = read::<Ours>(&path, 1).unwrap_err();
        assert!(matches!(refused, FileError::TooNew { found: 2, newest: 1, .. }), "{refused}");
        assert!(refused.to_string().contains("a.json: format version 2"), "{refused}");
        std::fs::write(&path, "{").unwrap();
        assert!(matches!(read::<Ours>(&path, 1).unwrap_err(), FileError::Parse { .. }));
        assert!(matches!(read::<Ours>(dir.path(), 1).unwrap_err(), FileError::Io { .. }));
    }
}
