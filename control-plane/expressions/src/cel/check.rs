//! The type checker, which also estimates the worst-case cost of an expression as Kubernetes does.
//!
//! It accepts a little more than Kubernetes: literals with mixed types, and `null` for any type.

use super::cost::{self, Operand};
use super::eval::{LIST_COST, MAP_COST};
use super::syntax::{Call, Comprehension, Expr, Issue, Item, Kind, Macro, Selection};
use super::value::Value;
use super::{Environment, Shape, Type};
use crate::formats::time;

const UNKNOWN: u64 = u64::MAX;

pub(super) fn check(root: &Expr, environment: &Environment) -> Result<(Type, u64), Issue> {
    let facts = Checker { environment, locals: Vec::new() }.check(root)?;
    Ok((facts.type_, facts.cost))
}

/// Where the schema describes a value.
#[derive(Clone, Copy)]
enum Origin<'e> {
    Computed,
    At(&'e Shape),
    MapKey,
    Undescribed,
}

/// What is known about an expression.
#[derive(Clone)]
struct Facts<'e> {
    type_: Type,
    cost: u64,
    origin: Origin<'e>,
    /// The largest size, if it follows from the expression.
    size: Option<u64>,
    /// The same for its items or values.
    element_size: Option<u64>,
}

impl Facts<'_> {
    fn computed(type_: Type, cost: u64) -> Self {
        Self { type_, cost, origin: Origin::Computed, size: None, element_size: None }
    }

    fn max_size(&self) -> u64 {
        self.size.unwrap_or(match self.origin {
            Origin::At(shape) => shape.max_size,
            Origin::MapKey => 0,
            _ if self.type_.is_scalar() => 1,
            _ => UNKNOWN,
        })
    }
}

struct Checker<'e> {
    environment: &'e Environment,
    locals: Vec<Facts<'e>>,
}

type Checked<'e> = Result<Facts<'e>, Issue>;

fn issue(expr: &Expr, message: String) -> Issue {
    Issue { offset: expr.offset, message }
}

fn no_overload<'f, 'e: 'f>(expr: &Expr, name: &str, arguments: impl IntoIterator<Item = &'f Facts<'e>>) -> Issue {
    let types: Vec<String> = arguments.into_iter().take(8).map(|facts| facts.type_.to_string()).collect();
    issue(expr, format!("found no matching overload for '{name}' applied to '({})'", types.join(", ")))
}

fn sum(costs: impl IntoIterator<Item = u64>) -> u64 {
    costs.into_iter().fold(0, u64::saturating_add)
}

/// The type of a literal's items: `dyn` if they differ.
fn common_type(all: &[Facts<'_>]) -> Type {
    let types = all.iter().map(|facts| facts.type_.clone());
    types.reduce(|a, b| a.common(&b).unwrap_or(Type::Dyn)).unwrap_or(Type::Dyn)
}

impl<'e> Checker<'e> {
    fn check(&mut self, expr: &Expr) -> Checked<'e> {
        match &*expr.kind {
            Kind::Literal(value) => Ok(literal(value)),
            Kind::Declared(index) => Ok(self.declared(*index)),
            Kind::Local(index) => Ok(self.locals[*index].clone()),
            Kind::Lazy(index) => Ok(self.lazy(*index)),
            Kind::Select { operand, field, mode } => self.select(expr, operand, field, *mode),
            Kind::Index { operand, key, optional } => self.index(expr, [operand, key], *optional),
            Kind::List { items, .. } => self.list(items),
            Kind::Map { type_name, entries } => self.map(type_name.as_deref(), entries),
            Kind::Logic { terms, .. } => self.logic(terms),
            Kind::Conditional(parts) => self.conditional(expr, parts),
            Kind::Call(call) => self.call(expr, call),
            Kind::Comprehension(comprehension) => self.comprehension(comprehension),
        }
    }

    fn root(&self) -> Origin<'e> {
        self.environment.shape.as_deref().map_or(Origin::Undescribed, Origin::At)
    }

    fn declared(&self, index: usize) -> Facts<'e> {
        Facts { origin: self.root(), ..Facts::computed(self.environment.declared[index].1.clone(), 1) }
    }

    fn lazy(&self, index: usize) -> Facts<'e> {
        let variable = self.environment.lazy.as_ref().and_then(|all| all.get(index));
        Facts::computed(variable.map_or(Type::Dyn, |(_, type_)| type_.clone()), 2)
    }

    /// The origin of a part of a value. Kubernetes gives any part of a computed value the size of `self`, and
    /// definitions in use stay within the limit only because of that.
    fn descend(&self, origin: Origin<'e>, part: impl FnOnce(&'e Shape) -> Option<Origin<'e>>) -> Origin<'e> {
        match origin {
            Origin::Computed => self.root(),
            Origin::At(shape) => part(shape).unwrap_or(Origin::Undescribed),
            Origin::MapKey | Origin::Undescribed => Origin::Undescribed,
        }
    }

    fn element(&self, origin: Origin<'e>) -> Origin<'e> {
        self.descend(origin, |shape| shape.element.as_deref().map(Origin::At))
    }

    fn condition(&mut self, expr: &Expr) -> Result<u64, Issue> {
        let facts = self.check(expr)?;
        match facts.type_ {
            Type::Bool | Type::Dyn => Ok(facts.cost),
            other => Err(issue(expr, format!("expected type 'bool' but found '{other}'"))),
        }
    }

    fn logic(&mut self, terms: &[Expr]) -> Checked<'e> {
        let costs = terms.iter().map(|term| self.condition(term)).collect::<Result<Vec<_>, _>>()?;
        Ok(Facts::computed(Type::Bool, sum(costs)))
    }

    fn conditional(&mut self, expr: &Expr, [condition, then, otherwise]: &[Expr; 3]) -> Checked<'e> {
        let (condition, a, b) = (self.condition(condition)?, self.check(then)?, self.check(otherwise)?);
        let Some(type_) = a.type_.common(&b.type_) else {
            return Err(no_overload(expr, "_?_:_", [&Facts::computed(Type::Bool, 0), &a, &b]));
        };
        Ok(Facts {
            size: Some(a.max_size().max(b.max_size())),
            element_size: a.element_size.zip(b.element_size).map(|(a, b)| a.max(b)),
            ..Facts::computed(type_, condition.saturating_add(a.cost.max(b.cost)))
        })
    }

    fn select(&mut self, expr: &Expr, operand: &Expr, field: &str, mode: Selection) -> Checked<'e> {
        let operand = self.check(operand)?;
        let (container, is_optional) = without_optional(&operand.type_);
        let undefined = || issue(expr, format!("undefined field '{field:.100}'"));
        let type_ = match container {
            Type::Object(fields) => fields.get(field).ok_or_else(undefined)?.type_.clone(),
            Type::Map(_, value) => Type::clone(value),
            Type::Dyn | Type::Null => Type::Dyn,
            Type::Named(name) if name.starts_with("Object") || &**name == "JSONPatch" => Type::Dyn,
            other => return Err(issue(expr, format!("type '{other}' does not support field selection"))),
        };
        Ok(match mode {
            Selection::Presence => Facts::computed(Type::Bool, operand.cost),
            Selection::Optional => Facts::computed(Type::optional(type_), operand.cost.saturating_add(1)),
            Selection::Value => {
                let cost = u64::from(matches!(operand.type_, Type::Object(_) | Type::Map(..)));
                let type_ = if is_optional { Type::optional(type_) } else { type_ };
                let origin = self.descend(operand.origin, |shape| shape.property(field).map(|shape| Origin::At(shape)));
                Facts { origin, ..Facts::computed(type_, operand.cost.saturating_add(cost)) }
            }
        })
    }

    fn index(&mut self, expr: &Expr, [operand, key]: [&Expr; 2], optional: bool) -> Checked<'e> {
        let (operand, key) = (self.check(operand)?, self.check(key)?);
        let (container, is_optional) = without_optional(&operand.type_);
        let type_ = match container {
            Type::List(item) if key.type_.common(&Type::Int).is_some() => Type::clone(item),
            Type::Map(wanted, value) if key.type_.common(wanted).is_some() => Type::clone(value),
            Type::Dyn => Type::Dyn,
            _ => return Err(no_overload(expr, "_[_]", [&operand, &key])),
        };
        let cost = sum([operand.cost, key.cost, 1]);
        if optional || is_optional {
            return Ok(Facts::computed(Type::optional(type_), cost));
        }
        Ok(Facts { origin: self.element(operand.origin), size: operand.element_size, ..Facts::computed(type_, cost) })
    }

    fn item(&mut self, item: &Item) -> Checked<'e> {
        let facts = self.check(&item.value)?;
        match &facts.type_ {
            Type::Optional(inner) if item.optional => Ok(Facts { type_: Type::clone(inner), ..facts }),
            other if item.optional && !matches!(other, Type::Dyn) => {
                Err(issue(&item.value, format!("expected type 'optional' but found '{other}'")))
            }
            _ => Ok(facts),
        }
    }

    fn list(&mut self, items: &[Item]) -> Checked<'e> {
        let items = items.iter().map(|item| self.item(item)).collect::<Result<Vec<_>, _>>()?;
        Ok(aggregate(Type::list(common_type(&items)), LIST_COST, &items))
    }

    fn map(&mut self, type_name: Option<&str>, entries: &[(Expr, Item)]) -> Checked<'e> {
        let (mut keys, mut values) = (Vec::new(), Vec::new());
        for (key, item) in entries {
            keys.push(self.check(key)?);
            values.push(self.item(item)?);
            if let (Some("JSONPatch"), Some(Value::String(name))) = (type_name, key.literal())
                && !["op", "path", "from", "value"].contains(&&**name)
            {
                return Err(issue(key, format!("undefined field '{:.100}'", &**name)));
            }
        }
        let type_ = type_name.map_or_else(|| Type::map(common_type(&keys), common_type(&values)), Type::named);
        Ok(aggregate(type_, sum(keys.iter().map(|key| key.cost).chain([MAP_COST])), &values))
    }

    fn call(&mut self, expr: &Expr, call: &Call) -> Checked<'e> {
        let arguments = call.arguments.iter().map(|argument| self.check(argument)).collect::<Result<Vec<_>, _>>()?;
        self.resolve(expr, call, &arguments)
    }

    /// Finds the overloads that can apply. With `dyn` arguments there may be several, and the most expensive counts.
    fn resolve(&self, expr: &Expr, call: &Call, arguments: &[Facts<'e>]) -> Checked<'e> {
        let operands: Vec<Operand> = arguments.iter().zip(&call.arguments).map(|(f, e)| self.operand(f, e)).collect();
        let mut result: Option<Facts<'e>> = None;
        for overload in &call.function.overloads {
            let mut bound = [None, None];
            if overload.is_method != call.is_method
                || overload.parameters.len() != arguments.len()
                || !overload
                    .parameters
                    .iter()
                    .zip(arguments)
                    .all(|(wanted, found)| wanted.bind(&found.type_, &mut bound))
            {
                continue;
            }
            let (cost, size) = cost::estimate(overload.cost, &operands);
            let facts = Facts { size, ..Facts::computed(overload.result.substitute(&bound), cost) };
            result = Some(match result {
                None => facts,
                Some(other) => {
                    let type_ = other.type_.common(&facts.type_).unwrap_or(Type::Dyn);
                    Facts { size: size.max(other.size), ..Facts::computed(type_, cost.max(other.cost)) }
                }
            });
        }
        let name = call.function.name;
        let mut result = result.ok_or_else(|| no_overload(expr, name, arguments))?;
        let is_valid = match (name, call.arguments.first().and_then(Expr::literal)) {
            ("duration", Some(Value::String(text))) => time::parse_duration(text).is_some(),
            ("timestamp", Some(Value::String(text))) => time::parse_date_time(text).is_some(),
            _ => true,
        };
        if !is_valid {
            return Err(issue(expr, format!("invalid {name} argument")));
        }
        result.cost = sum(arguments.iter().map(|argument| argument.cost).chain([result.cost]));
        Ok(result)
    }

    fn operand(&self, facts: &Facts<'e>, expr: &Expr) -> Operand {
        let described = if let Origin::At(shape) = facts.origin { shape.element.as_deref() } else { None };
        let has_text_items = matches!(&facts.type_, Type::List(item) if matches!(**item, Type::String | Type::Bytes));
        let item_size = described.map(|item| item.max_size).or(facts.element_size).unwrap_or(UNKNOWN);
        Operand {
            size: facts.max_size(),
            min_size: if expr.literal().is_some() { facts.max_size() } else { 0 },
            item_size: if has_text_items { item_size } else { 0 },
            number: expr.literal().and_then(cost::count),
        }
    }

    /// Declares the variables of a macro.
    fn enter(&mut self, comprehension: &Comprehension, range: &Facts<'e>) -> Result<(), Issue> {
        let local = |type_: &Type, origin| Facts { origin, ..Facts::computed(type_.clone(), 1) };
        let key = self.descend(range.origin, |shape| matches!(shape.type_, Type::Map(..)).then_some(Origin::MapKey));
        let element = self.element(range.origin);
        let is_optional_macro = matches!(comprehension.kind, Macro::OptMap | Macro::OptFlatMap);
        let (first, second) = match (&range.type_, is_optional_macro) {
            (Type::Optional(inner), true) => (local(inner, Origin::Computed), None),
            (Type::List(item), false) if comprehension.two_variables => {
                (local(&Type::Int, key), Some(local(item, element)))
            }
            (Type::List(item), false) => (local(item, element), None),
            (Type::Map(keys, values), false) => (local(keys, key), Some(local(values, element))),
            (Type::Dyn, _) => (local(&Type::Dyn, key), Some(local(&Type::Dyn, element))),
            (other, _) => {
                let message = format!("expression of type '{other}' cannot be the range of this macro");
                return Err(issue(&comprehension.range, message));
            }
        };
        self.locals.push(first);
        self.locals.extend(second.filter(|_| comprehension.two_variables));
        Ok(())
    }

    fn comprehension(&mut self, comprehension: &Comprehension) -> Checked<'e> {
        let (range, outer) = (self.check(&comprehension.range)?, self.locals.len());
        self.enter(comprehension, &range)?;
        let filter = comprehension.filter.as_ref().map_or(Ok(0), |filter| self.condition(filter))?;
        let mut body = match comprehension.kind {
            Macro::All | Macro::Exists | Macro::ExistsOne | Macro::Filter => {
                Facts::computed(Type::Bool, self.condition(&comprehension.body)?)
            }
            _ => self.check(&comprehension.body)?,
        };
        body.cost = body.cost.saturating_add(filter);
        let first_variable = self.locals.split_off(outer).swap_remove(0);
        Ok(macro_result(comprehension.kind, &range, &first_variable, &body))
    }
}

/// The costs are those of the loops that Kubernetes expands the macros to.
fn macro_result<'e>(kind: Macro, range: &Facts<'e>, first_variable: &Facts<'e>, body: &Facts<'e>) -> Facts<'e> {
    let (count, variable, result) = (range.max_size(), first_variable.type_.clone(), body.type_.clone());
    let (type_, fixed, per_item) = match kind {
        Macro::All => (Type::Bool, 1, 3),
        Macro::Exists => (Type::Bool, 1, 4),
        Macro::ExistsOne => (Type::Bool, 2, 2),
        Macro::Filter => (Type::list(variable), LIST_COST + 1, LIST_COST + 3),
        Macro::Map => (Type::list(result), LIST_COST + 1, LIST_COST + 2),
        Macro::SortBy => (Type::list(variable), 2 * LIST_COST, count.saturating_mul(2).saturating_add(LIST_COST + 2)),
        Macro::TransformMap => (Type::map(variable, result), MAP_COST + 1, 3),
        Macro::TransformMapEntry => (result, MAP_COST + 1, 2),
        Macro::OptMap => return Facts::computed(Type::optional(result), sum([range.cost, body.cost, LIST_COST])),
        Macro::OptFlatMap => return Facts::computed(result, sum([range.cost, body.cost, LIST_COST])),
    };
    let cost = sum([range.cost, fixed, count.saturating_mul(body.cost.saturating_add(per_item))]);
    let element = if matches!(kind, Macro::Filter | Macro::SortBy) { first_variable } else { body };
    let size = if matches!(type_, Type::Bool) { 1 } else { count };
    Facts { size: Some(size), element_size: Some(element.max_size()), ..Facts::computed(type_, cost) }
}

fn aggregate<'e>(type_: Type, base_cost: u64, elements: &[Facts<'e>]) -> Facts<'e> {
    Facts {
        size: Some(elements.len() as u64),
        element_size: Some(elements.iter().map(Facts::max_size).max().unwrap_or(0)),
        ..Facts::computed(type_, sum(elements.iter().map(|element| element.cost).chain([base_cost])))
    }
}

fn without_optional(type_: &Type) -> (&Type, bool) {
    if let Type::Optional(inner) = type_ { (inner, true) } else { (type_, false) }
}

fn literal<'e>(value: &Value<'_>) -> Facts<'e> {
    let (type_, size) = match value {
        Value::String(text) => (Type::String, text.chars().count()),
        Value::Bytes(bytes) => (Type::Bytes, bytes.len()),
        Value::Bool(_) => (Type::Bool, 1),
        Value::Int(_) => (Type::Int, 1),
        Value::Uint(_) => (Type::Uint, 1),
        Value::Double(_) => (Type::Double, 1),
        Value::Type(_) => (Type::named("type"), 1),
        _ => (Type::Null, 1),
    };
    Facts { size: Some(size as u64), ..Facts::computed(type_, 0) }
}
