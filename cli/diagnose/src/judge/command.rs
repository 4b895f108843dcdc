//! Mistakes in `command` and `args`, other than a program that cannot be executed.

use super::program;
use super::suspect::Suspect;
use crate::report::{Code, Finding, Reason};
use crate::text::mentions;

const SHELLS: [&str; 5] = ["sh", "bash", "ash", "dash", "zsh"];
const OPERATORS: [&str; 7] = ["&&", "||", "|", ">", ">>", "<", "2>&1"];
/// Servers that detach unless an argument keeps them in the foreground.
const FOREGROUND_FLAGS: [(&str, &str); 6] = [
    ("nginx", "-g 'daemon off;'"),
    ("httpd", "-f for BusyBox or -DFOREGROUND for Apache"),
    ("apachectl", "-DFOREGROUND"),
    ("crond", "-f"),
    ("cron", "-f"),
    ("sshd", "-D"),
];

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

pub(super) fn has_shell(words: &[&str]) -> bool {
    words.iter().any(|word| SHELLS.contains(&base_name(word)))
}

/// The script after `sh -c`, and the words after it.
fn script<'w, 'a>(words: &'w [&'a str]) -> Option<(&'a str, &'w [&'a str])> {
    match words {
        [shell, flags, script, rest @ ..] if has_shell(&[shell]) && flags.starts_with('-') && flags.ends_with('c') => {
            if *script == "--" {
                rest.split_first().map(|(script, rest)| (*script, rest))
            } else {
                Some((script, rest))
            }
        }
        _ => None,
    }
}

/// For a container's command or a probe's, which has failed. `subject` names it.
pub(super) fn shell_mistake(words: &[&str], subject: &str, reason: Reason) -> Option<Finding> {
    if let Some((script, rest)) = script(words) {
        let uses_parameters = ["$0", "$1", "$@", "$*", "${0", "${1", "${@"].iter().any(|name| script.contains(name));
        if rest.is_empty() || uses_parameters {
            return None;
        }
        let cause = format!(
            "the shell of {subject} runs only the first string after -c, and ignores the {} after it",
            rest.len()
        );
        return Some(
            Finding::new(reason, cause, "put the whole script in one string after -c").code(Code::SplitScript),
        );
    }
    if let [shell, line] = words
        && has_shell(&[shell])
        && line.contains(' ')
    {
        let cause = format!("the shell of {subject} gets its script without a separate -c, so it does not run it");
        return Some(Finding::new(reason, cause, "write [sh, -c, SCRIPT]").code(Code::NeedsShell));
    }
    let operator = words.iter().find(|word| OPERATORS.contains(word)).filter(|_| !has_shell(words))?;
    let cause = format!("{subject} runs without a shell, so its program gets {operator:?} as an argument");
    Some(Finding::new(reason, cause, "run the line in a shell: [sh, -c, LINE]").code(Code::NeedsShell))
}

pub(super) fn malformed(container: &Suspect<'_>) -> Option<Finding> {
    let (words, subject) = (container.words(), format!("container {:?}", container.name));
    if let Some(finding) = shell_mistake(&words, &subject, Reason::Crash) {
        return Some(finding);
    }
    let line = container.logged(&["no such file"]).filter(|_| !has_shell(&words))?;
    let pattern = words.iter().find(|word| (word.contains('*') || word.starts_with("~/")) && line.contains(**word))?;
    let cause = format!("{subject} runs without a shell, so nothing expands {pattern:?}");
    Some(Finding::new(Reason::Crash, cause, "run the line in a shell: [sh, -c, LINE]").code(Code::NeedsShell))
}

pub(super) fn without_program(container: &Suspect<'_>) -> Option<Finding> {
    let image = container.facts()?.image.as_ref()?;
    let is_known = !program::inspect(container.cx, container.pod)?.history_only;
    let has_none = is_known && container.words().is_empty() && image.entrypoint.is_empty() && image.cmd.is_empty();
    let cause = format!("neither container {:?} nor its image has a command", container.name);
    has_none.then(|| Finding::new(Reason::CannotStart, cause, "set the container's command"))
}

/// The program complains about its arguments.
pub(super) fn rejected(container: &Suspect<'_>) -> Option<Finding> {
    const COMPLAINTS: [&str; 10] = [
        "usage:",
        "invalid option",
        "illegal option",
        "unrecognized option",
        "unrecognized argument",
        "unknown option",
        "unknown flag",
        "unknown command",
        "flag provided but not defined",
        "invalid number",
    ];
    let (words, name) = (container.words(), container.name);
    let finding = |cause: String, fix: &str| Finding::new(Reason::Crash, cause, fix).likely();
    let flags = words.iter().filter(|word| word.starts_with('-') && !has_shell(&words));
    if let Some((flag, _)) = flags.filter_map(|word| word.split_once(' ')).find(|(flag, _)| !flag.contains('=')) {
        let cause = format!("container {name:?} passes {flag} and what follows it as one argument");
        return Some(finding(cause, "make each word a separate item of args"));
    }
    let line = container.log.iter().find(|line| !words.is_empty() && mentions(line, &COMPLAINTS))?;
    let image = container.facts().and_then(|facts| facts.image.as_ref());
    let found = match image.filter(|image| !image.entrypoint.is_empty() && container.spec.command.is_none()) {
        Some(image) if has_shell(&words[..1]) || base_name(words[0]) == base_name(&image.entrypoint) => {
            let cause = format!("the args of container {name:?} go to the image's entrypoint {}", image.entrypoint);
            finding(cause, "use command instead of args to replace the entrypoint")
        }
        _ => finding(format!("the program of container {name:?} rejects its arguments"), "correct command and args"),
    };
    Some(found.with([line.clone()]))
}

pub(super) fn exits_at_once(container: &Suspect<'_>) -> Finding {
    let words = container.words();
    let image = container.facts().and_then(|facts| facts.image.as_ref());
    let default = image.map_or("", |image| if image.entrypoint.is_empty() { &image.cmd } else { &image.entrypoint });
    let line = script(&words).map_or(words.first().copied().unwrap_or(default), |(script, _)| script.trim());
    let last_command = line.rsplit([';', '\n', '&']).next().unwrap_or(line);
    let program = base_name(last_command.split_whitespace().next().unwrap_or_default());
    let fix = if line.ends_with('&') {
        "keep its program in the foreground: remove the & at the end of the script, or add `wait`".to_owned()
    } else if let Some((_, flag)) = FOREGROUND_FLAGS.iter().find(|(server, _)| *server == program) {
        format!("keep {program} in the foreground, with {flag}")
    } else if words.len() <= 1 && has_shell(&[program]) {
        "a shell without input exits: give it a command that stays in the foreground, or set stdin and tty".to_owned()
    } else {
        "keep its program in the foreground. For a task that ends, use a Job or an init container".to_owned()
    };
    let replaced = container.spec.command.is_some() && !default.is_empty();
    let cause = format!("container {:?} exits with code 0, but is expected to keep running", container.name);
    let note = replaced.then(|| format!("its command replaces the image's own, which starts {default}"));
    Finding::new(Reason::Crash, cause, fix).code(Code::ExitsAtOnce).with(note)
}

/// Evidence that the command is not meant to end.
pub(super) fn runs_forever(container: &Suspect<'_>) -> Option<String> {
    let line = container.words().join(" ");
    let idiom =
        ["sleep inf", "tail -f", "tail -F", "while true", "while :"].into_iter().find(|idiom| line.contains(idiom))?;
    (!line.contains("break") && !line.contains("exit")).then(|| format!("its command has `{idiom}`, which never ends"))
}
