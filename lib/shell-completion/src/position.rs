//! Finds the argument under the cursor, and its candidates.

use clap::{Arg, Command, ValueHint};

use crate::Values;
use crate::line::Line;

/// The argument whose value is being completed.
#[derive(Debug)]
#[non_exhaustive]
pub struct Position<'a> {
    /// The subcommands so far, by their primary names.
    pub path: Vec<&'a str>,
    /// The option or positional argument.
    pub arg: &'a Arg,
    /// The positional arguments before the cursor.
    pub operands: Vec<&'a str>,
    /// What has been typed of the value.
    pub partial: &'a str,
    options: Vec<(&'a str, &'a str)>,
}

impl Position<'_> {
    /// The name of the argument's field.
    pub fn id(&self) -> &str {
        self.arg.get_id().as_str()
    }

    /// What the help calls the value, such as `NODE`.
    pub fn value_name(&self) -> &str {
        self.arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str())
    }

    /// The last value of an earlier option, by the name of its field. It is empty for a switch.
    pub fn option(&self, id: &str) -> Option<&str> {
        self.options.iter().rev().find(|(name, _)| *name == id).map(|(_, value)| *value)
    }

    /// The partial value up to its last comma, for an argument that takes a list.
    pub fn earlier_items(&self) -> &str {
        self.partial.rfind(',').map_or("", |comma| &self.partial[..=comma])
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    pub word: String,
    pub help: String,
}

#[derive(Debug, Default)]
pub(crate) struct Candidates {
    pub list: Vec<Candidate>,
    pub are_prefixes: bool,
    pub are_files: bool,
}

impl Candidates {
    fn add(&mut self, word: String, help: Option<&impl ToString>) {
        self.list.push(Candidate { word, help: help.map(ToString::to_string).unwrap_or_default() });
    }
}

/// The state of the parser after some words.
pub(crate) struct Parsed<'a> {
    pub command: &'a Command,
    path: Vec<&'a str>,
    operands: Vec<&'a str>,
    options: Vec<(&'a str, &'a str)>,
    /// The option whose value is the next word.
    pending: Option<&'a Arg>,
    is_after_dashes: bool,
}

impl<'a> Parsed<'a> {
    /// `root` must be built, so that subcommands have the global options.
    pub fn new(root: &'a Command, words: &'a [String]) -> Self {
        let (path, operands, options) = Default::default();
        let mut parsed = Self { command: root, path, operands, options, pending: None, is_after_dashes: false };
        for word in words {
            parsed.take(word);
        }
        parsed
    }

    fn take(&mut self, word: &'a str) {
        if let Some(arg) = self.pending.take() {
            self.options.push((arg.get_id().as_str(), word));
        } else if self.is_after_dashes || word == "--" {
            self.is_after_dashes = true;
        } else if word.len() > 1 && word.starts_with('-') {
            match self.option(word) {
                Some((arg, None)) if arg.get_action().takes_values() && !arg.is_require_equals_set() => {
                    self.pending = Some(arg);
                }
                Some((arg, value)) => self.options.push((arg.get_id().as_str(), value.unwrap_or_default())),
                None => {}
            }
        } else if let Some(subcommand) = self.command.find_subcommand(word).filter(|_| self.operands.is_empty()) {
            self.command = subcommand;
            self.path.push(subcommand.get_name());
        } else {
            self.operands.push(word);
        }
    }

    /// Reads `--long`, `--long=value`, `-s`, `-svalue` or `-its`. Of several switches it returns the last.
    fn option(&self, word: &'a str) -> Option<(&'a Arg, Option<&'a str>)> {
        if let Some(long) = word.strip_prefix("--") {
            let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
            return self.command.get_arguments().find(|arg| arg.get_long() == Some(name)).map(|arg| (arg, value));
        }
        let mut shorts = word.strip_prefix('-')?.chars();
        loop {
            let short = shorts.next()?;
            let arg = self.command.get_arguments().find(|arg| arg.get_short() == Some(short))?;
            match shorts.as_str() {
                "" => return Some((arg, None)),
                rest if arg.get_action().takes_values() => return Some((arg, Some(rest.trim_start_matches('=')))),
                _ => {}
            }
        }
    }

    fn next_positional(&self) -> Option<&'a Arg> {
        let mut earlier = self.operands.len();
        for arg in self.command.get_positionals().filter(|arg| !arg.is_last_set()) {
            let capacity = match arg.get_action() {
                clap::ArgAction::Append => usize::MAX,
                _ => arg.get_num_args().map_or(1, |range| range.max_values()),
            };
            if earlier < capacity {
                return Some(arg);
            }
            earlier -= capacity;
        }
        None
    }
}

fn is_path(arg: &Arg) -> bool {
    let names = arg.get_value_names().unwrap_or_default();
    matches!(arg.get_value_hint(), ValueHint::AnyPath | ValueHint::FilePath | ValueHint::DirPath)
        || names.iter().any(|name| matches!(name.as_str(), "FILE" | "FILES" | "DIR" | "PATH"))
}

pub(crate) fn candidates(root: &Command, line: &Line, values: impl FnOnce(&Position<'_>) -> Values) -> Candidates {
    let parsed = Parsed::new(root, &line.words);
    let word = line.partial.as_str();
    let mut found = Candidates::default();
    let value = if parsed.is_after_dashes {
        None
    } else if let Some(arg) = parsed.pending {
        Some((arg, word))
    } else if word.starts_with('-') {
        for arg in parsed.command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            arg.get_long().into_iter().for_each(|long| found.add(format!("--{long}"), arg.get_help()));
            arg.get_short().into_iter().for_each(|short| found.add(format!("-{short}"), arg.get_help()));
        }
        parsed.option(word).and_then(|(arg, value)| Some((arg, value?)))
    } else {
        let subcommands = parsed.command.get_subcommands().filter(|command| !command.is_hide_set());
        for command in subcommands.filter(|_| parsed.operands.is_empty()) {
            found.add(command.get_name().to_owned(), command.get_about());
        }
        parsed.next_positional().map(|arg| (arg, word))
    };
    if let Some((arg, partial)) = value {
        let Parsed { path, operands, options, .. } = parsed;
        let flag = word.strip_suffix(partial).unwrap_or_default();
        add_values(&mut found, flag, &Position { path, arg, operands, partial, options }, values);
    }
    found.list.retain(|candidate| candidate.word.starts_with(word));
    found.list.sort();
    found.list.dedup();
    found
}

/// `flag` is what precedes the value in its word, such as `--output=`.
fn add_values(
    found: &mut Candidates,
    flag: &str,
    position: &Position<'_>,
    values: impl FnOnce(&Position<'_>) -> Values,
) {
    let fixed = position.arg.get_possible_values();
    for value in fixed.iter().filter(|value| !value.is_hide_set()) {
        found.add(format!("{flag}{}", value.get_name()), value.get_help());
    }
    if !fixed.is_empty() {
        return;
    }
    let values = if is_path(position.arg) { Values::Files } else { values(position) };
    found.are_prefixes = matches!(values, Values::Prefixes(_));
    match values {
        Values::Files => found.are_files = true,
        Values::Words(words) | Values::Prefixes(words) => {
            words.into_iter().for_each(|word| found.add(format!("{flag}{word}"), None::<&String>));
        }
    }
}
