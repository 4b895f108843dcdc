//! Shell completion and suggestions for `trellis` and `trellis-lab`.
//!
//! A shell's script passes the command line to `PROGRAM __complete SHELL LINE`. Commands, flags and fixed values come
//! from the clap definition, and names from a function that the program supplies. clap's own dynamic completion is
//! unstable, and does not tell that function the rest of the line, such as the namespace.
#![forbid(unsafe_code)]

mod line;
mod position;
mod shell;
mod suggest;
#[cfg(test)]
mod tests;

use std::io::Write;

use clap::{Command, ValueEnum};

pub use self::position::Position;
pub use self::shell::Shell;
pub use self::suggest::{closest, with_suggestion};

/// Longer lines get no candidates.
const MAX_LINE_BYTES: usize = 64 << 10;

/// What an argument can be. Names that do not start with [`Position::partial`] are dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Values {
    /// Whole words.
    Words(Vec<String>),
    /// Beginnings of a word, such as `pod/`, after which the shell adds no space.
    Prefixes(Vec<String>),
    /// The shell completes a path.
    Files,
}

impl Values {
    /// No candidates.
    pub const NONE: Self = Self::Words(Vec::new());

    /// These words, each after `prefix`.
    pub fn after(prefix: &str, words: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        Self::Words(words.into_iter().map(|word| format!("{prefix}{}", word.as_ref())).collect())
    }
}

/// If a completion script started this process, prints the candidates and returns `true`. It reports no error,
/// because that would garble the user's command line.
pub fn answer(command: impl FnOnce() -> Command, values: impl FnOnce(&Position<'_>) -> Values) -> bool {
    let mut args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    if args.next().as_deref() != Some("__complete") {
        return false;
    }
    let shell = args.next().and_then(|name| Shell::from_str(&name, false).ok());
    if let (Some(shell), Some(line)) = (shell, args.next().filter(|line| line.len() <= MAX_LINE_BYTES)) {
        let reply = reply(command(), shell, &line, args.next().as_deref(), values);
        let _ = std::io::stdout().write_all(reply.as_bytes());
    }
    true
}

/// `replaced` is the end of the line that bash will replace. It is less than a word if that has a `:` or `=`.
fn reply(
    mut command: Command,
    shell: Shell,
    line: &str,
    replaced: Option<&str>,
    values: impl FnOnce(&Position<'_>) -> Values,
) -> String {
    command.build();
    let words = line::Line::parse(line);
    let candidates = position::candidates(&command, &words, values);
    let kept = replaced.and_then(|replaced| line.strip_suffix(replaced)).map(|kept| line::Line::parse(kept).partial);
    shell.reply(&candidates, &kept.unwrap_or_default(), words.is_quoted)
}
