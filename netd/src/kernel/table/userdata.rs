//! User data: records of type, length and value that the kernel stores for nft without reading them.

use super::Type;
use crate::kernel::family::Address;

const RULE_COMMENT: u8 = 0;
/// nft skips a record of a type that it does not know, so a saved ruleset has no tags.
const RULE_TAG: u8 = 84;

const SET_KEY_BYTE_ORDER: u8 = 0;
const SET_DATA_BYTE_ORDER: u8 = 1;
const SET_KEY_TYPEOF: u8 = 3;
const SET_DATA_TYPEOF: u8 = 4;

/// nft's numbers for kinds of expression.
const PAYLOAD: u32 = 7;
const META: u32 = 9;
const CONCATENATION: u32 = 13;
const NUMGEN: u32 = 23;

pub(super) fn of_tag(tag: &str) -> Vec<u8> {
    record(RULE_TAG, tag.as_bytes())
}

pub(super) fn of_comment(text: &str) -> Vec<u8> {
    record(RULE_COMMENT, &[text.as_bytes(), &[0]].concat())
}

pub(super) fn tag(data: &[u8]) -> Option<&str> {
    match data {
        [RULE_TAG, _, tag @ ..] => std::str::from_utf8(tag).ok(),
        _ => None,
    }
}

/// Whether nft could have written a rule with this user data.
pub(super) fn is_from_nft(data: &[u8]) -> bool {
    data.first().is_none_or(|kind| *kind == RULE_COMMENT)
}

/// Makes nft list a map as `typeof EXPRESSIONS : EXPRESSIONS`. That is its only syntax for a key with a
/// [`Type::Number`], so without this the listing could not be loaded.
pub(super) fn of_map<A: Address>(key: &[Type], data: &[Type]) -> Vec<u8> {
    let unspecified = 0_u32.to_ne_bytes();
    let records = [
        record(SET_KEY_BYTE_ORDER, &unspecified),
        record(SET_DATA_BYTE_ORDER, &unspecified),
        record(SET_KEY_TYPEOF, &concatenation::<A>(key)),
        record(SET_DATA_TYPEOF, &concatenation::<A>(data)),
    ];
    records.concat()
}

fn concatenation<A: Address>(types: &[Type]) -> Vec<u8> {
    let parts = types.iter().map(|part| match part {
        // `ip6 daddr`, `ip daddr` and `th dport`: a header and one of its fields.
        Type::Address if A::IS_IPV6 => expression(PAYLOAD, &numbers(&[13, 9])),
        Type::Address => expression(PAYLOAD, &numbers(&[12, 12])),
        Type::Port => expression(PAYLOAD, &numbers(&[11, 2])),
        // `meta l4proto`
        Type::Protocol => expression(META, &numbers(&[16])),
        // `numgen random mod 1`: mode, modulus and offset.
        Type::Number => expression(NUMGEN, &numbers(&[1, 1, 0])),
    });
    if types.len() == 1 { parts.flatten().collect() } else { expression(CONCATENATION, &list(parts)) }
}

fn expression(kind: u32, arguments: &[u8]) -> Vec<u8> {
    list([&kind.to_ne_bytes()[..], arguments])
}

fn numbers(values: &[u32]) -> Vec<u8> {
    list(values.iter().map(|value| value.to_ne_bytes()))
}

/// Records whose types count from 0.
fn list(values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    (0..).zip(values).flat_map(|(kind, value)| record(kind, value.as_ref())).collect()
}

/// No value in this module is longer than 100 bytes.
fn record(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, value.len() as u8], value].concat()
}
