//! Keeps `trellis` and `trellis-lab` from ignoring a flag silently.
//!
//! clap accepts a global flag on every command. Each program therefore has a table of [`Rule`]s that says, for every
//! command and every flag that it inherits, whether the flag is accepted, gets a warning or is refused. An inherited
//! flag without a rule is refused, and [`audit()`] reports it in the program's tests. Rules with a condition cover a
//! command's own flags in the modes that do not use them.
//!
//! Only the command line counts: a default or an environment variable never causes a warning or a refusal.
#![forbid(unsafe_code)]

mod audit;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

pub use self::audit::audit;

/// What happens to some flags on some commands.
///
/// Commands are paths such as `cluster restore`, separated by commas; `create *` is every subcommand of `create`.
/// Flags are separated by spaces. Each is `--flag`, `--flag=value`, or the ID of a positional argument.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    commands: &'static str,
    flags: &'static str,
    outcome: Outcome,
    when: &'static str,
    unless: &'static str,
    predicate: Option<fn(&Invocation<'_>) -> bool>,
}

/// Of the rules that apply to a flag, the strictest counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Accept,
    Warn(&'static str),
    Refuse(&'static str),
}

impl Rule {
    const fn new(commands: &'static str, flags: &'static str, outcome: Outcome) -> Self {
        Self { commands, flags, outcome, when: "", unless: "", predicate: None }
    }

    /// The commands act on the flags or refuse them themselves, or they ignore them exactly as kubectl does.
    pub const fn accept(commands: &'static str, flags: &'static str) -> Self {
        Self::new(commands, flags, Outcome::Accept)
    }

    /// The flags have no effect, but the commands still do what was asked.
    pub const fn warn(commands: &'static str, flags: &'static str, why: &'static str) -> Self {
        Self::new(commands, flags, Outcome::Warn(why))
    }

    /// By ignoring the flags, the commands would do more or something else than was asked. `why` says what to use instead.
    pub const fn refuse(commands: &'static str, flags: &'static str, why: &'static str) -> Self {
        Self::new(commands, flags, Outcome::Refuse(why))
    }

    /// Applies only if one of these flags is given.
    pub const fn when(self, flags: &'static str) -> Self {
        Self { when: flags, ..self }
    }

    /// Applies only if none of these flags is given.
    pub const fn unless(self, flags: &'static str) -> Self {
        Self { unless: flags, ..self }
    }

    /// Applies only if the predicate holds.
    pub const fn only_if(self, predicate: fn(&Invocation<'_>) -> bool) -> Self {
        Self { predicate: Some(predicate), ..self }
    }

    fn paths(&self) -> impl Iterator<Item = &'static str> {
        self.commands.split(',').map(str::trim)
    }

    fn covers(&self, path: &str) -> bool {
        self.paths().any(|pattern| matches_path(pattern, path))
    }

    fn applies(&self, invocation: &Invocation<'_>) -> bool {
        self.covers(&invocation.path)
            && (self.when.is_empty() || invocation.has_any(self.when))
            && !invocation.has_any(self.unless)
            && self.predicate.is_none_or(|holds| holds(invocation))
    }
}

fn matches_path(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(parent) => path.starts_with(parent),
        None => pattern == path,
    }
}

/// How rules name the argument.
fn name_of(arg: &Arg) -> String {
    arg.get_long().map_or_else(|| arg.get_id().to_string(), |long| format!("--{long}"))
}

/// An argument that is on the command line.
#[derive(Debug)]
struct Given<'a> {
    name: String,
    values: Vec<&'a str>,
    is_inherited: bool,
}

impl Given<'_> {
    fn is(&self, flag: &str) -> bool {
        match flag.split_once('=') {
            Some((name, value)) => self.name == name && self.values.contains(&value),
            None => self.name == flag,
        }
    }
}

/// The chosen command, and the arguments on its command line.
#[derive(Debug)]
pub struct Invocation<'a> {
    path: String,
    given: Vec<Given<'a>>,
}

impl<'a> Invocation<'a> {
    /// `None` for a hidden command, which only the program itself runs.
    fn new(mut command: &Command, mut matches: &'a ArgMatches) -> Option<Self> {
        let mut path = Vec::new();
        let mut given: Vec<Given<'a>> = Vec::new();
        loop {
            let chosen = matches.subcommand().and_then(|(name, inner)| Some((command.find_subcommand(name)?, inner)));
            for arg in command.get_arguments() {
                let (id, name) = (arg.get_id().as_str(), name_of(arg));
                let is_known = given.iter().any(|earlier| earlier.name == name);
                if !is_known && matches.value_source(id) == Some(ValueSource::CommandLine) {
                    let values = matches.get_raw(id).into_iter().flatten().filter_map(OsStr::to_str).collect();
                    given.push(Given { name, values, is_inherited: chosen.is_some() });
                }
            }
            match chosen {
                None => return Some(Self { path: path.join(" "), given }),
                Some((subcommand, _)) if subcommand.is_hide_set() => return None,
                Some(next) => (command, matches) = next,
            }
            path.push(command.get_name());
        }
    }

    /// The value of a flag such as `--namespace`, if it is on the command line.
    pub fn value(&self, flag: &str) -> Option<&'a str> {
        self.given.iter().find(|given| given.is(flag))?.values.last().copied()
    }

    /// Whether one of the flags, written as in a [`Rule`], is on the command line.
    pub fn has_any(&self, flags: &str) -> bool {
        flags.split_whitespace().any(|flag| self.given.iter().any(|given| given.is(flag)))
    }
}

/// A flag that the command cannot honour.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("refusing to ignore {flag}: {why}")]
pub struct Refusal {
    flag: String,
    why: &'static str,
}

/// Checks a parsed command line, and returns a warning for each flag that has no effect.
pub fn check(rules: &[Rule], program: &Command, matches: &ArgMatches) -> Result<Vec<String>, Refusal> {
    let Some(invocation) = Invocation::new(program, matches) else { return Ok(Vec::new()) };
    let rules: Vec<&Rule> = rules.iter().filter(|rule| rule.applies(&invocation)).collect();
    let mut warnings = Vec::new();
    for given in &invocation.given {
        let outcomes = rules.iter().filter_map(|rule| {
            let flag = rule.flags.split_whitespace().find(|flag| given.is(flag))?;
            Some((rule.outcome, flag))
        });
        match outcomes.max() {
            Some((Outcome::Refuse(why), flag)) => return Err(Refusal { flag: flag.to_owned(), why }),
            Some((Outcome::Warn(why), flag)) => warnings.push(format!("{flag} has no effect: {why}")),
            None if given.is_inherited => {
                return Err(Refusal { flag: given.name.clone(), why: "this command does not use it; leave it out" });
            }
            Some((Outcome::Accept, _)) | None => {}
        }
    }
    Ok(warnings)
}
