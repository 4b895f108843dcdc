//! Validation of a pruned and defaulted value, with Kubernetes' messages.
//!
//! An update is ratcheted: a value that it leaves unchanged is not checked, so tightening a schema does not make stored
//! objects unwritable. Transition rules always run.

use std::collections::{HashMap, HashSet};

use serde_json::Value;
use trellis_model::field::{FieldError, Path};

use super::prune::Location;
use super::{Constraint, ListType, Schema, Type, format};
use crate::crd::cel::{self, Budget};

/// Validation stops after this many problems.
const MAX_ERRORS: usize = 100;

impl Schema {
    /// Every problem of a resource, as the successor of `old` if there is one.
    pub(in crate::crd) fn validate(&self, value: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let mut errors = self.validate_at(value, old, &Path::default());
        errors.iter_mut().filter(|error| error.field.is_empty()).for_each(|error| error.field = "(root)".to_owned());
        errors
    }

    pub(super) fn validate_at(&self, value: &Value, old: Option<&Value>, path: &Path) -> Vec<FieldError> {
        let (root, mut out) = (path.to_string(), Vec::new());
        let at = Location::Root(&root);
        self.check(value, old, &at, &mut out);
        // Rules assume the types, required fields and sizes of the schema.
        let blocking = ["FieldValueTypeInvalid", "FieldValueRequired", "FieldValueTooLong", "FieldValueTooMany"];
        if !out.iter().any(|error| blocking.contains(&error.reason)) {
            self.check_rules(value, old, &at, &mut Budget::default(), &mut out);
        }
        out
    }

    /// Calls `visit` for each field or item that has a schema, with its old value.
    fn each_child(
        &self,
        value: &Value,
        old: Option<&Value>,
        at: &Location<'_>,
        mut visit: impl FnMut(&Schema, &Value, Option<&Value>, &Location<'_>),
    ) {
        if let Value::Object(fields) = value {
            for (name, value) in fields {
                if let Some(schema) = self.field(name) {
                    visit(schema, value, old.and_then(|old| old.get(name)), &Location::Field(at, name));
                }
            }
        } else if let (Value::Array(items), Some(schema)) = (value, self.items()) {
            let old_items: HashMap<Vec<&Value>, &Value> = match (&self.list_type, old) {
                (ListType::Map(_), Some(Value::Array(old))) => old.iter().map(|o| (self.identity(o), o)).collect(),
                _ => HashMap::new(),
            };
            for (i, item) in items.iter().enumerate() {
                let old = if old_items.is_empty() { None } else { old_items.get(&self.identity(item)).copied() };
                visit(schema, item, old, &Location::Item(at, i));
            }
        }
    }

    /// What distinguishes an item of this set or map from the others.
    fn identity<'v>(&self, item: &'v Value) -> Vec<&'v Value> {
        match &self.list_type {
            ListType::Map(keys) => keys.iter().map(|key| &item[key]).collect(),
            ListType::Atomic | ListType::Set => vec![item],
        }
    }

    fn check(&self, value: &Value, old: Option<&Value>, at: &Location<'_>, out: &mut Vec<FieldError>) {
        if out.len() >= MAX_ERRORS || old == Some(value) || (value.is_null() && self.nullable) {
            return;
        }
        if let Some(wanted) = self.type_mismatch(value) {
            let (found, at) = (type_of(value).map_or("null", Type::name), at.to_string());
            let why = format!("{found:?}: {at} in body must be of type {wanted}: {found:?}");
            return out.push(FieldError::type_invalid(&at, &why));
        }
        if let (Some(name), Value::String(text)) = (self.format(), value)
            && !format::is_valid(name, text)
        {
            out.push(invalid(value, at, &format!("must be of type {name}")));
        }
        self.constraints.iter().for_each(|constraint| constraint.check(value, at, out));
        if self.is_resource && !matches!(at, Location::Root(_)) {
            let missing =
                ["apiVersion", "kind"].into_iter().filter(|name| value[name].as_str().is_none_or(str::is_empty));
            out.extend(
                missing.map(|name| FieldError::required(&path(&Location::Field(at, name)), "must not be empty")),
            );
        }
        if let (ListType::Set | ListType::Map(_), Value::Array(items)) = (&self.list_type, value) {
            let mut seen = HashSet::new();
            let repeated = items.iter().enumerate().filter(|(_, item)| !seen.insert(self.identity(item)));
            for (i, item) in repeated.take(MAX_ERRORS) {
                let shown = match &self.list_type {
                    ListType::Map(keys) => keys.iter().map(|key| (key.clone(), item[key].clone())).collect(),
                    ListType::Atomic | ListType::Set => item.clone(),
                };
                out.push(FieldError::duplicate(&path(&Location::Item(at, i)), shown));
            }
        }
        self.each_child(value, old, at, |schema, value, old, at| schema.check(value, old, at, out));
    }

    /// The expected type, if the value has another.
    fn type_mismatch(&self, value: &Value) -> Option<&'static str> {
        match (self.type_, type_of(value)) {
            (_, Some(Type::Integer | Type::String)) if self.int_or_string => None,
            _ if self.int_or_string => Some("integer,string"),
            (None, _) | (Some(Type::Number), Some(Type::Integer)) => None,
            (Some(wanted), found) => (found != Some(wanted)).then(|| wanted.name()),
        }
    }

    fn accepts(&self, value: &Value) -> bool {
        let mut errors = Vec::new();
        self.check(value, None, &Location::Root(""), &mut errors);
        errors.is_empty()
    }

    fn check_rules(
        &self,
        value: &Value,
        old: Option<&Value>,
        at: &Location<'_>,
        budget: &mut Budget,
        out: &mut Vec<FieldError>,
    ) {
        if value.is_null() || out.len() >= MAX_ERRORS || budget.is_exceeded() {
            return;
        }
        if !self.rules.is_empty() {
            cel::check(&self.rules, self, (value, old.filter(|old| !old.is_null())), at, budget, out);
        }
        // The items of other lists have no old value, so they are ratcheted together.
        if old != Some(value) || !value.is_array() || matches!(self.list_type, ListType::Map(_)) {
            self.each_child(value, old, at, |schema, value, old, at| schema.check_rules(value, old, at, budget, out));
        }
    }
}

fn type_of(value: &Value) -> Option<Type> {
    Some(match value {
        Value::Null => return None,
        Value::Bool(_) => Type::Boolean,
        Value::Number(number) if number.is_i64() => Type::Integer,
        // `1.0` counts as an integer while a double holds it exactly.
        Value::Number(number) if number.as_f64().is_some_and(|n| n.fract() == 0.0 && n.abs() < 9e15) => Type::Integer,
        Value::Number(_) => Type::Number,
        Value::String(_) => Type::String,
        Value::Array(_) => Type::Array,
        Value::Object(_) => Type::Object,
    })
}

fn path(at: &Location<'_>) -> Path {
    Path::new(&at.to_string())
}

fn invalid(value: &Value, at: &Location<'_>, why: &str) -> FieldError {
    let shown = match type_of(value) {
        Some(type_ @ (Type::Array | Type::Object)) => type_.name().into(),
        _ => value.clone(),
    };
    FieldError::invalid(&path(at), shown, format!("{at} in body {why}").trim_start())
}

impl Constraint {
    fn check(&self, value: &Value, at: &Location<'_>, out: &mut Vec<FieldError>) {
        let or_equal = |exclusive: bool| if exclusive { "" } else { " or equal to" };
        let why = match (self, value.as_f64()) {
            (&Self::Minimum { limit, exclusive }, Some(n)) if n < limit || (exclusive && n == limit) => {
                format!("should be greater than{} {limit}", or_equal(exclusive))
            }
            (&Self::Maximum { limit, exclusive }, Some(n)) if n > limit || (exclusive && n == limit) => {
                format!("should be less than{} {limit}", or_equal(exclusive))
            }
            (Self::MultipleOf(factor), Some(n)) if (n / factor - (n / factor).round()).abs() > 1e-9 => {
                format!("should be a multiple of {factor}")
            }
            (Self::Pattern(regex), _) if value.as_str().is_some_and(|text| !regex.is_match(text)) => {
                format!("should match '{regex}'")
            }
            (Self::Enum(allowed), n) if !allowed.iter().any(|a| a == value || (n.is_some() && a.as_f64() == n)) => {
                let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let allowed: Vec<String> = allowed.iter().map(text).collect();
                let allowed: Vec<&str> = allowed.iter().map(String::as_str).collect();
                return out.push(FieldError::not_supported(&path(at), &text(value), &allowed));
            }
            (&Self::Size { of, min, max }, _) => return out.extend(check_size(value, of, (min, max), at)),
            (Self::Required(names), _) if value.is_object() => {
                let missing = names.iter().filter(|name| value.get(name).is_none());
                return out.extend(missing.map(|name| FieldError::required(&path(&Location::Field(at, name)), "")));
            }
            (Self::AllOf(schemas), _) => return schemas.iter().for_each(|schema| schema.check(value, None, at, out)),
            (Self::AnyOf(schemas), _) if !schemas.iter().any(|schema| schema.accepts(value)) => {
                "must validate at least one schema (anyOf)".to_owned()
            }
            (Self::OneOf(schemas), _) if schemas.iter().filter(|schema| schema.accepts(value)).count() != 1 => {
                "must validate one and only one schema (oneOf)".to_owned()
            }
            (Self::Not(schema), _) if schema.accepts(value) => "must not validate the schema (not)".to_owned(),
            _ => return,
        };
        out.push(invalid(value, at, &why));
    }
}

fn check_size(value: &Value, of: Type, (min, max): (usize, usize), at: &Location<'_>) -> Option<FieldError> {
    let size = match (of, value) {
        (Type::String, Value::String(text)) => text.chars().count(),
        (Type::Array, Value::Array(items)) => items.len(),
        (Type::Object, Value::Object(fields)) => fields.len(),
        _ => return None,
    };
    Some(match of {
        _ if (min..=max).contains(&size) => return None,
        Type::String if size > max => FieldError::too_long(&path(at), max),
        _ if size > max => FieldError::too_many(&path(at), size, max),
        Type::String => invalid(value, at, &format!("should be at least {min} chars long")),
        Type::Array => invalid(value, at, &format!("should have at least {min} items")),
        _ => invalid(value, at, &format!("should have at least {min} properties")),
    })
}
