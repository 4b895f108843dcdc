//! Parses EDN, and the forms that Clojure's printer adds to it. Tags, such as a record's name, are dropped.

use std::borrow::Cow;

use super::value::{MAX_DEPTH, MAX_ELEMENTS, Value, shorten};
use crate::file::{Located, Problem};

pub(super) struct Parser<'a> {
    text: &'a str,
    pub offset: usize,
    elements: usize,
}

impl<'a> Parser<'a> {
    pub fn new(text: &'a str, offset: usize) -> Self {
        Self { text, offset, elements: 0 }
    }

    /// The first byte of the next value or closing bracket.
    pub fn peek(&mut self, depth: usize) -> Result<Option<u8>, Located> {
        loop {
            match &self.text.as_bytes()[self.offset..] {
                [] => return Ok(None),
                [b';', ..] => self.skip_while(|byte| byte != b'\n'),
                [b'#', b'_', ..] => {
                    self.offset += 2;
                    self.value(depth + 1)?;
                }
                [byte, ..] if is_space(*byte) => self.offset += 1,
                [byte, ..] => return Ok(Some(*byte)),
            }
        }
    }

    pub fn value(&mut self, depth: usize) -> Result<Value<'a>, Located> {
        self.elements += 1;
        if depth > MAX_DEPTH {
            return Err(Problem::Limit { what: "levels of nesting", limit: MAX_DEPTH }.at(self.offset));
        }
        if self.elements > MAX_ELEMENTS {
            return Err(Problem::Limit { what: "values in one entry", limit: MAX_ELEMENTS }.at(self.offset));
        }
        self.peek(depth)?;
        let start = self.offset;
        match &self.text.as_bytes()[start..] {
            [] => Err(Problem::Unexpected { expected: "a value", found: "the end of the file".to_owned() }.at(start)),
            [b'[', ..] => self.collection("[", b']', depth).map(Value::List),
            [b'(', ..] => self.collection("(", b')', depth).map(Value::List),
            [b'#', b'{', ..] => self.collection("#{", b'}', depth).map(Value::Set),
            [b'{', ..] => self.map(depth),
            [byte @ (b']' | b')' | b'}'), ..] => Err(Problem::Unopened(char::from(*byte)).at(start)),
            [b'"', ..] => self.string(),
            [b'#', b'"', ..] => {
                self.offset += 1;
                self.raw_string().map(|pattern| Value::Text(Cow::Borrowed(pattern)))
            }
            // `##NaN` and the name of a variable are no tags.
            [b'#', next, ..] if !matches!(next, b'#' | b'\'') => {
                self.skip_while(|byte| !is_delimiter(byte));
                self.value(depth + 1)
            }
            _ => Ok(self.token()),
        }
    }

    fn collection(&mut self, opening: &'static str, closing: u8, depth: usize) -> Result<Vec<Value<'a>>, Located> {
        let start = self.offset;
        self.offset += opening.len();
        let mut elements = Vec::new();
        loop {
            match self.peek(depth)? {
                Some(byte) if byte == closing => break,
                None | Some(b']' | b')' | b'}') => return Err(Problem::Unclosed(opening).at(start)),
                Some(_) => elements.push(self.value(depth + 1)?),
            }
        }
        self.offset += 1;
        Ok(elements)
    }

    fn map(&mut self, depth: usize) -> Result<Value<'a>, Located> {
        let start = self.offset;
        let mut elements = self.collection("{", b'}', depth)?.into_iter();
        let mut pairs = Vec::with_capacity(elements.len() / 2);
        while let Some(key) = elements.next() {
            let Some(value) = elements.next() else { return Err(Problem::OddMap.at(start)) };
            pairs.push((key, value));
        }
        Ok(Value::Map(pairs))
    }

    /// What is between the quotes, with its escapes.
    fn raw_string(&mut self) -> Result<&'a str, Located> {
        let (start, mut end) = (self.offset, self.offset + 1);
        loop {
            match self.text.as_bytes().get(end) {
                None => return Err(Problem::Unclosed("\"").at(start)),
                Some(b'"') => break,
                Some(b'\\') => end += 2,
                Some(_) => end += 1,
            }
        }
        self.offset = end + 1;
        Ok(&self.text[start + 1..end])
    }

    fn string(&mut self) -> Result<Value<'a>, Located> {
        let start = self.offset;
        let raw = self.raw_string()?;
        if !raw.contains('\\') {
            return Ok(Value::Text(Cow::Borrowed(raw)));
        }
        // The escapes are those of JSON, but a string may also span lines.
        let mut json = String::from('"');
        for character in raw.chars() {
            match character {
                '\0'..' ' => json += &format!("\\u{:04x}", u32::from(character)),
                _ => json.push(character),
            }
        }
        json.push('"');
        let invalid = || Problem::Unexpected { expected: "a string with valid escapes", found: shorten(&json) };
        let text: String = serde_json::from_str(&json).map_err(|_| invalid().at(start))?;
        Ok(Value::Text(Cow::Owned(text)))
    }

    fn token(&mut self) -> Value<'a> {
        let start = self.offset;
        // A character such as `\]` or `\"` is no delimiter.
        if matches!(self.text.as_bytes()[start..], [b'\\', next, ..] if next.is_ascii()) {
            self.offset += 2;
        }
        self.skip_while(|byte| !is_delimiter(byte));
        let token = &self.text[start..self.offset];
        if let Some(name) = token.strip_prefix(':') {
            return Value::Keyword(name);
        }
        match token.strip_suffix('N').unwrap_or(token).parse() {
            Ok(number) => Value::Integer(number),
            Err(_) if token == "nil" => Value::Nil,
            Err(_) => Value::Token(Cow::Borrowed(token)),
        }
    }

    fn skip_while(&mut self, is_skipped: impl Fn(u8) -> bool) {
        self.offset += self.text.as_bytes()[self.offset..].iter().take_while(|byte| is_skipped(**byte)).count();
    }
}

fn is_space(byte: u8) -> bool {
    byte == b',' || byte.is_ascii_whitespace()
}

fn is_delimiter(byte: u8) -> bool {
    is_space(byte) || matches!(byte, b'[' | b']' | b'(' | b')' | b'{' | b'}' | b'"' | b';')
}
