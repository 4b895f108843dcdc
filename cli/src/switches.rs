//! Switches as scripts write them for kubectl: `--all=true` is `--all`, and `--all=false` is nothing. clap would
//! take them if each switch had an optional value, and then each verb's help would say so of each of them.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};

/// A command line as clap takes it. What is no switch of the chosen verb stays as it is, for clap to refuse.
pub(crate) fn plain(mut command: &Command, mut words: Vec<OsString>) -> Vec<OsString> {
    // What follows belongs to another program.
    let end = words.iter().position(|w| w == "--").unwrap_or(words.len());
    let others = words.split_off(end);
    hoist_create_type(command, &mut words);
    let mut known: Vec<&Arg> = command.get_arguments().collect();
    let mut out: Vec<OsString> = Vec::with_capacity(words.len() + others.len());
    // The first word is this program's name: as little a verb or a switch as an option's value.
    let mut is_value = true;
    for word in words {
        let text = word.to_str().filter(|_| !is_value).unwrap_or_default();
        is_value = known.iter().any(|a| takes_the_next(a, text));
        if let Some(chosen) = command.find_subcommand(text) {
            known.retain(|a| a.is_global_set());
            known.extend(chosen.get_arguments());
            command = chosen;
        }
        match switch(&known, text) {
            Some((name, true)) => out.push(name.into()),
            // The last one counts.
            Some((name, false)) => out.retain(|w| w != name),
            None => out.push(word),
        }
    }
    out.extend(others);
    out
}

/// `create` takes its type by any of the kind's names, and after the type's own flags. This moves the type to where
/// clap expects a subcommand.
fn hoist_create_type(root: &Command, words: &mut Vec<OsString>) {
    let first_operand = |words: &[OsString], from: usize, known: &[&Arg]| {
        let mut is_value = false;
        (from..words.len()).find(|i| {
            let (text, skip) = (words[*i].to_str().unwrap_or_default(), is_value);
            is_value = !skip && known.iter().any(|a| takes_the_next(a, text));
            !skip && !text.starts_with('-')
        })
    };
    let mut known: Vec<&Arg> = root.get_arguments().collect();
    let verb = first_operand(words, 1, &known).filter(|at| words[*at] == "create");
    let (Some(verb), Some(create)) = (verb, root.find_subcommand("create")) else { return };
    known.extend(create.get_arguments().chain(create.get_subcommands().flat_map(Command::get_arguments)));
    let Some(at) = first_operand(words, verb + 1, &known) else { return };
    let Ok(kind) = crate::kinds::builtin::all().named(words[at].to_str().unwrap_or_default()) else { return };
    let name = kind.name().to_ascii_lowercase();
    if create.find_subcommand(&name).is_some() {
        words.remove(at);
        words.insert(verb + 1, name.into());
    }
}

/// The switch of a word such as `--all=true`, and whether it is on.
fn switch<'w>(known: &[&Arg], word: &'w str) -> Option<(&'w str, bool)> {
    let (name, on) = word.split_once('=')?;
    let long = name.strip_prefix("--")?;
    let is_switch = |a: &&Arg| a.get_long() == Some(long) && matches!(a.get_action(), ArgAction::SetTrue);
    let on = on.parse::<bool>().ok()?;
    known.iter().any(is_switch).then_some((name, on))
}

/// Whether the word is this option, with its value in the next word.
fn takes_the_next(arg: &Arg, word: &str) -> bool {
    let long = word.strip_prefix("--").is_some_and(|w| arg.get_long() == Some(w));
    let short = word.strip_prefix('-').is_some_and(|w| arg.get_short().is_some_and(|s| w.chars().eq([s])));
    (long || short) && arg.get_action().takes_values() && !arg.is_require_equals_set()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::ffi::OsStringExt;

    #[test]
    fn switches_with_a_value_are_written_as_clap_takes_them() {
        let command = crate::cli::command();
        for (typed, want) in [
            ("delete -f x --ignore-not-found=true", "delete -f x --ignore-not-found"),
            ("label pod a b=c --overwrite=true", "label pod a b=c --overwrite"),
            ("drain n1 --ignore-daemonsets=true --force=false", "drain n1 --ignore-daemonsets"),
            ("image import a.tar --all-nodes=true", "image import a.tar --all-nodes"),
            ("image import - --all-nodes=true", "image import - --all-nodes"),
            ("delete pods --all=false", "delete pods"),
            ("delete pods --all --all=false", "delete pods"),
            ("delete pods --all=false --all=true", "delete pods --all"),
            // The namespace is no verb.
            ("-n delete get pods --watch=true", "-n delete get pods --watch"),
            ("-n delete get pods --all=true", "-n delete get pods --all=true"),
            // Neither true nor false, a value of its own, another verb's switch, an option's value.
            ("delete pods --all=yes", "delete pods --all=yes"),
            ("delete pod a --wait=false", "delete pod a --wait=false"),
            ("create -f x --all=true", "create -f x --all=true"),
            ("get pods -l --watch=true", "get pods -l --watch=true"),
            ("exec a --stdin=true -- b --stdin=true", "exec a --stdin -- b --stdin=true"),
        ] {
            let words = |line: &str| -> Vec<OsString> {
                ["trellis"].into_iter().chain(line.split(' ')).map(OsString::from).collect()
            };
            assert_eq!(plain(&command, words(typed)), words(want), "{typed}");
        }
        let foreign = vec!["trellis".into(), "delete".into(), OsString::from_vec(b"--all=true\xff".to_vec())];
        assert_eq!(plain(&command, foreign.clone()), foreign);
    }
}
