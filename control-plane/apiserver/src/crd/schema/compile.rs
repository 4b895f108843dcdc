//! From an `openAPIV3Schema` to a [`Schema`], with every reason why it is not structural.

use serde_json::Value;
use trellis_model::field::{FieldError, Path};

use super::{Constraint, ListType, Schema, Type};
use crate::crd::cel::Rule;
use crate::crd::pattern;

const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const VALIDATIONS: &str = "x-kubernetes-validations";

const UNSUPPORTED: [&str; 7] =
    ["$ref", "$schema", "id", "definitions", "dependencies", "patternProperties", "additionalItems"];
/// Keywords that describe structure, which `allOf`, `anyOf`, `oneOf` and `not` may not do.
const STRUCTURAL: [&str; 13] = [
    "type",
    "default",
    "description",
    "title",
    "nullable",
    "additionalProperties",
    INT_OR_STRING,
    PRESERVE,
    EMBEDDED,
    LIST_TYPE,
    LIST_KEYS,
    MAP_TYPE,
    VALIDATIONS,
];
/// A default inside a list or a default multiplies; this bounds one default with all those inside it.
const MAX_DEFAULT_BYTES: usize = 64 * 1024;

#[derive(Clone, Copy, PartialEq)]
enum Place {
    Root,
    Field,
    /// Below an item of a list that is not a map, where a value has no old value.
    Uncorrelated,
    /// Inside `allOf`, `anyOf`, `oneOf` or `not`. `typed`: of an int-or-string, which may list its two types.
    Junctor {
        typed: bool,
    },
}

impl Schema {
    /// Compiles the schema of a resource. Parts with errors are left out.
    pub(in crate::crd) fn compile(raw: &Value, path: &Path, out: &mut Vec<FieldError>) -> Self {
        node(raw, path, Place::Root, out)
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn strings(value: &Value) -> Vec<String> {
    list(value).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn is_set(value: &Value) -> bool {
    !value.is_null() && *value != false && *value != ""
}

fn node(raw: &Value, path: &Path, place: Place, out: &mut Vec<FieldError>) -> Schema {
    let errors_before = out.len();
    let mut schema = Schema {
        type_: Type::ALL.into_iter().find(|type_| raw["type"] == type_.name()),
        format: raw["format"].as_str().map(str::to_owned),
        nullable: raw["nullable"] == true,
        int_or_string: raw[INT_OR_STRING] == true,
        preserves_unknown_fields: raw[PRESERVE] == true,
        is_resource: place == Place::Root || raw[EMBEDDED] == true,
        ..Schema::default()
    };
    check_keywords(raw, path, place, out);
    children(&mut schema, raw, path, place, out);
    schema.constraints = constraints(raw, path, place, out);
    if matches!(place, Place::Junctor { .. }) {
        return schema;
    }
    check_type(&schema, raw, path, place, out);
    schema.list_type = list_type(&schema, raw, path, out);
    for (i, rule) in list(&raw[VALIDATIONS]).iter().enumerate() {
        let rule = Rule::compile(rule, &schema, place != Place::Uncorrelated, &path.child(VALIDATIONS).index(i), out);
        schema.rules.extend(rule);
    }
    if !raw["default"].is_null() && out.len() == errors_before {
        schema.default = default(&schema, &raw["default"], &path.child("default"), out);
    }
    schema
}

fn check_keywords(raw: &Value, path: &Path, place: Place, out: &mut Vec<FieldError>) {
    for keyword in UNSUPPORTED.into_iter().filter(|keyword| !raw[keyword].is_null()) {
        out.push(FieldError::forbidden(&path.child(keyword), &format!("{keyword} is not supported")));
    }
    if raw["uniqueItems"] == true {
        out.push(FieldError::forbidden(&path.child("uniqueItems"), &format!("use {LIST_TYPE}: set instead")));
    }
    if raw[PRESERVE] == false {
        out.push(FieldError::invalid(&path.child(PRESERVE), false, "must be true or undefined"));
    }
    if let Place::Junctor { typed } = place {
        let allowed = |keyword: &str| typed && keyword == "type";
        for keyword in STRUCTURAL.into_iter().filter(|keyword| is_set(&raw[keyword]) && !allowed(keyword)) {
            out.push(FieldError::forbidden(&path.child(keyword), "must be empty to be structural"));
        }
    }
}

fn children(schema: &mut Schema, raw: &Value, path: &Path, place: Place, out: &mut Vec<FieldError>) {
    let inner = match place {
        Place::Root => Place::Field,
        Place::Junctor { .. } => Place::Junctor { typed: false },
        other => other,
    };
    for (name, property) in raw["properties"].as_object().into_iter().flatten() {
        schema.properties.insert(name.clone(), node(property, &path.child("properties").key(name), inner, out));
    }
    let (additional, at) = (&raw["additionalProperties"], path.child("additionalProperties"));
    match additional {
        Value::Null => {}
        _ if schema.is_resource => out.push(FieldError::forbidden(&at, "must not be used at the root of a resource")),
        Value::Bool(true) => {
            let any = Schema { preserves_unknown_fields: true, nullable: true, ..Schema::default() };
            schema.additional_properties = Some(Box::new(any));
        }
        _ if !schema.properties.is_empty() => {
            out.push(FieldError::forbidden(&at, "additionalProperties and properties are mutual exclusive"));
        }
        Value::Object(_) => schema.additional_properties = Some(Box::new(node(additional, &at, inner, out))),
        _ => {}
    }
    let inner = if inner == Place::Field && raw[LIST_TYPE] != "map" { Place::Uncorrelated } else { inner };
    match &raw["items"] {
        Value::Null => {}
        items @ Value::Object(_) => schema.items = Some(Box::new(node(items, &path.child("items"), inner, out))),
        _ => out.push(FieldError::forbidden(&path.child("items"), "items must be a schema object and not an array")),
    }
}

fn check_type(schema: &Schema, raw: &Value, path: &Path, place: Place, out: &mut Vec<FieldError>) {
    let (at, written) = (path.child("type"), raw["type"].as_str().unwrap_or_default());
    match schema.type_ {
        None if !written.is_empty() => out.push(FieldError::not_supported(&at, written, &Type::ALL.map(Type::name))),
        None if raw[EMBEDDED] == true => out.push(FieldError::required(&at, "must be object for an embedded resource")),
        None if schema.preserves_unknown_fields || (schema.int_or_string && place != Place::Root) => {}
        None if place == Place::Root => out.push(FieldError::required(&at, "must not be empty at the root")),
        None => out.push(FieldError::required(&at, "must not be empty for specified fields")),
        Some(Type::Object) => {}
        Some(_) if schema.is_resource => out.push(FieldError::invalid(&at, written, "must be object for a resource")),
        Some(Type::Array) if raw["items"].is_null() => {
            out.push(FieldError::required(&path.child("items"), "must be specified"));
        }
        Some(_) => {}
    }
    if let Some(map_type) = raw[MAP_TYPE].as_str() {
        if !["atomic", "granular"].contains(&map_type) {
            out.push(FieldError::not_supported(&path.child(MAP_TYPE), map_type, &["atomic", "granular"]));
        } else if schema.type_ != Some(Type::Object) {
            out.push(FieldError::invalid(&at, written, &format!("must be object if {MAP_TYPE} is specified")));
        }
    }
    if schema.is_resource {
        check_resource_fields(schema, &path.child("properties"), place, out);
    }
}

fn check_resource_fields(schema: &Schema, path: &Path, place: Place, out: &mut Vec<FieldError>) {
    for (name, wanted) in [("apiVersion", Type::String), ("kind", Type::String), ("metadata", Type::Object)] {
        if let Some(type_) = schema.properties.get(name).and_then(|field| field.type_).filter(|t| *t != wanted) {
            let why = format!("must be {}", wanted.name());
            out.push(FieldError::invalid(&path.key(name).child("type"), type_.name(), &why));
        }
    }
    let Some(metadata) = schema.properties.get("metadata").filter(|_| place == Place::Root) else { return };
    if metadata.default.is_some() || metadata.properties.keys().any(|name| name != "name" && name != "generateName") {
        let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        out.push(FieldError::forbidden(&path.key("metadata"), why));
    }
}

fn list_type(schema: &Schema, raw: &Value, path: &Path, out: &mut Vec<FieldError>) -> ListType {
    let (keys, at) = (strings(&raw[LIST_KEYS]), path.child(LIST_TYPE));
    let written = raw[LIST_TYPE].as_str();
    if !keys.is_empty() && written != Some("map") {
        out.push(FieldError::required(&at, &format!("must be map if {LIST_KEYS} is non-empty")));
    }
    let Some(written) = written else { return ListType::Atomic };
    match (written, schema.items()) {
        (_, None) => out.push(FieldError::invalid(&at, written, "can only be set on an array")),
        ("atomic", _) => {}
        ("set", _) => return ListType::Set,
        ("map", Some(items)) => {
            let at = path.child(LIST_KEYS);
            if keys.is_empty() {
                out.push(FieldError::required(&at, &format!("must not be empty if {LIST_TYPE} is map")));
            }
            let required = strings(&raw["items"]["required"]);
            for key in &keys {
                let defaulted = !raw["items"]["properties"][key]["default"].is_null();
                let why = match items.properties.get(key).map(Schema::type_) {
                    None => "entries must all be names of item properties",
                    Some(Some(Type::Array | Type::Object)) => "entries must be properties of a scalar type",
                    Some(_) if !defaulted && !required.contains(key) => "entries must be required or have a default",
                    Some(_) => continue,
                };
                out.push(FieldError::invalid(&at, key.as_str(), why));
            }
            return ListType::Map(keys);
        }
        _ => out.push(FieldError::not_supported(&at, written, &["atomic", "map", "set"])),
    }
    ListType::Atomic
}

fn constraints(raw: &Value, path: &Path, place: Place, out: &mut Vec<FieldError>) -> Vec<Constraint> {
    let mut all = Vec::new();
    if !list(&raw["enum"]).is_empty() {
        all.push(Constraint::Enum(list(&raw["enum"]).to_vec()));
    }
    let bound = |name: &str, exclusive: &str| Some((raw[name].as_f64()?, raw[exclusive] == true));
    all.extend(bound("minimum", "exclusiveMinimum").map(|(limit, exclusive)| Constraint::Minimum { limit, exclusive }));
    all.extend(bound("maximum", "exclusiveMaximum").map(|(limit, exclusive)| Constraint::Maximum { limit, exclusive }));
    match raw["multipleOf"].as_f64() {
        Some(factor) if factor > 0.0 => all.push(Constraint::MultipleOf(factor)),
        Some(factor) => out.push(FieldError::invalid(&path.child("multipleOf"), factor, "must be greater than 0")),
        None => {}
    }
    if let Some(pattern) = raw["pattern"].as_str() {
        match pattern::compile(pattern) {
            Ok(regex) => all.push(Constraint::Pattern(regex)),
            Err(why) => out.push(FieldError::invalid(&path.child("pattern"), pattern, &why)),
        }
    }
    for (of, min, max) in [
        (Type::String, "minLength", "maxLength"),
        (Type::Array, "minItems", "maxItems"),
        (Type::Object, "minProperties", "maxProperties"),
    ] {
        let [min, max] = [min, max].map(|name| raw[name].as_u64().and_then(|size| usize::try_from(size).ok()));
        if min.or(max).is_some() {
            all.push(Constraint::Size { of, min: min.unwrap_or(0), max: max.unwrap_or(usize::MAX) });
        }
    }
    if !list(&raw["required"]).is_empty() {
        all.push(Constraint::Required(strings(&raw["required"])));
    }
    let inner = Place::Junctor { typed: raw[INT_OR_STRING] == true || place == Place::Junctor { typed: true } };
    type Junctor = fn(Vec<Schema>) -> Constraint;
    let junctors: [(&str, Junctor); 3] =
        [("allOf", Constraint::AllOf), ("anyOf", Constraint::AnyOf), ("oneOf", Constraint::OneOf)];
    for (name, junctor) in junctors.into_iter().filter(|(name, _)| !list(&raw[name]).is_empty()) {
        let branches = list(&raw[name]).iter().enumerate();
        all.push(junctor(branches.map(|(i, branch)| node(branch, &path.child(name).index(i), inner, out)).collect()));
    }
    if raw["not"].is_object() {
        all.push(Constraint::Not(Box::new(node(&raw["not"], &path.child("not"), inner, out))));
    }
    all
}

/// The default with the defaults inside it filled in, if it is valid.
fn default(schema: &Schema, raw: &Value, path: &Path, out: &mut Vec<FieldError>) -> Option<Value> {
    let mut value = raw.clone();
    if !schema.prune_value(&mut value).is_empty() {
        out.push(FieldError::invalid(path, raw.clone(), "must not have unknown fields"));
        return None;
    }
    if !schema.default_value(&mut value, MAX_DEFAULT_BYTES) {
        out.push(FieldError::too_long(path, MAX_DEFAULT_BYTES));
        return None;
    }
    out.append(&mut schema.validate_at(&value, None, path));
    Some(value)
}
