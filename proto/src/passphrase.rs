//! A passphrase that comes from a file can have bytes that no editor shows.
//!
//! New backups are encrypted without them. Releases up to 0.8.0 kept them, so readers also try the common ones.

use encoding_rs::{Encoding, UTF_8};
use zeroize::Zeroizing;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// `$(cat FILE)` leaves a carriage return, and `echo TEXT > FILE` on Windows a space.
const ENDINGS: [&[u8]; 5] = [b"", b"\r", b"\n", b"\r\n", b" "];

/// The passphrase as an editor shows it: UTF-16 becomes UTF-8, without a byte order mark or final line breaks.
pub fn visible(given: &[u8]) -> Zeroizing<Vec<u8>> {
    let decoded = decode_utf16(given);
    let text = decoded.as_ref().map_or(given, |text| text.as_bytes());
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    Zeroizing::new(without_line_breaks(text).to_vec())
}

/// Removes the line breaks at the end.
pub fn without_line_breaks(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    text
}

/// The byte strings that look like `given`, beginning with itself and its [`visible`] form.
pub fn variants(given: &[u8]) -> Vec<Zeroizing<Vec<u8>>> {
    let text = visible(given);
    let mut variants = vec![Zeroizing::new(given.to_vec())];
    let mut add = |variant: Vec<u8>| {
        let variant = Zeroizing::new(variant);
        if !variants.contains(&variant) {
            variants.push(variant);
        }
    };
    for ending in ENDINGS {
        add([&text, ending].concat());
        add([BYTE_ORDER_MARK, &text, ending].concat());
    }
    if let Some(encoded) = encode_latin1(&text) {
        add(encoded);
    }
    variants
}

/// `None` unless the bytes are UTF-16 with a byte order mark. Any bytes can be a passphrase, so that is no error.
fn decode_utf16(bytes: &[u8]) -> Option<Zeroizing<String>> {
    let (encoding, mark_bytes) = Encoding::for_bom(bytes)?;
    if encoding == UTF_8 {
        return None;
    }
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark_bytes..])?;
    Some(Zeroizing::new(text.into_owned()))
}

/// How Windows saves Western European text by default.
fn encode_latin1(text: &[u8]) -> Option<Vec<u8>> {
    str::from_utf8(text).ok()?.chars().map(|character| u8::try_from(character).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_an_editor_hides_is_removed() {
        for (given, shown) in [
            (&b"\xef\xbb\xbfhorse\r\n"[..], &b"horse"[..]),
            (b"\xff\xfeh\0\xe4\0\r\0\n\0", "hä".as_bytes()),
            (b"\xfe\xff\0h\0\xe4\0\n", "hä".as_bytes()),
            (b" two\nlines \n\n", b" two\nlines "),
            (b"\xff\xfe\x01", b"\xff\xfe\x01"),
        ] {
            assert_eq!(*visible(given), shown);
        }
    }

    #[test]
    fn unusual_files_give_the_passphrase_that_release_0_9_used() {
        for (given, used) in [
            (&b"\xff\xfe\x3d\xd8\x00\xde"[..], "😀".as_bytes()),
            (b"\xff\xfe\0\0a\0", b"\0a"),
            (b"\xff\xfe\xff\xfea\0", b"a"),
            (b"\xff\xfe\xfe\xffa\0", "\u{fffe}a".as_bytes()),
            (b"\xef\xbb\xbf\xef\xbb\xbfa", b"\xef\xbb\xbfa"),
            (b"\xef\xbb\xbfK\xe4se\n", b"K\xe4se"),
            (b"\xef\xbb\xbf\xff\xfea\0", b"\xff\xfea\0"),
            (b"a\0b\0\n\0", b"a\0b\0\n\0"),
            (b"\xff\xfea\0\n", b"\xff\xfea\0"),
            (b"\xff\xfe\x3d\xd8a\0", b"\xff\xfe\x3d\xd8a\0"),
            (b"\xfe\xff\0a\xd8\x3d", b"\xfe\xff\0a\xd8\x3d"),
            (b"\xfe\xff\xde\x00", b"\xfe\xff\xde\x00"),
        ] {
            assert_eq!(*visible(given), used, "{given:?}");
            let tried = variants(given);
            assert_eq!(*tried[0], given);
            assert!(tried.iter().any(|variant| **variant == used), "{given:?}");
        }
    }

    #[test]
    fn the_visible_text_finds_what_release_0_8_used() {
        let found = variants("Käse".as_bytes());
        for stored in ["Käse", "\u{feff}Käse", "Käse\r", "\u{feff}Käse\r", "Käse\n", "Käse "] {
            assert!(found.iter().any(|variant| **variant == stored.as_bytes()), "{stored:?}");
        }
        assert!(found.iter().any(|variant| **variant == b"K\xe4se"));
        assert_eq!(*variants(b"\xff\xfe\x01\x02\r")[0], b"\xff\xfe\x01\x02\r");
    }
}
