//! The Common Expression Language with Kubernetes' libraries, for validation rules, policies and match conditions.
//!
//! ```text
//! source → lex → parse (resolves names) → check (types, estimated cost) → Program → eval (on a Budget)
//! ```
//!
//! Expressions and their input come from users, and a panic aborts a member. So all recursion is bounded, arithmetic is
//! checked, and work and memory are charged to a [`Budget`](crate::budget::Budget).

pub mod admission;
mod check;
mod compare;
mod cost;
mod eval;
mod json;
mod lex;
mod library;
mod parse;
mod shape;
mod syntax;
#[cfg(test)]
mod tests;
mod types;
mod value;

use std::sync::Arc;

pub use admission::{AdmissionInput, Authorizer, ConditionError, Decision, MatchConditions};
pub use eval::Activation;
pub use shape::{ListType, REQUEST_BYTES, Shape};
pub use types::Type;
pub use value::Value;

use crate::budget::Exceeded;
use crate::pattern::Compiler;
use syntax::{Expr, Issue};

const MAX_SOURCE_BYTES: usize = 100_000;
/// The size of the tokens and the syntax tree for each byte of an expression.
const BYTES_PER_SOURCE_BYTE: usize = 64;
const MAX_MESSAGE_BYTES: usize = 5 * 1024;

/// Why an expression has no value.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Error {
    /// Unlike other errors, `||` and `&&` do not absorb this one.
    #[error(transparent)]
    Exceeded(#[from] Exceeded),
    #[error("{0}")]
    Failed(String),
}

impl Error {
    fn failed(why: impl Into<String>) -> Self {
        Self::Failed(why.into())
    }
}

type Result<T> = std::result::Result<T, Error>;

/// Why an expression was refused.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum CompileError {
    #[error("compilation failed: ERROR: <input>:{line}:{column}: {message}")]
    Source { line: usize, column: usize, message: String },
    #[error("must evaluate to {expected} but got {found}")]
    ResultType { expected: String, found: String },
    #[error("the expression is longer than {MAX_SOURCE_BYTES} bytes")]
    TooLong,
    #[error(transparent)]
    TooLarge(#[from] crate::pattern::Error),
}

/// The names that an expression can use.
#[derive(Debug, Clone, Default)]
pub struct Environment {
    declared: Vec<(&'static str, Type)>,
    /// The fields of `variables`, if that is declared.
    lazy: Option<Vec<(String, Type)>>,
    /// Whether `Object{...}` and `JSONPatch{...}` are allowed.
    object_literals: bool,
    /// The sizes of the declared variables, for the cost estimate.
    shape: Option<Arc<Shape>>,
}

/// A compiled expression.
#[derive(Debug)]
pub struct Program {
    root: Expr,
    type_: Type,
    /// The worst-case cost; 0 if the expression is stored, and so was not checked.
    pub estimated_cost: u64,
}

/// A field of `variables`. It is evaluated when an expression first reads it.
#[derive(Debug)]
pub struct LazyVariable {
    name: String,
    pub program: std::result::Result<Program, CompileError>,
}

impl Environment {
    pub fn new(declared: Vec<(&'static str, Type)>) -> Self {
        Self { declared, ..Self::default() }
    }

    pub fn with_shape(self, shape: Arc<Shape>) -> Self {
        Self { shape: Some(shape), ..self }
    }

    pub fn with_object_literals(self) -> Self {
        Self { object_literals: true, ..self }
    }

    /// Compiles a field of `variables`, and declares it for later expressions.
    pub fn define(&mut self, name: &str, source: &str, compiler: &mut Compiler) -> LazyVariable {
        self.lazy.get_or_insert_default();
        let program = self.compile(source, &Type::Dyn, compiler);
        let type_ = program.as_ref().map_or(Type::Dyn, |program| program.type_.clone());
        self.lazy.get_or_insert_default().push((name.to_owned(), type_));
        LazyVariable { name: name.chars().take(100).collect(), program }
    }

    /// Compiles an expression. Types are only checked if the compiler is strict.
    pub fn compile(
        &self,
        source: &str,
        expected: &Type,
        compiler: &mut Compiler,
    ) -> std::result::Result<Program, CompileError> {
        if source.len() > MAX_SOURCE_BYTES {
            return Err(CompileError::TooLong);
        }
        compiler.charge(source.len() * BYTES_PER_SOURCE_BYTE)?;
        let root = parse::parse(source, self, compiler).map_err(|issue| locate(issue, source))?;
        if !compiler.is_strict() {
            return Ok(Program { root, type_: Type::Dyn, estimated_cost: 0 });
        }
        let (type_, estimated_cost) = check::check(&root, self).map_err(|issue| locate(issue, source))?;
        if expected.common(&type_).is_none() {
            return Err(CompileError::ResultType { expected: expected.to_string(), found: type_.to_string() });
        }
        Ok(Program { root, type_, estimated_cost })
    }
}

fn locate(Issue { offset, message }: Issue, source: &str) -> CompileError {
    let before = source.get(..offset as usize).unwrap_or(source);
    let column = 1 + before.chars().rev().take_while(|c| *c != '\n').count();
    CompileError::Source { line: 1 + before.matches('\n').count(), column, message }
}

impl Program {
    /// Whether it mentions the declared variable with this index.
    pub fn reads(&self, declared: usize) -> bool {
        self.root.reads(declared)
    }
}

impl Value<'_> {
    /// The result of a `messageExpression`, if it is one line of text that is neither empty nor too long.
    pub fn as_message(&self) -> Option<String> {
        let Self::String(text) = self else { return None };
        let text = text.trim();
        (!text.is_empty() && text.len() <= MAX_MESSAGE_BYTES && !text.contains('\n')).then(|| text.to_owned())
    }
}
