//! How the fields of an object merge: list types, map types and the keys of strategic merge patches.
//!
//! Built-in kinds take these from a generated table, custom resources from their OpenAPI schema. A [`Schema`] is a
//! position in either, and follows a JSON document as code descends into it.

mod table;

use serde_json::Value;

use crate::Resource;

pub use table::{Rules, Type};

/// The merge rules at one position of an object.
#[derive(Clone, Copy, Debug)]
pub struct Schema<'a>(Node<'a>);

#[derive(Clone, Copy, Debug)]
enum Node<'a> {
    Builtin { field: Option<&'static Rules>, of_type: Option<&'static Type> },
    Custom { schema: &'a Value, has_metadata: bool },
}

/// How server-side apply tells the items of a list apart.
#[derive(Clone, Debug, PartialEq)]
pub enum ListType<'a> {
    /// It does not: the list is one value.
    Atomic,
    /// By their values.
    Set,
    /// By these fields, which are sorted by name and may have a default.
    Map(Vec<(&'a str, Option<Value>)>),
}

impl<'a> Schema<'a> {
    /// The root of a built-in kind.
    pub fn builtin(kind: Resource) -> Self {
        let group = kind.group().split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
        Self::of_type(&format!("{group}.{}.{}", kind.version(), kind.name()))
    }

    /// The root of a custom resource with this `openAPIV3Schema`.
    pub fn custom(schema: &'a Value) -> Self {
        Self(Node::Custom { schema, has_metadata: true })
    }

    fn of_type(name: &str) -> Self {
        Self(Node::Builtin { field: None, of_type: Type::named(name) })
    }

    fn nested(schema: &'a Value) -> Self {
        Self(Node::Custom { schema, has_metadata: schema["x-kubernetes-embedded-resource"] == true })
    }

    /// Whether this position is in a built-in type.
    pub fn is_builtin(self) -> bool {
        matches!(self.0, Node::Builtin { .. })
    }

    /// The position of a field of this object, or of an entry of this map.
    pub fn field(self, name: &str) -> Self {
        match self.0 {
            Node::Builtin { .. } | Node::Custom { has_metadata: true, .. } if name == "metadata" => {
                Self::of_type("meta.v1.ObjectMeta")
            }
            Node::Builtin { of_type, .. } => {
                let field = of_type.and_then(|of_type| of_type.fields.get(name));
                Self(Node::Builtin { field, of_type: field.and_then(|field| Type::named(field.target?)) })
            }
            Node::Custom { schema, .. } => {
                Self::nested(schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]))
            }
        }
    }

    /// Whether the name is a field of a struct, not a key of a map. Built-in maps hold only leaves, for which this
    /// makes no difference.
    pub fn declares(self, name: &str) -> bool {
        match self.0 {
            Node::Builtin { .. } => true,
            Node::Custom { schema, has_metadata } => {
                schema["properties"].get(name).is_some() || has_metadata && name == "metadata"
            }
        }
    }

    /// The position of the items of this list.
    pub fn item(self) -> Self {
        match self.0 {
            Node::Builtin { of_type, .. } => Self(Node::Builtin { field: None, of_type }),
            Node::Custom { schema, .. } => Self::nested(&schema["items"]),
        }
    }

    /// Whether server-side apply treats this object as one value.
    pub fn is_atomic_map(self) -> bool {
        match self.0 {
            Node::Builtin { field, of_type } => {
                field.and_then(|field| field.map_type).or_else(|| of_type?.rules.map_type) == Some("atomic")
            }
            Node::Custom { schema, .. } => schema["x-kubernetes-map-type"] == "atomic",
        }
    }

    /// The type of this list.
    pub fn list_type(self) -> ListType<'a> {
        let (list_type, mut keys): (_, Vec<(&str, Option<Value>)>) = match self.0 {
            Node::Builtin { field: None, .. } => return ListType::Atomic,
            Node::Builtin { field: Some(field), .. } => {
                let keys = field.list_map_keys.iter().map(|(key, default)| (*key, default.map(Value::from)));
                (field.list_type, keys.collect())
            }
            Node::Custom { schema, .. } => {
                let keys = schema["x-kubernetes-list-map-keys"].as_array().into_iter().flatten();
                let default = |key: &str| schema["items"]["properties"][key].get("default").cloned();
                let keys = keys.filter_map(Value::as_str).map(|key| (key, default(key)));
                (schema["x-kubernetes-list-type"].as_str(), keys.collect())
            }
        };
        keys.sort_by_key(|(key, _)| *key);
        match list_type {
            Some("set") => ListType::Set,
            Some("map") if !keys.is_empty() => ListType::Map(keys),
            _ => ListType::Atomic,
        }
    }

    /// Whether the strategy for strategic merge patches includes this one, such as `merge` or `replace`.
    pub(crate) fn has_patch_strategy(self, strategy: &str) -> bool {
        self.rules().and_then(|rules| rules.patch_strategy).is_some_and(|all| all.split(',').any(|s| s == strategy))
    }

    /// The field by which a strategic merge patch matches the items of this list.
    pub fn patch_merge_key(self) -> Option<&'static str> {
        self.rules()?.patch_merge_key
    }

    fn rules(self) -> Option<&'static Rules> {
        match self.0 {
            Node::Builtin { field, .. } => field,
            Node::Custom { .. } => None,
        }
    }
}
