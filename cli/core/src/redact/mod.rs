//! Masks Secrets' values in free text, for the dashboard and for chaos reports.

mod credentials;
mod forms;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// What replaces a value.
pub const MASK: &str = "***";
/// Masking a shorter value would garble all text, and reveal the value by its context.
pub const MIN_VALUE_BYTES: usize = 4;
/// For one line of a value, and for the start of a value at the end of a truncated text.
const MIN_PART_BYTES: usize = 8;
/// Fields that are made of object names. A Secret with the user name `postgres` must not garble them.
const NAME_FIELDS: [&str; 8] = ["object", "path", "reason", "code", "certainty", "type", "name", "health"];

/// Where a value of fewer than eight letters, or digits, is masked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShortWords {
    /// Also inside another word.
    #[default]
    Anywhere,
    /// Only as a whole word, for text that a program reads again: `pass` leaves `passed` alone.
    Whole,
}

/// The values of a set of Secrets.
#[derive(Debug, Default)]
pub struct Redactor {
    by_prefix: HashMap<[u8; MIN_VALUE_BYTES], BTreeSet<String>>,
    /// Indexed by [`pair_index`]. It spares most positions of a text the lookup.
    starts: Vec<bool>,
    bytes: usize,
    /// The UID and resource version of each Secret that was added.
    versions: BTreeSet<String>,
    short_words: ShortWords,
}

/// The value, its lines and the passwords in it: a program that reads a URL or a file may print only those.
fn parts(value: &str) -> BTreeSet<&str> {
    let value = value.trim();
    let mut parts = BTreeSet::from([value]);
    parts.extend(value.lines().map(str::trim).filter(|line| line.len() >= MIN_PART_BYTES));
    parts.extend(credentials::user_infos(value).filter_map(|range| Some(value[range].split_once(':')?.1)));
    parts.extend(credentials::assigned(value).into_iter().map(|range| &value[range]));
    parts.retain(|part| part.len() >= MIN_VALUE_BYTES);
    parts
}

fn pair_index(prefix: &[u8; MIN_VALUE_BYTES]) -> usize {
    usize::from(u16::from_be_bytes([prefix[0], prefix[1]]))
}

fn is_short_word(value: &str) -> bool {
    let is_word = value.bytes().all(|byte| byte.is_ascii_lowercase());
    let is_number = value.bytes().all(|byte| byte.is_ascii_digit());
    value.len() < MIN_PART_BYTES && (is_word || is_number)
}

impl Redactor {
    /// A redactor without values.
    pub fn new(short_words: ShortWords) -> Self {
        Self { short_words, ..Self::default() }
    }

    /// Adds the values of a Secret, as the API returns it.
    pub fn add_secret(&mut self, secret: &Value) {
        let version = format!("{}{}", secret["metadata"]["uid"], secret["metadata"]["resourceVersion"]);
        if !self.versions.insert(version) {
            return;
        }
        let data = secret["data"].as_object().into_iter().flat_map(|data| data.values());
        for encoded in data.filter_map(Value::as_str) {
            self.add_value(&STANDARD.decode(encoded).unwrap_or_default(), |_| true);
        }
    }

    /// Adds the value, its lines and the passwords in it, as far as `is_secret` accepts them. Each is also
    /// masked in base64 and with the usual escapes.
    pub fn add_value(&mut self, value: &[u8], is_secret: impl Fn(&str) -> bool) {
        let text = String::from_utf8_lossy(value);
        if text.trim().len() >= MIN_VALUE_BYTES && is_secret(text.trim()) {
            // The value may be binary, or end with a line break.
            forms::in_base64(value).iter().for_each(|form| self.add(form));
        }
        for part in parts(&text).into_iter().filter(|part| is_secret(part)) {
            forms::all(part).iter().for_each(|form| self.add(form));
        }
    }

    fn add(&mut self, value: &str) {
        let Some(prefix) = value.as_bytes().first_chunk() else { return };
        self.starts.resize(1 << 16, false);
        self.starts[pair_index(prefix)] = true;
        if self.by_prefix.entry(*prefix).or_default().insert(value.to_owned()) {
            self.bytes += value.len();
        }
    }

    /// The size of what it remembers.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The length of the longest value that starts at this offset.
    fn match_length(&self, text: &str, at: usize) -> Option<usize> {
        let prefix = text.as_bytes()[at..].first_chunk()?;
        if !self.starts[pair_index(prefix)] {
            return None;
        }
        let (before, rest) = text.split_at(at);
        let is_inside_word = |value: &str| {
            let continues = |c: char| c.is_ascii_alphanumeric();
            before.ends_with(continues) || rest[value.len()..].starts_with(continues)
        };
        let length = |value: &String| {
            if !rest.starts_with(value.as_str()) {
                return (rest.len() >= MIN_PART_BYTES && value.starts_with(rest)).then_some(rest.len());
            }
            let is_exempt = self.short_words == ShortWords::Whole && is_short_word(value) && is_inside_word(value);
            (!is_exempt).then_some(value.len())
        };
        self.by_prefix.get(prefix)?.iter().filter_map(length).max()
    }

    /// Replaces each value by [`MASK`].
    pub fn redact<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if self.by_prefix.is_empty() {
            return text.into();
        }
        let mut redacted = String::with_capacity(text.len());
        // Values may overlap, so masked positions are examined too.
        let mut masked_until = 0;
        for (at, character) in text.char_indices() {
            let is_masked = at < masked_until;
            match self.match_length(text, at) {
                Some(length) => {
                    if !is_masked {
                        redacted.push_str(MASK);
                    }
                    masked_until = masked_until.max(at + length);
                }
                None if is_masked => {}
                None => redacted.push(character),
            }
        }
        redacted.into()
    }

    /// Redacts every string, except those of fields that hold object names.
    pub fn redact_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.redact(text).into_owned(),
            Value::Array(list) => list.iter_mut().for_each(|item| self.redact_json(item)),
            Value::Object(fields) => {
                let free_text = fields.iter_mut().filter(|(name, _)| !NAME_FIELDS.contains(&name.as_str()));
                free_text.for_each(|(_, field)| self.redact_json(field));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_value_is_masked_at_any_offset_of_a_base64_text() {
        let redactor = redactor(&["plum-tree-4711-pw"]);
        for user in ["a", "ab", "abc"] {
            let redacted = redactor.redact(&STANDARD.encode(format!("{user}:plum-tree-4711-pw!"))).into_owned();
            assert!(redacted.contains(MASK) && redacted.len() <= 14, "{redacted}");
        }
    }

    #[test]
    fn a_short_word_can_be_left_alone_inside_another() {
        let mut redactor = Redactor::new(ShortWords::Whole);
        for value in ["pass", "5432", "hunter2", "shop"] {
            redactor.add_value(value.as_bytes(), |part| part != "shop");
        }
        assert_eq!(redactor.redact("passed pass 154320 :5432 -phunter2 shop"), "passed *** 154320 :*** -p*** shop");
    }

    fn redactor(values: &[&str]) -> Redactor {
        let mut redactor = Redactor::default();
        for (uid, value) in values.iter().enumerate() {
            redactor.add_secret(&json!({"metadata": {"uid": uid}, "data": {"key": STANDARD.encode(value)}}));
        }
        redactor
    }

    #[test]
    fn values_are_masked_in_every_form() {
        let redactor =
            redactor(&["hunter2\n", "er2-and-more", "1", "first line\nsecond line", "pä\"ss", "a-long-token"]);
        for (text, expected) in [
            ("PASSWORD=hunter2 hunter2!", "PASSWORD=*** ***!"),
            ("overlap: hunter2-and-more.", "overlap: ***."),
            ("encoded: aHVudGVyMgo=", "encoded: ***"),
            ("  second line", "  ***"),
            ("é pä\"ss {\"p\":\"pä\\\"ss\"}", "é *** {\"p\":\"***\"}"),
            ("p%C3%A4%22ss p%c3%a4%22ss pä&quot;ss first+line", "*** *** *** ***"),
            ("truncated: a-long-to", "truncated: ***"),
            ("1 hunter is a-lo", "1 hunter is a-lo"),
        ] {
            assert_eq!(redactor.redact(text), expected);
        }
    }

    #[test]
    fn a_value_in_a_json_log_is_masked_in_each_kind_of_file() {
        let redactor = redactor(&[r#"a"b<c\d"#]);
        for text in [r#"a\"b\u003cc\\d"#, r"a\&quot;b&lt;c\\d", r#"a\\\"b<c\\\\d"#, r#"a\""b<c\\d"#] {
            assert_eq!(redactor.redact(text), MASK, "{text}");
        }
    }

    #[test]
    fn a_password_within_a_value_is_masked_on_its_own() {
        let values = [r#"{"user":"shop","password":"first one"}"#, "db://shop:sec/ond@db/x", "a=b\nAPI_TOKEN = third"];
        assert_eq!(redactor(&values).redact("shop, first one, sec/ond, third"), "shop, ***, ***, ***");
    }

    #[test]
    fn a_report_keeps_its_object_names() {
        let mut report = json!({"object": "pod/postgres-0", "findings": [{"details": ["user postgres"]}]});
        redactor(&["postgres"]).redact_json(&mut report);
        assert_eq!(report, json!({"object": "pod/postgres-0", "findings": [{"details": ["user ***"]}]}));
    }
}
