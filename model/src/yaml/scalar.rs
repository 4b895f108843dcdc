//! The type of a YAML scalar, by the rules of the YAML 1.1 library in kubectl.

use base64::Engine;
use serde_json::Value;

/// Resolves an unquoted scalar without a tag.
pub fn plain(text: &str) -> Result<Value, String> {
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => Value::Bool(true),
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => Value::Bool(false),
        ".nan" | ".NaN" | ".NAN" | ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" | "-.inf" | "-.Inf"
        | "-.INF" => return Err(format!("{text} has no JSON representation; quote it to make it a string")),
        _ => number(text).unwrap_or_else(|| Value::String(text.to_owned())),
    })
}

/// Resolves a scalar with an explicit tag. Unknown tags give strings.
pub fn tagged(tag: &str, text: String) -> Result<Value, String> {
    let name = tag.strip_prefix("tag:yaml.org,2002:").unwrap_or_default();
    let fits: fn(&Value) -> bool = match name {
        "int" => |v| v.is_i64() || v.is_u64(),
        "float" => Value::is_number,
        "bool" => Value::is_boolean,
        "null" => Value::is_null,
        "binary" => {
            let packed: String = text.split_whitespace().collect();
            let bytes = crate::strict::BASE64.decode(packed).ok();
            let decoded = bytes.and_then(|b| String::from_utf8(b).ok()).map(Value::String);
            return decoded.ok_or_else(|| "a !!binary value must be base64-encoded UTF-8 text".to_owned());
        }
        _ => return Ok(Value::String(text)),
    };
    Some(plain(&text)?).filter(fits).ok_or_else(|| format!("the value is not a valid !!{name}"))
}

fn number(text: &str) -> Option<Value> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) {
        return None;
    }
    let text = if text.starts_with('.') { text.to_owned() } else { text.replace('_', "") };
    integer(&text).or_else(|| {
        // Rust also parses "-inf" and "+nan". A value that overflows, such as the commit hash 12e45678, is a string.
        text.parse::<f64>().ok().filter(|n| n.is_finite()).map(float)
    })
}

fn integer(text: &str) -> Option<Value> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', _, ..] => (8, &unsigned[1..]),
        _ => (10, unsigned),
    };
    let magnitude = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    match text.starts_with('-') {
        true => 0i64.checked_sub_unsigned(magnitude).map(Value::from),
        false => Some(Value::from(magnitude)),
    }
}

/// A float with no fraction becomes an integer: Helm renders `runAsUser: 1.00065e+09`.
pub fn float(n: f64) -> Value {
    let whole = (n.fract() == 0.0).then(|| format!("{n:.0}").parse::<i64>().ok()).flatten();
    whole.map_or_else(|| Value::from(n), Value::from)
}
