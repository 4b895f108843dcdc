//! Evaluation with a cost limit. Work is charged before it is done, so the limit bounds both time and memory.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::sync::Arc;

use kube_cel::cel::objects::{Key, Map, OptionalValue};
use kube_cel::cel::{ExecutionError, Value};

use super::library;
use super::parse::{Comprehension, Expr, Macro};
use crate::crd::pattern;

/// Bytes of a string that cost one unit to scan.
const BYTES_PER_UNIT: u64 = 10;
/// The cost of compiling a pattern at run time.
const PATTERN_COST: u64 = 10_000;
/// The cost of a library call, apart from its arguments.
const CALL_COST: u64 = 10;

#[derive(Debug, PartialEq)]
pub(super) enum Error {
    /// The cost limit is exceeded. Unlike other errors, `||` and `&&` do not absorb it.
    Cost,
    Failed(String),
}

impl From<ExecutionError> for Error {
    fn from(error: ExecutionError) -> Self {
        match error {
            // Its text would hold both operands.
            ExecutionError::UnsupportedBinaryOperator(operator, ..) => no_overload(operator),
            other => Self::Failed(other.to_string()),
        }
    }
}

type Result<T = Value> = std::result::Result<T, Error>;

fn no_overload(function: &str) -> Error {
    Error::Failed(format!("no such overload for '{function}'"))
}

/// What `type(x)` and the names of types evaluate to.
pub(super) fn type_value(name: &str) -> Value {
    format!("type({name})").into()
}

pub(super) fn optional(value: Option<Value>) -> Value {
    Value::Opaque(Arc::new(value.map_or_else(OptionalValue::none, OptionalValue::of)))
}

/// The content of an optional; `None` for any other value.
fn as_optional(value: &Value) -> Option<Option<&Value>> {
    let Value::Opaque(opaque) = value else { return None };
    opaque.downcast_ref::<OptionalValue>().map(OptionalValue::value)
}

fn as_key(value: &Value) -> Result<Key> {
    Ok(match value {
        Value::Int(n) => Key::Int(*n),
        Value::UInt(n) => Key::Uint(*n),
        Value::Bool(b) => Key::Bool(*b),
        Value::String(text) => Key::String(text.clone()),
        _ => return Err(Error::Failed("unsupported key type".to_owned())),
    })
}

fn lookup<'v>(container: &'v Value, key: &Value) -> Result<Option<&'v Value>> {
    match (container, key) {
        (Value::Map(map), key) => Ok(map.get(&as_key(key)?)),
        (Value::List(items), Value::Int(index)) => Ok(usize::try_from(*index).ok().and_then(|index| items.get(index))),
        _ => Err(no_overload("[]")),
    }
}

fn type_name(value: &Value) -> &str {
    match value {
        Value::List(_) => "list",
        Value::Map(_) => "map",
        Value::Int(_) => "int",
        Value::UInt(_) => "uint",
        Value::Float(_) => "double",
        Value::String(_) => "string",
        Value::Bytes(_) => "bytes",
        Value::Bool(_) => "bool",
        Value::Duration(_) => "duration",
        Value::Timestamp(_) => "timestamp",
        Value::Opaque(opaque) => opaque.runtime_type_name(),
        Value::Null | Value::Function(..) => "null_type",
    }
}

pub(super) struct Evaluator {
    variables: Vec<Value>,
    left: u64,
}

impl Evaluator {
    pub(super) fn new(variables: Vec<Value>, limit: u64) -> Self {
        Self { variables, left: limit }
    }

    /// What remains of the limit.
    pub(super) fn left(&self) -> u64 {
        self.left
    }

    fn charge(&mut self, cost: u64) -> Result<()> {
        let left = self.left.checked_sub(cost);
        self.left = left.unwrap_or(0);
        left.map(drop).ok_or(Error::Cost)
    }

    fn charge_bytes(&mut self, bytes: usize) -> Result<()> {
        self.charge(bytes as u64 / BYTES_PER_UNIT)
    }

    /// Charges for one pass over the value, and returns that cost.
    fn scan(&mut self, value: &Value) -> Result<u64> {
        let before = self.left;
        // Not recursive: chained macros can build values that are nested deeper than any expression.
        let mut pending = vec![value];
        while let Some(value) = pending.pop() {
            self.charge(1)?;
            match value {
                Value::String(text) => self.charge_bytes(text.len())?,
                Value::Bytes(bytes) => self.charge_bytes(bytes.len())?,
                Value::List(items) => {
                    self.charge(items.len() as u64 / BYTES_PER_UNIT)?;
                    pending.extend(items.iter());
                }
                Value::Map(map) => {
                    let key_bytes = |key: &Key| if let Key::String(text) = key { 1 + text.len() } else { 1 };
                    self.charge_bytes(map.map.keys().map(key_bytes).sum())?;
                    pending.extend(map.map.values());
                }
                other => pending.extend(as_optional(other).flatten()),
            }
        }
        Ok(before - self.left)
    }

    pub(super) fn eval(&mut self, expr: &Expr) -> Result {
        self.charge(1)?;
        match expr {
            Expr::Literal(value) => Ok(value.clone()),
            Expr::Variable(index) => Ok(self.variables.get(*index).cloned().unwrap_or(Value::Null)),
            Expr::Index { operand, key, optional } => self.index(operand, key, *optional),
            Expr::Has { operand, key } => {
                let found = self.index(operand, key, true)?;
                Ok(Value::Bool(as_optional(&found).flatten().is_some_and(|value| *value != Value::Null)))
            }
            Expr::List(items) => self.list(items),
            Expr::Map(entries) => self.map(entries),
            Expr::Not(operand) => Ok(Value::Bool(!self.condition(operand)?)),
            Expr::Negate(operand) => match self.eval(operand)? {
                Value::Float(n) => Ok(Value::Float(-n)),
                Value::Duration(duration) => Ok(Value::Duration(-duration)),
                other => Ok((Value::Int(0) - other)?),
            },
            Expr::Logic { decisive, terms } => self.short_circuit(*decisive, terms.iter(), Self::condition),
            Expr::Conditional(parts) => {
                let branch = if self.condition(&parts[0])? { &parts[1] } else { &parts[2] };
                self.eval(branch)
            }
            Expr::Binary(operator, operands) => {
                let (left, right) = (self.eval(&operands[0])?, self.eval(&operands[1])?);
                self.binary(operator, left, right)
            }
            Expr::Call { function, target, args } => self.call(function, target.as_deref(), args),
            Expr::Matches(text, regex) => {
                let Value::String(text) = self.eval(text)? else { return Err(no_overload("matches")) };
                self.charge_bytes(text.len().saturating_mul(1 + regex.as_str().len() / 4))?;
                Ok(Value::Bool(regex.is_match(&text)))
            }
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
        }
    }

    fn condition(&mut self, expr: &Expr) -> Result<bool> {
        match self.eval(expr)? {
            Value::Bool(value) => Ok(value),
            other => Err(Error::Failed(format!("expected a bool, got {}", type_name(&other)))),
        }
    }

    /// CEL's commutative `||` and `&&`: a decisive term wins over an error in another.
    fn short_circuit<T>(
        &mut self,
        decisive: bool,
        terms: impl Iterator<Item = T>,
        test: impl Fn(&mut Self, T) -> Result<bool>,
    ) -> Result {
        let mut result = Ok(Value::Bool(!decisive));
        for term in terms {
            match test(self, term) {
                Ok(value) if value == decisive => return Ok(Value::Bool(decisive)),
                Err(Error::Cost) => return Err(Error::Cost),
                Err(error) if result.is_ok() => result = Err(error),
                _ => {}
            }
        }
        result
    }

    fn index(&mut self, operand: &Expr, key: &Expr, is_optional: bool) -> Result {
        let (operand, key) = (self.eval(operand)?, self.eval(key)?);
        self.scan(&key)?;
        match as_optional(&operand) {
            Some(None) => Ok(optional(None)),
            Some(Some(inner)) => Ok(optional(lookup(inner, &key)?.cloned())),
            None if is_optional => Ok(optional(lookup(&operand, &key)?.cloned())),
            None => lookup(&operand, &key)?.cloned().ok_or_else(|| {
                Error::Failed(match key {
                    Value::String(name) => format!("no such key: {name:.100}"),
                    Value::Int(index) => format!("no such index: {index}"),
                    _ => "no such key".to_owned(),
                })
            }),
        }
    }

    /// An item of a list or map literal; `None` if it is marked optional and empty.
    fn item(&mut self, is_optional: bool, expr: &Expr) -> Result<Option<Value>> {
        let value = self.eval(expr)?;
        if is_optional { Ok(as_optional(&value).ok_or_else(|| no_overload("?"))?.cloned()) } else { Ok(Some(value)) }
    }

    fn list(&mut self, items: &[(bool, Expr)]) -> Result {
        let items = items.iter().filter_map(|(is_optional, item)| self.item(*is_optional, item).transpose());
        Ok(Value::List(Arc::new(items.collect::<Result<_>>()?)))
    }

    fn map(&mut self, entries: &[(bool, Expr, Expr)]) -> Result {
        let mut map = HashMap::new();
        for (is_optional, key, value) in entries {
            let key = self.eval(key)?;
            self.scan(&key)?;
            let key = as_key(&key)?;
            map.extend(self.item(*is_optional, value)?.map(|value| (key, value)));
        }
        Ok(Value::Map(Map { map: Arc::new(map) }))
    }

    fn binary(&mut self, operator: &str, left: Value, right: Value) -> Result {
        self.scan(&left)?;
        if let ("in", Value::Map(map)) = (operator, &right) {
            return Ok(Value::Bool(map.get(&as_key(&left)?).is_some()));
        }
        self.scan(&right)?;
        let order = |accepted: fn(Ordering) -> bool| {
            left.partial_cmp(&right).map(|order| Value::Bool(accepted(order))).ok_or_else(|| no_overload(operator))
        };
        match operator {
            "==" => Ok(Value::Bool(left == right)),
            "!=" => Ok(Value::Bool(left != right)),
            "<" => order(Ordering::is_lt),
            "<=" => order(Ordering::is_le),
            ">" => order(Ordering::is_gt),
            ">=" => order(Ordering::is_ge),
            "+" => Ok((left + right)?),
            "-" => Ok((left - right)?),
            "*" => Ok((left * right)?),
            "/" => Ok((left / right)?),
            "%" => Ok((left % right)?),
            _ => match right {
                Value::List(items) => Ok(Value::Bool(items.contains(&left))),
                _ => Err(no_overload(operator)),
            },
        }
    }

    fn call(&mut self, function: &'static str, target: Option<&Expr>, args: &[Expr]) -> Result {
        let mut values = Vec::from_iter(target.map(|target| self.eval(target)).transpose()?);
        // These two evaluate their argument only if they need it.
        if let ("or" | "orValue", Some(Some(Some(inner)))) = (function, values.first().map(as_optional)) {
            return Ok(if function == "or" { optional(Some(inner.clone())) } else { inner.clone() });
        }
        for arg in args {
            values.push(self.eval(arg)?);
        }
        self.apply(function, target.is_some(), values)
    }

    /// Calls a function. `values` starts with the target, if it has one.
    fn apply(&mut self, function: &'static str, has_target: bool, mut values: Vec<Value>) -> Result {
        let size = |size: usize| Ok(Value::Int(size.try_into().unwrap_or(i64::MAX)));
        match (function, values.as_slice()) {
            ("size", [Value::List(items)]) => return size(items.len()),
            ("size", [Value::Map(map)]) => return size(map.map.len()),
            ("size", [Value::Bytes(bytes)]) => return size(bytes.len()),
            ("type", [value]) => return Ok(type_value(type_name(value))),
            ("dyn", [value]) => return Ok(value.clone()),
            ("optional.none", []) => return Ok(optional(None)),
            ("optional.of", [value]) => return Ok(optional(Some(value.clone()))),
            ("optional.ofNonZeroValue", [value]) => return Ok(optional((!value.is_zero()).then(|| value.clone()))),
            ("or" | "orValue", [none, other]) if as_optional(none).is_some() => return Ok(other.clone()),
            ("hasValue" | "value", [value]) => {
                return match (function, as_optional(value).ok_or_else(|| no_overload(function))?) {
                    ("hasValue", inner) => Ok(Value::Bool(inner.is_some())),
                    (_, inner) => inner.cloned().ok_or_else(|| Error::Failed("optional.none() dereference".to_owned())),
                };
            }
            _ => {}
        }
        let sizes = values.iter().map(|value| self.scan(value)).collect::<Result<Vec<u64>>>()?;
        match (function, values.as_slice()) {
            ("size", [Value::String(text)]) => size(text.chars().count()),
            ("contains", [Value::String(text), Value::String(part)]) => Ok(Value::Bool(text.contains(part.as_str()))),
            ("startsWith", [Value::String(text), Value::String(part)]) => {
                Ok(Value::Bool(text.starts_with(part.as_str())))
            }
            ("endsWith", [Value::String(text), Value::String(part)]) => Ok(Value::Bool(text.ends_with(part.as_str()))),
            ("bool", [Value::Bool(value)]) => Ok(Value::Bool(*value)),
            ("bool", [Value::String(text)]) => {
                text.to_ascii_lowercase().parse().map(Value::Bool).map_err(|_| no_overload(function))
            }
            ("string", [Value::Bool(value)]) => Ok(value.to_string().into()),
            ("matches" | "find" | "findAll", [Value::String(text), Value::String(regex), limit @ ..]) => {
                self.charge(PATTERN_COST.saturating_add(sizes[0].saturating_mul(3 * sizes[1])))?;
                let regex = pattern::compile(regex).map_err(|why| Error::Failed(format!("the pattern {why}")))?;
                match (function, limit) {
                    ("matches", []) => Ok(Value::Bool(regex.is_match(text))),
                    ("find", []) => Ok(regex.find(text).map_or("", |found| found.as_str()).into()),
                    ("findAll", []) => self.find_all(&regex, text, usize::MAX),
                    ("findAll", [Value::Int(limit)]) => {
                        self.find_all(&regex, text, (*limit).try_into().unwrap_or(usize::MAX))
                    }
                    _ => Err(no_overload(function)),
                }
            }
            _ if library::is_native(function) => Err(no_overload(function)),
            _ => {
                self.charge(CALL_COST.saturating_add(library::cost(function, &values, &sizes)))?;
                let target = has_target.then(|| values.remove(0));
                Ok(library::call(function, target, values)?)
            }
        }
    }

    fn find_all(&mut self, regex: &regex::Regex, text: &str, limit: usize) -> Result {
        let mut all = Vec::new();
        for found in regex.find_iter(text).take(limit) {
            // Each search may read to the end.
            self.charge_bytes(BYTES_PER_UNIT as usize + text.len() - found.start())?;
            all.push(Value::from(found.as_str()));
        }
        Ok(Value::List(Arc::new(all)))
    }

    /// Runs `body` with more variables in scope.
    fn with<T>(&mut self, variables: &[Value], body: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let outer = self.variables.len();
        self.variables.extend_from_slice(variables);
        let result = body(self);
        self.variables.truncate(outer);
        result
    }

    fn comprehension(&mut self, Comprehension { kind, range, two_variables, filter, body }: &Comprehension) -> Result {
        let range = self.eval(range)?;
        if matches!(kind, Macro::OptMap | Macro::OptFlatMap) {
            let Some(inner) = as_optional(&range).ok_or_else(|| no_overload("optMap"))? else {
                return Ok(optional(None));
            };
            let mapped = self.with(std::slice::from_ref(inner), |e| e.eval(body))?;
            return Ok(if *kind == Macro::OptMap { optional(Some(mapped)) } else { mapped });
        }
        // Each entry is an index or key and its value; `bound` selects what becomes a variable.
        let (entries, bound): (Vec<[Value; 2]>, _) = match &range {
            Value::List(items) => {
                self.charge(items.len() as u64)?;
                let entries = items.iter().zip(0..).map(|(item, index)| [Value::Int(index), item.clone()]);
                (entries.collect(), 1..2)
            }
            Value::Map(map) => {
                self.charge(map.map.len() as u64)?;
                let mut sorted: Vec<(&Key, &Value)> = map.map.iter().collect();
                sorted.sort_by_key(|(key, _)| *key);
                (sorted.into_iter().map(|(key, value)| [key.into(), value.clone()]).collect(), 0..1)
            }
            other => return Err(Error::Failed(format!("cannot iterate over {}", type_name(other)))),
        };
        let bound = if *two_variables { 0..2 } else { bound };
        let scopes = entries.iter().map(|entry| &entry[bound.clone()]);
        if matches!(kind, Macro::All | Macro::Exists) {
            return self.short_circuit(*kind == Macro::Exists, scopes, |e, scope| e.with(scope, |e| e.condition(body)));
        }
        let selects = matches!(kind, Macro::Filter | Macro::ExistsOne);
        let (mut list, mut map) = (Vec::new(), HashMap::new());
        for scope in scopes {
            if let Some(test) = if selects { Some(body) } else { filter.as_ref() }
                && !self.with(scope, |e| e.condition(test))?
            {
                continue;
            }
            let value = if selects { scope[0].clone() } else { self.with(scope, |e| e.eval(body))? };
            if *kind == Macro::TransformMap {
                map.insert(as_key(&scope[0])?, value);
            } else {
                list.push(value);
            }
        }
        Ok(match kind {
            Macro::ExistsOne => Value::Bool(list.len() == 1),
            Macro::TransformMap => Value::Map(Map { map: Arc::new(map) }),
            _ => Value::List(Arc::new(list)),
        })
    }
}
