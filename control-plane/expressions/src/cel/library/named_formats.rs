//! `format.dns1123Label().validate(name)` and its relatives.

use trellis_model::names;

use super::{Arguments, Opaque, Row, mismatch};
use crate::cel::Result;
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::Value;
use crate::formats;

macro_rules! formats {
    ($($name:literal),*) => {
        const NAMES: &[&str] = &[$($name),*];

        pub(super) const ROWS: &[Row] = &[
            $((concat!("format.", $name, "() Format"), UNIT, |c| c.new_opaque(Opaque::Format($name))),)*
            ("format.named(string) optional<Format>", UNIT, named),
            ("Format.validate(string) optional<list<string>>", Cost::Validate, validate),
        ];
    };
}

formats!(
    "dns1123Label",
    "dns1123LabelPrefix",
    "dns1123Subdomain",
    "dns1123SubdomainPrefix",
    "dns1035Label",
    "dns1035LabelPrefix",
    "qualifiedName",
    "labelValue",
    "uri",
    "uuid",
    "byte",
    "date",
    "datetime"
);

fn named<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let wanted = c.str(0)?;
    let format = NAMES.iter().find(|name| **name == wanted).map(|name| c.new_opaque(Opaque::Format(name)));
    Ok(Value::optional(format.transpose()?))
}

fn validate<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let Opaque::Format(name) = c.opaque(0)? else { return Err(mismatch()) };
    let problems = problems(name, c.slow_str(1)?);
    Ok(Value::optional(if problems.is_empty() { None } else { Some(c.new_strings(problems)?) }))
}

fn problems(format: &str, text: &str) -> Vec<String> {
    if let Some(whole) = format.strip_suffix("Prefix") {
        // A generated suffix follows, so a prefix may end with a hyphen.
        return match text.strip_suffix('-').filter(|rest| !rest.is_empty()) {
            Some(rest) => problems(whole, &format!("{rest}a")),
            None => problems(whole, text),
        };
    }
    match format {
        "dns1123Label" => names::check_dns1123_label(text),
        "dns1123Subdomain" => names::check_dns1123_subdomain(text),
        "dns1035Label" => names::check_dns1035_label(text),
        "qualifiedName" => names::check_qualified_name(text),
        "labelValue" => names::check_label_value(text),
        _ if formats::check_for(format).is_some_and(|check| check(text)) => Vec::new(),
        "uuid" => vec!["does not match the UUID format".to_owned()],
        "byte" => vec!["invalid base64".to_owned()],
        _ => vec![format!("invalid {format}")],
    }
}
