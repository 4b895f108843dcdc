//! Reads the lines in which Jepsen logs its operations: `PROCESS TYPE F VALUE [ERROR]`.
//!
//! In `jepsen.log` they follow the logger's name, among other messages. In `history.txt` they stand alone.

use super::{edn::Parser, value::Value};
use crate::file::Located;

const LOGGERS: [&str; 4] = ["jepsen.util - ", "jepsen.util: ", "jepsen.print - ", "jepsen.print: "];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Logged,
    Bare,
}

impl Layout {
    /// `None` for EDN and JSON.
    pub fn of(text: &str) -> Option<Self> {
        let text = text.trim_start();
        if text.starts_with(['{', '[', '(', '#', ';']) {
            return None;
        }
        if text.lines().any(|line| Self::Logged.operation(line).is_some()) {
            return Some(Self::Logged);
        }
        is_operation(text).then_some(Self::Bare)
    }

    /// The rest of the line from its process on, unless the line is something else.
    pub fn operation(self, line: &str) -> Option<&str> {
        match self {
            Self::Bare => (!line.trim().is_empty()).then_some(line),
            Self::Logged => {
                let (_, message) = LOGGERS.iter().find_map(|logger| line.split_once(logger))?;
                is_operation(message).then_some(message)
            }
        }
    }
}

fn is_operation(message: &str) -> bool {
    let mut words = message.split_whitespace();
    let has_process = words.next().is_some_and(|word| word.starts_with(':') || word.parse::<i64>().is_ok());
    has_process && words.next().is_some_and(|kind| kind.starts_with(':'))
}

/// The operation from `start` to the end of `text`, as a map.
pub(super) fn operation(text: &str, start: usize) -> Result<Value<'_>, Located> {
    let mut parser = Parser::new(text, start);
    let mut fields = Vec::new();
    for name in ["process", "type", "f"] {
        fields.push((Value::Keyword(name), parser.value(0)?));
    }
    // Neither the value of the nemesis nor an error is always EDN.
    if fields[0].1.name() != Some("nemesis") {
        fields.push((Value::Keyword("value"), parser.value(0)?));
        let error = text[parser.offset..].trim();
        if !error.is_empty() {
            fields.push((Value::Keyword("error"), Value::Text(error.into())));
        }
    }
    Ok(Value::Map(fields))
}
