//! Strings and regular expressions. Indexes count characters.

use std::sync::Arc;

use super::{Arguments, Row, int, mismatch};
use crate::cel::cost::{Cost, UNIT};
use crate::cel::value::Value;
use crate::cel::{Error, Result};
use crate::pattern::{Compiler, Pattern};

pub(super) const ROWS: &[Row] = &[
    ("string.contains(string) bool", Cost::Substring, |c| Ok(Value::Bool(c.str(0)?.contains(c.str(1)?)))),
    ("string.startsWith(string) bool", Cost::Scan(1), |c| Ok(Value::Bool(c.str(0)?.starts_with(c.str(1)?)))),
    ("string.endsWith(string) bool", Cost::Scan(1), |c| Ok(Value::Bool(c.str(0)?.ends_with(c.str(1)?)))),
    ("string.lowerAscii() string", Cost::Rewrite(1), |c| c.new_string(&c.str(0)?.to_ascii_lowercase())),
    ("string.upperAscii() string", Cost::Rewrite(1), |c| c.new_string(&c.str(0)?.to_ascii_uppercase())),
    ("string.trim() string", Cost::Rewrite(1), |c| c.new_string(c.slow_str(0)?.trim())),
    ("string.reverse() string", Cost::Rewrite(1), |c| c.new_string(&c.slow_str(0)?.chars().rev().collect::<String>())),
    ("string.charAt(int) string", UNIT, |c| {
        let rest = &c.str(0)?[byte_offset(c, 1)?..];
        c.new_string(&rest[..rest.chars().next().map_or(0, char::len_utf8)])
    }),
    ("string.substring(int) string; string.substring(int, int) string", Cost::Rewrite(1), substring),
    ("string.indexOf(string) int; string.indexOf(string, int) int", Cost::Scan(0), index_of),
    ("string.lastIndexOf(string) int; string.lastIndexOf(string, int) int", Cost::Scan(0), last_index_of),
    ("string.replace(string, string) string; string.replace(string, string, int) string", Cost::Replace, replace),
    ("string.split(string) list<string>; string.split(string, int) list<string>", Cost::Split, split),
    ("list<string>.join() string; list<string>.join(string) string", Cost::Join, join),
    ("strings.quote(string) string", Cost::Rewrite(2), |c| c.new_string(&quote(c.slow_str(0)?))),
    ("jsonpatch.escapeKey(string) string", Cost::Rewrite(1), |c| {
        c.new_string(&c.slow_str(0)?.replace('~', "~0").replace('/', "~1"))
    }),
    ("string.matches(string) bool; matches(string, string) bool", Cost::Match, |c| {
        Ok(Value::Bool(pattern(c)?.is_match(c.str(0)?, c.budget)?))
    }),
    ("string.find(string) string", Cost::Match, |c| {
        let text = c.str(0)?;
        c.new_string(pattern(c)?.find(text, 0, c.budget)?.map_or("", |found| &text[found]))
    }),
    ("string.findAll(string) list<string>; string.findAll(string, int) list<string>", Cost::Match, find_all),
];

/// Where the character that an argument counts to starts in the receiver. It may be the end.
fn byte_offset(c: &Arguments<'_, '_>, argument: usize) -> Result<usize> {
    let (text, index) = (c.str(0)?, c.int(argument)?);
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    let found = usize::try_from(index).ok().and_then(|index| {
        c.budget.step_later(index.min(text.len()) / 4);
        offsets.nth(index)
    });
    found.ok_or_else(|| Error::failed(format!("index out of range: {index}")))
}

fn substring<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (text, start) = (c.str(0)?, byte_offset(c, 1)?);
    let end = if c.values.len() > 2 { byte_offset(c, 2)? } else { text.len() };
    c.new_string(
        text.get(start..end).ok_or_else(|| Error::failed("invalid substring range: it ends before it starts"))?,
    )
}

/// Where a search starts: at `default` without a third argument, and nowhere if that is past the end.
fn search_start(c: &Arguments<'_, '_>, default: usize) -> Result<Option<usize>> {
    match c.int(2) {
        Err(_) => Ok(Some(default)),
        Ok(0..) => Ok(byte_offset(c, 2).ok()),
        Ok(_) => byte_offset(c, 2).map(Some),
    }
}

fn char_index<'a>(text: &str, offset: Option<usize>) -> Value<'a> {
    offset.map_or(Value::Int(-1), |offset| int(text[..offset].chars().count()))
}

fn index_of<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (text, part) = (c.str(0)?, c.str(1)?);
    Ok(char_index(text, search_start(c, 0)?.and_then(|start| Some(start + text[start..].find(part)?))))
}

fn last_index_of<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (text, part) = (c.str(0)?, c.str(1)?);
    let end = search_start(c, text.len())?.map(|start| text.floor_char_boundary(start + part.len()));
    Ok(char_index(text, end.and_then(|end| text[..end].rfind(part))))
}

fn replace<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (text, from, to) = (c.str(0)?, c.str(1)?, c.str(2)?);
    let count = text.matches(from).take(c.limit(3)).count();
    c.budget.step(count)?;
    c.budget.allocate(count.saturating_mul(to.len()))?;
    c.new_string(&text.replacen(from, to, count))
}

fn split<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (text, separator, limit) = (c.str(0)?, c.str(1)?, c.limit(2));
    if !separator.is_empty() {
        return c.new_strings(text.splitn(limit, separator));
    }
    let part = |(index, (start, first)): (usize, (usize, char))| {
        if index + 1 == limit { &text[start..] } else { &text[start..start + first.len_utf8()] }
    };
    c.new_strings(text.char_indices().take(limit).enumerate().map(part))
}

fn join<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let separator = if c.values.len() > 1 { c.str(1)? } else { "" };
    let mut joined = String::new();
    for (index, item) in c.list(0)?.iter(c.budget).enumerate() {
        let Value::String(text) = item else { return Err(mismatch()) };
        c.budget.allocate(separator.len() + text.len())?;
        joined.extend([if index == 0 { "" } else { separator }, &text]);
    }
    c.new_string(&joined)
}

pub(super) fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match "\x07\x08\x0c\n\r\t\x0b\\\"".find(c) {
            Some(index) => quoted.extend(['\\', char::from(b"abfnrtv\\\""[index])]),
            None => quoted.push(c),
        }
    }
    quoted + "\""
}

fn pattern(c: &Arguments<'_, '_>) -> Result<Arc<Pattern>> {
    if let Some(constant) = c.pattern {
        return Ok(constant.clone());
    }
    let mut compiler = Compiler::for_computed();
    let compiled = compiler.compile(c.str(1)?);
    c.budget.step(compiler.used_bytes() / 4)?;
    compiled.map_err(|error| Error::failed(format!("invalid pattern: {error}")))
}

fn find_all<'a>(c: &Arguments<'_, 'a>) -> Result<Value<'a>> {
    let (text, pattern, limit) = (c.str(0)?, pattern(c)?, c.limit(2));
    let (mut all, mut from, mut previous_end) = (Vec::new(), 0, None);
    while from <= text.len() && all.len() < limit {
        let Some(found) = pattern.find(text, from, c.budget)? else { break };
        let next_char = text[found.end..].chars().next().map_or(1, char::len_utf8);
        from = if found.is_empty() { found.end + next_char } else { found.end };
        // An empty match directly after another match does not count.
        if previous_end.replace(found.end) != Some(found.end) {
            all.push(c.new_string(&text[found]));
        }
        if matches!(all.last(), Some(Err(_))) {
            break;
        }
    }
    Value::list(all, c.budget)
}
