//! Conversions between types.

use base64::Engine as _;

use super::{Arguments, Opaque, Row, mismatch};
use crate::cel::compare::as_double;
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::Value;
use crate::cel::{Error, Result};
use crate::formats::{self, time};

pub(super) const ROWS: &[Row] = &[
    ("type(A) type", UNIT, |c| Ok(Value::Type(c.get(0)?.type_name()))),
    ("dyn(A) dyn", Cost::Identity, |c| c.get(0).cloned()),
    (
        "bool(bool) bool; bytes(bytes) bytes; duration(duration) duration; timestamp(timestamp) timestamp; \
         string(string) string",
        Cost::Identity,
        |c| c.get(0).cloned(),
    ),
    ("bool(string) bool", UNIT, |c| match c.str(0)? {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(Value::Bool(true)),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(Value::Bool(false)),
        _ => Err(cannot_convert(c.get(0)?, "bool")),
    }),
    (
        "int(int) int; int(uint) int; int(double) int; int(string) int; int(timestamp) int; int(duration) int",
        UNIT,
        |c| integer(c, "int").map(Value::Int),
    ),
    ("uint(int) uint; uint(uint) uint; uint(double) uint; uint(string) uint", UNIT, |c| {
        integer(c, "uint").map(Value::Uint)
    }),
    ("double(int) double; double(uint) double; double(double) double", UNIT, |c| {
        as_double(c.get(0)?).map(Value::Double).ok_or_else(mismatch)
    }),
    ("double(string) double", UNIT, |c| {
        let value = c.get(0)?;
        c.slow_str(0)?.parse().map(Value::Double).map_err(|_| cannot_convert(value, "double"))
    }),
    (
        "string(int) string; string(uint) string; string(double) string; string(bool) string; \
         string(duration) string; string(timestamp) string; string(net.IP) string; string(net.CIDR) string",
        Cost::Print,
        |c| c.new_string(&to_text(c.get(0)?)?),
    ),
    ("string(bytes) string", Cost::Rewrite(1), |c| c.new_string(&to_text(c.get(0)?)?)),
    ("bytes(string) bytes", Cost::Rewrite(4), |c| Value::bytes(c.str(0)?.as_bytes(), c.budget)),
    ("base64.encode(bytes) string", Cost::Rewrite(2), |c| {
        c.new_string(&base64::engine::general_purpose::STANDARD.encode(c.bytes(0)?))
    }),
    ("base64.decode(string) bytes", Cost::Rewrite(1), |c| {
        let text = c.str(0)?;
        let padded = format!("{text}{}", "=".repeat(text.len().next_multiple_of(4) - text.len()));
        Value::bytes(&formats::decode_base64(&padded).ok_or_else(|| Error::failed("invalid base64"))?, c.budget)
    }),
];

pub(super) fn cannot_convert(value: &Value<'_>, to: &str) -> Error {
    Error::failed(format!("type conversion error from '{}' to '{to}'", value.type_name()))
}

fn integer<T: TryFrom<i128>>(c: &Arguments<'_, '_>, name: &str) -> Result<T> {
    let value = c.get(0)?;
    let wide = match *value {
        Value::Int(n) | Value::Duration(n) => Some(n.into()),
        Value::Uint(n) => Some(n.into()),
        Value::Double(n) => n.is_finite().then_some(n as i128),
        Value::Timestamp(nanos) => Some(nanos.div_euclid(time::SECOND.into())),
        _ => c.slow_str(0)?.parse().ok(),
    };
    wide.and_then(|n| T::try_from(n).ok()).ok_or_else(|| cannot_convert(value, name))
}

/// What `string()` gives.
pub(in crate::cel) fn to_text(value: &Value<'_>) -> Result<String> {
    let unsupported = || cannot_convert(value, "string");
    Ok(match value {
        Value::String(text) => str::to_owned(text),
        Value::Bytes(bytes) => str::from_utf8(bytes).map_err(|_| Error::failed("invalid UTF-8 in bytes"))?.to_owned(),
        Value::Bool(value) => value.to_string(),
        Value::Int(n) => n.to_string(),
        Value::Uint(n) => n.to_string(),
        Value::Double(n) => shortest_double(*n),
        Value::Duration(nanos) => format!("{}s", *nanos as f64 / time::SECOND as f64),
        Value::Timestamp(nanos) => format!("{}Z", time::to_civil(*nanos).ok_or_else(unsupported)?),
        Value::Type(name) => (*name).to_owned(),
        Value::Opaque(opaque) => match **opaque {
            Opaque::Ip(address) => address.to_string(),
            Opaque::Cidr(address, bits) => format!("{address}/{bits}"),
            _ => return Err(unsupported()),
        },
        _ => return Err(unsupported()),
    })
}

/// Go's `%g`.
fn shortest_double(n: f64) -> String {
    if n.is_infinite() {
        (if n > 0.0 { "+Inf" } else { "-Inf" }).to_owned()
    } else if n == 0.0 || n.is_nan() || (1e-4..1e21).contains(&n.abs()) {
        n.to_string()
    } else {
        with_signed_exponent(&format!("{n:e}"))
    }
}

/// Turns Rust's `1e5` into Go's `1e+05`.
pub(super) fn with_signed_exponent(text: &str) -> String {
    match text.split_once('e').and_then(|(digits, exponent)| Some((digits, exponent.parse::<i32>().ok()?))) {
        Some((digits, exponent)) => format!("{digits}e{exponent:+03}"),
        None => text.to_owned(),
    }
}
