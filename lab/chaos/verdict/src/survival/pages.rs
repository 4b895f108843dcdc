//! Compares a page with its healthy version, and judges a difference.

use std::{collections::BTreeSet, ops::Range};

use super::{Cause, Finding, Judge, KillOutcome, damage::Symptom, select};
use crate::{
    outcome::Status,
    run::{Moment, PageChange},
};

const MAX_EXCERPT_CHARS: usize = 160;

/// What may differ between two versions of a page: the order of its words, and those that have a digit or are a name.
pub struct Comparison {
    /// Of the Pods and the nodes, each split at its dots.
    names: BTreeSet<String>,
    /// Set if the test itself writes to the application.
    pub allows_additions: bool,
}

/// `text` is `None` for a word that may differ.
struct Word<'a> {
    text: Option<&'a str>,
    span: Range<usize>,
}

impl Comparison {
    pub fn new<'n>(names: impl Iterator<Item = &'n str>) -> Self {
        Self { names: names.flat_map(|name| name.split('.')).map(str::to_owned).collect(), allows_additions: false }
    }

    /// `None` if they are the same page.
    pub fn difference(&self, before: &str, after: &str) -> Option<String> {
        let old = self.words(before);
        let new = self.words(after);
        if is_subset(&old, &new) && (self.allows_additions || old.len() == new.len()) {
            return None;
        }
        let is_same = |(a, b): &(&Word<'_>, &Word<'_>)| a.text == b.text;
        let head = old.iter().zip(&new).take_while(is_same).count();
        let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(is_same).count();
        let removed = excerpt(before, &old[head..old.len() - tail]);
        let added = excerpt(after, &new[head..new.len() - tail]);
        Some(format!("where it had {removed}, it has {added}"))
    }

    fn words<'p>(&self, page: &'p str) -> Vec<Word<'p>> {
        let is_separator = |c: char| !c.is_alphanumeric() && c != '-' && c != '_';
        let mut words = Vec::new();
        let mut start = 0;
        for piece in page.split_inclusive(is_separator) {
            let word = piece.strip_suffix(is_separator).unwrap_or(piece);
            if !word.is_empty() {
                let may_differ = word.chars().any(char::is_numeric) || self.names.contains(word);
                words.push(Word { text: (!may_differ).then_some(word), span: start..start + word.len() });
            }
            start += piece.len();
        }
        words
    }
}

/// Whether `all` has each word of `some`, and at least as often.
fn is_subset(some: &[Word<'_>], all: &[Word<'_>]) -> bool {
    let mut all = sorted(all).into_iter();
    sorted(some).into_iter().all(|word| all.any(|other| other == word))
}

fn sorted<'p>(words: &[Word<'p>]) -> Vec<Option<&'p str>> {
    let mut texts = Vec::from_iter(words.iter().map(|word| word.text));
    texts.sort_unstable();
    texts
}

fn excerpt(page: &str, words: &[Word<'_>]) -> String {
    let (Some(first), Some(last)) = (words.first(), words.last()) else { return "nothing".to_owned() };
    let mut text = Vec::from_iter(page[first.span.start..last.span.end].split_whitespace()).join(" ");
    if let Some((end, _)) = text.char_indices().nth(MAX_EXCERPT_CHARS) {
        // The report masks a password only if it is whole.
        text.truncate(text[..end].rfind(' ').unwrap_or(0));
        text += "...";
    }
    format!("{text:?}")
}

impl<'a> Judge<'a> {
    pub(super) fn page_changes(&self) -> impl Iterator<Item = &'a PageChange> {
        self.run.pages.changes.iter().filter(|change| change.fault == self.index)
    }

    pub(super) fn page(&self, change: &PageChange) -> Finding<'a> {
        let check = &self.run.checks[change.check];
        let hit = select(&self.impacts, |impact| check.dependencies.contains(&impact.workload));
        let (name, difference) = (&check.spec.name, &change.difference);
        let mut is_accepted = self.rules.accepted_pages.contains(&change.check);
        let finding = match change.moment {
            Moment::AfterReturn => self.change(&hit, Symptom::Content, format!("{name} has changed: {difference}.")),
            Moment::WhileOff => {
                let suspects = self.suspects(&hit);
                is_accepted |= self.are_accepted(&suspects);
                let evidence = format!("{name} was different while the node was off: {difference}.");
                let finding = Finding { evidence, ..Finding::new(KillOutcome::DownUntilReturned, Status::Failed) };
                finding.blaming(suspects, Cause::of_hit)
            }
        };
        if is_accepted { finding.accept() } else { finding }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn comparison() -> Comparison {
        Comparison::new(["web-xkqpz", "web-bcdfg", "alpha.example", "beta.example"].into_iter())
    }

    #[test]
    fn names_numbers_and_order_may_differ() {
        for (before, after) in [
            ("pod web-xkqpz on alpha.example at 10.0.0.7", "pod web-bcdfg on beta.example at 10.0.1.12"),
            ("<p id=\"a1-bcde\">Visit 7</p>", "<p  id=\"ffff-9\">Visit 8</p>\n"),
            (r#"["é", "b"]"#, r#"["b", "é"]"#),
            ("", ""),
        ] {
            assert_eq!(comparison().difference(before, after), None, "{before}");
        }
    }

    #[test]
    fn a_difference_quotes_both_versions() {
        for (before, after, expected) in [
            ("my first post\n", "", r#"where it had "my first post", it has nothing"#),
            (
                "<h1>Blog</h1> hello again <hr>",
                "<h1>Blog</h1> empty <hr>",
                r#"where it had "hello again", it has "empty""#,
            ),
            ("[7, 8]", "[]", r#"where it had "7, 8", it has nothing"#),
            ("a a", "a", r#"where it had "a", it has nothing"#),
            ("ok", "ok degraded", r#"where it had nothing, it has "degraded""#),
        ] {
            assert_eq!(comparison().difference(before, after).as_deref(), Some(expected));
        }
        let long = comparison().difference(&"wörd ".repeat(1000), "").unwrap_or_default();
        assert!(long.len() < 300 && long.contains("wörd...\""), "{long}");
    }

    #[test]
    fn the_writes_of_the_test_may_add_to_a_page() {
        let comparison = Comparison { allows_additions: true, ..comparison() };
        assert_eq!(comparison.difference("<li>post", "<li>post<li>v0an1z"), None);
        assert!(comparison.difference("<li>post", "<li>v0an1z<li>v0an2z").is_some());
    }
}
