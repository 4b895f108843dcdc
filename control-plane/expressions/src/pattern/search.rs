//! A Pike VM: it follows all alternatives at once, so a search is linear in the text.

use std::ops::Range;

use regex_syntax::hir::{ClassUnicode, ClassUnicodeRange};

use super::{Assertion, Class, Instruction, Pattern, Table};
use crate::budget::{Budget, Exceeded};

/// The steps that finding the other cases of a character counts as.
const FOLD_STEPS: usize = 8;

/// A position in the program, and where in the text its match began.
#[derive(Clone, Copy)]
struct Thread {
    at: usize,
    start: usize,
}

/// The place between two characters.
#[derive(Clone, Copy)]
struct Position {
    offset: usize,
    before: Option<char>,
    after: Option<char>,
}

impl Position {
    fn new(text: &str, offset: usize) -> Self {
        let (before, after) = text.split_at_checked(offset).unwrap_or_default();
        Self { offset, before: before.chars().next_back(), after: after.chars().next() }
    }

    fn satisfies(self, assertion: Assertion) -> bool {
        let is_word = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric() || c == '_');
        match assertion {
            Assertion::TextStart => self.before.is_none(),
            Assertion::TextEnd => self.after.is_none(),
            Assertion::LineStart => self.before.is_none_or(|c| c == '\n'),
            Assertion::LineEnd => self.after.is_none_or(|c| c == '\n'),
            Assertion::WordBoundary => is_word(self.before) != is_word(self.after),
            Assertion::NotWordBoundary => is_word(self.before) == is_word(self.after),
        }
    }
}

struct Search<'p> {
    program: &'p [Instruction],
    /// For each instruction, the last offset at which a thread reached it.
    reached: Vec<usize>,
    pending: Vec<usize>,
    steps: usize,
}

impl Search<'_> {
    /// Adds the threads that `thread` becomes without consuming a character, the preferred ones first.
    fn add(&mut self, thread: Thread, position: Position, threads: &mut Vec<Thread>) {
        self.pending.push(thread.at);
        while let Some(at) = self.pending.pop() {
            self.steps += 1;
            if std::mem::replace(&mut self.reached[at], position.offset) == position.offset {
                continue;
            }
            let target = |distance: i32| at.wrapping_add_signed(distance as isize);
            match self.program[at] {
                Instruction::Jump(distance) => self.pending.push(target(distance)),
                Instruction::Split(first, second) => self.pending.extend([target(second), target(first)]),
                Instruction::Assert(assertion) if position.satisfies(assertion) => self.pending.push(at + 1),
                Instruction::Assert(_) => {}
                _ => threads.push(Thread { at, ..thread }),
            }
        }
    }
}

impl Pattern {
    pub fn is_match(&self, text: &str, budget: &Budget) -> Result<bool, Exceeded> {
        Ok(self.search(text, 0, Goal::AnyMatch, budget)?.is_some())
    }

    /// The leftmost match that starts at or after `from`.
    pub fn find(&self, text: &str, from: usize, budget: &Budget) -> Result<Option<Range<usize>>, Exceeded> {
        self.search(text, from, Goal::PreferredMatch, budget)
    }

    fn search(&self, text: &str, from: usize, goal: Goal, budget: &Budget) -> Result<Option<Range<usize>>, Exceeded> {
        budget.scan(self.program.len())?;
        let reached = vec![usize::MAX; self.program.len()];
        let mut search = Search { program: &self.program, reached, pending: Vec::new(), steps: 0 };
        let is_anchored = matches!(self.program.first(), Some(Instruction::Assert(Assertion::TextStart)));
        let (mut threads, mut next_threads, mut cases) = (Vec::new(), Vec::new(), Vec::new());
        let (mut position, mut found) = (Position::new(text, from), None);
        loop {
            if found.is_none() && (!is_anchored || position.offset == 0) {
                search.add(Thread { at: 0, start: position.offset }, position, &mut threads);
            } else if threads.is_empty() {
                return Ok(found);
            }
            let next = position.after.map(|c| (c, Position::new(text, position.offset + c.len_utf8())));
            if let Some((c, _)) = next.filter(|_| self.ignores_case) {
                search.steps += all_cases(c, &mut cases);
            }
            for thread in threads.drain(..) {
                let accepted = match (self.program[thread.at], next) {
                    (Instruction::Match, _) => {
                        found = Some(thread.start..position.offset);
                        break;
                    }
                    (Instruction::Char(wanted), Some((c, next))) => (c == wanted).then_some(next),
                    (Instruction::Class(index), Some((c, next))) => {
                        let class = &self.classes[index as usize];
                        budget.step(class.tables.len())?;
                        class.contains(c, &cases).then_some(next)
                    }
                    _ => None,
                };
                if let Some(next) = accepted {
                    search.add(Thread { at: thread.at + 1, ..thread }, next, &mut next_threads);
                }
            }
            budget.step(std::mem::take(&mut search.steps))?;
            match next {
                Some((_, next)) if found.is_none() || goal == Goal::PreferredMatch => position = next,
                _ => return Ok(found),
            }
            std::mem::swap(&mut threads, &mut next_threads);
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Goal {
    AnyMatch,
    PreferredMatch,
}

/// Lists the characters that equal `c` when case is ignored, and returns the steps that this took.
fn all_cases(c: char, cases: &mut Vec<char>) -> usize {
    cases.clear();
    // These two also equal the Kelvin sign and the long s.
    if c.is_ascii() && !matches!(c.to_ascii_lowercase(), 'k' | 's') {
        cases.extend([c.to_ascii_lowercase(), c.to_ascii_uppercase()]);
        return 1;
    }
    let mut class = ClassUnicode::new([ClassUnicodeRange::new(c, c)]);
    class.case_fold_simple();
    cases.extend(class.iter().flat_map(|range| range.start()..=range.end()));
    FOLD_STEPS
}

impl Class {
    fn contains(&self, c: char, cases: &[char]) -> bool {
        let candidates = if self.ignores_case { cases } else { std::slice::from_ref(&c) };
        self.negated != self.tables.iter().any(|table| table.contains_any(candidates))
    }
}

impl Table {
    fn contains_any(&self, candidates: &[char]) -> bool {
        let ranges = self.chars.ranges();
        let contains = |c: &char| {
            let index = ranges.partition_point(|range| range.end() < *c);
            ranges.get(index).is_some_and(|range| range.start() <= *c)
        };
        self.negated != candidates.iter().any(contains)
    }
}
