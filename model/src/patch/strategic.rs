//! Strategic merge patch: a merge patch that matches list items by a key and takes directives.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::PatchError;
use crate::schema::Schema;

pub(super) const PATCH: &str = "$patch";
pub(super) const RETAIN_KEYS: &str = "$retainKeys";
pub(super) const SET_ORDER: &str = "$setElementOrder/";
pub(super) const DELETE_VALUES: &str = "$deleteFromPrimitiveList/";
/// Most items of one list in a patch that merge into the same item. Each takes time linear in that item's size.
const MAX_MERGES_PER_ITEM: usize = 8;

type Object = Map<String, Value>;
type Result<T> = std::result::Result<T, PatchError>;

/// Merges `patch` into `object`. After an error, `object` is partly patched.
pub fn strategic_merge(schema: Schema<'_>, object: &mut Value, patch: &Value) -> Result<()> {
    match (object, patch) {
        (Value::Object(object), Value::Object(patch)) => merge_object(schema, object, patch),
        _ => Err(PatchError::Malformed("a strategic merge patch must be a JSON object".into())),
    }
}

fn merge_object(schema: Schema<'_>, object: &mut Object, patch: &Object) -> Result<()> {
    match patch.get(PATCH) {
        None => {}
        Some(directive) if directive == "replace" => object.clear(),
        Some(directive) if directive == "delete" => {
            object.clear();
            return Ok(());
        }
        Some(other) => return Err(unknown_directive(other)),
    }
    if let Some(retained) = patch.get(RETAIN_KEYS) {
        let retained: HashSet<&str> = as_list(RETAIN_KEYS, retained)?.iter().filter_map(Value::as_str).collect();
        let set = patch.iter().filter(|(name, value)| !value.is_null() && !is_directive(name));
        if let Some(name) = set.map(|(name, _)| name).find(|name| !retained.contains(name.as_str())) {
            return Err(PatchError::Malformed(format!("the patch sets {name:?}, which {RETAIN_KEYS} does not list")));
        }
        object.retain(|name, _| retained.contains(name.as_str()));
    }
    let mut removed = HashSet::new();
    for (name, value) in patch {
        if let Some(field) = name.strip_prefix(DELETE_VALUES) {
            let deleted: HashSet<String> = as_list(name, value)?.iter().map(Value::to_string).collect();
            if let Some(Value::Array(items)) = object.get_mut(field) {
                items.retain(|item| !deleted.contains(&item.to_string()));
            }
        } else if let Some(field) = name.strip_prefix(SET_ORDER) {
            let order = as_list(name, value)?;
            if let (None, Some(Value::Array(items))) = (patch.get(field), object.get_mut(field)) {
                merge_list(schema.field(field), items, &[], Some(order))?;
            }
        } else if is_directive(name) {
            // Handled above.
        } else if value.is_null() || value[PATCH] == "delete" && !object.contains_key(name) {
            removed.insert(name);
        } else {
            let directive = value.is_array().then(|| format!("{SET_ORDER}{name}"));
            let order = directive.and_then(|directive| patch.get(&directive)?.as_array()).map(Vec::as_slice);
            merge_value(schema.field(name), object.entry(name).or_insert(Value::Null), value, order)?;
        }
    }
    if !removed.is_empty() {
        object.retain(|name, _| !removed.contains(name));
    }
    Ok(())
}

fn merge_value(schema: Schema<'_>, target: &mut Value, patch: &Value, order: Option<&[Value]>) -> Result<()> {
    *target = match (target.take(), patch) {
        (current, Value::Object(patch)) => {
            let mut object = match current {
                Value::Object(object) if !schema.has_patch_strategy("replace") => object,
                _ => Object::new(),
            };
            merge_object(schema, &mut object, patch)?;
            Value::Object(object)
        }
        (current, Value::Array(patch)) if schema.has_patch_strategy("merge") => {
            let mut items = if let Value::Array(items) = current { items } else { Vec::new() };
            merge_list(schema, &mut items, patch, order)?;
            Value::Array(items)
        }
        // Kubernetes stores such an item as the new list. Dropping it would empty the list, which was not meant either.
        (Value::Array(_), Value::Array(patch)) if patch.iter().any(|item| item[PATCH] == "delete") => {
            let why = "cannot remove an item of a list without a merge key; give the whole list, or use a JSON patch";
            return Err(PatchError::Malformed(format!("{PATCH}: delete {why}")));
        }
        (_, Value::Array(patch)) => patch.iter().filter(|item| item.get(PATCH).is_none()).cloned().collect(),
        (_, scalar) => scalar.clone(),
    };
    Ok(())
}

pub(super) fn merge_list(
    schema: Schema<'_>,
    items: &mut Vec<Value>,
    patch: &[Value],
    order: Option<&[Value]>,
) -> Result<()> {
    let key = schema.patch_merge_key();
    let id = |item: &Value| key.map_or(item, |key| &item[key]).to_string();
    let (mut changes, mut deleted, mut replace) = (Vec::new(), HashSet::new(), false);
    for item in patch {
        match (item.get(PATCH), key) {
            (Some(directive), _) if directive == "replace" => replace = true,
            (Some(directive), _) if directive != "delete" => return Err(unknown_directive(directive)),
            (_, Some(key)) if item.get(key).is_none() => {
                return Err(PatchError::Malformed(format!("a list item in the patch lacks its merge key {key:?}")));
            }
            (Some(_), _) => {
                deleted.insert(id(item));
            }
            (None, _) => changes.push(item),
        }
    }
    if replace {
        *items = changes.into_iter().cloned().collect();
        return Ok(());
    }
    let before_deletions = items.len();
    items.retain(|item| !deleted.contains(&id(item)));
    // As in Kubernetes, a new list keeps items that share a key, such as one port number for TCP and UDP.
    if items.is_empty() && key.is_some() {
        items.resize(changes.len(), Value::Null);
        return items.iter_mut().zip(changes).try_for_each(|(item, new)| merge_value(schema.item(), item, new, None));
    }
    // With an explicit order, Kubernetes treats one added item for each deleted one as if it had ended the list before.
    let existing = if order.is_some() { before_deletions } else { items.len() };
    let mut position = positions(items.iter().map(id));
    let mut merges = vec![0; existing + changes.len()];
    for change in &changes {
        let at = *position.entry(id(change)).or_insert(items.len());
        merges[at] += 1;
        if key.is_some() && merges[at] > MAX_MERGES_PER_ITEM {
            let what = "the number of list items with the same merge key in the patch";
            return Err(PatchError::TooLarge { what, limit: MAX_MERGES_PER_ITEM, actual: merges[at] });
        }
        if at == items.len() {
            items.push(Value::Null);
        }
        merge_value(schema.item(), &mut items[at], change, None)?;
    }

    // Items that the patch names take its order. Each other item stays ahead of those that it preceded.
    let rank = match order {
        Some(order) => positions(order.iter().map(id)),
        None => positions(changes.iter().copied().map(id)),
    };
    let ranked = std::mem::take(items).into_iter().enumerate().map(|(at, item)| (rank.get(&id(&item)), at, item));
    let (mut named, others): (Vec<_>, Vec<_>) = ranked.partition(|(rank, ..)| rank.is_some());
    named.sort_by_key(|(rank, ..)| *rank);
    let mut others = others.into_iter().peekable();
    for (_, at, item) in named {
        while let Some((.., other)) = others.next_if(|(_, other_at, _)| at < existing && *other_at < at) {
            items.push(other);
        }
        items.push(item);
    }
    items.extend(others.map(|(.., item)| item));
    Ok(())
}

/// The index of each ID's first occurrence.
fn positions(ids: impl Iterator<Item = String>) -> HashMap<String, usize> {
    let mut positions = HashMap::new();
    for (at, id) in ids.enumerate() {
        positions.entry(id).or_insert(at);
    }
    positions
}

fn is_directive(name: &str) -> bool {
    name == PATCH || name == RETAIN_KEYS || name.starts_with(SET_ORDER) || name.starts_with(DELETE_VALUES)
}

fn as_list<'v>(directive: &str, value: &'v Value) -> Result<&'v [Value]> {
    value.as_array().map(Vec::as_slice).ok_or_else(|| PatchError::Malformed(format!("{directive:?} must be a list")))
}

fn unknown_directive(directive: &Value) -> PatchError {
    PatchError::Malformed(format!("{PATCH} must be \"replace\" or \"delete\", not {directive}"))
}
