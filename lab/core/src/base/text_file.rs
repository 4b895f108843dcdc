//! Reads a user's topology or scenario file, and the lab's own JSON files.

use std::{fs::File, io::ErrorKind, path::Path};

use trellis_proto::text;

use crate::{Error, Result};

/// Accepts the encodings of manifests. A file with only comments is an error, as a failed redirection leaves one.
pub fn read(path: &Path) -> Result<String> {
    let text = read_up_to(path, 1)?;
    if !text.lines().any(has_content) {
        return Err(Error::Format { what: path.display().to_string(), why: "the file is empty".to_owned() });
    }
    Ok(text)
}

/// Like [`read`], with another limit than 1 MiB. The file may be empty.
pub fn read_up_to(path: &Path, mebibytes: u64) -> Result<String> {
    let what = path.display().to_string();
    let read = File::open(path).and_then(|file| text::read_keeping_line_ends(file, mebibytes << 20));
    read.map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => Error::format(what, format!("the file exceeds the limit of {mebibytes} MiB")),
        ErrorKind::InvalidData => Error::format(what, error),
        _ => Error::io(what)(error),
    })
}

/// Comments and YAML's document markers do not count.
fn has_content(line: &str) -> bool {
    let before_comment = line.split_once('#').map_or(line, |(before, _)| before);
    !matches!(before_comment.trim(), "" | "---" | "...")
}

/// Finds the line of a byte offset without scanning the text again.
pub struct LineIndex {
    newlines: Vec<usize>,
}

impl LineIndex {
    /// Scans the text once.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self { newlines: text.match_indices('\n').map(|(at, _)| at).collect() }
    }

    /// The first line is 1.
    #[must_use]
    pub fn line(&self, offset: usize) -> u64 {
        1 + self.newlines.partition_point(|at| *at < offset) as u64
    }
}

/// Reads a JSON file that the lab itself wrote.
pub fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T> {
    let bytes = std::fs::read(path).map_err(Error::io(path.display().to_string()))?;
    serde_json::from_slice(&bytes).map_err(|error| Error::format(path.display(), error))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    fn read(bytes: &[u8]) -> crate::Result<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        super::read(file.path())
    }

    #[test]
    fn a_byte_order_mark_is_dropped_and_an_empty_file_refused() {
        let marked = "\u{feff}workers = 1";
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.as_bytes(), &utf16] {
            assert_eq!(read(bytes).unwrap(), "workers = 1");
        }
        for text in ["", "\u{feff}\r\n", " # workers = 1\n", "--- # a lab\n...\n"] {
            assert!(read(text.as_bytes()).unwrap_err().to_string().contains("empty"), "{text:?}");
        }
    }
}
