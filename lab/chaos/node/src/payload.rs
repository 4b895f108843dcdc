//! What a client stores: a number, or a large value that carries its number and a checksum.
//!
//! Large values exist only between a node's relay and the store. The history has their numbers.

use std::fmt::{self, Write};

use serde::{Deserialize, Serialize};

const CHECKSUM_DIGITS: usize = 8;
/// Enough to show the number of a damaged value.
const QUOTED_CHARS: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Payload {
    Number(u64),
    /// `NUMBER:CHECKSUM:FILLER`, or the word of a check with `search`. It needs no quoting in any protocol.
    Large(String),
}

impl Payload {
    /// A number always gives the same value, so that a delete or a compare-and-set can name it.
    pub(crate) fn enlarge(&mut self, size: usize) {
        let Self::Number(number) = *self else { return };
        let prefix = number.to_string();
        let filler = filler(number, size.saturating_sub(prefix.len() + CHECKSUM_DIGITS + 2));
        *self = Self::Large(format!("{prefix}:{}:{filler}", checksum(&prefix, &filler)));
    }

    pub fn number(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Large(text) => number_of(text),
        }
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Large(text) => f.write_str(text),
        }
    }
}

/// The number of an intact large value. Anything else becomes a description, which no client has written.
pub(crate) fn number_of(text: &str) -> String {
    let mut parts = text.splitn(3, ':');
    match (parts.next(), parts.next(), parts.next()) {
        (Some(number), Some(sum), Some(filler)) if sum == checksum(number, filler) => number.to_owned(),
        _ => {
            // Only the characters of a payload, because a part of a password cannot be redacted.
            let start: String = text.chars().take_while(char::is_ascii_digit).take(QUOTED_CHARS).collect();
            format!("{start}... ({} bytes with a wrong checksum)", text.len())
        }
    }
}

fn checksum(number: &str, filler: &str) -> String {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(number.as_bytes());
    hasher.update(filler.as_bytes());
    format!("{:08x}", hasher.finalize())
}

/// Pseudo-random hexadecimal digits, so that a store's compression cannot make the value small again.
fn filler(seed: u64, length: usize) -> String {
    let (mut text, mut state) = (String::with_capacity(length + 16), seed);
    while text.len() < length {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let _ = write!(text, "{:016x}", state ^ (state >> 32));
    }
    text.truncate(length);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn large(number: u64, size: usize) -> String {
        let mut payload = Payload::Number(number);
        payload.enlarge(size);
        payload.to_string()
    }

    #[test]
    fn only_an_intact_value_gives_its_number() {
        for size in [32, 33, 5000] {
            let (value, other) = (large(1_999_999_999, size), large(1_999_999_998, size));
            assert_eq!((value.len(), number_of(&value)), (size, "1999999999".to_owned()));
            let torn = [&value[..size - 8], &other[size - 8..]].concat();
            let renumbered = value.replacen('1', "2", 1);
            for damaged in [&value[..size - 1], &value[..10], "", &torn, &renumbered] {
                assert!(number_of(damaged).contains("wrong checksum"), "{damaged}");
            }
        }
    }
}
