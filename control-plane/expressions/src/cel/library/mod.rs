//! Operators and functions. Each overload is one table row: its signature, its cost and its code.
//!
//! The type checker and the evaluator both choose overloads by these signatures. `A` and `B` are type parameters.

pub(super) mod authorizer;
mod convert;
mod format;
mod lists;
mod named_formats;
mod network;
mod operators;
mod quantities;
mod strings;
mod time;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

pub(super) use convert::to_text;
pub(super) use lists::sort_by_keys;
use trellis_model::quantity::Quantity;

use super::cost::{self, Cost};
use super::value::{List, Value};
use super::{Authorizer, Decision, Error, Result, Type};
use crate::budget::Budget;
use crate::pattern::Pattern;

type Native = for<'c, 'a> fn(&Arguments<'c, 'a>) -> Result<Value<'a>>;

/// Signatures such as `string.charAt(int) string`, separated by `; `, with their cost and code.
type Row = (&'static str, Cost, Native);

const NAMESPACES: [&str; 8] = ["base64", "format", "ip", "jsonpatch", "lists", "optional", "sets", "strings"];

const TABLES: [&[Row]; 10] = [
    operators::ROWS,
    convert::ROWS,
    strings::ROWS,
    format::ROWS,
    lists::ROWS,
    time::ROWS,
    network::ROWS,
    quantities::ROWS,
    named_formats::ROWS,
    authorizer::ROWS,
];

/// A value of a library's type.
#[derive(Debug, PartialEq)]
pub enum Opaque {
    /// Text that is known to parse.
    Url(String),
    Ip(IpAddr),
    Cidr(IpAddr, u8),
    Quantity(Quantity),
    /// Without build metadata.
    Semver(semver::Version),
    Format(&'static str),
    AccessCheck(authorizer::AccessCheck),
    Decision(Decision),
}

impl Opaque {
    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Url(_) => "URL",
            Self::Ip(_) => "net.IP",
            Self::Cidr(..) => "net.CIDR",
            Self::Quantity(_) => "Quantity",
            Self::Semver(_) => "Semver",
            Self::Format(_) => "Format",
            Self::AccessCheck(check) => check.stage.type_name(),
            Self::Decision(_) => "Decision",
        }
    }

    /// The length of the text that it holds.
    pub(super) fn text_bytes(&self) -> usize {
        match self {
            Self::Url(text) => text.len(),
            Self::Semver(version) => version.pre.len(),
            Self::AccessCheck(check) => check.text_bytes(),
            Self::Decision(decision) => decision.reason.len(),
            _ => 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Function {
    pub name: &'static str,
    pub overloads: Vec<Overload>,
}

#[derive(Debug)]
pub(super) struct Overload {
    pub is_method: bool,
    /// A method's receiver comes first.
    pub parameters: Vec<Type>,
    pub result: Type,
    pub cost: Cost,
    native: Native,
}

pub(super) fn all() -> &'static HashMap<&'static str, Function> {
    static FUNCTIONS: LazyLock<HashMap<&'static str, Function>> = LazyLock::new(|| {
        let mut functions = HashMap::new();
        for &(signatures, cost, native) in TABLES.into_iter().flatten() {
            for (name, overload) in signatures.split("; ").filter_map(|text| parse_signature(text, cost, native)) {
                functions.entry(name).or_insert(Function { name, overloads: Vec::new() }).overloads.push(overload);
            }
        }
        functions
    });
    &FUNCTIONS
}

pub(super) fn find(name: &str) -> Option<&'static Function> {
    all().get(name)
}

/// What stands before a dot is a namespace or the receiver of a method.
fn parse_signature(text: &'static str, cost: Cost, native: Native) -> Option<(&'static str, Overload)> {
    let (head, rest) = text.split_once('(')?;
    let (parameters, result) = rest.split_once(") ")?;
    let (receiver, name) = match head.rsplit_once('.') {
        Some((namespace, _)) if NAMESPACES.contains(&namespace) => (None, head),
        Some((receiver, name)) => (Some(receiver), name),
        None => (None, head),
    };
    let parameters = receiver.into_iter().chain(parameters.split(", ").filter(|text| !text.is_empty()));
    let parameters = parameters.map(parse_type).collect();
    Some((name, Overload { is_method: receiver.is_some(), parameters, result: parse_type(result), cost, native }))
}

fn parse_type(text: &str) -> Type {
    match text.strip_suffix('>').and_then(|text| text.split_once('<')).unwrap_or((text, "")) {
        ("list", item) => Type::list(parse_type(item)),
        ("optional", inner) => Type::optional(parse_type(inner)),
        ("map", both) => {
            let (key, value) = both.split_once(',').unwrap_or_default();
            Type::map(parse_type(key), parse_type(value))
        }
        ("A", _) => Type::Parameter(0),
        ("B", _) => Type::Parameter(1),
        ("dyn", _) => Type::Dyn,
        ("bool", _) => Type::Bool,
        ("int", _) => Type::Int,
        ("uint", _) => Type::Uint,
        ("double", _) => Type::Double,
        ("string", _) => Type::String,
        ("bytes", _) => Type::Bytes,
        ("duration", _) => Type::Duration,
        ("timestamp", _) => Type::Timestamp,
        (name, _) => Type::named(name),
    }
}

impl Function {
    pub(super) fn call<'a>(&self, arguments: &Arguments<'_, 'a>) -> Result<Value<'a>> {
        let Arguments { values, budget, .. } = *arguments;
        let applies = |overload: &&Overload| {
            overload.parameters.len() == values.len()
                && values.iter().zip(&overload.parameters).all(|(value, type_)| value.is_a(type_))
        };
        let Some(overload) = self.overloads.iter().find(applies) else {
            let types: Vec<&str> = values.iter().take(8).map(Value::type_name).collect();
            return Err(Error::failed(format!("no such overload: {}({})", self.name, types.join(", "))));
        };
        budget.cost(cost::actual(overload.cost, values))?;
        (overload.native)(arguments)
    }
}

/// The arguments of a call, with a method's receiver first. Reading a text charges for one pass over it.
pub(super) struct Arguments<'c, 'a> {
    pub values: &'c [Value<'a>],
    pub budget: &'c Budget,
    pub pattern: Option<&'c Arc<Pattern>>,
    pub authorizer: Option<&'c dyn Authorizer>,
}

/// For an argument that the signature should have ruled out, or a list item of the wrong type.
fn mismatch() -> Error {
    Error::failed("no such overload")
}

impl<'c, 'a> Arguments<'c, 'a> {
    fn get(&self, index: usize) -> Result<&'c Value<'a>> {
        self.values.get(index).ok_or_else(mismatch)
    }

    fn str(&self, index: usize) -> Result<&'c str> {
        let Value::String(text) = self.get(index)? else { return Err(mismatch()) };
        self.budget.scan(text.len())?;
        Ok(text)
    }

    /// A text that is read one character at a time, which costs a step for each byte.
    fn slow_str(&self, index: usize) -> Result<&'c str> {
        let text = self.str(index)?;
        self.budget.step(text.len())?;
        Ok(text)
    }

    fn bytes(&self, index: usize) -> Result<&'c [u8]> {
        let Value::Bytes(bytes) = self.get(index)? else { return Err(mismatch()) };
        self.budget.scan(bytes.len())?;
        Ok(bytes)
    }

    fn int(&self, index: usize) -> Result<i64> {
        if let Value::Int(n) = self.get(index)? { Ok(*n) } else { Err(mismatch()) }
    }

    /// An optional last argument that limits a count. A negative one is no limit.
    fn limit(&self, index: usize) -> usize {
        self.int(index).ok().and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
    }

    fn list(&self, index: usize) -> Result<&'c List<'a>> {
        if let Value::List(list) = self.get(index)? { Ok(list) } else { Err(mismatch()) }
    }

    fn opaque(&self, index: usize) -> Result<&'c Opaque> {
        let Value::Opaque(opaque) = self.get(index)? else { return Err(mismatch()) };
        self.budget.step(opaque.text_bytes())?;
        Ok(opaque)
    }

    fn new_string(&self, text: &str) -> Result<Value<'a>> {
        Value::string(text, self.budget)
    }

    fn new_strings(&self, texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Value<'a>> {
        Value::list(texts.into_iter().map(|text| self.new_string(text.as_ref())), self.budget)
    }

    fn new_opaque(&self, opaque: Opaque) -> Result<Value<'a>> {
        self.budget.allocate(size_of::<Opaque>() + opaque.text_bytes())?;
        Ok(Value::Opaque(Arc::new(opaque)))
    }
}

fn int<'a>(n: usize) -> Value<'a> {
    Value::Int(n.try_into().unwrap_or(i64::MAX))
}

#[cfg(test)]
#[test]
fn every_signature_parses() {
    let written: usize = TABLES.into_iter().flatten().map(|(signatures, ..)| signatures.matches('(').count()).sum();
    assert_eq!(all().values().map(|function| function.overloads.len()).sum::<usize>(), written);
}
