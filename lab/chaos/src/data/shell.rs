//! What can be known of a shell command without running it. In doubt, nothing is concluded.

use std::mem;

/// They precede a program.
const PREFIXES: [&str; 6] = ["do", "then", "while", "until", "!", "exec"];
/// The rest of such a command names no program.
const NO_PROGRAMS: [&str; 2] = ["for", "done"];
/// After these, a program may be optional, newly installed, or found elsewhere.
const UNPREDICTABLE: &str =
    "if case function { command type which . source export eval alias apk apt apt-get dnf yum pip npm";
/// These expand a variable that was quoted for them.
const INTERPRETERS: [&str; 8] = ["sh", "ash", "bash", "dash", "zsh", "eval", "envsubst", "su"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    None,
    Single,
    Double,
}

/// Each character with its quoting. A quotation mark counts as quoted, and an escaped character as single-quoted.
fn characters(script: &str) -> Vec<(char, Quoting)> {
    let mut all = Vec::new();
    let mut quoting = Quoting::None;
    let mut rest = script.chars();
    while let Some(character) = rest.next() {
        let before = quoting;
        quoting = match (quoting, character) {
            (Quoting::None | Quoting::Double, '\\') => {
                all.extend(rest.next().filter(|next| *next != '\n').map(|next| (next, Quoting::Single)));
                continue;
            }
            (Quoting::None, '\'') => Quoting::Single,
            (Quoting::None, '"') => Quoting::Double,
            (Quoting::Single, '\'') | (Quoting::Double, '"') => Quoting::None,
            _ => quoting,
        };
        all.push((character, if quoting == Quoting::None { before } else { quoting }));
    }
    all
}

/// The words of each command, up to the first construct that is not a plain list or pipeline.
fn simple_commands(script: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word = String::new();
    let mut previous = ' ';
    for (character, quoting) in characters(script) {
        let is_bare = quoting == Quoting::None;
        let is_substitution = quoting != Quoting::Single && (character == '`' || (previous, character) == ('$', '('));
        let is_compound = matches!((previous, character), (_, '(' | '#') | ('|', '|') | ('<', '<'));
        if is_substitution || (is_bare && is_compound) {
            // The word may be the name of a function, with or without a space before its parentheses.
            if character == '(' && !is_substitution {
                words.clear();
            }
            word.clear();
            break;
        }
        let is_redirection = matches!(previous, '>' | '<');
        let ends_command = is_bare && matches!(character, ';' | '\n' | '|' | '&') && !is_redirection;
        if ends_command || (is_bare && character.is_whitespace()) {
            words.extend((!word.is_empty()).then(|| mem::take(&mut word)));
        } else {
            word.push(character);
        }
        if ends_command {
            commands.push(mem::take(&mut words));
        }
        previous = character;
    }
    words.extend((!word.is_empty()).then_some(word));
    commands.push(words);
    commands
}

/// Programs without which the script cannot work.
pub(crate) fn programs(script: &str) -> Vec<String> {
    let mut programs = Vec::new();
    for words in simple_commands(script) {
        if words.iter().any(|word| word.starts_with("PATH=")) {
            break;
        }
        let mut rest = words.into_iter().filter(|word| !word.contains('=') && !PREFIXES.contains(&word.as_str()));
        let Some(word) = rest.next() else { continue };
        if UNPREDICTABLE.split(' ').any(|known| known == word) {
            break;
        }
        let is_literal = word.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        // An earlier command may have created the file, or changed the directory.
        let may_be_new = word.contains('/') && !programs.is_empty();
        if is_literal && !may_be_new && !NO_PROGRAMS.contains(&word.as_str()) {
            programs.push(word);
        }
    }
    programs
}

/// Whether quotation marks keep the shell from expanding any `$VALUE` of the script.
pub(crate) fn quotes_value(script: &str) -> bool {
    let mut words = script.split(|c: char| !c.is_ascii_alphanumeric());
    if words.any(|word| INTERPRETERS.contains(&word)) || script.contains("$(") || script.contains("<<") {
        return false;
    }
    let expanded: String =
        characters(script).into_iter().filter(|(_, quoting)| *quoting != Quoting::Single).map(|(c, _)| c).collect();
    let has_value = |text: &str| text.contains("$VALUE") || text.contains("${VALUE");
    has_value(script) && !has_value(&expanded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_programs_that_must_exist_are_listed() {
        for (script, expected) in [
            ("A=1 curl 'a;b' 2>&1 | jq . && echo \"a|b\"; ./new", "curl jq echo"),
            ("./save.sh $VALUE", "./save.sh"),
            ("for i in 0 1; do vault \\\n status; done", "vault"),
            ("wget a || curl a", "wget"),
            ("wget \"$(other \"a;b\")\"; later", "wget"),
            ("f() { a; }; f", ""),
            ("f () { a; }; f", ""),
            ("apk add curl && curl a", ""),
            ("PATH=/app save", ""),
            ("$CLIENT a; cat <<END\nword\nEND", "cat"),
        ] {
            assert_eq!(programs(script).join(" "), expected, "{script}");
        }
    }

    #[test]
    fn a_value_in_single_quotes_is_not_expanded() {
        assert!(quotes_value("wget 'http://a/?$VALUE'") && quotes_value("echo \\$VALUE"));
        for script in ["psql -c \"INSERT ('$VALUE')\"", "sh -c 'echo $VALUE'", "post '\"'$VALUE'\"'", "list"] {
            assert!(!quotes_value(script), "{script}");
        }
    }
}
