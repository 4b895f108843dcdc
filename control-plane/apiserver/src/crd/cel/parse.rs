//! A recursive descent parser for CEL that also resolves variables, functions and macros.

use kube_cel::cel::Value;
use regex::Regex;

use super::lex::{Token, tokens};
use super::{eval, library};
use crate::crd::pattern;

const MAX_SOURCE_BYTES: usize = 32 * 1024;
/// Bounds the recursion of the parser, the evaluator and `drop`.
const MAX_DEPTH: usize = 100;
/// Bounds the nesting of values, which are dropped and converted recursively. Each list, map or optional that an
/// expression builds can add one level, and chained macros stack them without nesting the expression.
const MAX_CONTAINERS: usize = 256;
/// From the lowest precedence to the highest.
const BINARY_OPERATORS: [&[&str]; 3] = [&["==", "!=", "<", "<=", ">", ">=", "in"], &["+", "-"], &["*", "/", "%"]];
const TYPES: [&str; 10] = ["bool", "bytes", "double", "int", "list", "map", "null_type", "string", "type", "uint"];

/// A parsed expression over the variables `self` and `oldSelf`.
#[derive(Debug)]
pub(super) struct Program {
    pub root: Expr,
    pub uses_old_self: bool,
    /// The chains of fields that it selects directly from either variable.
    pub field_paths: Vec<Vec<String>>,
}

#[derive(Debug)]
pub(super) enum Expr {
    Literal(Value),
    /// An index into the variables in scope, outermost first.
    Variable(usize),
    /// `a.b` and `a[b]`, or with `optional`, `a.?b` and `a[?b]`.
    Index {
        operand: Box<Expr>,
        key: Box<Expr>,
        optional: bool,
    },
    /// `has(a.b)`
    Has {
        operand: Box<Expr>,
        key: Box<Expr>,
    },
    /// Items, and whether each is marked optional.
    List(Vec<(bool, Expr)>),
    Map(Vec<(bool, Expr, Expr)>),
    Not(Box<Expr>),
    Negate(Box<Expr>),
    /// `||` if `decisive` is true, otherwise `&&`.
    Logic {
        decisive: bool,
        terms: Vec<Expr>,
    },
    Conditional(Box<[Expr; 3]>),
    Binary(&'static str, Box<[Expr; 2]>),
    Call {
        function: &'static str,
        target: Option<Box<Expr>>,
        args: Vec<Expr>,
    },
    /// `matches` with a constant pattern.
    Matches(Box<Expr>, Regex),
    Comprehension(Box<Comprehension>),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Macro {
    All,
    Exists,
    ExistsOne,
    Filter,
    Map,
    TransformMap,
    OptMap,
    OptFlatMap,
}

#[derive(Debug)]
pub(super) struct Comprehension {
    pub kind: Macro,
    pub range: Expr,
    /// Whether it binds an index or key and a value, not just an item or key.
    pub two_variables: bool,
    pub filter: Option<Expr>,
    pub body: Expr,
}

pub(super) fn parse(source: &str) -> Result<Program, String> {
    if source.len() > MAX_SOURCE_BYTES {
        return Err(format!("the expression is longer than {MAX_SOURCE_BYTES} bytes"));
    }
    let mut parser = Parser {
        tokens: tokens(source)?,
        next: 0,
        depth: 0,
        deepest: 0,
        containers: 0,
        scope: vec!["self", "oldSelf"],
        uses_old_self: false,
        field_paths: Vec::new(),
    };
    let root = parser.expression()?;
    if parser.containers > MAX_CONTAINERS {
        return Err(format!("the expression builds more than {MAX_CONTAINERS} lists, maps and optionals"));
    }
    match parser.peek(0) {
        None => Ok(Program { root, uses_old_self: parser.uses_old_self, field_paths: parser.field_paths }),
        Some(_) => Err(parser.error("expected an operator")),
    }
}

struct Parser<'s> {
    tokens: Vec<(usize, Token<'s>)>,
    next: usize,
    /// The current nesting, and the deepest level that the expression being parsed reaches.
    depth: usize,
    deepest: usize,
    /// The literals, macros and calls so far that build a list, map or optional.
    containers: usize,
    scope: Vec<&'s str>,
    uses_old_self: bool,
    field_paths: Vec<Vec<String>>,
}

type Parsed<T = Expr> = Result<T, String>;

impl<'s> Parser<'s> {
    fn peek(&self, ahead: usize) -> Option<&Token<'s>> {
        self.tokens.get(self.next + ahead).map(|(_, token)| token)
    }

    fn is(&self, ahead: usize, text: &str) -> bool {
        matches!(self.peek(ahead), Some(Token::Symbol(found)) if *found == text)
            || matches!(self.peek(ahead), Some(Token::Word(found)) if *found == text)
    }

    fn eat(&mut self, text: &str) -> bool {
        let found = self.is(0, text);
        self.next += usize::from(found);
        found
    }

    fn error(&self, why: &str) -> String {
        match self.tokens.get(self.next) {
            Some((offset, _)) => format!("{why} at offset {offset}"),
            None => format!("{why} at the end"),
        }
    }

    fn expect(&mut self, text: &str) -> Parsed<()> {
        if self.eat(text) { Ok(()) } else { Err(self.error(&format!("expected '{text}'"))) }
    }

    fn word(&mut self) -> Parsed<&'s str> {
        let Some(&Token::Word(word)) = self.peek(0) else { return Err(self.error("expected a name")) };
        self.next += 1;
        Ok(word)
    }

    /// Notes that everything parsed at this level so far moves one level down.
    fn deepen(&mut self) -> Parsed<()> {
        self.deepest += 1;
        if self.deepest > MAX_DEPTH {
            Err(format!("the expression is nested deeper than {MAX_DEPTH} levels"))
        } else {
            Ok(())
        }
    }

    /// Parses an operand one level down.
    fn nested(&mut self, parse: impl FnOnce(&mut Self) -> Parsed) -> Parsed {
        let siblings = std::mem::replace(&mut self.deepest, self.depth);
        self.deepen()?;
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        self.deepest = self.deepest.max(siblings);
        parsed
    }

    fn expression(&mut self) -> Parsed {
        self.nested(|p| {
            let condition = p.logic(true)?;
            if !p.eat("?") {
                return Ok(condition);
            }
            let then = p.expression()?;
            p.expect(":")?;
            Ok(Expr::Conditional(Box::new([condition, then, p.expression()?])))
        })
    }

    fn logic(&mut self, decisive: bool) -> Parsed {
        let mut terms = Vec::new();
        while terms.is_empty() || self.eat(if decisive { "||" } else { "&&" }) {
            terms.push(self.nested(|p| if decisive { p.logic(false) } else { p.binary(0) })?);
        }
        Ok(if terms.len() == 1 { terms.remove(0) } else { Expr::Logic { decisive, terms } })
    }

    fn binary(&mut self, level: usize) -> Parsed {
        let Some(operators) = BINARY_OPERATORS.get(level) else { return self.unary() };
        let mut left = self.binary(level + 1)?;
        while let Some(operator) = operators.iter().copied().find(|operator| self.eat(operator)) {
            self.deepen()?;
            left = Expr::Binary(operator, Box::new([left, self.nested(|p| p.binary(level + 1))?]));
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        if self.eat("!") {
            return Ok(Expr::Not(Box::new(self.nested(Self::unary)?)));
        }
        if !self.eat("-") {
            return self.member();
        }
        if self.peek(0) == Some(&Token::Int(i64::MIN.unsigned_abs())) {
            self.next += 1;
            return Ok(Expr::Literal(Value::Int(i64::MIN)));
        }
        Ok(Expr::Negate(Box::new(self.nested(Self::unary)?)))
    }

    fn member(&mut self) -> Parsed {
        let mut expr = self.primary()?;
        let (mut path, mut in_path) = (Vec::new(), matches!(expr, Expr::Variable(0 | 1)));
        while self.is(0, ".") || self.is(0, "[") {
            self.deepen()?;
            let is_subscript = self.is(0, "[");
            self.next += 1;
            let (operand, optional) = (Box::new(expr), self.eat("?"));
            if is_subscript {
                (expr, in_path) = (Expr::Index { operand, key: Box::new(self.expression()?), optional }, false);
                self.expect("]")?;
                continue;
            }
            let name = self.word()?;
            if !optional && self.eat("(") {
                (expr, in_path) = (self.method(*operand, name)?, false);
                continue;
            }
            let field = unescape(name);
            expr = Expr::Index { operand, key: Box::new(Expr::Literal(field.as_str().into())), optional };
            path.extend(in_path.then_some(field));
        }
        self.field_paths.extend((!path.is_empty()).then_some(path));
        Ok(expr)
    }

    /// Items up to and including `end`, separated by commas.
    fn list<T>(&mut self, end: &str, item: impl Fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut items = Vec::new();
        while !self.eat(end) {
            items.push(item(self)?);
            if !self.is(0, end) && !self.eat(",") {
                return Err(self.error(&format!("expected ',' or '{end}'")));
            }
        }
        Ok(items)
    }

    fn primary(&mut self) -> Parsed {
        let token = self.peek(0).cloned();
        self.next += 1;
        self.containers += usize::from(matches!(token, Some(Token::Symbol("[" | "{"))));
        Ok(match token {
            Some(Token::Literal(value)) => Expr::Literal(value),
            Some(Token::Int(n)) => {
                Expr::Literal(Value::Int(n.try_into().map_err(|_| format!("{n} is too large for an int"))?))
            }
            Some(Token::Word(word)) => self.identifier(word)?,
            Some(Token::Symbol("(")) => {
                let inner = self.expression()?;
                self.expect(")")?;
                inner
            }
            Some(Token::Symbol("[")) => Expr::List(self.list("]", |p| Ok((p.eat("?"), p.expression()?)))?),
            Some(Token::Symbol("{")) => Expr::Map(self.list("}", |p| {
                let (optional, key) = (p.eat("?"), p.expression()?);
                p.expect(":")?;
                Ok((optional, key, p.expression()?))
            })?),
            _ => {
                self.next -= 1;
                return Err(self.error("expected an expression"));
            }
        })
    }

    fn identifier(&mut self, word: &str) -> Parsed {
        if self.eat("(") {
            return self.call(word, None);
        }
        if let Some(index) = self.scope.iter().rposition(|name| *name == word) {
            self.uses_old_self |= index == 1;
            return Ok(Expr::Variable(index));
        }
        if self.is(0, ".") && self.is(2, "(") {
            self.next += 1;
            let qualified = format!("{word}.{}", self.word()?);
            self.next += 1;
            return self.call(&qualified, None);
        }
        Ok(Expr::Literal(match word {
            "true" | "false" => Value::Bool(word == "true"),
            "null" => Value::Null,
            _ if TYPES.contains(&word) => eval::type_value(word),
            _ => return Err(format!("undeclared reference to '{word}'")),
        }))
    }

    /// The arguments of a call, after its opening parenthesis.
    fn call(&mut self, name: &str, target: Option<Expr>) -> Parsed {
        let mut args = self.list(")", Self::expression)?;
        if name == "has" && target.is_none() {
            return match (args.pop(), args.is_empty()) {
                (Some(Expr::Index { operand, key, optional: false }), true) => Ok(Expr::Has { operand, key }),
                _ => Err("has() takes one field selection".to_owned()),
            };
        }
        let function = library::find(name).ok_or_else(|| format!("undeclared reference to '{name}'"))?;
        self.containers += usize::from(function.starts_with("optional.of"));
        Ok(match (function, target, args.as_slice()) {
            ("matches", Some(target), [Expr::Literal(Value::String(regex))]) => {
                Expr::Matches(Box::new(target), pattern::compile(regex).map_err(|why| format!("the pattern {why}"))?)
            }
            (_, target, _) => Expr::Call { function, target: target.map(Box::new), args },
        })
    }

    fn method(&mut self, range: Expr, name: &str) -> Parsed {
        let has_second_variable = self.is(1, ",") && matches!(self.peek(2), Some(Token::Word(_))) && self.is(3, ",");
        let (kind, two_variables) = match name {
            "all" => (Macro::All, has_second_variable),
            "exists" => (Macro::Exists, has_second_variable),
            "exists_one" | "existsOne" => (Macro::ExistsOne, has_second_variable),
            "filter" => (Macro::Filter, false),
            "map" => (Macro::Map, false),
            "transformList" => (Macro::Map, true),
            "transformMap" => (Macro::TransformMap, true),
            "optMap" => (Macro::OptMap, false),
            "optFlatMap" => (Macro::OptFlatMap, false),
            _ => return self.call(name, Some(range)),
        };
        self.containers += usize::from(matches!(kind, Macro::Map | Macro::TransformMap | Macro::OptMap));
        let outer = self.scope.len();
        for _ in 0..=usize::from(two_variables) {
            let variable = self.word()?;
            self.scope.push(variable);
            self.expect(",")?;
        }
        let (mut filter, mut body) = (None, self.expression()?);
        if matches!(kind, Macro::Map | Macro::TransformMap) && self.eat(",") {
            filter = Some(std::mem::replace(&mut body, self.expression()?));
        }
        self.expect(")")?;
        self.scope.truncate(outer);
        Ok(Expr::Comprehension(Box::new(Comprehension { kind, range, two_variables, filter, body })))
    }
}

/// The property that a field name stands for: Kubernetes escapes keywords and some characters.
fn unescape(name: &str) -> String {
    const KEYWORDS: &str = "true false null in as break const continue else for function if import let loop package namespace return var \
         void while";
    let inner = name.strip_prefix("__").and_then(|name| name.strip_suffix("__"));
    match inner.filter(|inner| KEYWORDS.split(' ').any(|keyword| keyword == *inner)) {
        Some(keyword) => keyword.to_owned(),
        None => name
            .replace("__dot__", ".")
            .replace("__dash__", "-")
            .replace("__slash__", "/")
            .replace("__underscores__", "__"),
    }
}
