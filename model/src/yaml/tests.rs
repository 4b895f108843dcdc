//! The settings of the reader. The CLI's tests compare what it reads with kubectl.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

#[test]
fn scalars_below_a_text_key_stay_strings() {
    let document = Reader::default().text_keys(&["labels"]).document("labels: {zone: y, 1: 010}\nsize: 010\n");
    assert_eq!(document.unwrap().value, json!({"labels": {"zone": "y", "1": "010"}, "size": 8}));
}

#[test]
fn aliases_are_limited_and_duplicates_have_their_line() {
    let text = format!("a: &a {}\nb: [*a, *a]\n", "x".repeat(1 << 20));
    let error = Reader::default().max_alias_bytes(2 << 20).document(&text).unwrap_err();
    assert!(error.to_string().contains("more than 2 MiB"), "{error}");
    let duplicates = Reader::default().document("\na: 1\na: 2").unwrap().duplicates;
    assert_eq!(duplicates, [DuplicateKey { key: "a".into(), position: Some((3, 1)) }]);
    assert!(Reader::default().document("a: 1\n---\nb: 1").is_err());
}

const PIECES: &[&str] = &[
    "a",
    "1",
    " ",
    "  ",
    "\t",
    "\n",
    "\n  ",
    "\r",
    "\u{85}",
    "\u{2028}",
    "\u{feff}",
    "é",
    "😀",
    ":",
    ": ",
    "- ",
    "-",
    "? ",
    ",",
    "[",
    "]",
    "{",
    "}",
    "!",
    "!!",
    "!<",
    ">",
    "|",
    "+",
    "&",
    "*",
    "#",
    "'",
    "\"",
    "\\",
    "\\x",
    "\\u",
    "\\U",
    "D800",
    "FFFFFFFF",
    "%",
    "%C3",
    "%FF",
    "%80",
    "%ED%A0%80",
    "%C0",
    "%F7",
    "%YAML ",
    "%TAG ",
    "1.1",
    "---",
    "...",
    "<<",
    "@",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 5000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// A panic would abort a control-plane member.
    #[test]
    fn no_text_causes_a_panic(pieces in prop::collection::vec(prop::sample::select(PIECES), 1..12)) {
        Reader::default().documents(&pieces.concat());
    }
}
