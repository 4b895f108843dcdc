//! Computing patches. A three-way patch sets what `new` has and `live` lacks, and removes what `last` had and `new` lacks.
//! With `last` equal to `live`, it is the plain difference.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value, json};

use super::PatchError;
use super::strategic::{DELETE_VALUES, PATCH, RETAIN_KEYS, SET_ORDER, merge_list};
use crate::schema::Schema;

type Object = Map<String, Value>;
type Result<T> = std::result::Result<T, PatchError>;

/// The three versions of a value. One that does not exist is null.
#[derive(Clone, Copy)]
struct Versions<'v> {
    last: &'v Value,
    live: &'v Value,
    new: &'v Value,
}

impl<'v> Versions<'v> {
    fn field(self, name: &str) -> Self {
        Self { last: &self.last[name], live: &self.live[name], new: &self.new[name] }
    }

    fn new_names(self) -> impl Iterator<Item = &'v String> {
        names(self.new)
    }

    /// A patch that removes the fields which only `last` has.
    fn removals(self) -> Object {
        let removed = names(self.last).filter(|name| self.new.get(name).is_none());
        removed.map(|name| (name.clone(), Value::Null)).collect()
    }
}

fn names(value: &Value) -> impl Iterator<Item = &String> {
    value.as_object().into_iter().flat_map(Map::keys)
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// The three-way JSON merge patch, which kubectl uses for custom resources. `last` is null if there is none.
pub fn merge_diff(last: &Value, live: &Value, new: &Value) -> Value {
    Value::Object(merge_fields(Versions { last, live, new }))
}

fn merge_fields(object: Versions<'_>) -> Object {
    let mut patch = object.removals();
    for name in object.new_names() {
        let field = object.field(name);
        if field.live.is_object() && field.new.is_object() {
            insert_unless_empty(&mut patch, name, merge_fields(field));
            continue;
        }
        // A null removes a field only when it is new in the manifest.
        let is_old_null = field.new.is_null() && object.last.get(name) == Some(&Value::Null);
        if field.live != field.new && !is_old_null {
            patch.insert(name.clone(), field.new.clone());
        }
    }
    patch
}

/// The three-way strategic merge patch, as kubectl computes it. `last` is null if there is none.
///
/// kubectl loses list items that share a merge key, such as one port number for TCP and UDP. This patch replaces such a
/// list with its merged items instead.
pub fn strategic_diff(schema: Schema<'_>, last: &Value, live: &Value, new: &Value) -> Result<Value> {
    diff_object(schema, Versions { last, live, new }).map(Value::Object)
}

fn diff_object(schema: Schema<'_>, object: Versions<'_>) -> Result<Object> {
    let mut patch = object.removals();
    for name in object.new_names() {
        let field = object.field(name);
        let rules = schema.field(name);
        match (field.live, field.new) {
            (Value::Object(_), Value::Object(_)) if !rules.has_patch_strategy("replace") => {
                insert_unless_empty(&mut patch, name, diff_object(rules, field)?);
            }
            (Value::Array(_), Value::Array(_)) if rules.has_patch_strategy("merge") => {
                diff_list(rules, field)?.write(&mut patch, name);
            }
            // Up to 0.8.0, apply created an object with "" for a null. The same manifest must not remove that.
            (live, Value::Null) if live == "" && object.last.get(name) == Some(&Value::Null) => {}
            (live, new) if live == new => {}
            (_, new) => {
                patch.insert(name.clone(), new.clone());
            }
        }
    }
    if schema.has_patch_strategy("retainKeys") {
        let retained: Vec<&String> = object.new_names().filter(|name| !object.new[name].is_null()).collect();
        let has_other_member = names(object.live).any(|name| object.new.get(name).is_none());
        if !retained.is_empty() && (has_other_member || !patch.is_empty()) {
            patch.insert(RETAIN_KEYS.to_owned(), json!(retained));
        }
    }
    Ok(patch)
}

fn insert_unless_empty(patch: &mut Object, name: &str, changes: Object) {
    if !changes.is_empty() {
        patch.insert(name.to_owned(), Value::Object(changes));
    }
}

/// The parts of a patch that concern one list.
#[derive(Default)]
struct ListPatch {
    items: Vec<Value>,
    deleted_values: Vec<Value>,
    order: Vec<Value>,
}

impl ListPatch {
    fn replacing(mut items: Vec<Value>) -> Self {
        items.push(json!({PATCH: "replace"}));
        Self { items, ..Self::default() }
    }

    fn write(self, patch: &mut Object, name: &str) {
        for (prefix, list) in [("", self.items), (DELETE_VALUES, self.deleted_values), (SET_ORDER, self.order)] {
            if !list.is_empty() {
                patch.insert(format!("{prefix}{name}"), Value::Array(list));
            }
        }
    }
}

fn diff_list(schema: Schema<'_>, list: Versions<'_>) -> Result<ListPatch> {
    let Some(key) = schema.patch_merge_key() else { return Ok(diff_values(list)) };
    if !items(list.new).iter().all(Value::is_object) {
        // Decoding the result reports the item.
        return Ok(ListPatch::replacing(items(list.new).to_vec()));
    }
    let has_unique_keys = |list: &Value| {
        let keys: HashSet<&Value> = items(list).iter().map(|item| &item[key]).collect();
        keys.len() == items(list).len() && !keys.contains(&Value::Null)
    };
    if [list.last, list.live, list.new].into_iter().all(has_unique_keys) {
        diff_items(schema, key, list)
    } else {
        diff_ambiguous_items(schema, key, list)
    }
}

/// A list of scalars, which merges as a set.
fn diff_values(list: Versions<'_>) -> ListPatch {
    let missing = |wanted: &Value, present: &Value| {
        let present: HashSet<&Value> = items(present).iter().collect();
        items(wanted).iter().filter(|value| !present.contains(value)).cloned().collect()
    };
    let order = if list.live == list.new { Vec::new() } else { items(list.new).to_vec() };
    ListPatch { items: missing(list.new, list.live), deleted_values: missing(list.last, list.new), order }
}

/// A list of objects that `key` tells apart.
fn diff_items(schema: Schema<'_>, key: &str, list: Versions<'_>) -> Result<ListPatch> {
    let [last, live, new] = [list.last, list.live, list.new]
        .map(|list| items(list).iter().map(|item| (&item[key], item)).collect::<HashMap<_, _>>());
    let mut patch = ListPatch::default();
    for item in items(list.new) {
        let id = &item[key];
        let Some(live) = live.get(id) else {
            patch.items.push(item.clone());
            continue;
        };
        let last = last.get(id).copied().unwrap_or(&Value::Null);
        // `retainKeys` is declared on the list, and applies to its items.
        let mut changes = diff_object(schema, Versions { last, live, new: item })?;
        if !changes.is_empty() {
            changes.insert(key.to_owned(), id.clone());
            patch.items.push(Value::Object(changes));
        }
    }
    let removed = items(list.last).iter().filter(|item| !new.contains_key(&item[key]));
    patch.items.extend(removed.map(|item| json!({PATCH: "delete", key: item[key]})));

    let [live_order, new_order] =
        [list.live, list.new].map(|list| items(list).iter().map(|item| json!({key: item[key]})).collect::<Vec<_>>());
    if !patch.items.is_empty() || live_order != new_order {
        patch.order = new_order;
    }
    Ok(patch)
}

/// A list in which `key` is repeated or missing. It is merged here, under temporary keys that are unique.
fn diff_ambiguous_items(schema: Schema<'_>, key: &str, list: Versions<'_>) -> Result<ListPatch> {
    let [last, live, new] = [list.last, list.live, list.new].map(|list| with_unique_keys(key, list));
    let patch = diff_items(schema, key, Versions { last: &last, live: &live, new: &new })?;
    let mut merged = items(&live).to_vec();
    merge_list(schema, &mut merged, &patch.items, Some(&patch.order))?;
    for item in merged.iter_mut().filter_map(Value::as_object_mut) {
        match item.get_mut(key).map(|unique| unique[0].take()) {
            None | Some(Value::Null) => item.shift_remove(key),
            Some(original) => item.insert(key.to_owned(), original),
        };
    }
    Ok(if merged == items(list.live) { ListPatch::default() } else { ListPatch::replacing(merged) })
}

/// Replaces each item's key with `[key, protocol, number of earlier items with both]`.
fn with_unique_keys(key: &str, list: &Value) -> Value {
    let mut counts = HashMap::<_, usize>::new();
    let rekey = |item: &'_ Value| {
        let protocol = item["protocol"].as_str().filter(|protocol| !protocol.is_empty()).unwrap_or("TCP");
        let count = counts.entry((item[key].clone(), protocol.to_owned())).or_default();
        let mut rekeyed = item.clone();
        rekeyed[key] = json!([item[key], protocol, *count]);
        *count += 1;
        rekeyed
    };
    items(list).iter().filter(|item| item.is_object()).map(rekey).collect()
}
