//! Tells Trellis's own words from text that it only quotes. `build.rs` lists the former.

use std::io;
use std::sync::LazyLock;

pub(super) const OMITTED: &str = "…";
const LAST_ERRNO: i32 = 133;
/// The daemons assemble these from single words.
const ASSEMBLED: &str = "Liveness probe failed,Readiness probe failed,Startup probe failed,Insufficient cpu,\
    Insufficient memory,Insufficient ephemeral-storage,connection refused,no route to host,network is unreachable";

/// Sorted.
static PHRASES: LazyLock<Vec<String>> = LazyLock::new(|| {
    let literals = include_str!(concat!(env!("OUT_DIR"), "/phrases.txt")).lines().map(str::to_owned);
    let os_errors = (1..=LAST_ERRNO).map(|code| io::Error::from_raw_os_error(code).to_string());
    let statuses = (400..600).map(|status| format!("HTTP probe failed with statuscode: {status}"));
    let assembled = ASSEMBLED.split(',').map(str::to_owned).chain(statuses);
    let mut phrases: Vec<String> = literals.chain(os_errors).chain(assembled).collect();
    phrases.sort();
    phrases
});

pub(super) fn is_known(text: &str) -> bool {
    PHRASES.binary_search_by(|phrase| phrase.as_str().cmp(text)).is_ok()
}

/// The longest phrase at the start of `text`. A single word does not count, because it could be a password.
fn leading_phrase(text: &str) -> Option<&str> {
    let word_ends = text.match_indices(|c: char| !c.is_alphanumeric()).map(|(at, _)| at).chain([text.len()]);
    let mut longest = None;
    for start in word_ends.map(|end| &text[..end]) {
        match PHRASES.get(PHRASES.partition_point(|phrase| phrase.as_str() < start)) {
            Some(phrase) if phrase == start && start.contains(' ') => longest = Some(start),
            Some(phrase) if phrase.starts_with(start) => {}
            _ => break,
        }
    }
    longest
}

/// Copies the known phrases, and marks the gaps between them.
pub(super) fn keep_known(text: &str) -> String {
    let mut parts = Vec::new();
    let mut rest = text;
    while let Some(start) = rest.find(char::is_alphanumeric) {
        rest = &rest[start..];
        if let Some(phrase) = leading_phrase(rest) {
            let has_punctuation = rest[phrase.len()..].starts_with([':', ';', ',']);
            parts.push(&rest[..phrase.len() + usize::from(has_punctuation)]);
            rest = &rest[phrase.len()..];
        } else {
            parts.push(OMITTED);
            rest = rest.trim_start_matches(char::is_alphanumeric);
        }
    }
    parts.dedup();
    parts.join(" ")
}
