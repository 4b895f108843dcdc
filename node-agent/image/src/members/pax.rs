//! PAX extension headers: records of the form `<length> <key>=<value>\n`. The length counts the whole record, so a
//! value may hold any bytes.

use std::collections::BTreeMap;

pub(super) const SPARSE_MAP: &str = "GNU.sparse.map";

/// The last value of each key.
#[derive(Default)]
pub(super) struct Pax(BTreeMap<Vec<u8>, Vec<u8>>);

impl Pax {
    /// `None` if a record is malformed.
    pub fn parse(mut bytes: &[u8]) -> Option<Self> {
        let mut records = BTreeMap::new();
        let mut sparse_map = Vec::new();
        // Some writers pad with zeros.
        while bytes.iter().any(|byte| *byte != 0) {
            let space = bytes.iter().position(|byte| *byte == b' ')?;
            let length = usize::try_from(decimal(&bytes[..space])?).ok()?;
            let record = bytes.get(space + 1..length)?.strip_suffix(b"\n")?;
            let equals = record.iter().position(|byte| *byte == b'=')?;
            let (key, value) = (&record[..equals], &record[equals + 1..]);
            // Sparse format 0.0 repeats these two keys in turn.
            match (key, sparse_map.len() % 2) {
                (b"GNU.sparse.offset", 0) | (b"GNU.sparse.numbytes", 1) => sparse_map.push(value),
                (b"GNU.sparse.offset" | b"GNU.sparse.numbytes", _) => return None,
                _ => drop(records.insert(key.to_vec(), value.to_vec())),
            }
            bytes = &bytes[length..];
        }
        if !sparse_map.is_empty() {
            records.insert(SPARSE_MAP.into(), sparse_map.join(&b','));
        }
        Some(Self(records))
    }

    /// An empty value counts as absent, so that the header's own field applies.
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        self.0.get(key.as_bytes()).map(Vec::as_slice).filter(|value| !value.is_empty())
    }

    pub fn xattrs(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let records = self.0.iter();
        records.filter_map(|(key, value)| Some((key.strip_prefix(b"SCHILY.xattr.")?.to_vec(), value.clone()))).collect()
    }
}

pub(super) fn decimal(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Seconds with an optional fraction, as seconds and nanoseconds.
pub(super) fn time(text: &[u8]) -> Option<(i64, i64)> {
    let mut parts = text.splitn(2, |byte| *byte == b'.');
    let (seconds, fraction) = (decimal(parts.next()?)?, parts.next().unwrap_or_default());
    if !fraction.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let nanos = fraction.iter().chain(b"000000000").take(9).fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0'));
    match text.starts_with(b"-") && nanos > 0 {
        true => Some((seconds.checked_sub(1)?, 1_000_000_000 - nanos)),
        false => Some((seconds, nanos)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn records_go_by_their_length() {
        let pax = Pax::parse(b"6 a=x\n6 a=b\n8 c=\n\n=\n5 d=\n\0\0").unwrap();
        assert_eq!(["a", "c", "d"].map(|key| pax.get(key)), [Some(&b"b"[..]), Some(b"\n\n="), None]);
        for broken in [&b"7 a=b\n6 a=b\n"[..], b"99 a=b\n", b"0 a=b\n", b"x a=b\n", b"6a=b\n", b"5 ab\n", b"-1 a=b\n"] {
            assert!(Pax::parse(broken).is_none(), "{broken:?}");
        }
    }
}
