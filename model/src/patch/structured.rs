//! The operations of server-side apply on values: list their fields, compare, merge and prune them.
//!
//! All of them descend into objects and keyed lists, and treat everything else as one value.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::{Map, Value};

use super::field_set::{FieldSet, field_step};
use crate::schema::{ListType, Schema};

/// A value as the schema sees it.
enum Shape<'v> {
    Leaf,
    Object(&'v Map<String, Value>),
    /// Each item with its step.
    List(Vec<(String, &'v Value)>),
}

fn shape<'v>(schema: Schema<'_>, value: &'v Value) -> Shape<'v> {
    match value {
        Value::Object(fields) if !schema.is_atomic_map() => Shape::Object(fields),
        Value::Array(items) => match schema.list_type() {
            ListType::Atomic => Shape::Leaf,
            list => Shape::List(items.iter().map(|item| (item_step(&list, item), item)).collect()),
        },
        _ => Shape::Leaf,
    }
}

fn item_step(list: &ListType<'_>, item: &Value) -> String {
    let ListType::Map(keys) = list else {
        let mut item = item.clone();
        item.sort_all_objects();
        return format!("v:{item}");
    };
    let present = keys.iter().filter_map(|(name, default)| {
        let value = item.get(name).filter(|value| !value.is_null()).or(default.as_ref())?;
        Some(((*name).to_owned(), value.clone()))
    });
    format!("k:{}", Value::Object(present.collect()))
}

/// The first list item in `config` that has no key, or the same key as another, as a path and a description.
pub(super) fn ambiguous_item(schema: Schema<'_>, config: &Value) -> Option<String> {
    match shape(schema, config) {
        Shape::Leaf => None,
        Shape::Object(fields) => fields
            .iter()
            .filter(|(_, value)| !is_scalar(value))
            .find_map(|(name, value)| Some(format!(".{name}{}", ambiguous_item(schema.field(name), value)?))),
        Shape::List(items) => {
            let mut seen = HashSet::new();
            items.iter().enumerate().find_map(|(at, (step, item))| {
                if step == "k:{}" {
                    let ListType::Map(keys) = schema.list_type() else { return None };
                    let keys: Vec<&str> = keys.iter().map(|(name, _)| *name).collect();
                    Some(format!("[{at}]: the item needs its key ({})", keys.join(", ")))
                } else if !seen.insert(step) {
                    Some(format!("[{at}]: duplicate entries for key {}", &step[2..]))
                } else {
                    Some(format!("[{at}]{}", ambiguous_item(schema.item(), item)?))
                }
            })
        }
    }
}

/// The fields that a manager owns by applying `config`.
pub(super) fn fields_of(schema: Schema<'_>, config: &Value) -> FieldSet {
    let mut set = FieldSet::default();
    match shape(schema, config) {
        Shape::Leaf => set.member = true,
        Shape::Object(fields) => {
            set.member = fields.is_empty();
            for (name, value) in fields {
                let mut child = if is_scalar(value) { FieldSet::LEAF } else { fields_of(schema.field(name), value) };
                child.member |= !schema.declares(name);
                set.insert(|| field_step(name), child);
            }
        }
        Shape::List(items) => {
            for (step, item) in items {
                let mut child = if step.starts_with('k') { fields_of(schema.item(), item) } else { FieldSet::LEAF };
                child.member = true;
                set.insert(|| step, child);
            }
        }
    }
    set
}

/// The fields in which two values differ.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// Added or modified.
    pub changed: FieldSet,
    pub removed: FieldSet,
}

impl Difference {
    fn insert(&mut self, step: impl Fn() -> String, child: Self) {
        self.changed.insert(&step, child.changed);
        self.removed.insert(&step, child.removed);
    }
}

pub(super) fn compare(schema: Schema<'_>, old: Option<&Value>, new: Option<&Value>) -> Difference {
    let mut difference = Difference::default();
    if old == new {
        return difference;
    }
    let shapes = [old, new].map(|value| value.map_or(Shape::Leaf, |value| shape(schema, value)));
    let comparable = matches!(shapes, [Shape::Object(_), Shape::Object(_)] | [Shape::List(_), Shape::List(_)]);
    difference.changed.member = new.is_some() && !comparable;
    difference.removed.member = new.is_none();

    let [old, new] =
        shapes.each_ref().map(|shape| if let Shape::Object(fields) = shape { Some(*fields) } else { None });
    for (name, value) in new.into_iter().flatten() {
        match old.and_then(|old| old.get(name)) {
            None => difference.changed.insert(|| field_step(name), added_field(schema, name, value)),
            before => difference.insert(|| field_step(name), compare(schema.field(name), before, Some(value))),
        }
    }
    for (name, value) in old.into_iter().flatten().filter(|(name, _)| new.is_none_or(|new| !new.contains_key(*name))) {
        difference.insert(|| field_step(name), compare(schema.field(name), Some(value), None));
    }

    let mut by_step: BTreeMap<&str, [Vec<&Value>; 2]> = BTreeMap::new();
    for (side, shape) in shapes.iter().enumerate() {
        let Shape::List(items) = shape else { continue };
        for (step, item) in items {
            by_step.entry(step).or_default()[side].push(item);
        }
    }
    for (step, [old, new]) in by_step {
        // Items that share a key, which ordinary updates may write, count as one value.
        let child = if old.len() <= 1 && new.len() <= 1 && step.starts_with('k') {
            compare(schema.item(), old.first().copied(), new.first().copied())
        } else if new.is_empty() {
            Difference { removed: FieldSet::LEAF, ..Difference::default() }
        } else if old != new {
            Difference { changed: FieldSet::LEAF, ..Difference::default() }
        } else {
            continue;
        };
        difference.insert(|| step.to_owned(), child);
    }
    difference
}

/// Most fields are scalars, which need no lookup in the schema.
fn is_scalar(value: &Value) -> bool {
    !matches!(value, Value::Object(_) | Value::Array(_))
}

fn added_field(parent: Schema<'_>, name: &str, value: &Value) -> FieldSet {
    if is_scalar(value) { FieldSet::LEAF } else { added(parent.field(name), value) }
}

/// The fields that [`compare`] reports for a value that was absent.
fn added(schema: Schema<'_>, value: &Value) -> FieldSet {
    let mut set = FieldSet::LEAF;
    match shape(schema, value) {
        Shape::Leaf => {}
        Shape::Object(fields) => {
            for (name, value) in fields {
                set.insert(|| field_step(name), added_field(schema, name, value));
            }
        }
        Shape::List(items) => {
            for (step, item) in items {
                let has_own_key = step.starts_with('k') && set.child(&step).is_none();
                set.insert(|| step, if has_own_key { added(schema.item(), item) } else { FieldSet::LEAF });
            }
        }
    }
    set
}

/// `live` with everything in `config` set.
pub(super) fn merge(schema: Schema<'_>, live: &Value, config: &Value) -> Value {
    match (shape(schema, live), shape(schema, config)) {
        (Shape::Object(live), Shape::Object(config)) => {
            let mut merged = Map::with_capacity(live.len());
            for (name, value) in live {
                let given = config.get(name).map(|given| merge(schema.field(name), value, given));
                merged.insert(name.clone(), given.unwrap_or_else(|| value.clone()));
            }
            let added = config.iter().filter(|(name, _)| !live.contains_key(*name));
            merged.extend(added.map(|(name, value)| (name.clone(), value.clone())));
            Value::Object(merged)
        }
        (Shape::List(live), Shape::List(config)) => merge_items(schema.item(), &live, &config),
        // For a container, null names none of its contents.
        (Shape::Object(_) | Shape::List(_), _) if config.is_null() => live.clone(),
        _ => config.clone(),
    }
}

/// Items of `config` take its order; the others keep their places among them.
fn merge_items(schema: Schema<'_>, live: &[(String, &Value)], config: &[(String, &Value)]) -> Value {
    let configured: HashSet<&String> = config.iter().map(|(step, _)| step).collect();
    let existing: HashMap<&String, &Value> = live.iter().map(|(step, item)| (step, *item)).collect();
    let mut shared = config.iter().map(|(step, _)| step).filter(|step| existing.contains_key(step)).peekable();
    let mut rest = live.iter().peekable();
    let mut merged = Vec::with_capacity(live.len().max(config.len()));
    for (step, item) in config {
        while let Some((passed, other)) = rest.next_if(|(next, _)| shared.peek() != Some(&next)) {
            if !configured.contains(passed) {
                merged.push((*other).clone());
            }
        }
        if shared.next_if(|next| *next == step).is_some() {
            rest.next();
        }
        merged.push(existing.get(step).map_or_else(|| (*item).clone(), |live| merge(schema, live, item)));
    }
    merged.extend(rest.filter(|(step, _)| !configured.contains(step)).map(|(_, item)| (*item).clone()));
    Value::Array(merged)
}

/// Removes the fields in `released` that are not in `owned`.
///
/// A struct in which nobody owns anything any more is removed whole, with its defaults. Metadata and the status of
/// built-in kinds lose only the released fields, because the cluster writes to them without recording ownership.
pub(super) fn prune(schema: Schema<'_>, object: &mut Value, released: &FieldSet, owned: &FieldSet) {
    prune_value(schema, object, released, owned, Position::Root);
}

#[derive(Clone, Copy, PartialEq)]
enum Position {
    Root,
    /// In metadata or a built-in status.
    Shared,
    Other,
}

fn prune_value(schema: Schema<'_>, value: &mut Value, released: &FieldSet, owned: &FieldSet, position: Position) {
    let nothing = FieldSet::default();
    match value {
        Value::Object(fields) if !schema.is_atomic_map() => fields.retain(|name, value| {
            let step = field_step(name);
            let Some(released) = released.child(&step) else { return true };
            let owned = owned.child(&step).unwrap_or(&nothing);
            let shared = position == Position::Shared
                || name == "metadata"
                || position == Position::Root && name == "status" && schema.is_builtin();
            let abandoned = if schema.declares(name) { owned.is_empty() } else { released.member && !owned.member };
            let schema = schema.field(name);
            prune_value(schema, value, released, owned, if shared { Position::Shared } else { Position::Other });
            !abandoned
                || match shape(schema, value) {
                    Shape::Leaf => false,
                    Shape::Object(fields) => shared && !fields.is_empty(),
                    Shape::List(items) => !items.is_empty(),
                }
        }),
        Value::Array(items) => {
            let list = schema.list_type();
            if list == ListType::Atomic {
                return;
            }
            items.retain_mut(|item| {
                let step = item_step(&list, item);
                let Some(released) = released.child(&step) else { return true };
                let mut owned = owned.child(&step).cloned().unwrap_or_default();
                if released.member && !owned.member {
                    return false;
                }
                // An item that stays keeps its keys.
                if let ListType::Map(keys) = &list {
                    keys.iter().for_each(|(key, _)| owned.add(FieldSet::of_path(&[key])));
                }
                prune_value(schema.item(), item, released, &owned, position);
                true
            });
        }
        _ => {}
    }
}

/// The part of `value` that `set` names.
pub(super) fn extract(schema: Schema<'_>, value: &Value, set: &FieldSet) -> Value {
    match shape(schema, value) {
        Shape::Leaf => value.clone(),
        Shape::Object(fields) => {
            let owned = fields.iter().filter_map(|(name, value)| {
                Some((name.clone(), extract(schema.field(name), value, set.child(&field_step(name))?)))
            });
            Value::Object(owned.collect())
        }
        Shape::List(items) => {
            items.iter().filter_map(|(step, item)| Some(extract(schema.item(), item, set.child(step)?))).collect()
        }
    }
}
