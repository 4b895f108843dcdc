//! Reads the text files that people edit, as any system's editors and shells save them.
//!
//! The input is UTF-8, or UTF-16 with a byte order mark, which Windows PowerShell writes. The result has no mark.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

const BYTE_ORDER_MARK: char = '\u{feff}';

/// No message quotes the content, which may be a secret.
#[derive(Debug, thiserror::Error)]
enum EncodingError {
    #[error("a NUL character, as in UTF-32 or in UTF-16 without a byte order mark; save the text as UTF-8")]
    Nul,
    #[error("line {line}: invalid UTF-8; the file must be UTF-8 or UTF-16 text")]
    InvalidUtf8 { line: usize },
    #[error("invalid UTF-16")]
    InvalidUtf16,
}

/// Reads a file as [`read`] does.
pub fn read_file(path: &Path, max_bytes: u64) -> io::Result<String> {
    read(File::open(path)?, max_bytes)
}

/// Reads to the end, and turns CRLF line ends into LF.
///
/// # Errors
/// [`ErrorKind::FileTooLarge`] after `max_bytes`, and [`ErrorKind::InvalidData`] for another encoding.
pub fn read(from: impl Read, max_bytes: u64) -> io::Result<String> {
    let text = read_keeping_line_ends(from, max_bytes)?;
    Ok(if text.contains('\r') { text.replace("\r\n", "\n") } else { text })
}

/// Like [`read`], for a file that is written back with its own line ends.
pub fn read_keeping_line_ends(from: impl Read, max_bytes: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    from.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        return Err(too_large(max_bytes));
    }
    let mut text = decode(&bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
    // A program that kept the first mark as text may have added another.
    let mark_bytes = text.len() - text.trim_start_matches(BYTE_ORDER_MARK).len();
    text.drain(..mark_bytes);
    Ok(text)
}

fn too_large(max_bytes: u64) -> io::Error {
    let limit = match max_bytes.trailing_zeros() {
        20.. => format!("{} MiB", max_bytes >> 20),
        10.. => format!("{} KiB", max_bytes >> 10),
        _ => format!("{max_bytes} bytes"),
    };
    io::Error::new(ErrorKind::FileTooLarge, format!("larger than the limit of {limit}"))
}

fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err(EncodingError::Nul);
    }
    if !is_malformed {
        return Ok(text.into_owned());
    }
    if encoding != UTF_8 {
        return Err(EncodingError::InvalidUtf16);
    }
    let valid = &bytes[..Encoding::utf8_valid_up_to(bytes)];
    Err(EncodingError::InvalidUtf8 { line: valid.split(|byte| *byte == b'\n').count() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        let saved = "\u{feff}é😀\r\nb\rc\r\n";
        let little_endian = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian = saved.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [Vec::from(saved), little_endian, big_endian] {
            assert_eq!(read(&bytes[..], 100).unwrap(), "é😀\nb\rc\n");
            assert_eq!(read_keeping_line_ends(&bytes[..], 100).unwrap(), "é😀\r\nb\rc\r\n");
        }
    }

    #[test]
    fn an_error_names_the_encoding() {
        for (bytes, cause) in [
            (&b"a\0:\0"[..], "without a byte order mark"),
            (b"\0a\0\xe9", "without a byte order mark"),
            (b"\xef\xbb\xbf\xef\xbf\xbd\n\n\xe9", "line 3: invalid UTF-8"),
            (b"a: 1\nb: caf\xe9", "line 2: invalid UTF-8"),
            (b"\xff\xfea\0b", "invalid UTF-16"),
            (b"\xff\xfe\x3d\xd8a\0", "invalid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
        ] {
            let error = read(bytes, 100).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData);
            assert!(error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn an_endless_input_stops_at_the_limit() {
        assert_eq!(read(&b"abc"[..], 3).unwrap(), "abc");
        for (max_bytes, limit) in [(3, "3 bytes"), (4096, "4 KiB"), (1 << 20, "1 MiB")] {
            let error = read(io::repeat(b'a'), max_bytes).unwrap_err();
            assert_eq!(error.to_string(), format!("larger than the limit of {limit}"));
        }
    }
}
