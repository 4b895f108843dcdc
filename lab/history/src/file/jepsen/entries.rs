//! Splits a file into its entries: maps that follow each other, the elements of one list, or the lines of a log.

use std::collections::BTreeMap;

use super::{
    Syntax,
    edn::Parser,
    json,
    log::{self, Layout},
    value::Value,
};
use crate::{
    file::{Located, Problem},
    history::Completion,
};

/// An invocation or a completion. A field that the file lacks is `Nil`.
pub(super) struct Entry<'a> {
    pub offset: usize,
    /// `None` for an invocation.
    pub result: Option<Completion>,
    pub function: Value<'a>,
    pub value: Value<'a>,
    pub key: Value<'a>,
    pub process: Value<'a>,
    pub node: Value<'a>,
    pub error: Value<'a>,
    pub index: u64,
    pub nanoseconds: Option<u64>,
    /// The fields that have no meaning here.
    pub other: BTreeMap<String, Value<'a>>,
}

impl<'a> Entry<'a> {
    /// `ordinal` counts the entries before this one.
    fn of(map: Value<'a>, offset: usize, ordinal: u64, ignored: &[String]) -> Result<Self, Problem> {
        const NAMES: [&str; 10] =
            ["type", "f", "value", "key", "process", "node", "error", "exception", "index", "time"];
        let Value::Map(pairs) = map else {
            return Err(map.unexpected("an operation such as {:type :invoke, :f :read, :process 0}"));
        };
        let mut fields = [const { None }; NAMES.len()];
        let mut other = BTreeMap::new();
        for (key, value) in pairs {
            if ignored.iter().any(|name| key.name() == Some(name.trim_start_matches(':'))) {
                continue;
            }
            if let Some(slot) = NAMES.iter().position(|name| key.name() == Some(*name)) {
                if fields[slot].replace(value).is_some() {
                    return Err(Problem::RepeatedField(NAMES[slot]));
                }
            } else if value != Value::Nil {
                other.insert(key.name().map_or_else(|| key.to_string(), str::to_owned), value);
            }
        }
        let [kind, function, value, key, process, node, error, exception, index, time] =
            fields.map(|field| field.unwrap_or(Value::Nil));
        let result = match kind.name() {
            Some("invoke") => None,
            Some("ok") => Some(Completion::Ok),
            Some("fail") => Some(Completion::Failed),
            Some("info") => Some(Completion::Unknown),
            _ => return Err(kind.unexpected("a :type of :invoke, :ok, :fail or :info")),
        };
        // Jepsen writes -1 for an index or a time that it does not know.
        let natural = |value: Value<'_>| match value {
            Value::Integer(number) => u64::try_from(number).ok(),
            _ => None,
        };
        let (index, nanoseconds) = (natural(index).unwrap_or(ordinal), natural(time));
        let error = if error == Value::Nil { exception } else { error };
        Ok(Self { offset, result, function, value, key, process, node, error, index, nanoseconds, other })
    }

    pub(crate) fn is_of_nemesis(&self) -> bool {
        self.process.name() == Some("nemesis")
    }
}

#[derive(Clone)]
pub(crate) struct Entries<'a> {
    text: &'a str,
    syntax: Syntax,
    log: Option<Layout>,
    ignored_fields: &'a [String],
    offset: usize,
    /// Where the list around the entries begins.
    list: Option<usize>,
    count: u64,
}

impl<'a> Entries<'a> {
    pub fn new(text: &'a str, ignored_fields: &'a [String]) -> Result<Self, Located> {
        let mut entries = Self {
            text,
            syntax: Syntax::of(text),
            log: Layout::of(text),
            ignored_fields,
            offset: 0,
            list: None,
            count: 0,
        };
        if matches!(entries.peek()?, Some(b'[' | b'(')) {
            entries.list = Some(entries.offset);
            entries.offset += 1;
        }
        Ok(entries)
    }

    pub(super) fn read(&mut self) -> Result<Option<Entry<'a>>, Located> {
        if let Some(layout) = self.log {
            return self.read_line(layout);
        }
        let next = self.peek()?;
        if let Some(start) = self.list {
            let (opening, closing) = if self.text.as_bytes()[start] == b'[' { ("[", b']') } else { ("(", b')') };
            if next.is_none() {
                return Err(Problem::Truncated(opening).at(self.text.trim_end().len()));
            }
            if next == Some(closing) {
                self.offset += 1;
                return if self.peek()?.is_some() { Err(Problem::Trailing.at(self.offset)) } else { Ok(None) };
            }
            if self.syntax == Syntax::Json && self.count > 0 {
                if next != Some(b',') {
                    return Err(Problem::MissingComma.at(self.offset));
                }
                self.offset += 1;
                self.peek()?;
            }
        } else if next.is_none() {
            return Ok(None);
        }
        let start = self.offset;
        let (map, end) = match self.syntax {
            Syntax::Json => json::value(self.text, start)?,
            Syntax::Edn => {
                let mut parser = Parser::new(self.text, start);
                (parser.value(0)?, parser.offset)
            }
        };
        self.offset = end;
        self.entry(map, start).map(Some)
    }

    fn read_line(&mut self, layout: Layout) -> Result<Option<Entry<'a>>, Located> {
        let text = self.text;
        for line in text[self.offset..].split_inclusive('\n') {
            let end = self.offset + line.trim_end().len();
            self.offset += line.len();
            if let Some(operation) = layout.operation(line.trim_end()) {
                let start = end - operation.len();
                return self.entry(log::operation(&text[..end], start)?, start).map(Some);
            }
        }
        Ok(None)
    }

    fn entry(&mut self, map: Value<'a>, start: usize) -> Result<Entry<'a>, Located> {
        self.count += 1;
        Entry::of(map, start, self.count - 1, self.ignored_fields).map_err(|problem| problem.at(start))
    }

    /// The first result of `test` on an entry of a client.
    pub(super) fn find<T>(mut self, test: impl Fn(&Entry<'a>) -> Option<T>) -> Result<Option<T>, Located> {
        while let Some(entry) = self.read()? {
            if let Some(found) = test(&entry).filter(|_| !entry.is_of_nemesis()) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn peek(&mut self) -> Result<Option<u8>, Located> {
        if self.syntax == Syntax::Json {
            self.offset = self.text.len() - self.text[self.offset..].trim_ascii_start().len();
            return Ok(self.text.as_bytes().get(self.offset).copied());
        }
        let mut parser = Parser::new(self.text, self.offset);
        let next = parser.peek(0)?;
        self.offset = parser.offset;
        Ok(next)
    }
}
