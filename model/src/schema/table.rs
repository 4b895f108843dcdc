//! Merge rules of the built-in types, read from the table that `make tables` writes.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The attributes of a type or of one of its fields. The names are those of Kubernetes' OpenAPI extensions.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Rules {
    /// The type of the field or of its items, if the table has rules for it.
    pub(super) target: Option<&'static str>,
    /// `x-kubernetes-list-type`; lists without one are atomic.
    pub list_type: Option<&'static str>,
    /// `x-kubernetes-list-map-keys`, each with its default.
    pub list_map_keys: Vec<(&'static str, Option<&'static str>)>,
    /// `x-kubernetes-map-type`.
    pub map_type: Option<&'static str>,
    /// `x-kubernetes-patch-strategy`.
    pub patch_strategy: Option<&'static str>,
    /// `x-kubernetes-patch-merge-key`.
    pub patch_merge_key: Option<&'static str>,
}

/// The rules of a type and of its fields.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Type {
    /// Rules of the type itself.
    pub rules: Rules,
    /// The fields that have rules.
    pub fields: BTreeMap<&'static str, Rules>,
}

static TYPES: LazyLock<BTreeMap<&'static str, Type>> = LazyLock::new(|| {
    let mut types: BTreeMap<&str, Type> = BTreeMap::new();
    for line in include_str!("table.txt").lines().filter(|line| !line.starts_with('#')) {
        let mut words = line.split(' ').peekable();
        let of_type = types.entry(words.next().unwrap_or_default()).or_default();
        let rules = match words.next_if(|word| !word.contains('=')) {
            Some(field) => of_type.fields.entry(field).or_default(),
            None => &mut of_type.rules,
        };
        for (name, value) in words.filter_map(|word| word.split_once('=')) {
            let key =
                |key: &'static str| key.split_once(':').map_or((key, None), |(key, default)| (key, Some(default)));
            match name {
                "type" => rules.target = Some(value),
                "list" => rules.list_type = Some(value),
                "keys" => rules.list_map_keys = value.split(',').map(key).collect(),
                "map" => rules.map_type = Some(value),
                "strategy" => rules.patch_strategy = Some(value),
                "merge-key" => rules.patch_merge_key = Some(value),
                other => debug_assert!(false, "unknown attribute {other}"),
            }
        }
    }
    types
});

impl Type {
    /// The rules for a type, named by the last three parts of its OpenAPI name: `core.v1.PodSpec`.
    pub fn named(name: &str) -> Option<&'static Self> {
        TYPES.get(name)
    }
}
