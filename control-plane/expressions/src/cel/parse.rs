//! A recursive descent parser that also resolves variables, functions and macros.

use super::lex::{Token, tokens};
use super::syntax::{Call, Comprehension, Expr, Issue, Item, Kind, Macro, Selection};
use super::value::{Text, Value};
use super::{Environment, library};
use crate::budget::Budget;
use crate::pattern::Compiler;

/// Bounds the recursion of the type checker, the evaluator and `drop`.
const MAX_HEIGHT: u32 = 128;
/// Bounds the recursion of the parser.
const MAX_NESTING: usize = 50;
/// Each operator with its function, from the lowest precedence to the highest.
const BINARY_OPERATORS: [&[(&str, &str)]; 3] = [
    &[("==", "_==_"), ("!=", "_!=_"), ("<", "_<_"), ("<=", "_<=_"), (">", "_>_"), (">=", "_>=_"), ("in", "@in")],
    &[("+", "_+_"), ("-", "_-_")],
    &[("*", "_*_"), ("/", "_/_"), ("%", "_%_")],
];
const TYPES: &str = "bool bytes double int list map null_type optional_type string type uint net.CIDR net.IP \
    google.protobuf.Duration google.protobuf.Timestamp";

pub(super) fn parse(source: &str, environment: &Environment, compiler: &mut Compiler) -> Parsed {
    let end = source.len() as u32;
    let mut parser =
        Parser { tokens: tokens(source)?, next: 0, end, nesting: 0, locals: Vec::new(), environment, compiler };
    let root = parser.expression()?;
    match parser.peek(0) {
        None => Ok(root),
        Some(_) => Err(parser.expected("an operator")),
    }
}

struct Parser<'s> {
    tokens: Vec<(u32, Token<'s>)>,
    next: usize,
    end: u32,
    nesting: usize,
    locals: Vec<&'s str>,
    environment: &'s Environment,
    compiler: &'s mut Compiler,
}

type Parsed<T = Expr> = Result<T, Issue>;

fn node(kind: Kind, offset: u32) -> Parsed {
    let height = 1 + kind.children().into_iter().map(|child| child.height).max().unwrap_or(0);
    if height > MAX_HEIGHT {
        return Err(Issue { offset, message: format!("the expression is nested deeper than {MAX_HEIGHT} operations") });
    }
    Ok(Expr { kind: Box::new(kind), offset, height })
}

fn undeclared(name: &str, offset: u32) -> Issue {
    Issue { offset, message: format!("undeclared reference to '{name:.100}'") }
}

impl<'s> Parser<'s> {
    fn peek(&self, ahead: usize) -> Option<&Token<'s>> {
        self.tokens.get(self.next + ahead).map(|(_, token)| token)
    }

    fn offset(&self) -> u32 {
        self.tokens.get(self.next).map_or(self.end, |(offset, _)| *offset)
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

    fn expected(&self, what: &str) -> Issue {
        Issue { offset: self.offset(), message: format!("Syntax error: expected {what}") }
    }

    fn expect(&mut self, text: &str) -> Parsed<()> {
        if self.eat(text) { Ok(()) } else { Err(self.expected(&format!("'{text}'"))) }
    }

    fn word(&mut self) -> Parsed<&'s str> {
        let Some(&Token::Word(word)) = self.peek(0) else { return Err(self.expected("a name")) };
        self.next += 1;
        Ok(word)
    }

    fn expression(&mut self) -> Parsed {
        if self.nesting == MAX_NESTING {
            let message = format!("the expression is nested deeper than {MAX_NESTING} brackets");
            return Err(Issue { offset: self.offset(), message });
        }
        self.nesting += 1;
        let mut branches = Vec::new();
        let mut last = self.logic(true)?;
        while self.eat("?") {
            branches.push((self.offset(), last, self.expression()?));
            self.expect(":")?;
            last = self.logic(true)?;
        }
        self.nesting -= 1;
        branches.into_iter().try_rfold(last, |otherwise, (offset, condition, then)| {
            node(Kind::Conditional([condition, then, otherwise]), offset)
        })
    }

    fn logic(&mut self, decisive: bool) -> Parsed {
        let (offset, mut terms) = (self.offset(), Vec::new());
        while terms.is_empty() || self.eat(if decisive { "||" } else { "&&" }) {
            terms.push(if decisive { self.logic(false) } else { self.binary(0) }?);
        }
        if terms.len() == 1 { Ok(terms.remove(0)) } else { node(Kind::Logic { decisive, terms }, offset) }
    }

    fn binary(&mut self, level: usize) -> Parsed {
        let Some(operators) = BINARY_OPERATORS.get(level) else { return self.unary() };
        let mut left = self.binary(level + 1)?;
        while let Some((_, function)) = operators.iter().find(|(operator, _)| self.is(0, operator)) {
            let offset = self.offset();
            self.next += 1;
            let right = self.binary(level + 1)?;
            left = self.call(function, false, vec![left, right], offset)?;
        }
        Ok(left)
    }

    fn unary(&mut self) -> Parsed {
        let mut operators = Vec::new();
        while self.is(0, "!") || (self.is(0, "-") && !matches!(self.peek(1), Some(Token::Int(_)))) {
            operators.push((self.offset(), if self.is(0, "!") { "!_" } else { "-_" }));
            self.next += 1;
        }
        let mut expr = self.primary()?;
        while self.is(0, ".") || self.is(0, "[") {
            expr = self.member(expr)?;
        }
        operators.into_iter().try_rfold(expr, |expr, (offset, function)| self.call(function, false, vec![expr], offset))
    }

    /// One selection, subscript or method call.
    fn member(&mut self, operand: Expr) -> Parsed {
        let (offset, is_subscript) = (self.offset(), self.is(0, "["));
        self.next += 1;
        let optional = self.eat("?");
        if is_subscript {
            let key = self.expression()?;
            self.expect("]")?;
            return node(Kind::Index { operand, key, optional }, offset);
        }
        let name = self.word()?;
        if !optional && self.eat("(") {
            return self.method(operand, name, offset);
        }
        let mode = if optional { Selection::Optional } else { Selection::Value };
        node(Kind::Select { operand, field: unescape(name).into(), mode }, offset)
    }

    /// Items up to and including `end`, separated by commas.
    fn sequence<T>(&mut self, end: &str, item: impl Fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut items = Vec::new();
        while !self.eat(end) {
            items.push(item(self)?);
            if !self.is(0, end) && !self.eat(",") {
                return Err(self.expected(&format!("',' or '{end}'")));
            }
        }
        Ok(items)
    }

    fn primary(&mut self) -> Parsed {
        let offset = self.offset();
        if self.eat("(") {
            let inner = self.expression()?;
            self.expect(")")?;
            Ok(inner)
        } else if self.eat("[") {
            self.list(offset)
        } else if self.eat("{") {
            let entries = self.sequence("}", |p| p.entry(Self::expression))?;
            node(Kind::Map { type_name: None, entries }, offset)
        } else if matches!(self.peek(0), Some(Token::Word(_))) {
            self.identifier()
        } else {
            self.literal()
        }
    }

    fn literal(&mut self) -> Parsed {
        let (offset, sign) = (self.offset(), if self.eat("-") { -1 } else { 1 });
        let value = match self.peek(0) {
            Some(Token::Literal(value)) => value.clone(),
            Some(Token::Int(magnitude)) => {
                let fitted = i64::try_from(sign * i128::from(*magnitude));
                Value::Int(fitted.map_err(|_| self.expected("a number that fits an int"))?)
            }
            _ => return Err(self.expected("an expression")),
        };
        self.next += 1;
        node(Kind::Literal(value), offset)
    }

    fn list(&mut self, offset: u32) -> Parsed {
        let items = self.sequence("]", |p| Ok(Item { optional: p.eat("?"), value: p.expression()? }))?;
        let literals = items.iter().map(|item| item.value.literal().filter(|_| !item.optional).cloned());
        let literals: Option<Vec<_>> = literals.collect();
        let constant = literals.and_then(|all| Value::list(all.into_iter().map(Ok), &Budget::default()).ok());
        node(Kind::List { items, constant }, offset)
    }

    fn entry(&mut self, key: fn(&mut Self) -> Parsed) -> Parsed<(Expr, Item)> {
        let (optional, key) = (self.eat("?"), key(self)?);
        self.expect(":")?;
        Ok((key, Item { optional, value: self.expression()? }))
    }

    fn field_name(&mut self) -> Parsed {
        let offset = self.offset();
        node(Kind::Literal(Value::String(Text::Shared(unescape(self.word()?).into()))), offset)
    }

    /// The dotted name at the current position, and its number of tokens.
    fn qualified_name(&self) -> (String, usize) {
        let (mut name, mut length) = (String::new(), 0);
        while let Some(Token::Word(word)) = self.peek(length) {
            name.push_str(word);
            length += 1;
            if !self.is(length, ".") || !matches!(self.peek(length + 1), Some(Token::Word(_))) {
                break;
            }
            name.push('.');
            length += 1;
        }
        (name, length)
    }

    fn identifier(&mut self) -> Parsed {
        let (offset, (name, length)) = (self.offset(), self.qualified_name());
        if self.is(length, "(") && (length == 1 || library::find(&name).is_some()) {
            self.next += length + 1;
            let arguments = self.sequence(")", Self::expression)?;
            return if name == "has" {
                presence(arguments, offset)
            } else {
                self.call(&name, false, arguments, offset)
            };
        }
        if self.is(length, "{") {
            let is_known = name == "JSONPatch" || name == "Object" || name.starts_with("Object.");
            if !is_known || !self.environment.object_literals {
                return Err(undeclared(&name, offset));
            }
            self.next += length + 1;
            let entries = self.sequence("}", |p| p.entry(Self::field_name))?;
            return node(Kind::Map { type_name: Some(name.into()), entries }, offset);
        }
        self.reference(&name)
    }

    /// The variable, constant or type that a dotted name starts with.
    fn reference(&mut self, name: &str) -> Parsed {
        let offset = self.offset();
        let first = self.word()?;
        if let Some(index) = self.locals.iter().rposition(|local| *local == first) {
            return node(Kind::Local(index), offset);
        }
        if let Some(lazy) = self.environment.lazy.as_ref().filter(|_| first == "variables") {
            self.expect(".")?;
            let (optional, field) = (self.eat("?"), self.word()?);
            let index = lazy.iter().position(|(name, _)| name == field);
            let index = index.ok_or_else(|| Issue { offset, message: format!("undefined field '{field:.100}'") })?;
            let variable = node(Kind::Lazy(index), offset)?;
            return if optional { self.call("optional.of", false, vec![variable], offset) } else { Ok(variable) };
        }
        let starts_name =
            |known: &str| name.strip_prefix(known).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
        let declared = self.environment.declared.iter().enumerate().filter(|(_, (known, _))| starts_name(known));
        let (known, kind) = match (first, declared.max_by_key(|(_, (known, _))| known.len())) {
            (_, Some((index, (known, _)))) => (*known, Kind::Declared(index)),
            ("true" | "false", _) => (first, Kind::Literal(Value::Bool(first == "true"))),
            ("null", _) => (first, Kind::Literal(Value::Null)),
            _ => {
                let known =
                    TYPES.split(' ').find(|known| starts_name(known)).ok_or_else(|| undeclared(first, offset))?;
                (known, Kind::Literal(Value::Type(known)))
            }
        };
        self.next += 2 * known.matches('.').count();
        node(kind, offset)
    }

    fn call(&mut self, name: &str, is_method: bool, arguments: Vec<Expr>, offset: u32) -> Parsed {
        let function = library::find(name).ok_or_else(|| undeclared(name, offset))?;
        let pattern = match (name, arguments.get(1).and_then(Expr::literal)) {
            ("matches" | "find" | "findAll", Some(Value::String(source))) => match self.compiler.compile(source) {
                Ok(pattern) => Some(pattern),
                // A stored expression fails when it gets there.
                Err(_) if !self.compiler.is_strict() => None,
                Err(error) => return Err(Issue { offset, message: format!("invalid {name} argument: {error}") }),
            },
            _ => None,
        };
        node(Kind::Call(Call { function, is_method, arguments, pattern }), offset)
    }

    /// A macro or method call, after its opening parenthesis.
    fn method(&mut self, range: Expr, name: &str, offset: u32) -> Parsed {
        let has_second_variable = self.is(1, ",") && matches!(self.peek(2), Some(Token::Word(_))) && self.is(3, ",");
        let (kind, two_variables) = match name {
            "all" => (Macro::All, has_second_variable),
            "exists" => (Macro::Exists, has_second_variable),
            "exists_one" | "existsOne" => (Macro::ExistsOne, has_second_variable),
            "filter" => (Macro::Filter, false),
            "map" => (Macro::Map, false),
            "sortBy" => (Macro::SortBy, false),
            "transformList" => (Macro::Map, true),
            "transformMap" => (Macro::TransformMap, true),
            "transformMapEntry" => (Macro::TransformMapEntry, true),
            "optMap" => (Macro::OptMap, false),
            "optFlatMap" => (Macro::OptFlatMap, false),
            _ => {
                let mut arguments = self.sequence(")", Self::expression)?;
                arguments.insert(0, range);
                return self.call(name, true, arguments, offset);
            }
        };
        let outer = self.locals.len();
        for _ in 0..=usize::from(two_variables) {
            let variable = self.word()?;
            self.locals.push(variable);
            self.expect(",")?;
        }
        let (mut filter, mut body) = (None, self.expression()?);
        if matches!(kind, Macro::Map | Macro::TransformMap | Macro::TransformMapEntry) && self.eat(",") {
            filter = Some(std::mem::replace(&mut body, self.expression()?));
        }
        self.expect(")")?;
        self.locals.truncate(outer);
        node(Kind::Comprehension(Comprehension { kind, range, two_variables, filter, body }), offset)
    }
}

/// `has(...)`
fn presence(mut arguments: Vec<Expr>, offset: u32) -> Parsed {
    match (arguments.pop().map(|argument| *argument.kind), arguments.is_empty()) {
        (Some(Kind::Select { operand, field, mode: Selection::Value }), true) => {
            node(Kind::Select { operand, field, mode: Selection::Presence }, offset)
        }
        (Some(Kind::Lazy(_)), true) => node(Kind::Literal(Value::Bool(true)), offset),
        // Kubernetes has no `has(a['b'])`, but earlier releases stored such rules.
        (Some(Kind::Index { operand, key, optional: false }), true) => {
            let found = node(Kind::Index { operand, key, optional: true }, offset)?;
            let function = library::find("hasValue").ok_or_else(|| undeclared("hasValue", offset))?;
            node(Kind::Call(Call { function, is_method: true, arguments: vec![found], pattern: None }), offset)
        }
        _ => Err(Issue { offset, message: "invalid argument to has() macro".to_owned() }),
    }
}

/// The property that a field name stands for: Kubernetes escapes keywords and some characters.
fn unescape(name: &str) -> String {
    const KEYWORDS: &str = "true false null in as break const continue else for function if import let loop package \
        namespace return var void while";
    if !name.contains("__") {
        return name.to_owned();
    }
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
