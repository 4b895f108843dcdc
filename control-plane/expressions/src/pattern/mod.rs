//! Regular expressions in Go's RE2 syntax, which schemas and CEL expressions are written in.
//!
//! `regex-syntax` parses them and supplies the Unicode tables. They run on a Pike VM over characters, because the
//! byte automata of the `regex` crate take a megabyte for `\p{L}{20}`, and its searches cannot be metered.

mod compile;
mod search;
#[cfg(test)]
mod tests;
mod translate;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use regex_syntax::hir::ClassUnicode;

/// The limit for all patterns and expressions of one definition or policy.
const MAX_COMPILED_BYTES: usize = 32 * 1024 * 1024;
/// The limit for a pattern that an expression computes.
const MAX_COMPUTED_BYTES: usize = 1024 * 1024;

/// Why a pattern or expression was not compiled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("must be a valid regular expression, but isn't: {0}")]
    Syntax(String),
    #[error("the compiled schemas, patterns and expressions would exceed {} MiB", .0 >> 20)]
    TooLarge(usize),
}

/// A compiled pattern.
pub struct Pattern {
    source: Box<str>,
    program: Box<[Instruction]>,
    classes: Box<[Class]>,
    ignores_case: bool,
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.source)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.source.fmt(f)
    }
}

/// Targets are relative, so that a repetition can copy its body.
#[derive(Debug, Clone, Copy)]
enum Instruction {
    Char(char),
    Class(u32),
    Assert(Assertion),
    Jump(i32),
    /// Continues at both targets, and prefers the first.
    Split(i32, i32),
    Match,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Assertion {
    TextStart,
    TextEnd,
    LineStart,
    LineEnd,
    WordBoundary,
    NotWordBoundary,
}

/// The union of some tables, or its complement.
struct Class {
    negated: bool,
    ignores_case: bool,
    tables: Vec<Table>,
}

struct Table {
    negated: bool,
    chars: Arc<ClassUnicode>,
}

/// Compiles the patterns of one definition or policy, each once, and limits their total size.
pub struct Compiler {
    /// Whether to refuse what Go refuses. Earlier releases stored some such patterns.
    strict: bool,
    max_bytes: usize,
    used_bytes: usize,
    patterns: HashMap<String, Arc<Pattern>>,
    tables: HashMap<String, Arc<ClassUnicode>>,
}

impl Compiler {
    fn new(strict: bool, max_bytes: usize) -> Self {
        Self { strict, max_bytes, used_bytes: 0, patterns: HashMap::new(), tables: HashMap::new() }
    }

    /// For an object that a client writes.
    pub fn for_request() -> Self {
        Self::new(true, MAX_COMPILED_BYTES)
    }

    /// For an object that was admitted, possibly by a release with other rules.
    pub fn for_stored() -> Self {
        Self::new(false, usize::MAX)
    }

    /// For a pattern that is only known when an expression runs.
    pub(crate) fn for_computed() -> Self {
        Self::new(false, MAX_COMPUTED_BYTES)
    }

    pub fn is_strict(&self) -> bool {
        self.strict
    }

    pub fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    pub fn is_exhausted(&self) -> bool {
        self.used_bytes > self.max_bytes
    }

    pub fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.is_exhausted() { Err(Error::TooLarge(self.max_bytes)) } else { Ok(()) }
    }

    pub fn compile(&mut self, source: &str) -> Result<Arc<Pattern>, Error> {
        if let Some(known) = self.patterns.get(source) {
            return Ok(known.clone());
        }
        let pattern = Arc::new(compile::compile(source, self)?);
        self.patterns.insert(source.to_owned(), pattern.clone());
        Ok(pattern)
    }
}
