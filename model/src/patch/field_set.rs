//! Sets of field paths, and their `FieldsV1` encoding in `metadata.managedFields`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::{Map, Value};

/// Paths are cut off at this depth when encoded, so that an object with its `managedFields` can be parsed again.
const MAX_DEPTH: usize = 100;

/// Paths in messages are cut off at this length.
const MAX_PATH_BYTES: usize = 1024;

/// A trie of paths. A step is `f:NAME` for a field, `k:{KEYS}` for a list item with keys, or `v:VALUE` for an item of
/// a set. No child is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FieldSet {
    /// Whether the path to this node is in the set itself.
    pub member: bool,
    children: BTreeMap<String, FieldSet>,
}

/// The step to a field.
pub(super) fn field_step(name: &str) -> String {
    let mut step = String::with_capacity(2 + name.len());
    step.push_str("f:");
    step.push_str(name);
    step
}

impl FieldSet {
    pub const LEAF: Self = Self { member: true, children: BTreeMap::new() };

    /// The set of one path of fields.
    pub fn of_path(path: &[&str]) -> Self {
        path.iter().rev().fold(Self::LEAF, |child, name| Self {
            member: false,
            children: BTreeMap::from([(field_step(name), child)]),
        })
    }

    pub fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }

    pub fn child(&self, step: &str) -> Option<&Self> {
        self.children.get(step)
    }

    /// Sets a child. `step` is not called for an empty one.
    pub fn insert(&mut self, step: impl FnOnce() -> String, child: Self) {
        if !child.is_empty() {
            self.children.insert(step(), child);
        }
    }

    /// Removes a field with everything below it.
    pub(crate) fn take_field(&mut self, name: &str) -> Self {
        self.children.remove(&field_step(name)).unwrap_or_default()
    }

    /// Removes these fields with everything below them.
    pub(crate) fn remove_fields(&mut self, names: &[&str]) {
        self.children.retain(|step, _| step.strip_prefix("f:").is_none_or(|name| !names.contains(&name)));
    }

    pub fn add(&mut self, other: Self) {
        self.member |= other.member;
        if self.children.is_empty() {
            self.children = other.children;
            return;
        }
        for (step, child) in other.children {
            self.children.entry(step).or_default().add(child);
        }
    }

    pub fn subtract(&mut self, other: &Self) {
        self.member &= !other.member;
        self.children.retain(|step, child| {
            if let Some(other) = other.child(step) {
                child.subtract(other);
            }
            !child.is_empty()
        });
    }

    pub fn intersection(&self, other: &Self) -> Self {
        let mut both = Self { member: self.member && other.member, ..Self::default() };
        for (step, child) in &self.children {
            if let Some(other) = other.child(step) {
                both.insert(|| step.clone(), child.intersection(other));
            }
        }
        both
    }

    /// The first `limit` paths, in the notation of conflict messages: `.spec.containers[name="web"].image`.
    pub fn paths(&self, limit: usize) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect_paths("", limit, &mut paths);
        paths
    }

    fn collect_paths(&self, prefix: &str, limit: usize, paths: &mut Vec<String>) {
        if paths.len() == limit {
            return;
        }
        if self.member {
            paths.push(prefix.to_owned());
        }
        for (step, child) in &self.children {
            let mut path = prefix.to_owned();
            // Writing to a String cannot fail.
            let _ = match step.split_once(':').unwrap_or_default() {
                ("f", name) => write!(path, ".{name}"),
                ("k", keys) => {
                    let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
                    let keys: Vec<String> = keys.iter().map(|(name, value)| format!("{name}={value}")).collect();
                    write!(path, "[{}]", keys.join(","))
                }
                ("v", value) => write!(path, "[={value}]"),
                (_, index) => write!(path, "[{index}]"),
            };
            child.collect_paths(&path[..path.floor_char_boundary(MAX_PATH_BYTES)], limit, paths);
        }
    }

    /// Reads `FieldsV1`. Returns `None` if it is malformed.
    pub fn decode(fields: &Value) -> Option<Self> {
        Some(Self { member: false, ..Self::decode_node(fields)? })
    }

    fn decode_node(fields: &Value) -> Option<Self> {
        let fields = fields.as_object()?;
        let mut set = Self { member: fields.is_empty() || fields.contains_key("."), ..Self::default() };
        for (step, child) in fields.iter().filter(|(step, _)| *step != ".") {
            let step = match step.split_once(':')? {
                ("f" | "i", _) => step.clone(),
                // Clients may order and escape the JSON differently.
                (prefix @ ("k" | "v"), json) => {
                    let mut value: Value = serde_json::from_str(json).ok()?;
                    value.sort_all_objects();
                    format!("{prefix}:{value}")
                }
                _ => return None,
            };
            set.children.insert(step, Self::decode_node(child)?);
        }
        Some(set)
    }

    /// Writes `FieldsV1`.
    pub fn encode(self) -> Value {
        self.encode_node(0)
    }

    fn encode_node(self, depth: usize) -> Value {
        if self.children.is_empty() || depth == MAX_DEPTH {
            return Value::Object(Map::new());
        }
        let mut fields = Map::with_capacity(self.children.len() + usize::from(self.member));
        if self.member {
            fields.insert(".".to_owned(), Value::Object(Map::new()));
        }
        fields.extend(self.children.into_iter().map(|(step, child)| (step, child.encode_node(depth + 1))));
        Value::Object(fields)
    }
}
