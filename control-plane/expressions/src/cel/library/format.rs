//! `'%s: %d'.format([name, count])`

use std::fmt::Write as _;

use super::convert::{to_text, with_signed_exponent};
use super::strings::quote;
use super::{Arguments, Row};
use crate::budget::Budget;
use crate::cel::compare::as_double;
use crate::cel::cost::Cost;
use crate::cel::value::Value;
use crate::cel::{Error, Result};

const DEFAULT_PRECISION: usize = 6;
const MAX_PRECISION: usize = 100;
/// The steps that formatting one value counts as, apart from its length.
const VALUE_STEPS: usize = 8;

pub(super) const ROWS: &[Row] = &[("string.format(list<dyn>) string", Cost::Scan(0), format)];

fn format<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let mut values = c.list(1)?.iter(c.budget);
    let mut out = Output { text: String::new(), budget: c.budget };
    let mut rest = c.str(0)?;
    while let Some((literal, clause)) = rest.split_once('%') {
        out.push(literal)?;
        let (precision, clause) = precision(clause)?;
        let verb = clause.chars().next().ok_or_else(|| Error::failed("the format ends inside a clause"))?;
        rest = &clause[verb.len_utf8()..];
        if verb == '%' {
            out.push("%")?;
        } else {
            let value = values.next().ok_or_else(|| Error::failed("the format has more clauses than arguments"))?;
            out.clause(verb, precision, &value)?;
        }
    }
    out.push(rest)?;
    c.new_string(&out.text)
}

fn precision(clause: &str) -> Result<(usize, &str)> {
    let Some(digits) = clause.strip_prefix('.') else { return Ok((DEFAULT_PRECISION, clause)) };
    let rest = digits.trim_start_matches(|c: char| c.is_ascii_digit());
    match digits[..digits.len() - rest.len()].parse() {
        Ok(precision @ 0..=MAX_PRECISION) => Ok((precision, rest)),
        _ => Err(Error::failed(format!("the precision must be a number up to {MAX_PRECISION}"))),
    }
}

struct Output<'b> {
    text: String,
    budget: &'b Budget,
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

impl Output<'_> {
    fn push(&mut self, text: &str) -> Result<()> {
        self.budget.step(VALUE_STEPS + text.len() / 4)?;
        self.budget.allocate(text.len())?;
        self.text.push_str(text);
        Ok(())
    }

    fn clause(&mut self, verb: char, precision: usize, value: &Value<'_>) -> Result<()> {
        let integer = match *value {
            Value::Int(n) => Some((if n < 0 { "-" } else { "" }, n.unsigned_abs())),
            Value::Uint(n) => Some(("", n)),
            Value::Bool(bit) if verb == 'b' => Some(("", bit.into())),
            _ => None,
        };
        let text = match (verb.to_ascii_lowercase(), value, integer, as_double(value)) {
            ('s', Value::List(_) | Value::Map(_) | Value::Null, ..) => return self.nested(value),
            ('s', ..) => to_text(value)?,
            ('d', _, Some((sign, n)), _) => format!("{sign}{n}"),
            ('b', _, Some((sign, n)), _) => format!("{sign}{n:b}"),
            ('o', _, Some((sign, n)), _) => format!("{sign}{n:o}"),
            ('x', _, Some((sign, n)), _) => format!("{sign}{n:x}"),
            ('x', Value::String(text), ..) => hex(text.as_bytes()),
            ('x', Value::Bytes(bytes), ..) => hex(bytes),
            ('f', .., Some(n)) => format!("{n:.precision$}"),
            ('e', .., Some(n)) => with_signed_exponent(&format!("{n:.precision$e}")),
            _ => return Err(Error::failed(format!("the clause %{verb} cannot format a {}", value.type_name()))),
        };
        self.push(&if verb == 'X' { text.to_ascii_uppercase() } else { text })
    }

    /// A value as it appears inside a list or map.
    fn nested(&mut self, value: &Value<'_>) -> Result<()> {
        let budget = self.budget;
        match value {
            Value::List(list) => {
                self.push("[")?;
                for (index, item) in list.iter(budget).enumerate() {
                    self.push(if index == 0 { "" } else { ", " })?;
                    self.nested(&item)?;
                }
                self.push("]")
            }
            Value::Map(map) => {
                budget.allocate(map.len() * 2 * size_of::<Value<'_>>())?;
                let mut entries: Vec<_> = map.iter(budget).collect();
                entries.sort_by(|(a, _), (b, _)| a.cmp(b));
                self.push("{")?;
                for (index, (key, value)) in entries.iter().enumerate() {
                    self.push(if index == 0 { "" } else { ", " })?;
                    self.nested(&key.to_value())?;
                    self.push(":")?;
                    self.nested(value)?;
                }
                self.push("}")
            }
            scalar => self.push(&nested_scalar(scalar)?),
        }
    }
}

fn nested_scalar(value: &Value<'_>) -> Result<String> {
    Ok(match value {
        Value::Null => "null".to_owned(),
        Value::Double(n) => format!("{n:.DEFAULT_PRECISION$}"),
        Value::String(text) => quote(text),
        Value::Bytes(_) => format!("b{}", quote(&to_text(value)?)),
        Value::Duration(_) => format!("duration(\"{}\")", to_text(value)?),
        Value::Timestamp(_) => format!("timestamp(\"{}\")", to_text(value)?),
        _ => to_text(value)?,
    })
}
