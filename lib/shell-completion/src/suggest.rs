//! Suggestions for mistyped words.

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::position::Parsed;

/// Longer words are no typos.
const MAX_WORD_BYTES: usize = 64;

/// The known word that is one edit away, or two for a long word. Swapping two letters is one edit.
pub fn closest<S: AsRef<str>>(typed: &str, known: impl IntoIterator<Item = S>) -> Option<S> {
    if typed.len() > MAX_WORD_BYTES {
        return None;
    }
    let typed = typed.to_lowercase();
    let limit = if typed.len() < 6 { 1 } else { 2 };
    let scored = known.into_iter().map(|word| (strsim::osa_distance(&typed, word.as_ref()), word));
    let near = scored.filter(|(distance, word)| *distance <= limit && *distance < word.as_ref().len());
    // Among equals, prefer the word that has the same letters.
    let same_letters = |word: &str| typed.chars().all(|c| word.contains(c));
    near.min_by_key(|(distance, word)| (*distance, !same_letters(word.as_ref()))).map(|(_, word)| word)
}

/// Improves the error for an unknown subcommand. clap's own suggestions miss short words such as `gte`, and commands
/// at another level. `elsewhere` gives the command line for a first word that means something to the program.
pub fn with_suggestion(
    mut error: clap::Error,
    mut root: Command,
    args: impl IntoIterator<Item = std::ffi::OsString>,
    elsewhere: impl FnOnce(&str) -> Option<String>,
) -> clap::Error {
    let typed = match (error.kind(), error.get(ContextKind::InvalidSubcommand)) {
        (ErrorKind::InvalidSubcommand, Some(ContextValue::String(typed))) => typed.clone(),
        _ => return error,
    };
    root.build();
    let words: Vec<String> = args.into_iter().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect();
    let command = Parsed::new(&root, &words).command;
    let name_of = |command: &Command| command.get_bin_name().unwrap_or(command.get_name()).to_owned();

    let nested = subcommands(command).flat_map(subcommands).filter(|nested| nested.get_name() == typed);
    let mut suggestions: Vec<String> = nested.map(name_of).collect();
    if std::ptr::eq(command, &root) {
        suggestions.splice(0..0, elsewhere(&typed));
    }
    let similar = closest(&typed, subcommands(command).map(Command::get_name));
    suggestions.extend(similar.map(|name| format!("{} {name}", name_of(command))));
    if !suggestions.is_empty() {
        let tip = format!("did you mean '{}'?", suggestions.join("' or '"));
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}
