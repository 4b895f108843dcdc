//! The scripts, and the reply that each of them reads.
//!
//! The first line of a reply is `words`, `prefixes` or `files`. Each further line is a candidate.

use crate::position::{Candidate, Candidates};

const MAX_CANDIDATES: usize = 10_000;

/// A shell that can complete names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
#[allow(missing_docs, reason = "clap would print a comment as help")]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

impl Shell {
    /// The script that sets up completion for `program`.
    pub fn script(self, program: &str) -> String {
        let (template, function) = match self {
            Self::Bash => (include_str!("../scripts/bash"), format!("_{}", program.replace('-', "_"))),
            Self::Zsh => (include_str!("../scripts/zsh"), format!("_{program}")),
            Self::Fish => (include_str!("../scripts/fish"), format!("__fish_{}", program.replace('-', "_"))),
        };
        template.replace("@PROGRAM@", program).replace("@FUNCTION@", &function)
    }

    /// `kept` is the beginning of the word that bash does not replace.
    pub(crate) fn reply(self, candidates: &Candidates, kept: &str, is_quoted: bool) -> String {
        if candidates.are_files {
            return "files\n".to_owned();
        }
        let mut reply = String::from(if candidates.are_prefixes { "prefixes\n" } else { "words\n" });
        // The names of some kinds, such as Roles, can have almost any character.
        let printable = candidates.list.iter().filter(|candidate| !candidate.word.contains(char::is_control));
        for line in printable.filter_map(|candidate| self.line(candidate, kept, is_quoted)).take(MAX_CANDIDATES) {
            reply.push_str(&line);
            reply.push('\n');
        }
        reply
    }

    fn line(self, Candidate { word, help }: &Candidate, kept: &str, is_quoted: bool) -> Option<String> {
        let help = help.lines().next().unwrap_or_default();
        match self {
            // Only bash inserts a candidate without quoting it.
            Self::Bash if is_quoted => {
                word.strip_prefix(kept).filter(|rest| rest.chars().all(is_plain)).map(Into::into)
            }
            Self::Bash => Some(escape(word.strip_prefix(kept)?, |c| !is_plain(c))),
            Self::Zsh if help.is_empty() => Some(escape(word, |c| matches!(c, ':' | '\\'))),
            Self::Zsh => Some(format!("{}:{help}", escape(word, |c| matches!(c, ':' | '\\')))),
            // fish leaves a leading tilde unquoted.
            Self::Fish if word.starts_with('~') => None,
            Self::Fish => Some(format!("{word}\t{help}")),
        }
    }
}

fn is_plain(c: char) -> bool {
    c.is_alphanumeric() || "-_./:=,@+%".contains(c)
}

fn escape(word: &str, is_special: impl Fn(char) -> bool) -> String {
    let mut escaped = String::new();
    for c in word.chars() {
        if is_special(c) {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}
