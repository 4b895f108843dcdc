//! From an `openAPIV3Schema` to a [`Schema`], with every reason why it is not structural.

use std::collections::HashSet;
use std::sync::Arc;

use serde_json::Value;
use trellis_model::field::{FieldError, Path};

use super::rule::{MAX_TOTAL_ESTIMATE, Rule, over_budget};
use super::validate::MAX_ERRORS;
use super::{Constraint, Schema, Type};
use crate::budget::Budget;
use crate::cel::{ListType, Shape};
use crate::formats;
use crate::pattern::Compiler;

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
/// The memory that a parsed default takes for each byte of its JSON, at most.
const BYTES_PER_DEFAULT_BYTE: usize = 40;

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

/// What the compilation of a schema shares between its nodes.
pub(super) struct Context<'c> {
    pub compiler: &'c mut Compiler,
    /// For validating defaults.
    budget: &'c Budget,
    /// The estimated cost of the rules so far.
    pub total_estimate: u64,
    errors: Vec<FieldError>,
}

impl Context<'_> {
    pub(super) fn report(&mut self, error: FieldError) {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(error);
        }
    }

    /// Whether the definition is refused, and looking for more errors is not worth the time.
    fn gives_up(&self) -> bool {
        self.compiler.is_strict() && (self.compiler.is_exhausted() || self.errors.len() == MAX_ERRORS)
    }
}

/// What a node inherits from those above it.
#[derive(Clone, Copy)]
pub(super) struct Scope<'s> {
    place: Place,
    /// How many values of a resource the node can describe, if the schema limits that.
    pub occurrences: Option<u64>,
    /// The node's shape, if a node above it has rules.
    shape: Option<&'s Arc<Shape>>,
}

impl Scope<'_> {
    pub(super) fn has_old_value(&self) -> bool {
        self.place != Place::Uncorrelated
    }
}

impl Schema {
    /// Compiles the schema of a resource. Parts with errors are left out.
    pub(in crate::crd) fn compile(
        raw: &Value,
        path: &Path,
        compiler: &mut Compiler,
        budget: &Budget,
    ) -> (Self, Vec<FieldError>) {
        let mut cx = Context { compiler, budget, total_estimate: 0, errors: Vec::new() };
        let schema = node(raw, path, Scope { place: Place::Root, occurrences: Some(1), shape: None }, &mut cx);
        if let (Err(why), true) = (cx.compiler.charge(0), cx.errors.is_empty()) {
            cx.report(FieldError::forbidden(path, &why.to_string()));
        }
        if cx.total_estimate > MAX_TOTAL_ESTIMATE {
            let why = over_budget("the estimated cost of all rules", cx.total_estimate, MAX_TOTAL_ESTIMATE);
            cx.report(FieldError::forbidden(path, &why));
        }
        (schema, cx.errors)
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

fn node(raw: &Value, path: &Path, scope: Scope<'_>, cx: &mut Context<'_>) -> Schema {
    if cx.gives_up() || cx.compiler.charge(size_of::<Schema>() + path.to_string().len()).is_err() {
        return Schema::default();
    }
    let (errors_before, place) = (cx.errors.len(), scope.place);
    let mut schema = Schema {
        type_: Type::ALL.into_iter().find(|type_| raw["type"] == type_.name()),
        nullable: raw["nullable"] == true,
        int_or_string: raw[INT_OR_STRING] == true,
        preserves_unknown_fields: raw[PRESERVE] == true,
        is_resource: place == Place::Root || raw[EMBEDDED] == true,
        ..Schema::default()
    };
    let rules = if matches!(place, Place::Junctor { .. }) { &[] } else { list(&raw[VALIDATIONS]) };
    let shape = scope.shape.cloned().or_else(|| (!rules.is_empty()).then(|| Shape::of_schema(raw, schema.is_resource)));
    let scope = Scope { shape: shape.as_ref(), ..scope };
    check_keywords(raw, path, place, cx);
    children(&mut schema, raw, path, scope, cx);
    schema.constraints = constraints(raw, path, place, cx);
    if matches!(place, Place::Junctor { .. }) || cx.gives_up() {
        return schema;
    }
    check_type(&schema, raw, path, place, cx);
    schema.list_type = list_type(&schema, raw, path, cx);
    for (i, rule) in rules.iter().enumerate() {
        let Some(shape) = shape.as_ref().filter(|_| !cx.gives_up()) else { break };
        schema.rules.extend(Rule::compile(rule, shape, &scope, &path.child(VALIDATIONS).index(i), cx));
    }
    summarize(&mut schema);
    // A stored default is used even if today's checks would refuse it.
    if !raw["default"].is_null() && (cx.errors.len() == errors_before || !cx.compiler.is_strict()) {
        schema.default = default(&schema, &raw["default"], &path.child("default"), cx);
    }
    schema
}

/// Notes what lets defaulting and validation skip parts of a value.
fn summarize(schema: &mut Schema) {
    let below = || schema.properties.values().chain(schema.additional_properties.as_deref()).chain(schema.items());
    let has_rules = !schema.rules.is_empty() || below().any(|child| child.has_rules);
    let is_unique = !matches!(schema.list_type, ListType::Atomic);
    let has_unique_lists = is_unique || below().any(|child| child.has_unique_lists);
    (schema.has_rules, schema.has_unique_lists) = (has_rules, has_unique_lists);
    let defaulted = schema.properties.iter().filter(|(_, property)| property.default.is_some());
    schema.defaulted = defaulted.map(|(name, _)| name.clone()).collect();
}

fn check_keywords(raw: &Value, path: &Path, place: Place, cx: &mut Context<'_>) {
    for keyword in UNSUPPORTED.into_iter().filter(|keyword| !raw[keyword].is_null()) {
        cx.report(FieldError::forbidden(&path.child(keyword), &format!("{keyword} is not supported")));
    }
    if raw["uniqueItems"] == true {
        cx.report(FieldError::forbidden(&path.child("uniqueItems"), &format!("use {LIST_TYPE}: set instead")));
    }
    if raw[PRESERVE] == false {
        cx.report(FieldError::invalid(&path.child(PRESERVE), false, "must be true or undefined"));
    }
    if let Place::Junctor { typed } = place {
        let allowed = |keyword: &str| typed && keyword == "type";
        for keyword in STRUCTURAL.into_iter().filter(|keyword| is_set(&raw[keyword]) && !allowed(keyword)) {
            cx.report(FieldError::forbidden(&path.child(keyword), "must be empty to be structural"));
        }
    }
}

fn children(schema: &mut Schema, raw: &Value, path: &Path, scope: Scope<'_>, cx: &mut Context<'_>) {
    let place = match scope.place {
        Place::Root => Place::Field,
        Place::Junctor { .. } => Place::Junctor { typed: false },
        other => other,
    };
    for (name, property) in raw["properties"].as_object().into_iter().flatten() {
        let inner = Scope { place, shape: scope.shape.and_then(|shape| shape.property(name)), ..scope };
        let path = path.child("properties").key(&format!("{name:.256}"));
        schema.properties.insert(name.clone(), node(property, &path, inner, cx));
        if cx.gives_up() {
            return;
        }
    }
    let elements = |limit: &str, place| Scope {
        place,
        occurrences: scope.occurrences.zip(raw[limit].as_u64()).map(|(outer, inner)| outer.saturating_mul(inner)),
        shape: scope.shape.and_then(|shape| shape.element.as_ref()),
    };
    let inner = elements("maxProperties", place);
    let (additional, at) = (&raw["additionalProperties"], path.child("additionalProperties"));
    match additional {
        Value::Null => {}
        _ if schema.is_resource => cx.report(FieldError::forbidden(&at, "must not be used at the root of a resource")),
        Value::Bool(true) => {
            let any = Schema { preserves_unknown_fields: true, nullable: true, ..Schema::default() };
            schema.additional_properties = Some(Box::new(any));
        }
        _ if !schema.properties.is_empty() => {
            cx.report(FieldError::forbidden(&at, "additionalProperties and properties are mutual exclusive"));
        }
        Value::Object(_) => schema.additional_properties = Some(Box::new(node(additional, &at, inner, cx))),
        _ => {}
    }
    let place = if place == Place::Field && raw[LIST_TYPE] != "map" { Place::Uncorrelated } else { place };
    let inner = elements("maxItems", place);
    match &raw["items"] {
        Value::Null => {}
        items @ Value::Object(_) => schema.items = Some(Box::new(node(items, &path.child("items"), inner, cx))),
        _ => cx.report(FieldError::forbidden(&path.child("items"), "items must be a schema object and not an array")),
    }
}

fn check_type(schema: &Schema, raw: &Value, path: &Path, place: Place, cx: &mut Context<'_>) {
    let (at, written) = (path.child("type"), raw["type"].as_str().unwrap_or_default());
    match schema.type_ {
        None if !written.is_empty() => cx.report(FieldError::not_supported(&at, written, &Type::ALL.map(Type::name))),
        None if raw[EMBEDDED] == true => {
            cx.report(FieldError::required(&at, "must be object for an embedded resource"))
        }
        None if schema.preserves_unknown_fields || (schema.int_or_string && place != Place::Root) => {}
        None if place == Place::Root => cx.report(FieldError::required(&at, "must not be empty at the root")),
        None => cx.report(FieldError::required(&at, "must not be empty for specified fields")),
        Some(Type::Object) => {}
        Some(_) if schema.is_resource => cx.report(FieldError::invalid(&at, written, "must be object for a resource")),
        Some(Type::Array) if raw["items"].is_null() => {
            cx.report(FieldError::required(&path.child("items"), "must be specified"));
        }
        Some(_) => {}
    }
    if let Some(map_type) = raw[MAP_TYPE].as_str() {
        if !["atomic", "granular"].contains(&map_type) {
            cx.report(FieldError::not_supported(&path.child(MAP_TYPE), map_type, &["atomic", "granular"]));
        } else if schema.type_ != Some(Type::Object) {
            cx.report(FieldError::invalid(&at, written, &format!("must be object if {MAP_TYPE} is specified")));
        }
    }
    if schema.is_resource {
        check_resource_fields(schema, &path.child("properties"), place, cx);
    }
}

fn check_resource_fields(schema: &Schema, path: &Path, place: Place, cx: &mut Context<'_>) {
    for (name, wanted) in [("apiVersion", Type::String), ("kind", Type::String), ("metadata", Type::Object)] {
        if let Some(type_) = schema.properties.get(name).and_then(|field| field.type_).filter(|t| *t != wanted) {
            let why = format!("must be {}", wanted.name());
            cx.report(FieldError::invalid(&path.key(name).child("type"), type_.name(), &why));
        }
    }
    let Some(metadata) = schema.properties.get("metadata").filter(|_| place == Place::Root) else { return };
    if metadata.default.is_some() || metadata.properties.keys().any(|name| name != "name" && name != "generateName") {
        let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        cx.report(FieldError::forbidden(&path.key("metadata"), why));
    }
}

fn list_type(schema: &Schema, raw: &Value, path: &Path, cx: &mut Context<'_>) -> ListType {
    let (keys, at) = (strings(&raw[LIST_KEYS]), path.child(LIST_TYPE));
    let written = raw[LIST_TYPE].as_str();
    if !keys.is_empty() && written != Some("map") {
        cx.report(FieldError::required(&at, &format!("must be map if {LIST_KEYS} is non-empty")));
    }
    let Some(written) = written else { return ListType::Atomic };
    match (written, schema.items()) {
        (_, None) => cx.report(FieldError::invalid(&at, written, "can only be set on an array")),
        ("atomic", _) => {}
        ("set", _) => return ListType::Set,
        ("map", Some(items)) => {
            let at = path.child(LIST_KEYS);
            if keys.is_empty() {
                cx.report(FieldError::required(&at, &format!("must not be empty if {LIST_TYPE} is map")));
            }
            let required: HashSet<String> = strings(&raw["items"]["required"]).into_iter().collect();
            for key in &keys {
                let defaulted = !raw["items"]["properties"][key]["default"].is_null();
                let why = match items.properties.get(key).map(Schema::type_) {
                    None => "entries must all be names of item properties",
                    Some(Some(Type::Array | Type::Object)) => "entries must be properties of a scalar type",
                    Some(_) if !defaulted && !required.contains(key) => "entries must be required or have a default",
                    Some(_) => continue,
                };
                cx.report(FieldError::invalid(&at, key.as_str(), why));
            }
            return ListType::Map(keys);
        }
        _ => cx.report(FieldError::not_supported(&at, written, &["atomic", "map", "set"])),
    }
    ListType::Atomic
}

fn constraints(raw: &Value, path: &Path, place: Place, cx: &mut Context<'_>) -> Vec<Constraint> {
    let mut all = Vec::new();
    if !list(&raw["enum"]).is_empty() {
        all.push(Constraint::Enum(list(&raw["enum"]).to_vec()));
    }
    let bound = |name: &str, exclusive: &str| Some((raw[name].as_f64()?, raw[exclusive] == true));
    all.extend(bound("minimum", "exclusiveMinimum").map(|(limit, exclusive)| Constraint::Minimum { limit, exclusive }));
    all.extend(bound("maximum", "exclusiveMaximum").map(|(limit, exclusive)| Constraint::Maximum { limit, exclusive }));
    match raw["multipleOf"].as_f64() {
        Some(factor) if factor > 0.0 => all.push(Constraint::MultipleOf(factor)),
        Some(factor) => cx.report(FieldError::invalid(&path.child("multipleOf"), factor, "must be greater than 0")),
        None => {}
    }
    if let Some(pattern) = raw["pattern"].as_str() {
        match cx.compiler.compile(pattern) {
            Ok(pattern) => all.push(Constraint::Pattern(pattern)),
            Err(why) => cx.report(FieldError::invalid(&path.child("pattern"), pattern, &why.to_string())),
        }
    }
    if let Some(format) = raw["format"].as_str() {
        all.extend(formats::check_for(format).map(|check| Constraint::Format(format!("{format:.64}"), check)));
        all.extend((format == "int32" && raw["type"] == "integer").then_some(Constraint::Int32));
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
    let place = Place::Junctor { typed: raw[INT_OR_STRING] == true || place == Place::Junctor { typed: true } };
    let inner = Scope { place, occurrences: None, shape: None };
    type Junctor = fn(Vec<Schema>) -> Constraint;
    let junctors: [(&str, Junctor); 3] =
        [("allOf", Constraint::AllOf), ("anyOf", Constraint::AnyOf), ("oneOf", Constraint::OneOf)];
    for (name, junctor) in junctors.into_iter().filter(|(name, _)| !list(&raw[name]).is_empty()) {
        let branches = list(&raw[name]).iter().enumerate();
        all.push(junctor(branches.map(|(i, branch)| node(branch, &path.child(name).index(i), inner, cx)).collect()));
    }
    if raw["not"].is_object() {
        all.push(Constraint::Not(Box::new(node(&raw["not"], &path.child("not"), inner, cx))));
    }
    all
}

/// The default with the defaults inside it filled in, if it is valid.
fn default(schema: &Schema, raw: &Value, path: &Path, cx: &mut Context<'_>) -> Option<Value> {
    let mut value = raw.clone();
    if !schema.prune_value(&mut value).is_empty() {
        cx.report(FieldError::invalid(path, raw.clone(), "must not have unknown fields"));
        return None;
    }
    let added_bytes = schema.default_value(&mut value, MAX_DEFAULT_BYTES);
    cx.compiler.charge(added_bytes * BYTES_PER_DEFAULT_BYTE).ok()?;
    if added_bytes == MAX_DEFAULT_BYTES {
        cx.report(FieldError::too_long(path, MAX_DEFAULT_BYTES));
        return None;
    }
    if cx.compiler.is_strict() {
        schema.validate_at(&value, None, path, cx.budget).into_iter().for_each(|error| cx.report(error));
    }
    Some(value)
}
