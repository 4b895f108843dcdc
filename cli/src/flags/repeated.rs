//! Flags that take one value, and are given several. The last one counts, as in kubectl, so that a shell alias can be
//! overridden. That must not go unnoticed where it decides what is deleted or replaced.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};

use crate::error::CliError;

pub(super) const DESTRUCTIVE_COMMANDS: [&str; 14] = [
    "apply",
    "replace",
    "delete",
    "drain",
    "rollout undo",
    "image remove",
    "volume import",
    "volume abandon",
    "volume undelete",
    "volume purge",
    "cluster remove",
    "cluster replace",
    "cluster restore",
    "cluster restore-cancel",
];
/// A repetition of these reads as a list, of which only one would be restored.
const REFUSED: [&str; 2] = ["only-namespace", "as"];
const WARNED: [&str; 7] =
    ["config", "context", "namespace", "selector", "field-selector", "pod-selector", "to-revision"];

/// `words` is a command line that clap has accepted. Returns a warning for each flag whose earlier values are ignored.
pub(super) fn check(program: &Command, words: &[OsString]) -> Result<Vec<String>, CliError> {
    let (path, values) = single_values(program, words);
    let mut warnings = Vec::new();
    if !DESTRUCTIVE_COMMANDS.contains(&path.as_str()) {
        return Ok(warnings);
    }
    for (flag, values) in values {
        let Some(last) = values.last().filter(|last| values.iter().any(|value| value != *last)) else { continue };
        if REFUSED.contains(&flag) {
            return Err(CliError::Usage(format!("--{flag} takes one value; run the command once for each")));
        }
        if WARNED.contains(&flag) {
            warnings.push(format!("--{flag} is given more than once; only the last value, {last:?}, counts"));
        }
    }
    Ok(warnings)
}

/// The command's path, and all values of its single-valued flags by long name. clap keeps only the last.
fn single_values<'c>(mut command: &'c Command, words: &[OsString]) -> (String, BTreeMap<&'c str, Vec<String>>) {
    let (mut path, mut values) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    let mut known: Vec<&Arg> = command.get_arguments().collect();
    let mut words = words.iter().skip(1).map(|word| word.to_string_lossy()).take_while(|word| word != "--");
    while let Some(word) = words.next() {
        if let Some(chosen) = command.find_subcommand(&*word) {
            known.retain(|arg| arg.is_global_set());
            known.extend(chosen.get_arguments());
            path.push(chosen.get_name());
            command = chosen;
        } else if let Some((arg, attached)) = option(&known, &word) {
            let value = match attached {
                None if !arg.is_require_equals_set() => words.next().map(String::from),
                attached => attached.map(str::to_owned),
            };
            if let (Some(long), ArgAction::Set) = (arg.get_long(), arg.get_action()) {
                values.entry(long).or_default().extend(value);
            }
        }
    }
    (path.join(" "), values)
}

/// The flag with a value that a word names, and that value if it is in the same word: `--name=a`, `-na`, `-Al=a`.
fn option<'c, 'w>(known: &[&'c Arg], word: &'w str) -> Option<(&'c Arg, Option<&'w str>)> {
    let options = || known.iter().copied().filter(|arg| arg.get_action().takes_values());
    if let Some(long) = word.strip_prefix("--") {
        let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value)));
        return Some((options().find(|arg| arg.get_long() == Some(name))?, value));
    }
    let shorts = word.strip_prefix('-')?;
    shorts.char_indices().find_map(|(at, short)| {
        let arg = options().find(|arg| arg.get_short() == Some(short))?;
        let rest = &shorts[at + short.len_utf8()..];
        Some((arg, (!rest.is_empty()).then(|| rest.strip_prefix('=').unwrap_or(rest))))
    })
}
