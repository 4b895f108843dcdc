//! The ways in which programs print a value.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use serde_json::Value;

/// A shorter piece of base64 also occurs by chance.
const MIN_BASE64_BYTES: usize = 6;
/// The punctuation that URL encoders leave alone: RFC 3986, Python's `quote`, JavaScript's `encodeURIComponent`,
/// HTML forms, and Go's user information.
const UNESCAPED: [&str; 5] = ["-._~", "-._~/", "-._~!*'()", "-._*", "-._~$&+,;="];

pub(super) fn all(value: &str) -> BTreeSet<String> {
    let mut forms = BTreeSet::new();
    // A program's JSON log is escaped once more when it is put into a report.
    for printed in [value.to_owned(), in_json(value), in_go_json(value)] {
        forms.extend([in_json(&printed), in_html(&printed), printed.replace('"', "\"\""), printed]);
    }
    for unescaped in UNESCAPED {
        let upper = in_url(value, unescaped, |byte| format!("%{byte:02X}"));
        let lower = in_url(value, unescaped, |byte| format!("%{byte:02x}"));
        forms.extend([upper.replace("%20", "+"), upper, lower]);
    }
    forms.extend(in_base64(value.as_bytes()));
    forms
}

fn in_json(value: &str) -> String {
    let quoted = Value::from(value).to_string();
    quoted[1..quoted.len() - 1].to_owned()
}

fn in_go_json(value: &str) -> String {
    in_json(value).replace('&', "\\u0026").replace('<', "\\u003c").replace('>', "\\u003e")
}

fn in_html(value: &str) -> String {
    value.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

fn in_url(value: &str, unescaped: &str, escape: fn(u8) -> String) -> String {
    let mut encoded = String::new();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || unescaped.as_bytes().contains(&byte) {
            encoded.push(byte.into());
        } else {
            encoded += &escape(byte);
        }
    }
    encoded
}

/// The value's own encoding, and the characters that it alone determines inside a longer text such as `USER:PASSWORD`.
pub(super) fn in_base64(value: &[u8]) -> Vec<String> {
    let mut forms = vec![STANDARD.encode(value)];
    for offset in 0..3 {
        let shifted = [&[0; 2][..offset], value].concat();
        let encoded = STANDARD_NO_PAD.encode(&shifted);
        let own = encoded.get((offset * 8).div_ceil(6)..shifted.len() * 8 / 6);
        forms.extend(own.filter(|own| own.len() >= MIN_BASE64_BYTES).map(str::to_owned));
    }
    let url_safe = Vec::from_iter(forms.iter().map(|form| form.replace('+', "-").replace('/', "_")));
    [forms, url_safe].concat()
}
