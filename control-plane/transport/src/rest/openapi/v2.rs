//! Converts paths and schemas to OpenAPI v2, which older clients and code generators read.
//!
//! kubectl validates against it, so what v2 cannot express is left open: a valid object must never be refused.

use serde_json::{Map, Value, json};

use super::schemas::KIND_EXTENSION;

const PRESERVE_UNKNOWN: &str = "x-kubernetes-preserve-unknown-fields";

pub(super) fn convert(paths: &mut Map<String, Value>, definitions: &mut Map<String, Value>) {
    for (name, definition) in definitions {
        if definition[PRESERVE_UNKNOWN] == true {
            *definition = json!({"type": "object", KIND_EXTENSION: definition[KIND_EXTENSION]});
        }
        schema(definition);
        // These take a number too, which clients know from the name or the format.
        if name.ends_with(".api.resource.Quantity") || name.ends_with(".util.intstr.IntOrString") {
            definition["type"] = "string".into();
        }
        if name.ends_with(".util.intstr.IntOrString") {
            definition["format"] = "int-or-string".into();
        }
    }
    for (name, item) in paths.values_mut().flat_map(entries) {
        if name == "parameters" { parameters(item) } else { operation(item) }
    }
}

fn entries(object: &mut Value) -> impl Iterator<Item = (&String, &mut Value)> {
    object.as_object_mut().into_iter().flatten()
}

fn take(object: &mut Value, field: &str) -> Option<Value> {
    object.as_object_mut()?.shift_remove(field)
}

fn schema(value: &mut Value) {
    let Value::Object(fields) = value else { return };
    let wrapped = fields.get("allOf").and_then(|all| all[0].get("$ref"));
    if let Some(name) = fields.get("$ref").or(wrapped).and_then(|path| path.as_str()?.rsplit('/').next()) {
        let reference = format!("#/definitions/{name}");
        fields.insert("$ref".to_owned(), reference.into());
    }
    let is_set = |flag: &str| fields.get(flag) == Some(&Value::Bool(true));
    let is_container = fields.get("type").is_some_and(|of_type| of_type == "object" || of_type == "array");
    let is_open = is_set("nullable") || is_set(PRESERVE_UNKNOWN) && is_container;
    fields.retain(|name, _| match name.as_str() {
        "allOf" | "anyOf" | "oneOf" | "not" | "nullable" => false,
        "type" | "items" | "properties" => !is_open,
        _ => true,
    });
    allow_missing_nulls(fields);
    for (name, child) in fields {
        match name.as_str() {
            "properties" => entries(child).for_each(|(_, property)| schema(property)),
            "items" | "additionalProperties" => schema(child),
            _ => {}
        }
    }
    if value["x-kubernetes-embedded-resource"] == true && value["properties"].is_object() {
        for (field, of_type) in [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")] {
            value["properties"][field] = json!({"type": of_type});
        }
    }
}

/// kubectl takes a null for a missing field, so a nullable field cannot be required.
fn allow_missing_nulls(fields: &mut Map<String, Value>) {
    let Some(Value::Array(mut required)) = fields.shift_remove("required") else { return };
    required.retain(|name| {
        let property = name.as_str().and_then(|name| fields.get("properties")?.get(name));
        property.or(fields.get("additionalProperties")).is_none_or(|property| property["nullable"] != true)
    });
    if !required.is_empty() {
        fields.insert("required".to_owned(), required.into());
    }
}

fn parameters(list: &mut Value) {
    for parameter in list.as_array_mut().into_iter().flatten() {
        parameter["type"] = take(parameter, "schema").unwrap_or_default()["type"].take();
    }
}

/// The media types of a request or response, and the schema of the first.
fn content(message: &mut Value) -> (Vec<String>, Value) {
    let mut content = take(message, "content").unwrap_or_default();
    let mut first = entries(&mut content).next().map(|(_, media)| media["schema"].take()).unwrap_or_default();
    schema(&mut first);
    (entries(&mut content).map(|(media_type, _)| media_type.clone()).collect(), first)
}

fn operation(operation: &mut Value) {
    if let Some(list) = operation.get_mut("parameters") {
        parameters(list);
    }
    if let Some(mut body) = take(operation, "requestBody") {
        let (media_types, schema) = content(&mut body);
        operation["consumes"] = media_types.into();
        if let Some(list) = operation["parameters"].as_array_mut() {
            list.push(json!({"name": "body", "in": "body", "required": true, "schema": schema}));
        }
    }
    operation["produces"] = json!(["application/json"]);
    for (_, response) in entries(&mut operation["responses"]) {
        response["schema"] = content(response).1;
    }
}
