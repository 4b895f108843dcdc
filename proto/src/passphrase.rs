//! A passphrase that comes from a file can have bytes that no editor shows.
//!
//! New backups are encrypted without them. Releases up to 0.8.0 kept them, so readers also try the common ones.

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

/// `None` unless the bytes are UTF-16 with a byte order mark.
fn decode_utf16(bytes: &[u8]) -> Option<Zeroizing<String>> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return None };
    let (mark, pairs) = pairs.split_first()?;
    let to_unit = match mark {
        [0xff, 0xfe] => u16::from_le_bytes,
        [0xfe, 0xff] => u16::from_be_bytes,
        _ => return None,
    };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(to_unit)).collect();
    text.ok().map(Zeroizing::new)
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
    fn the_visible_text_finds_what_release_0_8_used() {
        let found = variants("Käse".as_bytes());
        for stored in ["Käse", "\u{feff}Käse", "Käse\r", "\u{feff}Käse\r", "Käse\n", "Käse "] {
            assert!(found.iter().any(|variant| **variant == stored.as_bytes()), "{stored:?}");
        }
        assert!(found.iter().any(|variant| **variant == b"K\xe4se"));
        assert_eq!(*variants(b"\xff\xfe\x01\x02\r")[0], b"\xff\xfe\x01\x02\r");
    }
}
