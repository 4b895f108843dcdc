//! The evaluator. It charges the budget as Kubernetes does, or less.

use std::cell::OnceCell;

use super::library::{self, Arguments};
use super::syntax::{Call, Comprehension, Expr, Item, Kind, Macro, Selection};
use super::value::{Key, Text, Value};
use super::{Authorizer, Error, LazyVariable, Program, Result};
use crate::budget::{Budget, Exceeded};

/// Bounds the recursion through variables that refer to each other.
const MAX_DEPTH: usize = 160;
pub(super) const LIST_COST: u64 = 10;
pub(super) const MAP_COST: u64 = 30;
/// The steps that making an error counts as. `||` and `exists` can discard many.
const ERROR_STEPS: usize = 8;

/// The values of an environment's variables.
pub struct Activation<'a> {
    /// In the order of their declaration.
    declared: Vec<Value<'a>>,
    lazy: Vec<(&'a LazyVariable, OnceCell<Result<Value<'a>>>)>,
    authorizer: Option<&'a dyn Authorizer>,
}

impl<'a> Activation<'a> {
    pub fn new(declared: Vec<Value<'a>>) -> Self {
        Self { declared, lazy: Vec::new(), authorizer: None }
    }

    pub(super) fn with_lazy(self, variables: &'a [LazyVariable]) -> Self {
        Self { lazy: variables.iter().map(|variable| (variable, OnceCell::new())).collect(), ..self }
    }

    pub(super) fn with_authorizer(self, authorizer: &'a dyn Authorizer) -> Self {
        Self { authorizer: Some(authorizer), ..self }
    }

    pub fn evaluate(&self, program: &'a Program, budget: &Budget) -> Result<Value<'a>> {
        budget.start_expression();
        Evaluator { activation: self, budget, locals: Vec::new(), depth: 0 }.eval(&program.root)
    }

    pub fn test(&self, program: &'a Program, budget: &Budget) -> Result<bool> {
        as_bool(self.evaluate(program, budget)?)
    }
}

fn as_bool(value: Value<'_>) -> Result<bool> {
    match value {
        Value::Bool(value) => Ok(value),
        other => Err(Error::failed(format!("expected a bool, got {}", other.type_name()))),
    }
}

struct Evaluator<'e, 'a> {
    activation: &'e Activation<'a>,
    budget: &'e Budget,
    locals: Vec<Value<'a>>,
    depth: usize,
}

/// An index or key of a range, and its value.
type Entry<'a> = (Value<'a>, Value<'a>);

impl<'a> Evaluator<'_, 'a> {
    fn eval(&mut self, expr: &'a Expr) -> Result<Value<'a>> {
        self.budget.step(1)?;
        self.depth += 1;
        let result = match &*expr.kind {
            _ if self.depth > MAX_DEPTH => Err(Error::failed("the variables refer to each other too deeply")),
            Kind::Literal(value) | Kind::List { constant: Some(value), .. } => Ok(value.clone()),
            Kind::Declared(index) => self.variable(self.activation.declared.get(*index)),
            Kind::Local(index) => self.variable(self.locals.get(*index)),
            Kind::Lazy(index) => self.lazy(*index),
            Kind::Select { operand, field, mode } => self.select(operand, field, *mode),
            Kind::Index { operand, key, optional } => self.index(operand, key, *optional),
            Kind::List { items, .. } => self.list(items),
            Kind::Map { type_name, entries } => self.map(type_name.clone(), entries),
            Kind::Logic { decisive, terms } => self.short_circuit(*decisive, terms.iter(), Self::condition),
            Kind::Conditional(parts) => self.conditional(parts),
            Kind::Call(call) => self.call(call),
            Kind::Comprehension(comprehension) => self.comprehension(comprehension),
        };
        self.depth -= 1;
        result
    }

    fn variable(&self, value: Option<&Value<'a>>) -> Result<Value<'a>> {
        self.budget.cost(1)?;
        Ok(value.cloned().unwrap_or(Value::Null))
    }

    fn lazy(&mut self, index: usize) -> Result<Value<'a>> {
        let (activation, budget) = (self.activation, self.budget);
        budget.cost(2)?;
        let Some((variable, value)) = activation.lazy.get(index) else { return Ok(Value::Null) };
        let variable: &'a LazyVariable = variable;
        // A variable refers only to earlier ones, so this cannot reenter the cell.
        let evaluate = || {
            let failed =
                |why: &dyn std::fmt::Display| Error::failed(format!("variable {:?}: {why:.500}", variable.name));
            let program = variable.program.as_ref().map_err(|error| failed(error))?;
            let mut inner = Evaluator { activation, budget, locals: Vec::new(), depth: self.depth };
            match budget.for_variable(|| inner.eval(&program.root)) {
                Err(Error::Failed(why)) => Err(failed(&why)),
                other => other,
            }
        };
        value.get_or_init(evaluate).clone()
    }

    fn condition(&mut self, expr: &'a Expr) -> Result<bool> {
        as_bool(self.eval(expr)?)
    }

    fn conditional(&mut self, [condition, then, otherwise]: &'a [Expr; 3]) -> Result<Value<'a>> {
        let branch = if self.condition(condition)? { then } else { otherwise };
        self.eval(branch)
    }

    /// CEL's commutative `||` and `&&`: a decisive term wins over an error in another, unless a limit was exceeded.
    fn short_circuit<T>(
        &mut self,
        decisive: bool,
        terms: impl Iterator<Item = T>,
        test: impl Fn(&mut Self, T) -> Result<bool>,
    ) -> Result<Value<'a>> {
        let mut result = Ok(Value::Bool(!decisive));
        for term in terms {
            match test(self, term) {
                Ok(value) if value == decisive => return Ok(Value::Bool(decisive)),
                Ok(_) => {}
                Err(error @ Error::Exceeded(_)) => return Err(error),
                Err(error) => {
                    self.budget.step(ERROR_STEPS)?;
                    result = result.and(Err(error));
                }
            }
        }
        result
    }

    fn select(&mut self, operand: &'a Expr, field: &'a str, mode: Selection) -> Result<Value<'a>> {
        let operand = self.eval(operand)?;
        self.member(&operand, &Value::String(Text::Borrowed(field)), mode)
    }

    fn index(&mut self, operand: &'a Expr, key: &'a Expr, optional: bool) -> Result<Value<'a>> {
        let (operand, key) = (self.eval(operand)?, self.eval(key)?);
        self.member(&operand, &key, if optional { Selection::Optional } else { Selection::Value })
    }

    fn member(&self, operand: &Value<'a>, key: &Value<'a>, mode: Selection) -> Result<Value<'a>> {
        self.budget.cost(u64::from(mode != Selection::Presence))?;
        let (container, mode) = match operand {
            Value::Optional(inner) if mode == Selection::Presence => (inner.as_deref(), mode),
            Value::Optional(inner) => (inner.as_deref(), Selection::Optional),
            _ => (Some(operand), mode),
        };
        let key = Key::of(key, self.budget)?;
        let found = match (container, &key) {
            (Some(Value::Map(map)), _) => {
                let hides_null = mode != Selection::Value && map.is_schema_object();
                map.get(&key, self.budget).filter(|value| !(hides_null && matches!(value, Value::Null)))
            }
            (Some(Value::List(list)), Key::Number(index)) => {
                usize::try_from(*index).ok().and_then(|index| list.get(index, self.budget))
            }
            (Some(Value::List(_)), _) => return Err(Error::failed("the index of a list must be an int")),
            _ => None,
        };
        match (mode, found, key) {
            (Selection::Presence, found, _) => Ok(Value::Bool(found.is_some())),
            (Selection::Optional, found, _) => Ok(Value::optional(found)),
            (Selection::Value, Some(found), _) => Ok(found),
            (_, _, Key::String(name)) => Err(Error::failed(format!("no such key: {:.100}", &*name))),
            (_, _, Key::Number(n)) if matches!(operand, Value::List(_)) => {
                Err(Error::failed(format!("index out of bounds: {n}")))
            }
            (_, _, Key::Number(n)) => Err(Error::failed(format!("no such key: {n}"))),
            (_, _, Key::Bool(key)) => Err(Error::failed(format!("no such key: {key}"))),
        }
    }

    /// `None` if the item is marked optional and empty.
    fn item(&mut self, item: &'a Item) -> Result<Option<Value<'a>>> {
        match self.eval(&item.value)? {
            value if !item.optional => Ok(Some(value)),
            Value::Optional(inner) => Ok(inner.as_deref().cloned()),
            other => Err(Error::failed(format!("expected an optional, got {}", other.type_name()))),
        }
    }

    fn list(&mut self, items: &'a [Item]) -> Result<Value<'a>> {
        let budget = self.budget;
        budget.cost(LIST_COST)?;
        Value::list(items.iter().filter_map(|item| self.item(item).transpose()), budget)
    }

    fn map(&mut self, type_name: Option<std::sync::Arc<str>>, entries: &'a [(Expr, Item)]) -> Result<Value<'a>> {
        let budget = self.budget;
        budget.cost(MAP_COST)?;
        let mut entry = |key: &'a Expr, item: &'a Item| -> Result<Option<(Key<'a>, Value<'a>)>> {
            let key = Key::of(&self.eval(key)?, budget)?;
            Ok(self.item(item)?.map(|value| (key, value)))
        };
        Value::map(type_name, entries.iter().filter_map(|(key, item)| entry(key, item).transpose()), budget)
    }

    fn call(&mut self, call: &'a Call) -> Result<Value<'a>> {
        let mut values = Vec::with_capacity(call.arguments.len());
        for argument in &call.arguments {
            // `or` and `orValue` evaluate their argument only if they need it.
            match (values.as_slice(), call.function.name) {
                ([Value::Optional(Some(inner))], "orValue") => return Ok(Value::clone(inner)),
                ([present @ Value::Optional(Some(_))], "or") => return Ok(present.clone()),
                _ => values.push(self.eval(argument)?),
            }
        }
        let (budget, authorizer) = (self.budget, self.activation.authorizer);
        call.function.call(&Arguments { values: &values, budget, pattern: call.pattern.as_ref(), authorizer })
    }

    fn comprehension(&mut self, comprehension: &'a Comprehension) -> Result<Value<'a>> {
        let (range, budget) = (self.eval(&comprehension.range)?, self.budget);
        let entries: Box<dyn Iterator<Item = Entry<'a>> + '_> = match (&range, comprehension.kind) {
            (_, Macro::OptMap | Macro::OptFlatMap) => return self.map_optional(&range, comprehension),
            (Value::List(list), _) => Box::new((0..).map(Value::Int).zip(list.iter(budget))),
            (Value::Map(map), _) if comprehension.two_variables => {
                Box::new(map.iter(budget).map(|(key, value)| (key.to_value(), value)))
            }
            (Value::Map(map), _) => Box::new(map.iter(budget).map(|(key, _)| (Value::Null, key.to_value()))),
            (other, _) => return Err(Error::failed(format!("cannot iterate over {}", other.type_name()))),
        };
        match comprehension.kind {
            Macro::All | Macro::Exists => {
                self.short_circuit(comprehension.kind == Macro::Exists, entries, |e, entry| {
                    e.iteration(comprehension, &entry)?.map_or(Ok(false), as_bool)
                })
            }
            _ => self.collect(comprehension, entries),
        }
    }

    fn map_optional(&mut self, range: &Value<'a>, comprehension: &'a Comprehension) -> Result<Value<'a>> {
        let Value::Optional(inner) = range else { return Err(Error::failed("no such overload: optMap")) };
        let Some(inner) = inner else { return Ok(Value::Optional(None)) };
        match self.iteration(comprehension, &(Value::Null, Value::clone(inner)))? {
            Some(mapped) if comprehension.kind == Macro::OptMap => Value::some(mapped, self.budget),
            mapped => Ok(mapped.unwrap_or(Value::Null)),
        }
    }

    /// The body's value for one entry; `None` if the filter drops the entry.
    fn iteration(&mut self, comprehension: &'a Comprehension, (key, value): &Entry<'a>) -> Result<Option<Value<'a>>> {
        self.budget.cost(if matches!(comprehension.kind, Macro::All | Macro::Exists) { 3 } else { 1 })?;
        let outer = self.locals.len();
        if comprehension.two_variables {
            self.locals.push(key.clone());
        }
        self.locals.push(value.clone());
        let result = match comprehension.filter.as_ref().map_or(Ok(true), |filter| self.condition(filter)) {
            Ok(true) => self.eval(&comprehension.body).map(Some),
            other => other.map(|_| None),
        };
        self.locals.truncate(outer);
        result
    }

    fn collect(
        &mut self,
        comprehension: &'a Comprehension,
        entries: impl Iterator<Item = Entry<'a>>,
    ) -> Result<Value<'a>> {
        let (kind, mut results) = (comprehension.kind, Vec::new());
        for entry in entries {
            let Some(result) = self.iteration(comprehension, &entry)? else { continue };
            let (key, item) = entry;
            let pair = match kind {
                Macro::ExistsOne | Macro::Filter if !as_bool(result.clone())? => continue,
                Macro::ExistsOne | Macro::Filter | Macro::SortBy => (result, item),
                _ => (key, result),
            };
            self.budget.allocate(size_of::<Entry<'_>>())?;
            results.push(pair);
        }
        finish(kind, results, self.budget)
    }
}

/// The result of a macro, from the keys and values that its iterations gave.
fn finish<'a>(kind: Macro, results: Vec<Entry<'a>>, budget: &Budget) -> Result<Value<'a>> {
    match kind {
        Macro::ExistsOne => Ok(Value::Bool(results.len() == 1)),
        Macro::SortBy => library::sort_by_keys(results, budget),
        Macro::TransformMap => {
            Value::map(None, results.into_iter().map(|(key, value)| Ok((Key::of(&key, budget)?, value))), budget)
        }
        Macro::TransformMapEntry => merge_entries(&results, budget),
        _ => Value::list(results.into_iter().map(|(_, item)| Ok(item)), budget),
    }
}

fn merge_entries<'a>(results: &[Entry<'a>], budget: &Budget) -> Result<Value<'a>> {
    let maps = results.iter().map(|(_, result)| match result {
        Value::Map(map) => Ok(map),
        other => Err(Error::failed(format!("expected a map, got {}", other.type_name()))),
    });
    let maps: Vec<_> = maps.collect::<Result<_>>()?;
    let entries = maps.iter().flat_map(|map| map.iter(budget));
    let merged = Value::map(None, entries.map(|(key, value)| Ok((Key::of(&key.to_value(), budget)?, value))), budget)?;
    if merged.size() != maps.iter().map(|map| map.len()).sum::<usize>() {
        return Err(Error::failed("insert failed: a key already exists"));
    }
    Ok(merged)
}

impl Error {
    /// Whether no further expression can run on the same budget.
    pub fn exhausts_budget(&self) -> bool {
        matches!(self, Self::Exceeded(Exceeded::Cost | Exceeded::Steps))
    }
}
