//! Prepares a stream of bytes for the console of Windows, which fails a write that is not UTF-8.

/// Converts a stream chunk by chunk. A character may be split between two chunks.
pub(super) struct Utf8Stream {
    /// The start of a character, at most three bytes.
    incomplete: Vec<u8>,
}

impl Utf8Stream {
    pub const fn new() -> Self {
        Self { incomplete: Vec::new() }
    }

    /// The complete characters, with U+FFFD for each invalid sequence.
    pub fn convert(&mut self, chunk: &[u8]) -> String {
        let mut bytes = std::mem::take(&mut self.incomplete);
        bytes.extend_from_slice(chunk);
        let tail = bytes.utf8_chunks().last().map_or(&[][..], |last| last.invalid());
        if str::from_utf8(tail).is_err_and(|error| error.error_len().is_none()) {
            self.incomplete = tail.to_vec();
        }
        let complete = &bytes[..bytes.len() - self.incomplete.len()];
        String::from_utf8_lossy(complete).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_does_not_depend_on_the_chunks() {
        let bytes = ["aé€😀".as_bytes(), b"\xff\xe2\x82z", "ü".as_bytes()].concat();
        for size in 1..=bytes.len() {
            let mut stream = Utf8Stream::new();
            let text: String = bytes.chunks(size).map(|chunk| stream.convert(chunk)).collect();
            assert_eq!(text, "aé€😀\u{fffd}\u{fffd}zü", "chunks of {size}");
        }
    }
}
