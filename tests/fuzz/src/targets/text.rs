//! Parsers of text. Their callers only pass valid UTF-8, so other input is skipped.

use std::sync::LazyLock;

use serde_json::{Value, json};
use trellis_image::normalize;
use trellis_model::Resource;
use trellis_model::jsonpath::Template;
use trellis_model::quantity::Quantity;
use trellis_model::selector::{FieldSelector, LabelSelector};

/// A normalized name is valid, normalizes to itself, and is safe to put into a URL.
pub fn image_name(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else { return };
    let Ok(full) = normalize(text) else { return };
    assert_eq!(normalize(&full).expect("the normalized name is valid"), full);
    assert!(full.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-/:@".contains(&b)), "{full:?}");
    assert!(full.split('/').all(|part| !matches!(part, "" | "." | "..")), "{full:?}");
}

/// Printing keeps the value, and an exponent has the same effect as moving the decimal point.
pub fn quantity(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else { return };
    let Ok(parsed) = Quantity::parse(text) else { return };
    let printed = parsed.to_string();
    assert_eq!(Quantity::parse(&printed), Ok(parsed), "{text} is printed as {printed}");
    assert_eq!(i128::from(parsed.value().signum()), parsed.nano().signum());
    assert_eq!(i128::from(parsed.milli().signum()), parsed.nano().signum());
    assert!((parsed + parsed).nano().abs() >= parsed.nano().abs());
    if let Some(plain) = without_exponent(text) {
        assert_eq!(Quantity::parse(&plain), Ok(parsed), "{text} equals {plain}");
    }
}

/// Writes a valid quantity with an exponent from -128 to 127 as a plain decimal number.
fn without_exponent(text: &str) -> Option<String> {
    let (number, exponent) = text.split_once(['e', 'E'])?;
    let exponent: i8 = exponent.parse().ok()?;
    let sign = if number.starts_with('-') { "-" } else { "" };
    let number = number.trim_start_matches(['+', '-']);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let zeros = "0".repeat(exponent.unsigned_abs().into());
    let digits = format!("{zeros}{whole}{fraction}{zeros}");
    let (whole, fraction) = digits.split_at((zeros.len() + whole.len()).checked_add_signed(exponent.into())?);
    Some(format!("{sign}{whole}.{fraction}"))
}

/// A label selector survives printing and parsing, and a field selector matches the value that it requires.
pub fn selector(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else { return };
    if let Ok(parsed) = LabelSelector::parse(text) {
        parsed.matches(&vec![("app".to_owned(), "web".to_owned()), ("n".to_owned(), "3".to_owned())]);
        assert_eq!(LabelSelector::parse(&parsed.to_string()), Ok(parsed));
    }
    if let Ok(parsed) = FieldSelector::parse(text) {
        let _ = parsed.check(Resource::Pod);
        // An index lookup by the required value must not miss a matching object.
        if parsed.matches(|field| (field == "metadata.name").then_some("web")) {
            assert!(matches!(parsed.required_value("metadata.name"), None | Some("web")));
        }
    }
    let escaped = text.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\=");
    let parsed = FieldSelector::parse(&format!("f={escaped}")).expect("any value can be escaped");
    assert_eq!(parsed.required_value("f"), Some(text));
}

/// Parsing and evaluation end without a panic, within libFuzzer's limits on time and memory.
pub fn jsonpath(data: &[u8]) {
    static OBJECT: LazyLock<Value> =
        LazyLock::new(|| json!({"a": [{"n": 1, "s": "x", "t": true}, {"n": 2.5, "s": null}, []], "b.c": "é"}));
    let Ok(text) = str::from_utf8(data) else { return };
    let Ok(template) = Template::parse(text) else { return };
    template.finds(&OBJECT);
    let _ = template.fill(&OBJECT);
}
