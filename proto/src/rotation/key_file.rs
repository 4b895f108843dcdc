//! A file of symmetric keys: 64 hexadecimal digits on each line.

use std::io;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use crate::node_config::write_private;
use crate::pki::{Key, PkiError};

/// Why a file of keys cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyFileError {
    /// It cannot be read or written.
    #[error("{0}: {1}")]
    Io(PathBuf, #[source] io::Error),
    /// A line is not a key.
    #[error("{0}: {1}")]
    Malformed(PathBuf, #[source] PkiError),
}

/// The keys in order; none if the file does not exist.
///
/// # Errors
/// [`KeyFileError`].
pub fn read_keys(path: &Path) -> Result<Vec<Key>, KeyFileError> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => Zeroizing::new(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(KeyFileError::Io(path.to_owned(), error)),
    };
    let keys = text.split_whitespace().map(Key::from_hex).collect::<Result<_, _>>();
    keys.map_err(|error| KeyFileError::Malformed(path.to_owned(), error))
}

/// Replaces the file atomically. Only its owner may read it.
///
/// # Errors
/// [`KeyFileError::Io`].
pub fn write_keys(path: &Path, keys: &[Key]) -> Result<(), KeyFileError> {
    let mut text = Zeroizing::new(String::new());
    for key in keys {
        if !text.is_empty() {
            text.push('\n');
        }
        text.push_str(&key.to_hex());
    }
    write_private(path, text.as_bytes()).map_err(|error| KeyFileError::Io(path.to_owned(), error))
}
