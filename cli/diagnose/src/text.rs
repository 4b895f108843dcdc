//! Lists, quoting and near matches for the text of findings.

use crate::object::Labels;

/// Longer names are not compared, because the cost is quadratic.
const MAX_NAME_BYTES: usize = 320;

/// Up to ten names, or `none`.
pub(crate) fn some_of(names: impl IntoIterator<Item = impl ToString>) -> String {
    let names: Vec<String> = names.into_iter().map(|name| name.to_string()).collect();
    match names.len() {
        0 => "none".to_owned(),
        1..=10 => names.join(", "),
        all => format!("{} and {} more", names[..10].join(", "), all - 10),
    }
}

/// Whether the character could start a line, or change how the rest of its line looks.
pub(crate) fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// One shell word of a command that is shown to the user.
///
/// It has no control character, which `shlex` would pass to the terminal, and no backtick that would end the command in
/// a fix.
pub fn quoted(word: &str) -> String {
    if !word.contains(|c| c == '`' || is_unprintable(c))
        && let Ok(quoted) = shlex::try_quote(word)
    {
        return quoted.into_owned();
    }
    // With no quote inside, it is one word also for a shell that lacks $'...'.
    let escape = |byte: u8| match byte {
        b' '..=b'~' if !b"'`\\".contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\{byte:03o}"),
    };
    format!("$'{}'", word.bytes().map(escape).collect::<String>())
}

/// Like [`quoted`], and never an option.
pub(crate) fn quoted_path(path: &str) -> String {
    if path.starts_with('-') { quoted(&format!("./{path}")) } else { quoted(path) }
}

/// As in `app=web,tier=front`.
pub(crate) fn labels_text(labels: &Labels) -> String {
    let pairs: Vec<String> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    if pairs.is_empty() { "none".to_owned() } else { pairs.join(",") }
}

/// The other name that `wanted` was probably meant to be: it differs by a typo, in case or separators, or by added
/// words, as `db` and `shop-db` do.
pub(crate) fn near_match<'n>(wanted: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let normal = |name: &str| name.to_ascii_lowercase().replace(['_', '.', '/'], "-");
    let extends = |long: &str, short: &str| format!("-{long}-").contains(&format!("-{short}-"));
    let ours = normal(wanted);
    let distance = |name: &'n str| {
        if name == wanted || name.len().max(wanted.len()) > MAX_NAME_BYTES {
            return None;
        }
        let theirs = normal(name);
        let edits = strsim::osa_distance(&ours, &theirs);
        let allowed = match ours.len().min(theirs.len()) {
            0..=2 => 0,
            3..=7 => 1,
            _ => 2,
        };
        (edits <= allowed || extends(&ours, &theirs) || extends(&theirs, &ours)).then_some((edits, name))
    };
    names.into_iter().filter_map(distance).min().map(|(_, name)| name)
}

/// Whether a line of an application's log has one of these lower-case phrases.
pub(crate) fn mentions(line: &str, phrases: &[&str]) -> bool {
    let line = line.to_ascii_lowercase();
    phrases.iter().any(|phrase| line.contains(phrase))
}

/// The last of the lines that report the most severe kind of error.
pub(crate) fn most_relevant_error<'l>(log: impl DoubleEndedIterator<Item = &'l str> + Clone) -> Option<&'l str> {
    const BY_SEVERITY: [&[&str]; 3] = [
        &["fatal", "panic:", "panicked", "[emerg]", "critical", "caused by:"],
        &["error", "exception"],
        &[
            "fail",
            "cannot",
            "can't",
            "could not",
            "unable",
            "invalid",
            "denied",
            "refused",
            "no such",
            "not found",
            "unknown",
        ],
    ];
    const UNINFORMATIVE: [&str; 8] =
        ["warn", "[info]", " info ", "=info", "\"info\"", " 0 errors", "] aborting", "complete log of this run"];
    // Indented lines are usually source code or usage.
    let candidates = log.filter(|line| !line.starts_with(char::is_whitespace) && !mentions(line, &UNINFORMATIVE));
    BY_SEVERITY.iter().find_map(|words| candidates.clone().rfind(|line| mentions(line, words)))
}

/// Removes the ANSI color sequences from a log line.
pub(crate) fn without_colors(line: &str) -> String {
    let mut parts = line.split("\x1b[");
    let first = parts.next();
    first.into_iter().chain(parts.map(|part| part.split_once('m').map_or(part, |(_, rest)| rest))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_back() {
        for word in ["db", "", "a b", "db; echo x", "it's", "$(echo x)", "`echo x`", "a\n'b\\7", "*", "~", "é\u{2028}"]
        {
            let script = format!("printf '<%s>' {}", quoted(word));
            assert!(!script.contains(['`', '\n']), "{script}");
            let output = std::process::Command::new("bash").args(["-c", &script]).output().expect("bash runs");
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("<{word}>"));
        }
        assert_eq!(["/data/a", "-R"].map(quoted_path), ["/data/a", "./-R"]);
    }

    #[test]
    fn only_plausible_names_are_suggested() {
        let names = ["web", "shop-db", "DB_PASSWORD", "settings", "mq"];
        for (wanted, found) in [("wbe", "web"), ("db", "shop-db"), ("db-password", "DB_PASSWORD"), ("web-svc", "web")] {
            assert_eq!(near_match(wanted, names), Some(found));
        }
        for wanted in ["web", "api", "mx", "secrets", ""] {
            assert_eq!(near_match(wanted, names), None, "{wanted}");
        }
    }
}
